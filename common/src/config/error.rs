//! Errors of reading, checking and writing a configuration.

use std::io;
use std::path::PathBuf;

use xsan_formats::error::Code;

use super::document::SyntaxError;

/// A field with a wrong value. `field` is its path in the file, for example `storage.devices[1].role`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {problem}")]
pub struct FieldError {
    pub field: String,
    pub problem: String,
}

impl FieldError {
    pub(super) fn new(field: impl Into<String>, problem: impl Into<String>) -> Self {
        Self { field: field.into(), problem: problem.into() }
    }
}

/// An error that prevents a valid configuration.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("{}: {source}", file.display())]
    Read { file: PathBuf, source: io::Error },
    #[error("{}: {source}", file.display())]
    Syntax { file: PathBuf, source: SyntaxError },
    /// `node.json` is damaged. Only programs write this file.
    #[error("{}: not valid JSON: {source}", file.display())]
    Damaged { file: PathBuf, source: serde_json::Error },
    #[error("{}: {source}{}", file.display(), in_line(*line))]
    Field { file: PathBuf, line: Option<usize>, source: FieldError },
    #[error("data directory {}: contains no node (create a cluster with --init-cluster, or join one with --join-cluster)", data_dir.display())]
    NoNode { data_dir: PathBuf },
    #[error("{}: {source}", file.display())]
    Write { file: PathBuf, source: io::Error },
}

impl ConfigError {
    pub const fn code(&self) -> Code {
        match self {
            Self::Read { .. } | Self::Syntax { .. } | Self::Damaged { .. } | Self::Field { .. } => {
                Code::ConfigInvalid
            }
            Self::NoNode { .. } | Self::Write { .. } => Code::DataDirUnusable,
        }
    }
}

fn in_line(line: Option<usize>) -> String {
    line.map(|line| format!(" (line {line})")).unwrap_or_default()
}
