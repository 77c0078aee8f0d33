//! Recorded histories of a cluster's state: random commands, and the state after each command.
//!
//! `examples/record.rs` records a history with each release. Later releases replay it.
//! At that release's feature level, the same commands must lead to the same states.
//! The reason is that a cluster in the middle of an upgrade has nodes of both releases.
//!
//! Format of a line: the encoded command in hexadecimal, the map version, the CRC-64 of the state's image.

pub(crate) mod commands;

use anyhow::Context as _;
use prost::Message;
use xsan_control_core::state::ClusterState;
use xsan_control_core::state::command::Command;
use xsan_protocol::checksum::crc64;

use commands::History;

/// Records a new history of at most `count` random commands.
///
/// # Panics
/// A command breaks an invariant of the state.
pub fn record(seed: u64, count: usize) -> String {
    let mut history = History::new(seed);
    let mut lines: String =
        History::beginning().iter().map(|command| line(&mut history.state, command)).collect();
    for _ in 0..count {
        if let Some(command) = history.draw() {
            lines += &line(&mut history.state, &command);
        }
    }
    lines
}

/// Replays a recorded history.
///
/// # Errors
/// A command does not decode, or a state differs from the recorded one.
pub fn replay(history: &str) -> anyhow::Result<()> {
    let mut state = ClusterState::default();
    for (number, recorded) in history.lines().enumerate() {
        let (encoded, _) = recorded.split_once(' ').context("a line has three words")?;
        let command =
            Command::from_bytes(&hex_simd::decode_to_vec(encoded).context("a command is in hexadecimal")?)?;
        let found = line(&mut state, &command);
        anyhow::ensure!(found.trim_end() == recorded, "command {number}, {command}: the state differs");
    }
    Ok(())
}

/// Applies a command and returns its line of the history.
fn line(state: &mut ClusterState, command: &Command) -> String {
    if let Err(violation) = state.apply_checked(command) {
        panic!("{command}: {violation}");
    }
    format!(
        "{} {} {:016x}\n",
        hex_simd::encode_to_string(command.to_bytes(), hex_simd::AsciiCase::Lower),
        state.version(),
        crc64(&state.image().encode_to_vec())
    )
}
