//! A dry run gives the answer of its change, and changes nothing.

use std::fs::{self, File};

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use xsan_protocol::error::Code;
use xsan_tests::cluster::Cluster;
use xsan_tests::cluster::node::{NodeOptions, Security};
use xsan_tests::load::files::Mount;

use super::{ask, link};

/// The changes of a day, in a valid order. The repetition of each is refused.
const DAY: [&str; 18] = [
    "create_policy name=gold",
    "create_volume name=vm size=4MiB",
    "create_snapshot name=vm@one",
    "clone_snapshot snapshot=vm@one name=copy",
    "rename_volume name=copy new_name=other",
    "create_user name=guest role=viewer",
    "create_key name=app",
    "add_nvme_host name=host nqn=nqn.2014-08.org.example:host",
    "create_bucket name=photos",
    "create_file_system name=home",
    "create_file_snapshot name=home@one",
    "delete_file_snapshot name=home@one",
    "delete_nvme_host name=host",
    "delete_key name=app",
    "delete_user name=guest",
    "delete_volume name=other",
    "delete_snapshot name=vm@one",
    "delete_policy name=gold",
];

pub(super) struct Page {
    url: String,
    ticket: String,
}

impl Page {
    pub fn of(cluster: &Cluster, index: usize, user: &str) -> Self {
        let [_, ticket] = link(cluster, user);
        Self { url: format!("https://{}/api/action", cluster.node(index).web()), ticket }
    }

    /// `path` follows `/api/`.
    pub fn get(&self, path: &str) -> Value {
        serde_json::from_str(&ask(&self.url.replace("action", path), Some(&self.ticket), None).1).unwrap()
    }

    /// Sends the action and the texts of a line, and the further fields of `action`.
    pub fn act(&self, line: &str, mut action: Value) -> Value {
        for (field, text) in line.split(' ').map(|word| word.split_once('=').unwrap_or(("action", word))) {
            action[field] = text.into();
        }
        serde_json::from_str(&ask(&self.url, Some(&self.ticket), Some(action)).1).unwrap()
    }

    /// Checks that the dry run and the change have the same error, and returns its number.
    pub fn twice(&self, line: &str, mut more: Value) -> Value {
        let [tried, made] = [true, false].map(|dry_run| {
            more["dry_run"] = dry_run.into();
            self.act(line, more.clone())["error"].take()
        });
        assert_eq!(tried, made, "{line}");
        made["number"].clone()
    }
}

/// Regression: the clone and the rollback of an overlay built on later data of its backing file.
#[test]
fn the_page_takes_no_overlay_without_its_backing_file() -> Result<()> {
    let mut cluster = crate::pools::cluster_with_pool(1);
    cluster.create_volume("images/base", "4MiB", 1)?;
    crate::repositories::selections::create_overlay(&cluster, "images/top", "base");
    cluster.run("snapshot create images/top@a")?;
    cluster.fill(0, "images/base", 4096, 1)?;
    cluster.run("cluster secure --yes").and_then(|_| cluster.log_in())?;
    let page = Page::of(&cluster, 0, "admin");
    for line in [
        "create_snapshot name=images/top@b",
        "clone_snapshot snapshot=images/top@a name=images/new",
        "roll_back_volume snapshot=images/top@a",
    ] {
        ensure!(page.twice(line, json!({})) == Code::DiskIncomplete.number(), "{line}");
    }
    Ok(())
}

#[test]
fn dry_runs_foretell_their_changes_and_bind_them_to_their_things() -> Result<()> {
    let options =
        NodeOptions { security: Security::Secure, file_size: "512MiB".into(), ..NodeOptions::one_shard() };
    let cluster = Cluster::start_with(1, options)?;
    cluster.run("policy set default --replica-count 1")?;
    let page = Page::of(&cluster, 0, "admin");
    let disk = cluster.directory().join("disk");
    File::create(&disk)?.set_len(256 << 20)?;
    let add = format!("add_device node=node-001 media=ssd path={}", disk.display());
    ensure!(
        cluster
            .run(&format!("device add node-001 {} --dry-run", disk.display()))?
            .contains("would be formatted")
    );
    for line in DAY.into_iter().chain([add.as_str()]) {
        let errors = [(); 2].map(|()| page.twice(line, json!({})));
        ensure!(errors[0].is_null() && !errors[1].is_null(), "{line}: {errors:?}");
    }
    let default = cluster.cli_json(&["policy", "info", "default"])?;
    ensure!(default["volumes"] == 1 && default["stores"] == 2, "{default}");

    let mount = Mount::start(&cluster, 0, "home")?;
    ensure!(page.twice("delete_file_system name=home", json!({})) == Code::FileSystemMounted.number());
    drop(mount);

    // No key file could open the backups of this passphrase.
    let schedule = format!(
        "create_backup_schedule name=daily node=node-001 repository={}/backups",
        cluster.directory().display()
    );
    for (more, code) in [
        (json!({ "volumes": ["vm"], "passphrase": "pasted " }), Code::InvalidArgument),
        (json!({ "volumes": ["vm@old"] }), Code::InvalidArgument),
        (json!({ "volumes": ["home:", "photos/", "typo"] }), Code::VolumeNotFound),
        (json!({ "volumes": ["vm", "photos:"] }), Code::FileSystemNotFound),
    ] {
        ensure!(page.twice(&schedule, more) == code.number(), "{code:?}");
    }

    // An open dialog deleted the thing that had taken its name.
    for (noun, name, more) in [
        ("snapshot", "vm@two", ""),
        ("volume", "new", " size=4MiB"),
        ("file_snapshot", "home@two", ""),
        ("file_system", "new", ""),
        ("bucket", "new", ""),
        ("key", "new", ""),
    ] {
        let [create, delete] =
            [format!("create_{noun} name={name}{more}"), format!("delete_{noun} name={name}")];
        page.act(&create, json!({}));
        if noun == "file_system" {
            cluster.run("file ls new:")?;
        }
        let seen = json!({ "identities": page.act(&delete, json!({ "dry_run": true }))["identities"] });
        ensure!(
            page.twice(&delete, seen.clone()).is_null() && page.twice(&create, json!({})).is_null(),
            "{noun}"
        );
        ensure!(page.twice(&delete, seen) == Code::NameReused.number(), "{noun}");
    }
    let local = cluster.directory().join("object");
    fs::write(&local, "new")?;
    cluster.run(&format!("object put photos/one {}", local.display()))?;
    let delete = "delete_object bucket=photos key=one";
    ensure!(page.twice(delete, json!({ "modified_unix_ms": 1 })) == Code::NameReused.number());
    let listed = page.get("objects?bucket=photos");
    ensure!(
        page.twice(delete, json!({ "modified_unix_ms": listed["objects"][0]["modified_unix_ms"] })).is_null()
    );
    Ok(())
}
