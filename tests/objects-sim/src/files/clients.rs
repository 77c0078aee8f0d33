//! The work of a mount: changes under a lock, reads without one, appends without one, and removals of open files.
//!
//! The high bits of each written byte name its file. So any reader recognises foreign bytes.

use std::cell::RefCell;
use std::rc::Rc;

use tokio::time::sleep;
use xsan_meta_core::files::{REGULAR, ROOT};
use xsan_meta_core::proto::lock::Kind;
use xsan_meta_core::proto::{Lock, MakeName, Refusal, Unlink};
use xsan_meta_gateway::{File, FileSystem, Result};
use xsan_protocol::error::Code;

use super::history::{History, Turn};
use super::names::Floors;
use crate::Event;
use crate::random::ms;
use crate::world::{NAME, Node, World};

/// The files have the names 1 to this.
const FILES: u8 = 5;
const JOURNAL: u8 = FILES + 1;
const MARK_SHIFT: u32 = 5;
/// No file is longer.
const READ_BYTES: u32 = 1 << 17;

#[derive(Clone)]
pub struct Mount {
    pub node: Rc<Node>,
    pub files: FileSystem,
    pub world: Rc<World>,
    pub floors: Rc<Floors>,
    history: Rc<RefCell<History>>,
}

/// Panics unless a fault explains the error.
pub fn expect_fault(refusal: &Refusal) {
    use Code::*;
    assert!(
        [SessionEnded, StorageFull, Timeout, Fenced, FileStale, PathExists, PathNotFound]
            .contains(&refusal.reason()),
        "{refusal}"
    );
}

impl Mount {
    pub async fn new(world: &Rc<World>, history: &Rc<RefCell<History>>, index: usize) -> Self {
        let node = Node::start(world, index, "/mnt");
        let files = node.gateway.file_system(NAME).await.expect("the catalog has it");
        let floors = Rc::clone(&history.borrow().floors);
        Self { node, files, floors, world: Rc::clone(world), history: Rc::clone(history) }
    }

    fn below(&self, end: u64) -> u64 {
        self.world.random.below(end)
    }

    async fn open(&self, name: u8) -> Result<File> {
        let (directory, name) = (ROOT, bytes::Bytes::from(name.to_string()));
        match self.files.look_up(directory, &name).await {
            Err(refusal) if refusal.reason() == Code::PathNotFound => Ok(self
                .files
                .create(MakeName { directory, name, mode: REGULAR, ..MakeName::default() })
                .await?
                .0),
            Err(refusal) => Err(refusal),
            Ok(found) => self.files.open_sighted(found.inode.id, Some(found.sighting)).await,
        }
    }

    async fn remove(&self, name: u8) -> Result<()> {
        self.files
            .call(Unlink { directory: ROOT, name: name.to_string().into(), is_directory: false })
            .await
            .map(drop)
    }

    /// Runs until the faults have ended. A file stays open for some steps, so that its caches get old.
    pub async fn work(self) {
        let world = &self.world;
        while !world.is_calm.get() {
            let name = 1 + self.below(JOURNAL.into()) as u8;
            let steps = async {
                let file = self.open(name).await?;
                for _ in 0..=self.below(6) {
                    match self.below(20) {
                        _ if name == JOURNAL => self.append(&file).await?,
                        0 => self.remove(name).await?,
                        1..=8 => drop(self.read(&file, name).await?),
                        _ => self.take_turn(&file, name, self.below(5)).await?,
                    }
                    world.count(Event::Answered);
                    sleep(world.random.up_to(ms(200))).await;
                }
                Result::Ok(())
            };
            if let Err(refusal) = steps.await {
                expect_fault(&refusal);
                world.count(Event::InDoubt);
                sleep(world.random.up_to(ms(200))).await;
            }
        }
    }

    async fn read(&self, file: &File, name: u8) -> Result<Vec<u8>> {
        let bytes = file.read(0, READ_BYTES).await?;
        let foreign = bytes.iter().position(|byte| *byte != 0 && byte >> MARK_SHIFT != name);
        assert_eq!(foreign, None, "inode {} shows the bytes of another file", file.inode());
        Ok(bytes.to_vec())
    }

