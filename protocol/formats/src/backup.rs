//! The file of `xsan-cli cluster backup`: a line that names the format, a CRC-64 of the rest, and a `StateBackup`.

use prost::Message;

use crate::checksum::crc64;
use crate::proto::{NodeRecord, StateBackup};

const FIRST_LINE: &[u8] = b"XSAN cluster backup, format 1\n";
/// The file in a data directory by which xsan-data gives its `Inventory` to xsan-control.
pub const INVENTORY_FILE: &str = "data/inventory";

/// Why a file is no usable backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BackupError {
    /// Its first line is another one.
    #[error("is no file of xsan-cli cluster backup, or one of a later release")]
    Foreign,
    /// It was cut or changed.
    #[error("is damaged")]
    Damaged,
}

impl StateBackup {
    /// Returns the content of the file.
    pub fn to_file(&self) -> Vec<u8> {
        let message = self.encode_to_vec();
        [FIRST_LINE, &crc64(&message).to_le_bytes(), &message].concat()
    }

    /// Reads the content of a file.
    ///
    /// # Errors
    /// It is not exactly what [`Self::to_file`] has returned.
    pub fn from_file(content: &[u8]) -> Result<Self, BackupError> {
        let rest = content.strip_prefix(FIRST_LINE).ok_or(BackupError::Foreign)?;
        let checked =
            rest.split_first_chunk().filter(|(crc, message)| u64::from_le_bytes(**crc) == crc64(message));
        checked.and_then(|(_, message)| Self::decode(message).ok()).ok_or(BackupError::Damaged)
    }

    /// The nodes that can return. An earlier recovery has fenced the others, or they were given up.
    pub fn nodes(&self) -> impl Iterator<Item = &NodeRecord> {
        let all = self.image.iter().flat_map(|image| &image.nodes);
        all.filter(|node| node.fenced_at.is_none() && node.departure() != crate::proto::Departure::Lost)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_changed_or_cut_file_is_refused() {
        let backup = StateBackup { created_unix_ms: 7, founding: 8, ..StateBackup::default() };
        let file = backup.to_file();
        assert_eq!(StateBackup::from_file(&file), Ok(backup));
        for at in 0..file.len() {
            let mut changed = file.clone();
            changed[at] ^= 1;
            assert!(
                StateBackup::from_file(&changed).is_err() && StateBackup::from_file(&file[..at]).is_err()
            );
        }
    }
}
