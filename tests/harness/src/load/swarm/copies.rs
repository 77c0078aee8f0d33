//! Backups, points, failovers and faults. Each action compares its copies with the model.

use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use xsan_protocol::proto::ChangeMirrorRequest;
use xsan_protocol::proto::change_mirror_request::Change;

use super::{Action, PAGE, PREFIXES, Swarm, attempt, compare, compare_other};
use crate::cluster::{Cluster, RESYNC_DEADLINE};
use crate::faults::rot::overwrite;
use crate::guests::pool::call;

pub const OPTIONAL: &[Action] = &[
    ("backup", Swarm::back_up),
    ("scheduled backup", Swarm::run_schedule),
    ("restore", Swarm::restore_one),
    ("sync", Swarm::sync),
    ("sync", Swarm::sync),
    ("rehearse", Swarm::rehearse),
    ("planned failover", Swarm::hand_over),
    ("forced failover", Swarm::force),
    ("kill", Swarm::kill),
    ("rot", Swarm::rot),
];

pub const LAST: &[Action] = &[("restore all", Swarm::restore_all), ("planned failover", Swarm::hand_over)];

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn repository(cluster: &Cluster) -> String {
    format!("--repository {}", cluster.directory().join("backups").display())
}

/// The options of a command that may make the first backup.
fn repository_to_write(cluster: &Cluster) -> Result<String> {
    let is_empty = std::fs::read_dir(cluster.directory().join("backups"))?.next().is_none();
    Ok(repository(cluster) + if is_empty { " --new-repository" } else { "" })
}

fn json(cluster: &Cluster, line: &str) -> Result<Value> {
    cluster.cli_json(&Vec::from_iter(line.split(' ')))
}

impl Swarm {
    fn back_up(&mut self) -> Result<bool> {
        let Some(one) = self.pick_volume() else { return Ok(false) };
        let sources = self
            .pick(&["--prefix app- --pool vms", "datastore --prefix app-", &one])
            .expect("there are three");
        let line = format!("backup create {sources} --keep 2 {}", repository_to_write(self.here())?);
        attempt(self.here(), &line).and_then(|is_done| self.note_points().map(|()| is_done))
    }

    fn run_schedule(&mut self) -> Result<bool> {
        let here = self.here();
        let options = format!(
            "--prefix app- --pool vms --every 30d --keep 3 --node node-001 {}",
            repository_to_write(here)?
        );
        let exists = !list(&json(here, "backup schedule list")?).is_empty();
        let exists = exists || attempt(here, &format!("backup schedule create nightly {options}"))?;
        // This also waits for the first backup of a new schedule.
        let is_done = exists && attempt(here, "backup schedule run nightly")?;
        self.note_points().map(|()| is_done)
    }

    /// The points of a site's repository, as volume and id. All must be called restorable.
    fn points(&self, site: usize) -> Result<Vec<(String, String)>> {
        let cluster = &self.sites.clusters[site];
        if self.saved[site].is_empty()
            && std::fs::read_dir(cluster.directory().join("backups"))?.next().is_none()
        {
            return Ok(Vec::new());
        }
        let listed = json(cluster, &format!("backup list {}", repository(cluster)))?;
        ensure!(list(&listed["points"]).iter().all(|point| point["restorable"] == true), "{listed}");
        let name = |point: &Value| (text(&point["volume"]).to_owned(), text(&point["point"]).to_owned());
        // The parent of a pool without files is saved itself.
        Ok(list(&listed["points"]).iter().filter(|point| point["volume"] != "datastore").map(name).collect())
    }

    /// All new points have the present content.
    fn note_points(&mut self) -> Result<()> {
        for (_, id) in self.points(self.primary)? {
            self.saved[self.primary].entry(id).or_insert_with(|| self.content.clone());
        }
        Ok(())
    }

    fn restore(&mut self, site: usize, (volume, id): &(String, String)) -> Result<()> {
        let (name, cluster) = (self.new_name("restored-"), &self.sites.clusters[site]);
        let saved = self.saved[site].get(id).and_then(|content| content.volumes.get(volume));
        cluster.run(&format!("backup restore {volume}@{id} --name {name} {}", repository(cluster)))?;
        compare(cluster, &name, &saved.with_context(|| format!("{volume}@{id} is unknown"))?.bytes)?;
        cluster.run_in_the_end(&format!("volume delete {name} --yes")).map(drop)
    }

    fn restore_one(&mut self) -> Result<bool> {
        let Some(point) = self.pick(&self.points(self.primary)?) else { return Ok(false) };
        self.restore(self.primary, &point).map(|()| true)
    }

    fn restore_all(&mut self) -> Result<bool> {
        for site in 0..2 {
            self.points(site)?.iter().try_for_each(|point| self.restore(site, point))?;
        }
        Ok(self.saved.iter().any(|points| !points.is_empty()))
    }

