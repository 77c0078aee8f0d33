//! The work of a mount on names: it makes, removes and moves them, and looks them up through its cache.
//!
//! Only a new inode gets one of these names, and the numbers of inodes grow. So a lower number is an older use of the name.

use std::cell::RefCell;
use std::collections::BTreeMap;

use bytes::Bytes;
use tokio::time::sleep;
use xsan_meta_core::files::{DIRECTORY, ROOT};
use xsan_meta_core::proto::{ListNames, MakeName, Rename, Unlink};
use xsan_meta_gateway::Result;
use xsan_protocol::error::Code;

use super::clients::{Mount, expect_fault};
use crate::Event;
use crate::random::ms;

const DIRECTORIES: [&str; 3] = ["a", "b", "c"];
const NAMES: [&str; 2] = ["x", "y"];
/// The target of all renames. It is not checked.
const MOVED: &str = "moved";
const PIPE: u32 = 0o010_000;

/// By directory and name: some client knows that no inode with a lower number has this name any more.
#[derive(Default)]
pub struct Floors(RefCell<BTreeMap<(u64, Bytes), u64>>);

impl Floors {
    fn get(&self, directory: u64, name: &Bytes) -> u64 {
        self.0.borrow().get(&(directory, name.clone())).copied().unwrap_or(0)
    }

    fn raise(&self, directory: u64, name: &Bytes, floor: u64) {
        let floor = floor.max(self.get(directory, name));
        self.0.borrow_mut().insert((directory, name.clone()), floor);
    }
}

impl Mount {
    pub async fn make_directories(&self) {
        for name in DIRECTORIES {
            let make =
                MakeName { directory: ROOT, name: name.into(), mode: DIRECTORY, ..MakeName::default() };
            self.files.inode(make).await.expect("no fault has begun");
        }
    }

    /// Runs until the faults have ended.
    pub async fn work_on_names(self) {
        while !self.world.is_calm.get() {
            if let Err(refusal) = self.use_name().await {
                expect_fault(&refusal);
            }
            sleep(self.world.random.up_to(ms(300))).await;
        }
    }

    /// Returns the inode of a name. Panics if any client knew before the call that this inode has lost the name.
    async fn find(&self, directory: u64, name: &Bytes) -> Result<Option<u64>> {
        let floor = self.floors.get(directory, name);
        let found = match self.files.look_up(directory, name).await {
            Err(refusal) if refusal.reason() == Code::PathNotFound => return Ok(None),
            found => found?,
        };
        let inode = found.inode.id;
        assert!(
            inode >= floor,
            "a lookup in directory {directory} finds inode {inode}, which has lost its name"
        );
        self.floors.raise(directory, name, inode);
        if !found.age.is_zero() {
            self.world.count(Event::NameCached);
        }
        Ok(Some(inode))
    }

    async fn use_name(&self) -> Result<()> {
        let random = &self.world.random;
        let directory = self.find(ROOT, &random.pick(&DIRECTORIES).into()).await?.expect("it stays");
        let name = Bytes::from(random.pick(&NAMES));
        let Some(inode) = self.find(directory, &name).await? else {
            let make = MakeName { directory, name: name.clone(), mode: PIPE, ..MakeName::default() };
            let inode = self.files.inode(make).await?.id;
            self.floors.raise(directory, &name, inode);
            return Ok(());
        };
        match random.below(24) {
            0 => self.files.call(Unlink { directory, name: name.clone(), is_directory: false }).await?,
            1 => {
                let (new_directory, new_name) = (directory, MOVED.into());
                self.files
                    .call(Rename { directory, name: name.clone(), new_directory, new_name, mode: 0 })
                    .await?
            }
            2..10 => return self.files.list(ListNames { directory, after: 0, limit: 9 }).await.map(drop),
            _ => return Ok(()),
        };
        self.floors.raise(directory, &name, inode + 1);
        Ok(())
    }

    pub async fn remove_directories(&self) -> Result<()> {
        for name in DIRECTORIES {
            let directory = self.files.look_up(ROOT, &name.into()).await?.inode.id;
            for item in self.files.list(ListNames { directory, after: 0, limit: 9 }).await?.items {
                self.files.call(Unlink { directory, name: item.name, is_directory: false }).await?;
            }
            self.files.call(Unlink { directory: ROOT, name: name.into(), is_directory: true }).await?;
        }
        Ok(())
    }
}
