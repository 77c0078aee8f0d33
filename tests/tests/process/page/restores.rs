//! The JSON with which the page restores points and undeletes objects. `backups` does that in a browser.

use std::fs;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use xsan_protocol::error::Code;
use xsan_tests::cluster::node::{NodeOptions, Security};
use xsan_tests::cluster::{Cluster, SETTLE_DEADLINE};
use xsan_tests::support::wait::{Look, until};

use super::dry_runs::Page;

fn put(cluster: &Cluster, command: &str, text: &str) -> Result<()> {
    let local = cluster.directory().join("local");
    fs::write(&local, text)?;
    cluster.run(&command.replace("LOCAL", &local.display().to_string())).map(drop)
}

fn column(rows: &Value, field: &str) -> Value {
    rows.as_array().into_iter().flatten().map(|row| row[field].clone()).collect()
}

fn undelete(cluster: &Cluster, page: &Page) -> Result<()> {
    let [delete, undelete] = ["delete", "undelete"].map(|verb| format!("{verb}_object bucket=photos key=a"));
    let versions = || column(&page.get("versions?bucket=photos")["versions"], "s3_version");
    ensure!(page.twice("change_bucket name=photos", json!({ "versioning": true })).is_null());
    put(cluster, "object put photos/ab LOCAL", "neighbour")?;
    ensure!(page.twice(&delete, json!({})).is_null());
    // The object was put before the bucket had versions.
    ensure!(versions()[1] == "null" && versions()[0] != "null", "{}", versions());
    ensure!(page.twice(&undelete, json!({})).is_null() && cluster.run("object get photos/a -")? == "first");
    ensure!(page.twice(&undelete, json!({})).is_null(), "a repetition removes no data");
    ensure!(page.get("details?bucket=photos&key=a")["size_bytes"] == 5);

    put(cluster, "object put photos/a LOCAL", "second")?;
    cluster.run("object delete photos/a")?;
    cluster.run("bucket set photos --versioning off")?;
    ensure!(cluster.run("object delete photos/a").is_err(), "it only adds a marker");
    ensure!(page.twice(&undelete, json!({})).is_null() && cluster.run("object get photos/a -")? == "second");
    ensure!(
        page.twice("undelete_object bucket=photos key=never", json!({})) == Code::VersionNotFound.number()
    );
    Ok(())
}

fn restore_each_kind(cluster: &Cluster, page: &Page) -> Result<()> {
    let sources = page.get("points?schedule=night")["sources"].take();
    ensure!(column(&sources, "name") == json!(["home:", "photos/", "vm"]), "{sources}");
    for (source, taken) in [("vm", "vm"), ("home:", "home"), ("photos/", "photos")] {
        let points = page.get(&format!("points?schedule=night&source={source}"))["points"].take();
        let oldest = points.as_array().and_then(|all| all.last()?["point"].as_str()).unwrap_or_default();
        let restore = |name: &str| {
            format!("restore_point schedule=night source={source} point={oldest} new_name={name}")
        };
        for (line, more) in [
            (restore(taken), json!({})),
            (restore("no,name"), json!({})),
            (restore("old"), json!({ "policy": "none" })),
            (restore("old").replace(oldest, "20200101-000000-0000"), json!({})),
        ] {
            let errors = [true, false].map(|dry_run| {
                let mut action = more.clone();
                action["dry_run"] = dry_run.into();
                page.act(&line, action)["error"]["number"].take()
            });
            ensure!(errors[0] == errors[1] && errors[0].is_number(), "{line}: {errors:?}");
        }
        ensure!(page.twice(&restore(&format!("old-{taken}")), json!({})).is_null(), "{source}");
    }
    until("the ends of the restores", SETTLE_DEADLINE, || {
        let events = cluster.run("events")?;
        Ok(if events.matches(" is restored from ").count() == 3 {
            Look::Done(())
        } else {
            Look::NotYet(events)
        })
    })
}

