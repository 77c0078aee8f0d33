//! The file in which this node's events survive restarts.
//!
//! Format: the CRC-64 of the rest, 8 bytes little-endian, then a protobuf `ListEventsReply`.
//!
//! `node` reads the file when it starts. A thread of its own replaces the whole file soon after new events.
//! The extra thread keeps a slow disk from delaying the rest of the process.
//! No other part depends on the file: a failed read or write only logs a warning.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use prost::Message;
use tokio::sync::oneshot;
use xsan_common::config::replace;
use xsan_protocol::checksum::crc64;
use xsan_protocol::proto;

use crate::controller::Leader;

/// How often new events are saved.
/// One save covers a burst of events, and its flush comes after that of Raft's log for the same changes.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// A summary that only grew is saved with the next event, or after this many intervals.
const INTERVALS_PER_SUMMARY: u32 = 60;

#[derive(Clone, Debug)]
pub struct EventFile(PathBuf);

impl EventFile {
    /// `directory`: the control process's state directory.
    pub fn new(directory: &Path) -> Self {
        Self(directory.join("events"))
    }

    /// Returns the saved events, oldest first.
    ///
    /// A file that cannot be read is renamed, and its events are not loaded.
    pub fn load(&self) -> Vec<proto::Event> {
        match fs::read(&self.0).and_then(|content| decode(&content)) {
            Ok(events) => events,
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            Err(error) => {
                let aside = self.0.with_extension("damaged");
                let put = fs::rename(&self.0, &aside);
                let (path, aside) = (self.0.display(), aside.display());
                tracing::warn!(%path, %aside, ?put, "cannot read the saved events: {error}");
                Vec::new()
            }
        }
    }

    fn save(&self, events: Vec<proto::Event>) -> io::Result<()> {
        replace(&self.0, &encode(events))
    }
}

pub fn encode(events: Vec<proto::Event>) -> Vec<u8> {
    let message = proto::ListEventsReply { events, ..Default::default() }.encode_to_vec();
    [&crc64(&message).to_le_bytes()[..], &message].concat()
}

/// # Errors
/// `UnexpectedEof`: the content is too short. Any other error: its checksum or its message is wrong.
pub fn decode(content: &[u8]) -> io::Result<Vec<proto::Event>> {
    let (checksum, message) = content.split_first_chunk().ok_or(ErrorKind::UnexpectedEof)?;
    if u64::from_le_bytes(*checksum) != crc64(message) {
        return Err(io::Error::other("the checksum is wrong"));
    }
    Ok(proto::ListEventsReply::decode(message).map_err(io::Error::other)?.events)
}

/// The thread that saves events. Once this is dropped, the thread ends without another save.
pub struct EventSaver {
    /// Asks the thread to stop. It answers on the given channel once the last events are saved.
    stop: mpsc::Sender<oneshot::Sender<()>>,
}

impl EventSaver {
    /// Starts to save the events of `leader` in `file`.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn start(file: EventFile, leader: Arc<Leader>) -> io::Result<Self> {
        let (stop, stopped) = mpsc::channel();
        thread::Builder::new().name("events".to_owned()).spawn(move || run(&file, &leader, &stopped))?;
        Ok(Self { stop })
    }

    /// Saves the unsaved events and waits for that, but at most for `limit`.
    pub async fn stop(self, limit: Duration) {
        let (saved, done) = oneshot::channel();
        if self.stop.send(saved).is_err() || tokio::time::timeout(limit, done).await.is_err() {
            tracing::warn!("the last events are not saved: the disk is too slow");
        }
    }
}

fn run(file: &EventFile, leader: &Leader, stopped: &mpsc::Receiver<oneshot::Sender<()>>) {
    let mut has_failed = false;
    for interval in 1u32.. {
        let stopping = match stopped.recv_timeout(SAVE_INTERVAL) {
            Ok(saved) => Some(saved),
            Err(mpsc::RecvTimeoutError::Timeout) => None,
            Err(mpsc::RecvTimeoutError::Disconnected) => return,
        };
        if let Some(events) =
            leader.unsaved_events(stopping.is_some() || interval.is_multiple_of(INTERVALS_PER_SUMMARY))
        {
            let result = file.save(events);
            if let Err(error) = &result {
                leader.events_save_failed();
                if !has_failed {
                    let path = file.0.display();
                    tracing::warn!(%path, "cannot save events, a restart will lose them: {error}");
                }
            }
            has_failed = result.is_err();
        }
        if let Some(saved) = stopping {
            // The receiver is gone if the save took longer than its limit.
            let _ = saved.send(());
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_damaged_file_is_renamed() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let file = EventFile::new(directory.path());
        assert_eq!(file.load(), [], "the file does not exist yet");
        let event = |kind: &str| proto::Event { unix_ms: 7, kind: kind.into(), ..Default::default() };
        let events = vec![event("node-down"), event("node-up")];
        file.save(events.clone()).expect("the file can be written");
        assert_eq!(file.load(), events);
        let content = encode(events);
        // The lengths cut the file: empty, inside the checksum, after it, and inside an event.
        for length in [0, 7, 8, content.len() - 13, content.len() - 1] {
            fs::write(&file.0, &content[..length]).expect("the file can be written");
            assert_eq!(file.load(), [], "{length} bytes");
            let aside =
                fs::read(directory.path().join("events.damaged")).expect("the damaged file was renamed");
            assert_eq!((aside.len(), file.0.exists()), (length, false));
        }
    }
}
