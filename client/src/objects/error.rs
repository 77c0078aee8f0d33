//! Errors of calls about objects and files, each with its number of the error table.

use std::{fmt, io};

use xsan_protocol::error::Code;

use crate::error::ClientError;

/// The reason why a call about a bucket, object or file failed. `object` names it: `object photos/a.jpg`, `home:/a`.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ObjectError {
    /// The cluster refused the request, or did not answer.
    Cluster { object: String, source: ClientError },
    /// The caller's reader or writer failed. `uncertain`: an earlier attempt of the put may have stored the value.
    Io { object: String, source: io::Error, uncertain: bool },
}

impl fmt::Display for ObjectError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cluster { source: ClientError::Refused(refusal), .. } if !refusal.object.is_empty() => {
                refusal.fmt(f)
            }
            Self::Cluster { object, source } => write!(f, "{object}: {source}"),
            Self::Io { object, source, .. } => write!(f, "{object}: {source}"),
        }
    }
}

impl ObjectError {
    pub(crate) fn refused(code: Code, object: &str, message: &str) -> Self {
        let source = ClientError::refused(code, object.to_owned(), message);
        Self::Cluster { object: object.to_owned(), source }
    }

    /// The number of the error table. Its `remedy` says what to do.
    pub fn code(&self) -> Code {
        match self {
            Self::Cluster { source, .. } => source.code(),
            Self::Io { .. } => Code::FileUnusable,
        }
    }

    /// Whether a change may have been made despite the error.
    pub const fn is_uncertain(&self) -> bool {
        match self {
            Self::Cluster { source, .. } => source.is_uncertain(),
            Self::Io { uncertain, .. } => *uncertain,
        }
    }
}
