//! The way in which one mount shows its file system to the kernel.

use std::path::PathBuf;
use std::time::Duration;

use fuser::{FileAttr, Generation, INodeNo};
use xsan_meta_core::files::ROOT;
use xsan_meta_core::proto::Inode;

use super::convert;

#[derive(Clone, Debug)]
pub struct View {
    /// The place of the mount.
    pub directory: PathBuf,
    /// The inode that it shows there.
    pub root: u64,
    /// Part of each file handle. Only a rollback makes an inode's number mean another file, and it changes this.
    pub generation: u32,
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

    pub const fn generation(&self) -> Generation {
        Generation(self.generation as u64)
    }

    pub fn attributes(&self, inode: &Inode) -> FileAttr {
        FileAttr { ino: self.number(inode.id), ..convert::attributes(inode) }
    }
}
