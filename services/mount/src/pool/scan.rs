//! Recognises a program that reads one file of a directory after the other, as `virsh pool-refresh` does.
//!
//! To open a volume takes a commit of Raft. So `handles` opens the next files of such a scan early and together.
//! It reads no data early: another host could change it.

use std::collections::VecDeque;

/// Number of files that are opened before the program reads them.
const AHEAD: usize = 16;
/// Number of scans that are followed together.
const SCANS_MAX: usize = 8;

#[derive(Default)]
pub struct Scans(VecDeque<Scan>);

struct Scan {
    thread: u32,
    /// The files that the thread has listed and not read yet, in ascending order.
    files: VecDeque<u64>,
    has_read: bool,
    /// The last file that was opened early.
    opened: u64,
}

impl Scans {
    /// Notes that a thread begins to list a directory.
    pub fn on_list(&mut self, thread: u32, files: VecDeque<u64>) {
        self.0.retain(|scan| scan.thread != thread);
        self.0.truncate(SCANS_MAX - 1);
        self.0.push_front(Scan { thread, files, has_read: false, opened: 0 });
    }

    /// Notes that a file was opened too early. Its scan is slow, and would open each further file twice.
    pub fn on_unused(&mut self, ino: u64) {
        self.0.retain(|scan| !scan.files.contains(&ino));
    }

    /// Notes that a thread reads the beginning of a file. Returns the files to open now.
    pub fn on_read(&mut self, thread: u32, ino: u64) -> Vec<u64> {
        let Some(scan) = self.0.iter_mut().find(|scan| scan.thread == thread) else { return Vec::new() };
        if scan.files.front() != Some(&ino) {
            return Vec::new();
        }
        scan.files.pop_front();
        // One file alone is no scan.
        if !std::mem::replace(&mut scan.has_read, true) {
            return Vec::new();
        }
        let next: Vec<u64> =
            scan.files.iter().take(AHEAD).copied().filter(|ino| *ino > scan.opened).collect();
        scan.opened = next.last().copied().unwrap_or(scan.opened);
        next
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_reads_in_the_order_of_the_listing_open_files_early() {
        let mut scans = Scans::default();
        scans.on_list(7, (1..=100).collect());
        for (thread, ino) in [(7, 50), (7, 1), (7, 1), (8, 2)] {
            assert!(scans.on_read(thread, ino).is_empty());
        }
        assert_eq!(scans.on_read(7, 2), Vec::from_iter(3..=18));
        assert_eq!(scans.on_read(7, 3), [19]);
        scans.on_unused(19);
        assert!(scans.on_read(7, 4).is_empty());
    }
}