#[test]
fn any_node_restores_the_points_of_a_schedule_and_undeletes_objects() -> Result<()> {
    let options =
        NodeOptions { security: Security::Secure, file_size: "512MiB".into(), ..NodeOptions::one_shard() };
    let cluster = Cluster::start_with(2, options)?;
    let directory = cluster.directory().join("backups");
    cluster.create_volume("vm", "4MiB", 2)?;
    for line in ["fs create home", "bucket create photos"] {
        cluster.run(line)?;
    }
    let image = cluster.directory().join("image");
    let fill = |byte: u8| {
        fs::write(&image, vec![byte; 4 << 20])?;
        cluster.run(&format!("volume import vm {} --format raw --overwrite", image.display()))
    };
    fill(1)?;
    put(&cluster, "object put photos/a LOCAL", "first")?;
    put(&cluster, "file put LOCAL home:/a", "first")?;

    // The page is that of another node than the one with the repository.
    let page = Page::of(&cluster, 0, "admin");
    let create = format!(
        "create_backup_schedule name=night node=node-002 passphrase=words repository={}",
        directory.display()
    );
    fs::write(&directory, "no directory")?;
    ensure!(
        page.twice(
            &create,
            json!({ "volumes": ["vm", "home:", "photos/"], "keep": 5, "new_repository": true })
        )
        .is_null()
    );
    ensure!(cluster.run("backup schedule run night").is_err());
    let health = cluster.cli(&["--json", "health"])?.stdout;
    let findings = serde_json::from_str::<Value>(&health)?;
    let failed = findings.as_array().into_iter().flatten().find(|one| one["code"] == "BACKUP_FAILED");
    let has = |field: &str, words: &str| {
        failed.and_then(|one| one[field].as_str()).is_some_and(|text| text.contains(words))
    };
    ensure!(
        has("remedy", "has the directory") && has("message", "(error 24)") && !has("message", "os error"),
        "{health}"
    );
    fs::remove_file(&directory).and_then(|()| fs::create_dir(&directory))?;
    cluster.run("backup schedule run night")?;

    // A change keeps the passphrase, and each value that it does not name.
    fill(2)?;
    undelete(&cluster, &page)?;
    ensure!(page.twice("change_backup_schedule name=night", json!({ "every_ms": 604_800_000 })).is_null());
    cluster.run("backup schedule run night")?;
    let periods_alone =
        page.twice("change_backup_schedule name=night", json!({ "keep": 0, "keep_daily": 7 }));
    ensure!(periods_alone == Code::InvalidArgument.number(), "the user may think that all points stay");
    let schedule = page.get("schedule?name=night");
    ensure!(
        schedule["is_encrypted"] == true && schedule["keep"] == 5 && schedule["state"] == "ok",
        "{schedule}"
    );
    ensure!(
        schedule["late_after_ms"] == 907_800_000 && !schedule.to_string().contains("words"),
        "{schedule}"
    );

    restore_each_kind(&cluster, &page)?;
    cluster.run(&format!("volume export old-vm {} --format raw --overwrite", image.display()))?;
    ensure!(fs::read(&image)? == vec![1; 4 << 20]);
    for line in ["object get old-photos/a -", "file get old-home:/a -"] {
        ensure!(cluster.run(line)? == "first", "{line}");
    }

    cluster.create_user("eve", &["--role", "viewer"])?;
    cluster.create_user("web", &["--role", "tenant", "--prefix", "old-", "--hand-over"])?;
    let events = Page::of(&cluster, 0, "web").get("events").to_string();
    ensure!(events.contains("old-home") && !events.contains("restored from"), "{events}");
    for other in ["eve", "web"].map(|user| Page::of(&cluster, 0, user)) {
        let views = ["points?schedule=night", "details?bucket=photos&key=a", "bucket_rules?name=photos"];
        let actions = [
            "restore_point schedule=night source=vm point=1 new_name=old-1",
            "undelete_object bucket=photos key=a",
        ];
        let answers = views
            .map(|view| other.get(view))
            .into_iter()
            .chain(actions.map(|line| other.act(line, json!({}))));
        for answer in answers {
            ensure!(answer["error"]["number"] == Code::Denied.number(), "{answer}");
        }
    }
    Ok(())
}
