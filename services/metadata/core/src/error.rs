//! The two ways in which a request fails: the service refuses it, or the service cannot go on.

use std::fmt;

use xsan_formats::error::Code;

use crate::proto::{Refusal, Reply, reply};

/// The service cannot go on. A successor starts from the log.
#[derive(Debug, thiserror::Error)]
pub enum Fault {
    /// The database on the volume cannot be read.
    #[error("the database cannot be read: {0}")]
    Database(#[source] std::io::Error),
    /// A record cannot be decoded.
    #[error("the record of kind {kind} is damaged")]
    Record {
        /// The first letter of its key.
        kind: char,
    },
    /// The log has a record with a valid checksum, which does not continue the earlier ones.
    #[error("the log record at offset {offset} is damaged")]
    Log {
        /// Counted from the start of the log, without wrapping.
        offset: u64,
    },
}

#[derive(Debug)]
pub enum Stop {
    Refused(Refusal),
    Failed(Fault),
}

impl From<Fault> for Stop {
    fn from(fault: Fault) -> Self {
        Self::Failed(fault)
    }
}

impl From<Refusal> for Stop {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

impl Refusal {
    /// A refusal with the standard text of its number. `object` is for example `bucket photos`.
    pub fn new(code: Code, object: impl fmt::Display) -> Self {
        Self::because(code, object, code.what())
    }

    /// A refusal with its own reason.
    pub fn because(code: Code, object: impl fmt::Display, reason: impl fmt::Display) -> Self {
        Self {
            code: code.number().into(),
            object: object.to_string(),
            message: format!("{object}: {reason}"),
            stale: Vec::new(),
        }
    }

    /// The entry of the error table, or `Internal` if only a newer release knows the number.
    pub fn reason(&self) -> Code {
        u16::try_from(self.code).ok().and_then(Code::from_number).unwrap_or(Code::Internal)
    }
}

impl Reply {
    /// Whether the service has not carried out the request yet, so that the gateway has to send it again.
    pub fn is_busy(&self) -> bool {
        self.body.as_ref().is_some_and(|body| body.is_refusal(Code::Busy))
    }
}

impl reply::Body {
    pub(crate) fn is_refusal(&self, code: Code) -> bool {
        matches!(self, Self::Refusal(refusal) if refusal.reason() == code)
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Refusal {}
