//! The commands and writes of users at the primary. Each returns whether it has changed something.

use std::fs;

use anyhow::Result;

use super::{Action, PAGE, PREFIXES, Swarm, Volume, attempt};

const VOLUMES_MAX: usize = 10;
/// Two blocks.
const PAGES_MAX: usize = 2048;

pub const ALWAYS: &[Action] = &[("create", Swarm::create), ("write", Swarm::write), ("write", Swarm::write)];

pub const OPTIONAL: &[Action] = &[
    ("zero", Swarm::zero),
    ("resize", Swarm::resize),
    ("rename", Swarm::rename),
    ("delete", Swarm::delete),
    ("replace", Swarm::replace),
    ("snapshot", Swarm::snapshot),
    ("snapshot all", Swarm::snapshot_all),
    ("roll back", Swarm::roll_back),
    ("clone", Swarm::clone_one),
    ("clone", Swarm::clone_one),
    ("set", Swarm::set),
    ("quota", Swarm::quota),
    ("put", Swarm::put),
];

impl Swarm {
    fn new_volume_name(&mut self) -> String {
        let prefix = PREFIXES[self.random.index(PREFIXES.len())];
        self.new_name(prefix)
    }

    fn volume(&mut self, name: &str) -> &mut Volume {
        self.content.volumes.get_mut(name).expect("it was picked")
    }

    fn create(&mut self) -> Result<bool> {
        let name = self.new_volume_name();
        Ok(self.content.volumes.len() < VOLUMES_MAX && self.create_named(name)?)
    }

    fn create_named(&mut self, name: String) -> Result<bool> {
        let size = PAGE * (1 + self.random.index(PAGES_MAX));
        if !attempt(self.here(), &format!("volume create --name {name} --size {size}B"))? {
            return Ok(false);
        }
        let seed = self.random.next();
        let mut bytes = self.here().fill(0, &name, size.min(256 * PAGE), seed)?;
        bytes.resize(size, 0);
        self.content.volumes.insert(name, Volume { bytes, ..Volume::default() });
        Ok(true)
    }

    fn write(&mut self) -> Result<bool> {
        self.change(false)
    }

    fn zero(&mut self) -> Result<bool> {
        self.change(true)
    }

    fn change(&mut self, is_zero: bool) -> Result<bool> {
        let Some(name) = self.pick_volume() else { return Ok(false) };
        let (mut client, pages) = (self.here().connect(0, &name)?, self.volume(&name).bytes.len() / PAGE);
        for _ in 0..8 {
            let first = self.random.index(pages);
            let mut bytes = vec![0; PAGE * (1 + self.random.index(48)).min(pages - first)];
            if is_zero {
                client.write_zeroes((first * PAGE) as u64, bytes.len() as u32)?;
            } else {
                self.random.fill(&mut bytes);
                client.write((first * PAGE) as u64, &bytes)?;
            }
            self.volume(&name).bytes[first * PAGE..][..bytes.len()].copy_from_slice(&bytes);
        }
        client.flush()?;
        Ok(true)
    }

    fn resize(&mut self) -> Result<bool> {
        let (Some(name), size) = (self.pick_volume(), PAGE * (1 + self.random.index(PAGES_MAX))) else {
            return Ok(false);
        };
        let is_done = attempt(self.here(), &format!("volume resize {name} --size {size}B --allow-shrink"))?;
        if is_done {
            self.volume(&name).bytes.resize(size, 0);
        }
        Ok(is_done)
    }

    fn rename(&mut self) -> Result<bool> {
        let (Some(name), new) = (self.pick_volume(), self.new_volume_name()) else { return Ok(false) };
        let is_done = attempt(self.here(), &format!("volume rename {name} {new}"))?;
        if is_done {
            let volume = self.content.volumes.remove(&name).expect("it was picked");
            self.content.volumes.insert(new, volume);
        }
        Ok(is_done)
    }

    fn delete(&mut self) -> Result<bool> {
        Ok(self.delete_one()?.is_some())
    }

    /// The new volume has the name of the deleted one.
    fn replace(&mut self) -> Result<bool> {
        self.delete_one()?.map_or(Ok(false), |name| self.create_named(name))
    }

