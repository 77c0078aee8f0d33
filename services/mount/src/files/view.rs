//! The way in which one mount shows its file system to the kernel.

use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use fuser::{FileAttr, Generation, INodeNo};
use xsan_meta_core::files::ROOT;
use xsan_meta_core::proto::Inode;

use super::{convert, snapshots};

#[derive(Clone, Debug)]
pub struct View {
    /// The place of the mount.
    pub directory: PathBuf,
    /// The inode that it shows there.
    pub root: u64,
    /// The names that led to it when it was mounted.
    pub path: Vec<Bytes>,
    /// Part of each file handle. Only a rollback makes an inode's number mean another file, and it changes this.
    pub generation: u32,
    /// The same for the numbers in `.snap`, which only this process knows.
    pub own_generation: u32,
    pub shows_snapshots: bool,
    /// The time for which the kernel keeps attributes.
    pub attributes_valid: Duration,
}

impl View {
    /// The kernel's root always has the number 1. So a mounted subdirectory and the true root exchange their numbers.
    const fn exchanged(&self, number: u64) -> u64 {
        match number {
            ROOT => self.root,
            _ if number == self.root => ROOT,
            _ => number,
        }
    }

    pub const fn inode(&self, number: INodeNo) -> u64 {
        self.exchanged(number.0)
    }

    pub const fn number(&self, inode: u64) -> INodeNo {
        INodeNo(self.exchanged(inode))
    }

    pub const fn generation(&self, inode: u64) -> Generation {
        Generation(if snapshots::owns(inode) { self.own_generation } else { self.generation } as u64)
    }

    pub fn attributes(&self, inode: &Inode) -> FileAttr {
        FileAttr { ino: self.number(inode.id), ..convert::attributes(inode) }
    }
}
