//! Recorder: the thread that keeps the writers with unflushed writes in a file, for the next data process.
//!
//! That process compares the file with the losses in the map. The thread also finds the idle volumes that need a flush.
//!
//! Invariants
//! - An unflushed write is answered only while the file on stable media names its writer.
//!   Until then its writes get FUA. So no write waits for the data directory, and a full one loses nothing.
//!
//! Format: a line with the newest map whose losses are included, then a line for each writer.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::thread;
use std::time::{Duration, Instant};

use xsan_common::config;
use xsan_formats::ids::{MapVersion, VolumeId};

use super::ledger::{Ledger, Line};
use super::writers::{Risk, Writer};

const FILE: &str = "writers";
/// A volume that gets no write during one tick is flushed.
const TICK: Duration = Duration::from_secs(5);
/// Writers that begin within this time share one save.
const PAUSE: Duration = Duration::from_millis(10);

/// Reads the file in `directory`, and starts the thread.
///
/// # Errors
/// The file cannot be read, or the thread does not start.
pub fn start(directory: &Path) -> io::Result<Arc<Ledger>> {
    let file = directory.join(FILE);
    let (version, lines) = match std::fs::read(&file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Default::default(),
        bytes => decode(&String::from_utf8_lossy(&bytes?)).unwrap_or_else(|| {
            tracing::error!(file = %file.display(), "the file is damaged, so no flush reports losses from before this start");
            Default::default()
        }),
    };
    let ledger = Arc::new(Ledger::restored(version, &lines));
    let own = Arc::clone(&ledger);
    let thread = thread::Builder::new().name("writers".to_owned()).spawn(move || run(&own, &file, lines))?;
    ledger.set_recorder(thread.thread().clone());
    Ok(ledger)
}

fn run(ledger: &Ledger, file: &Path, lines: Vec<Line>) {
    let (mut saved, mut next_tick) = (Some((MapVersion(0), lines)), Instant::now() + TICK);
    loop {
        thread::park_timeout(next_tick.saturating_duration_since(Instant::now()));
        let is_tick = Instant::now() >= next_tick;
        if is_tick {
            next_tick = Instant::now() + TICK;
        }
        let review = ledger.review(is_tick);
        // Without writers, a new loss changes nothing.
        let lost_in = if review.lines.is_empty() { MapVersion(0) } else { review.lost_in };
        let wanted = (lost_in, review.lines);
        if saved.as_ref() != Some(&wanted) {
            if let Err(error) = config::replace(file, encode(review.version, &wanted.1).as_bytes()) {
                xsan_common::warn_limited!(file = %file.display(), %error, "the file cannot be saved, so writes of new clients are flushed at once");
                saved = None;
                thread::sleep(TICK);
                continue;
            }
            saved = Some(wanted);
        }
        review.marks.iter().for_each(|mark| mark.is_recorded.store(true, SeqCst));
        thread::sleep(PAUSE);
    }
}

fn encode(version: MapVersion, lines: &[Line]) -> String {
    let line = |(volume, writer, risk): &Line| {
        let risk = if *risk == Risk::Lost { "lost" } else { "unflushed" };
        let writer = match writer {
            Writer::Process { pid, run } => format!("process {pid} {run}"),
            Writer::Host { address: Some(address), boot } => format!("host {address} {boot}"),
            Writer::Host { address: None, boot } => format!("host own {boot}"),
            Writer::Service => unreachable!("services are not recorded"),
        };
        format!("{} {risk} {writer}\n", volume.0)
    };
    format!("{}\n{}", version.0, String::from_iter(lines.iter().map(line)))
}

fn decode(text: &str) -> Option<(MapVersion, Vec<Line>)> {
    let line = |line: &str| {
        let [volume, risk, kind, name, number] = Vec::from_iter(line.split(' '))[..] else { return None };
        let risk = match risk {
            "lost" => Risk::Lost,
            "unflushed" => Risk::Unflushed,
            _ => return None,
        };
        let number = number.parse().ok()?;
        let writer = match (kind, name) {
            ("process", pid) => Writer::Process { pid: pid.parse().ok()?, run: number },
            ("host", "own") => Writer::Host { address: None, boot: number },
            ("host", address) => Writer::Host { address: Some(address.parse().ok()?), boot: number },
            _ => return None,
        };
        Some((VolumeId(volume.parse().ok()?), writer, risk))
    };
    let mut lines = text.lines();
    Some((MapVersion(lines.next()?.parse().ok()?), lines.map(line).collect::<Option<_>>()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_keeps_every_kind_of_writer_and_damage_is_found() {
        let lines = vec![
            (VolumeId(1), Writer::Process { pid: 7, run: u64::MAX }, Risk::Lost),
            (VolumeId(1), Writer::Host { address: None, boot: 3 }, Risk::Unflushed),
            (VolumeId(2), Writer::Host { address: "2001:db8::1".parse().ok(), boot: 0 }, Risk::Unflushed),
        ];
        let text = encode(MapVersion(9), &lines);
        assert_eq!(decode(&text), Some((MapVersion(9), lines)));
        for damaged in ["", "9\n1 lost", "9\n1 lost host own x", "9\n1 found host own 1"] {
            assert_eq!(decode(damaged), None, "{damaged:?}");
        }
    }
}
