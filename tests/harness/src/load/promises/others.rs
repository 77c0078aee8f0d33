//! The promises of objects, files and commands: an answered put, an fsync, and an answered change of the cluster.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::FileExt;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result};

use super::{Generations, Promiser, Verdict};
use crate::cluster::Cluster;
use crate::cluster::control::Control;
use crate::load::files::Mount;
use crate::load::objects::{Bucket, content, generation_of};
use crate::load::stamp::{PAGE_SIZE, Stamp};
use crate::support::process::Handle;
use crate::support::random::Random;

const KEYS: usize = 16;
/// Files that are replaced by a rename. The pages of one more file are overwritten in place.
const FILES: usize = 8;
const PAGES: usize = 32;
const PAUSE: Duration = Duration::from_millis(20);

pub struct Objects {
    bucket: Option<Bucket>,
    generations: Generations,
    random: Random,
}

impl Objects {
    pub fn create(cluster: &Cluster, seed: u64) -> Result<Self> {
        cluster.run("bucket create objects --policy three")?;
        Ok(Self { bucket: None, generations: Generations::new(KEYS), random: Random::new(seed) })
    }
}

impl Promiser for Objects {
    fn name(&self) -> &'static str {
        "objects"
    }

    fn connect(&mut self, cluster: &Cluster, node: usize) -> Result<Option<Handle>> {
        let mut bucket = Bucket::at(cluster, node, self.name())?;
        // This waits for the service.
        bucket.get(0)?;
        self.bucket = Some(bucket);
        Ok(None)
    }

    fn step(&mut self) -> Result<()> {
        let key = self.random.index(KEYS);
        let value = content(key as u64, self.generations.send(key));
        self.bucket.as_mut().context("it has no connection")?.put(key as u64, value)?;
        self.generations.promise(key);
        thread::sleep(PAUSE);
        Ok(())
    }

    fn verify(&mut self, cluster: &Cluster, node: usize) -> Result<Verdict> {
        let mut bucket = Bucket::at(cluster, node, self.name())?;
        for key in 0..KEYS {
            let found = bucket.get(key as u64)?.map_or(Ok(0), |value| generation_of(key as u64, &value));
            self.generations.check(key, found);
        }
        Ok(self.generations.take_verdict())
    }
}

pub struct Files {
    mount: Option<Mount>,
    generations: Generations,
    random: Random,
}

impl Files {
    pub fn create(cluster: &Cluster, seed: u64) -> Result<Self> {
        cluster.run("fs create files --policy three")?;
        let mount = Mount::start(cluster, 0, "files")?;
        let mut pages = File::create(mount.path("pages"))?;
        pages.write_all(&vec![0; PAGES * PAGE_SIZE])?;
        pages.sync_all()?;
        drop(pages);
        Ok(Self { mount: None, generations: Generations::new(FILES + PAGES), random: Random::new(!seed) })
    }
}

impl Promiser for Files {
    fn name(&self) -> &'static str {
        "files"
    }

    fn connect(&mut self, cluster: &Cluster, node: usize) -> Result<Option<Handle>> {
        let mount = self.mount.insert(Mount::start(cluster, node, "files")?);
        Ok(Some(Handle::open(mount.server.pid())?))
    }

    fn step(&mut self) -> Result<()> {
        let mount = self.mount.as_ref().context("it has no mount")?;
        let item = if self.random.index(2) == 0 {
            self.random.index(FILES)
        } else {
            FILES + self.random.index(PAGES)
        };
        let generation = self.generations.send(item);
        // The promise comes before the close, which would also publish the data.
        let _open = if let Some(page) = item.checked_sub(FILES) {
            let file = File::options().write(true).open(mount.path("pages"))?;
            let stamp = Stamp { page: page as u64, generation, seed: 0 };
            file.write_all_at(&stamp.to_page(), (page * PAGE_SIZE) as u64)?;
            file.sync_data()?;
            file
        } else {
            let mut file = File::create(mount.path("new"))?;
            file.write_all(&content(item as u64, generation))?;
            file.sync_all()?;
            fs::rename(mount.path("new"), mount.path(&item.to_string()))?;
            File::open(&mount.directory)?.sync_all()?;
            file
        };
        self.generations.promise(item);
        thread::sleep(PAUSE);
        Ok(())
    }

    fn verify(&mut self, cluster: &Cluster, node: usize) -> Result<Verdict> {
        self.mount = None;
        let mount = Mount::start(cluster, node, self.name())?;
        for item in 0..FILES {
            let found = match fs::read(mount.path(&item.to_string())) {
                Err(error) if error.kind() == ErrorKind::NotFound => Ok(0),
                bytes => generation_of(item as u64, &bytes?),
            };
            self.generations.check(item, found);
        }
        let mut pages = fs::read(mount.path("pages"))?;
        pages.resize(PAGES * PAGE_SIZE, 0);
        for (page, bytes) in pages.chunks(PAGE_SIZE).enumerate() {
            self.generations.check(FILES + page, Stamp::generation_of(bytes, page as u64, 0));
        }
        Ok(self.generations.take_verdict())
    }
}

/// Enlarges a volume by 1 MiB at a time. Its size is the only item.
pub struct Commands {
    control: Control,
    generations: Generations,
}

impl Commands {
    pub fn create(cluster: &Cluster) -> Result<Self> {
        cluster.run("volume create --name commands --size 1MiB --policy three")?;
        Ok(Self { control: cluster.control(), generations: Generations::new(1) })
    }
}

impl Promiser for Commands {
    fn name(&self) -> &'static str {
        "commands"
    }

    fn connect(&mut self, cluster: &Cluster, node: usize) -> Result<Option<Handle>> {
        self.control = Control::new(vec![cluster.node(node).control]).with_dialer(cluster.dialer());
        Ok(None)
    }

    fn step(&mut self) -> Result<()> {
        self.control.resize(self.name(), (1 + self.generations.send(0)) << 20)?;
        self.generations.promise(0);
        thread::sleep(10 * PAUSE);
        Ok(())
    }

    fn verify(&mut self, cluster: &Cluster, node: usize) -> Result<Verdict> {
        self.connect(cluster, node)?;
        let volume = self.control.volume(self.name())?.volume.context("the reply has no volume")?;
        self.generations.check(0, Ok((volume.size_bytes >> 20) - 1));
        Ok(self.generations.take_verdict())
    }
}