    /// Sends a point, and reads it at the standby.
    pub(super) fn sync(&mut self) -> Result<bool> {
        let point = self.sites.sync(self.primary, "all")?;
        self.sent = self.content.clone();
        let status = json(self.standby(), "mirror status all")?;
        let is_good = point["state"] != "damaged" && status["state"] == "ok";
        ensure!(is_good, "{status}");
        let members =
            list(&status["members"]).iter().filter(|one| one["kind"] == "volume" && one["has_left"] == false);
        let mut names = Vec::from_iter(members.map(|one| text(&one["name"])));
        names.sort_unstable();
        ensure!(
            names.iter().eq(self.sent.volumes.keys()),
            "it has {names:?}, not {:?}",
            self.sent.volumes.keys()
        );
        for (name, volume) in &self.sent.volumes {
            compare(self.standby(), &format!("{name}@{}", text(&point["name"])), &volume.bytes)?;
        }
        Ok(true)
    }

    fn rehearse(&mut self) -> Result<bool> {
        let standby = self.standby();
        standby.run("mirror test all")?;
        for (name, volume) in &self.sent.volumes {
            let copy =
                name.strip_prefix("vms/").map_or(format!("{name}-test"), |file| format!("vms-test/{file}"));
            compare(standby, &copy, &volume.bytes)?;
        }
        for (name, bytes) in &self.sent.others {
            compare_other(
                standby,
                &name.replace("home", "home-test").replace("photos", "photos-test"),
                bytes,
            )?;
        }
        standby.run_in_the_end("mirror test all --end").map(|_| true)
    }

    /// Only a site with lost pages may refuse it.
    fn hand_over(&mut self) -> Result<bool> {
        if self.has_rotted[1 - self.primary] && !attempt(self.standby(), "mirror promote all --dry-run")? {
            return Ok(false);
        }
        self.standby().run_in_the_end("mirror promote all")?;
        self.primary = 1 - self.primary;
        self.check_primary()?;
        self.sync()
    }

    /// Asks for a point, and returns before, during or after its transfer.
    fn begin_transfer(&mut self) -> Result<()> {
        let pause = Duration::from_millis(self.random.within(0..2500));
        let request = ChangeMirrorRequest { name: "all".into(), change: Some(Change::Sync(true)) };
        call(self.here(), async |mut client| client.change_mirror(request).await)?;
        sleep(pause);
        Ok(())
    }

    fn kill(&mut self) -> Result<bool> {
        let site = self.random.index(2);
        self.begin_transfer()?;
        let cluster = &mut self.sites.clusters[site];
        cluster.kill_all().and_then(|()| cluster.restart(0))?;
        cluster.wait_healthy(RESYNC_DEADLINE)?;
        self.check_primary()?;
        self.sync()
    }

    /// The standby takes over behind a cut, with the last point or the one in transfer. Then the other site rejoins.
    fn force(&mut self) -> Result<bool> {
        let before = json(self.standby(), "mirror status all")?["newest"]["name"].take();
        self.begin_transfer()?;
        self.sites.cut();
        let promoted = self.standby().run_in_the_end("--json mirror promote all --force --yes")?;
        if serde_json::from_str::<Value>(&promoted)?["point"]["name"] == before {
            self.content = self.sent.clone();
        }
        self.primary = 1 - self.primary;
        self.check_primary()?;
        self.sites.link();
        self.standby().run_in_the_end("mirror rejoin all")?;
        self.free_names()?;
        self.sync()
    }

    /// Renames the volumes that the former primary had made since its last point, as `health` would advise.
    fn free_names(&mut self) -> Result<()> {
        let members = json(self.standby(), "mirror status all")?["members"].take();
        for volume in list(&json(self.standby(), "volume list")?) {
            let (name, aside) = (text(&volume["name"]), self.new_name("own-"));
            let is_member = list(&members).iter().any(|member| member["name"] == name);
            if !is_member && PREFIXES.iter().any(|prefix| name.starts_with(prefix)) {
                self.standby().run_in_the_end(&format!("volume rename {name} {aside}"))?;
            }
        }
        Ok(())
    }

    /// The standby loses a page of its newest point. A record of lost pages hides a second loss, so each site has one.
    fn rot(&mut self) -> Result<bool> {
        let site = 1 - self.primary;
        let pages = self.sent.volumes.values().flat_map(|volume| volume.bytes.chunks(PAGE));
        let pages = Vec::from_iter(pages.filter(|page| page[..16] != [0; 16]).take(1000).map(<[u8]>::to_vec));
        let Some(page) = self.pick(&pages).filter(|_| !self.has_rotted[site]) else { return Ok(false) };
        let standby = &self.sites.clusters[site];
        standby.wait_destaged()?;
        if overwrite(&standby.node(0).device_file(), |found| found == page, &mut self.random)? == 0 {
            return Ok(false);
        }
        standby.run("mirror pause all")?;
        standby.run("scrub start --deep")?;
        standby.wait_finding("MIRROR_DAMAGED", "all", true)?;
        standby.run("mirror resume all")?;
        standby.wait_finding("MIRROR_DAMAGED", "all", false)?;
        self.has_rotted[site] = true;
        self.content.volumes.values_mut().for_each(|volume| volume.snapshots[site].clear());
        self.sync()
    }
}
