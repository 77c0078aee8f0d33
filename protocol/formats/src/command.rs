//! Commands of the cluster state as bytes and as text. `state.proto` declares them.
//!
//! Used by the control plane for Raft's log and messages.
//! Decoding checks no field: the handler of each command does that.
//!
//! Invariants
//! - `from_bytes(to_bytes(x)) == x`: every node applies the command that was proposed, also after a restart.

use std::fmt::{self, Write as _};

use prost::Message;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::error::Code;
use crate::map::MapError;
use crate::proto;
pub use crate::proto::command::Body as Command;

include!(concat!(env!("OUT_DIR"), "/dispatch.rs"));

/// A command is displayed with at most this many bytes, and `...` if it has more.
const DISPLAY_BYTES_MAX: usize = 240;

/// Why a command or reply is not valid in this release.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CommandError {
    #[error("the message cannot be decoded")]
    Encoding,
    #[error("{0}")]
    Map(#[from] MapError),
    #[error("{field} is missing or out of range")]
    Field { field: &'static str },
}

impl CommandError {
    /// The number of this error if the message came from another node.
    pub const fn code(self) -> Code {
        Code::FrameInvalid
    }
}

impl Command {
    /// Encodes the command as a `proto::Command`, whose only field it is.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(self.encoded_len());
        self.encode(&mut bytes);
        bytes
    }

    /// # Errors
    /// 308 `FrameInvalid`: the bytes are not a command, or a newer release wrote them.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, CommandError> {
        proto::Command::decode(bytes).map_err(|_| CommandError::Encoding)?.try_into()
    }

    fn is_known(&self) -> bool {
        match self {
            Self::InTask(in_task) => in_task.inner().is_some_and(Self::is_known),
            Self::Reschedule(outer) => body(outer.command.as_deref()).is_some_and(Self::is_known),
            Self::OnLiveNodes(outer) => body(outer.command.as_deref()).is_some_and(Self::is_known),
            Self::BeyondQuota(outer) => body(outer.command.as_deref()).is_some_and(Self::is_known),
            _ => true,
        }
    }
}

/// The command inside another one. `None` if it is missing, or this release does not know it.
pub fn body(command: Option<&proto::Command>) -> Option<&Command> {
    command?.body.as_ref()
}

impl proto::LogPosition {
    /// Whether a log that ends here is newer than one that ends at `other`, as in Raft's elections.
    pub fn is_after(&self, other: &Self) -> bool {
        (self.term, self.index) > (other.term, other.index)
    }
}

impl proto::change_device_request::Change {
    /// Whether the node only checks its devices.
    pub const fn is_dry_run(&self) -> bool {
        match self {
            Self::Remove(proto::RemoveDevice { dry_run, .. })
            | Self::Replace(proto::ReplaceDevice { dry_run, .. }) => *dry_run,
            Self::TryAdd(_) | Self::CheckKeys(_) => true,
            Self::Add(_) | Self::Rekey(_) | Self::Keep(_) => false,
        }
    }
}

impl proto::command::InTask {
    /// The command to apply. `None` if it is missing, or this release does not know it.
    pub fn inner(&self) -> Option<&Command> {
        body(self.command.as_deref())
    }
}

impl From<Command> for proto::Command {
    fn from(command: Command) -> Self {
        Self { body: Some(command) }
    }
}

impl TryFrom<proto::Command> for Command {
    type Error = CommandError;

    fn try_from(command: proto::Command) -> Result<Self, CommandError> {
        command.body.filter(Self::is_known).ok_or(CommandError::Field { field: "command.body" })
    }
}

/// The name of the command and its first fields, for logs.
impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut text = Bounded(String::new());
        let rest = if write!(text, "{self:?}").is_ok() { "" } else { "..." };
        write!(f, "{}{rest}", text.0)
    }
}

/// Text that refuses to grow beyond `DISPLAY_BYTES_MAX`.
struct Bounded(String);

impl fmt::Write for Bounded {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        for c in text.chars() {
            if self.0.len() + c.len_utf8() > DISPLAY_BYTES_MAX {
                return Err(fmt::Error);
            }
            self.0.push(c);
        }
        Ok(())
    }
}

impl Serialize for Command {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serialize_hex(&self.to_bytes(), serializer)
    }
}

impl<'de> Deserialize<'de> for Command {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserialize_hex(deserializer, Self::from_bytes)
    }
}

/// Serializes an encoded command or reply as hexadecimal text.
///
/// openraft sends JSON between nodes, so commands and replies need serde.
/// This way, the proto file is the only declaration of the format, on the wire and on disk.
pub fn serialize_hex<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&hex(bytes))
}

/// Reads the text of `serialize_hex`, and decodes its bytes.
pub fn deserialize_hex<'de, D: Deserializer<'de>, T>(
    deserializer: D,
    decode: fn(&[u8]) -> Result<T, CommandError>,
) -> Result<T, D::Error> {
    use serde::de::Error;
    let text = <std::borrow::Cow<'de, str>>::deserialize(deserializer)?;
    let bytes = unhex(&text).ok_or_else(|| D::Error::custom("not hexadecimal"))?;
    decode(&bytes).map_err(D::Error::custom)
}

fn hex(bytes: &[u8]) -> String {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    let digits = |byte: &u8| [DIGITS[usize::from(byte >> 4)], DIGITS[usize::from(byte & 15)]];
    bytes.iter().flat_map(digits).map(char::from).collect()
}

fn unhex(text: &str) -> Option<Vec<u8>> {
    let digit = |byte: u8| char::from(byte).to_digit(16).and_then(|digit| u8::try_from(digit).ok());
    if !text.len().is_multiple_of(2) {
        return None;
    }
    text.as_bytes()
        .as_chunks::<2>()
        .0
        .iter()
        .map(|pair| Some((digit(pair[0])? << 4) | digit(pair[1])?))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::command::{DeletePolicy, InTask};

    fn delete(name: &str) -> Command {
        Command::DeletePolicy(DeletePolicy { name: name.to_owned() })
    }

    #[test]
    fn a_command_has_the_bytes_of_its_message() {
        for command in [delete(""), delete("gold")] {
            assert_eq!(command.to_bytes(), proto::Command::from(command.clone()).encode_to_vec());
            assert_eq!(Command::from_bytes(&command.to_bytes()), Ok(command));
        }
    }

    #[test]
    fn a_command_without_a_body_does_not_decode() {
        let missing = Err(CommandError::Field { field: "command.body" });
        assert_eq!(Command::from_bytes(&[]), missing);
        let empty = Command::InTask(Box::new(InTask { task: 1, command: Some(Box::default()) }));
        assert_eq!(Command::from_bytes(&empty.to_bytes()), missing);
    }

    #[test]
    fn a_long_command_is_displayed_in_part() {
        assert!(delete("gold").to_string().contains("gold"));
        let text = delete(&"ä".repeat(10_000)).to_string();
        assert!(text.starts_with("DeletePolicy") && text.ends_with("..."), "{text}");
        assert!(text.len() <= DISPLAY_BYTES_MAX + 3);
    }
}