    fn delete_one(&mut self) -> Result<Option<String>> {
        let (Some(name), site) = (self.pick_volume(), self.primary) else { return Ok(None) };
        self.volume(&name).snapshots[site].clear();
        // Those of backups go too. The mirror refuses for its own.
        for snapshot in self.here().cli_json(&["snapshot", "list", &name])?.as_array().into_iter().flatten() {
            attempt(
                self.here(),
                &format!("snapshot delete {} --yes", snapshot["name"].as_str().unwrap_or_default()),
            )?;
        }
        let is_done = attempt(self.here(), &format!("volume delete {name} --yes"))?;
        Ok(is_done.then(|| self.content.volumes.remove_entry(&name)).flatten().map(|(name, _)| name))
    }

    fn snapshot(&mut self) -> Result<bool> {
        let (Some(name), own, site) = (self.pick_volume(), self.new_name("s"), self.primary) else {
            return Ok(false);
        };
        let is_done = attempt(self.here(), &format!("snapshot create {name}@{own}"))?;
        let Volume { bytes, snapshots } = self.volume(&name);
        snapshots[site].extend(is_done.then(|| (own, bytes.clone())));
        Ok(is_done)
    }

    fn snapshot_all(&mut self) -> Result<bool> {
        let own = self.new_name("s");
        let is_done =
            attempt(self.here(), &format!("snapshot create --pool vms --prefix app- --name {own}"))?;
        for Volume { bytes, snapshots } in self.content.volumes.values_mut().filter(|_| is_done) {
            snapshots[self.primary].insert(own.clone(), bytes.clone());
        }
        Ok(is_done)
    }

    /// A volume, the whole name of one of its snapshots, and the content of that.
    fn pick_snapshot(&mut self) -> Option<(String, String, Vec<u8>)> {
        let site = self.primary;
        let of = |(name, volume): (&String, &Volume)| {
            Vec::from_iter(volume.snapshots[site].keys().map(|own| (name.clone(), own.clone())))
        };
        let (name, own) = self.pick(&Vec::from_iter(self.content.volumes.iter().flat_map(of)))?;
        let bytes = self.volume(&name).snapshots[site][&own].clone();
        Some((name.clone(), format!("{name}@{own}"), bytes))
    }

    fn roll_back(&mut self) -> Result<bool> {
        let Some((name, snapshot, bytes)) = self.pick_snapshot() else { return Ok(false) };
        let is_done = attempt(self.here(), &format!("snapshot rollback {snapshot} --yes"))?;
        if is_done {
            self.volume(&name).bytes = bytes;
        }
        Ok(is_done)
    }

    fn clone_one(&mut self) -> Result<bool> {
        if self.pick_snapshot().is_none() {
            self.snapshot()?;
        }
        let (Some((_, snapshot, bytes)), new) = (self.pick_snapshot(), self.new_volume_name()) else {
            return Ok(false);
        };
        let has_room = self.content.volumes.len() < 2 * VOLUMES_MAX;
        if !has_room || !attempt(self.here(), &format!("volume clone {snapshot} {new}"))? {
            return Ok(false);
        } else if self.random.index(2) == 0 {
            attempt(self.here(), &format!("volume flatten {new}"))?;
        }
        self.content.volumes.insert(new, Volume { bytes, ..Volume::default() });
        Ok(true)
    }

    fn set(&mut self) -> Result<bool> {
        let changes = ["--access shared", "--access any", "--policy packed", "--policy default"];
        let Some((name, change)) = self.pick_volume().zip(self.pick(&changes)) else { return Ok(false) };
        attempt(self.here(), &format!("volume set {name} {change}"))
    }

    fn quota(&mut self) -> Result<bool> {
        let (site, names) = (self.random.index(2), 1 + self.random.index(30));
        attempt(&self.sites.clusters[site], &format!("quota set app- --names {names}"))
    }

    fn put(&mut self) -> Result<bool> {
        let (noun, start) = self.pick(&[("file", "home:/"), ("object", "photos/")]).expect("there are two");
        let (name, path) =
            (format!("{start}{}", self.random.index(3)), self.here().directory().join("local"));
        let mut bytes = vec![0; self.random.index(300_000)];
        self.random.fill(&mut bytes);
        fs::write(&path, &bytes)?;
        self.here().run_in_the_end(&match noun {
            "file" => format!("file put {} {name}", path.display()),
            _ => format!("object put {name} {}", path.display()),
        })?;
        self.content.others.insert(name, bytes);
        Ok(true)
    }
}
