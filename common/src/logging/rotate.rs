//! A log file of limited size, with numbered older files.
//!
//! A file that reaches `bytes_max` is renamed: `node.log` to `node.log.1`, the old `.1` to `.2`, and so on.
//! The oldest file is deleted.
//!
//! Other programs, such as logrotate, may rename, remove or truncate the file at any time.
//! New lines go to the file that currently has the path.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::queue::Sink;
use crate::process::privacy::{PRIVATE_MODE, make_private};

/// Minimum time between two checks that the path still names the open file.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct RotatingFile {
    path: PathBuf,
    file: File,
    bytes: u64,
    bytes_max: u64,
    files_max: u32,
    checked_at: Instant,
    /// The path could not be opened again. The flag prevents repeated messages.
    reopen_failed: bool,
}

impl RotatingFile {
    /// Opens `path` for appending, and creates its directory if it is missing. Closes all its files to other users.
    pub(super) fn open(path: &Path, bytes_max: u64, files_max: u32) -> io::Result<Self> {
        assert!(files_max > 0);
        let (file, bytes) = open(path)?;
        let older = (1..files_max).filter_map(|number| File::open(numbered(path, number)).ok());
        let results = Vec::from_iter(older.map(|older| make_private(&older)).chain([make_private(&file)]));
        if let Some(error) = results.into_iter().find_map(Result::err) {
            crate::logging::output::note(format_args!(
                "warning: other users can read the log {}: {error}",
                path.display()
            ));
        }
        let (path, checked_at) = (path.into(), Instant::now());
        Ok(Self { path, file, bytes, bytes_max, files_max, checked_at, reopen_failed: false })
    }

    /// Opens the path again if it names another file now, and reads the current length.
    fn check(&mut self) {
        self.checked_at = Instant::now();
        match (self.file.metadata(), fs::metadata(&self.path)) {
            (Ok(own), Ok(named)) if (own.dev(), own.ino()) == (named.dev(), named.ino()) => {
                self.bytes = own.len();
            }
            _ => self.reopen(),
        }
    }

    fn rotate(&mut self) -> io::Result<()> {
        for number in (1..self.files_max).rev() {
            let from = if number == 1 { self.path.clone() } else { numbered(&self.path, number - 1) };
            match fs::rename(&from, numbered(&self.path, number)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        if self.files_max == 1 {
            self.file.set_len(0)?;
        } else {
            (self.file, _) = open(&self.path)?;
        }
        self.bytes = 0;
        Ok(())
    }
}

impl Write for RotatingFile {
    /// Writes one whole line to one file.
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if self.checked_at.elapsed() >= CHECK_INTERVAL {
            self.check();
        }
        if self.bytes > 0 && self.bytes + line.len() as u64 > self.bytes_max {
            // Another program may have rotated or truncated the file since the last check.
            self.check();
            // If rotation fails, the old file grows beyond its limit. No lines are lost.
            if self.bytes > 0 && self.bytes + line.len() as u64 > self.bytes_max && self.rotate().is_err() {
                self.bytes = 0;
            }
        }
        self.file.write_all(line)?;
        self.bytes += line.len() as u64;
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl Sink for RotatingFile {
    fn reopen(&mut self) {
        match open(&self.path) {
            Ok((file, bytes)) => (self.file, self.bytes, self.reopen_failed) = (file, bytes, false),
            Err(error) => {
                if !self.reopen_failed {
                    // The log file cannot be reached, so the message goes to stderr.
                    crate::logging::output::note(format_args!(
                        "log file {} cannot be opened again: {error}; the log continues in the file that had this name before",
                        self.path.display()
                    ));
                }
                self.reopen_failed = true;
            }
        }
    }
}

/// Opens `path` for appending, and creates its directory if it is missing. Returns the file and its length.
fn open(path: &Path) -> io::Result<(File, u64)> {
    if let Some(directory) = path.parent() {
        fs::create_dir_all(directory)?;
    }
    let file = OpenOptions::new().create(true).append(true).mode(PRIVATE_MODE).open(path)?;
    let bytes = file.metadata()?.len();
    Ok((file, bytes))
}

fn numbered(path: &Path, number: u32) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(format!(".{number}"));
    PathBuf::from(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(path: &Path) -> String {
        fs::read_to_string(path).unwrap_or_default()
    }

    #[test]
    fn files_rotate_by_size_and_the_oldest_is_deleted() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("new/node.log");
        let mut log = RotatingFile::open(&path, 10, 3).expect("the log file is writable");
        for line in ["one 4\n", "2\n", "three\n", "four 4\n", "five 5\n"] {
            log.write_all(line.as_bytes()).expect("the log file is writable");
        }
        assert_eq!(read(&path), "five 5\n");
        assert_eq!(read(&numbered(&path, 1)), "four 4\n");
        assert_eq!(read(&numbered(&path, 2)), "three\n");
        assert!(!numbered(&path, 3).exists());
    }

    #[test]
    fn an_existing_file_is_continued_with_its_length() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("node.log");
        fs::write(&path, "12345678\n").expect("the log file is writable");
        let mut log = RotatingFile::open(&path, 10, 2).expect("the log file is writable");
        log.write_all(b"next\n").expect("the log file is writable");
        assert_eq!(read(&path), "next\n");
        assert_eq!(read(&numbered(&path, 1)), "12345678\n");
    }

    /// Lines went to the renamed file until the node was restarted. After a removal they were lost.
    #[test]
    fn a_renamed_or_removed_file_is_opened_again() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("log/node.log");
        let moved = directory.path().join("node.log-20261221");
        let mut log = RotatingFile::open(&path, 1000, 3).expect("the log file is writable");
        log.write_all(b"one\n").expect("the log file is writable");
        fs::rename(&path, &moved).expect("the path exists");
        // The path is checked once a second, not for every line.
        log.write_all(b"two\n").expect("the log file is writable");
        assert_eq!(read(&moved), "one\ntwo\n");
        log.checked_at -= CHECK_INTERVAL;
        log.write_all(b"three\n").expect("the log file is writable");
        assert_eq!((read(&moved), read(&path)), ("one\ntwo\n".into(), "three\n".into()));

        fs::remove_dir_all(directory.path().join("log")).expect("the path exists");
        log.reopen();
        log.write_all(b"four\n").expect("the log file is writable");
        assert_eq!(read(&path), "four\n");
    }

    /// The `copytruncate` of logrotate emptied the file. The old length then caused a needless rotation.
    #[test]
    fn a_truncated_file_is_not_rotated() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("node.log");
        let mut log = RotatingFile::open(&path, 10, 3).expect("the log file is writable");
        log.write_all(b"12345678\n").expect("the log file is writable");
        fs::write(&path, "").expect("the log file is writable");
        log.write_all(b"next\n").expect("the log file is writable");
        assert_eq!(read(&path), "next\n");
        assert!(!numbered(&path, 1).exists());
    }

    #[test]
    fn a_single_file_is_truncated_and_a_long_line_stays_complete() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("node.log");
        let mut log = RotatingFile::open(&path, 10, 1).expect("the log file is writable");
        log.write_all(b"short\n").expect("the log file is writable");
        log.write_all(b"a line that is longer than the bound\n").expect("the log file is writable");
        assert_eq!(read(&path), "a line that is longer than the bound\n");
    }
}