    async fn append(&self, file: &File) -> Result<()> {
        let record = self.history.borrow().appended.len() as u64 + 1;
        self.history.borrow_mut().appended.insert(record, false);
        file.write(None, record.to_le_bytes().to_vec().into()).await?;
        sleep(self.world.random.up_to(ms(30))).await;
        file.sync().await?;
        self.history.borrow_mut().appended.insert(record, true);
        Ok(())
    }

    fn note<T>(&self, owner: u64, change: impl FnOnce(&mut Turn) -> T) -> T {
        change(self.history.borrow_mut().turns.entry(owner).or_default())
    }

    async fn take_turn(&self, file: &File, name: u8, changes: u64) -> Result<()> {
        let owner = self.history.borrow().turns.len() as u64 + 1;
        self.note(owner, |turn| turn.inode = file.inode());
        let lock = Lock { kind: Kind::Exclusive.into(), last: u64::MAX, owner, ..Lock::default() };
        let mut attempts = 0;
        while let Err(refusal) = file.lock(lock, true).await {
            attempts += 1;
            if refusal.reason() != Code::RangeLocked {
                return Err(refusal);
            } else if attempts == 5 {
                return Ok(());
            }
        }
        let work = async {
            let mut content = self.read(file, name).await?;
            // Only a live session has had the lock during the read.
            file.test_lock(lock).await?;
            self.note(owner, |turn| turn.contents.push(content.clone()));
            for _ in 0..changes {
                self.change(file, (owner, name), &mut content).await?;
                if self.below(4) == 0 && self.read(file, name).await? != content {
                    file.sync().await?;
                    file.test_lock(lock).await?;
                    panic!("owner {owner} does not read its own writes to inode {}", file.inode());
                }
            }
            file.sync().await?;
            self.note(owner, |turn| turn.synced = turn.contents.len() - 1);
            Ok(())
        };
        work.await.and(file.unlock_all(owner).await)
    }

    async fn change(&self, file: &File, (owner, name): (u64, u8), content: &mut Vec<u8>) -> Result<()> {
        let scale = [3000, 20_000, 60_000][usize::from(name % 3)];
        let offset =
            if self.below(3) == 0 { content.len().min(scale) } else { self.below(scale as u64) as usize };
        let (kind, length) = (self.below(8), 1 + self.below(scale as u64 / 2) as usize);
        let (data, end) =
            (vec![name << MARK_SHIFT | self.below(1 << MARK_SHIFT) as u8; length], offset + length);
        self.world
            .trace(format_args!("owner {owner}, inode {}: change {kind} of {offset}..{end}", file.inode()));
        match kind {
            0 | 1 => content.resize(offset, 0),
            2 => content.iter_mut().take(end).skip(offset).for_each(|byte| *byte = 0),
            _ => content.resize(content.len().max(end), 0),
        }
        if kind > 3 {
            content[offset..end].copy_from_slice(&data);
        }
        self.note(owner, |turn| turn.contents.push(content.clone()));
        let (offset, length) = (offset as u64, length as u64);
        match kind {
            0 | 1 => file.set_size(offset).await,
            2 => file.punch(offset, length).await,
            3 => file.allocate(offset, length).await,
            4 => file.write(Some(offset), data.into()).await.and(file.write_through().await),
            _ => file.write(Some(offset), data.into()).await.map(drop),
        }
    }

    /// The last work of a run.
    pub async fn read_and_remove_all(self) {
        let work = async {
            for name in 1..=FILES {
                self.take_turn(&self.open(name).await?, name, 0).await?;
                self.remove(name).await?;
            }
            let journal = self.open(JOURNAL).await?.read(0, READ_BYTES).await?;
            self.history.borrow_mut().journal = journal.to_vec();
            self.remove(JOURNAL).await?;
            self.remove_directories().await
        };
        work.await.unwrap_or_else(|refusal| panic!("without any fault: {refusal}"));
        self.files.leave().await;
    }
}
