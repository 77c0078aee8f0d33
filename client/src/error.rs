//! Errors of calls to the control plane, each with its number of the error table.

use std::fmt;
use std::time::Duration;

use prost::Message;
use xsan_protocol::error::{Code, Retry};
use xsan_protocol::proto::ErrorDetail;

use crate::address::Address;

/// The reason why a call failed.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// No address accepted a connection. The request was not sent, so nothing was changed.
    #[error("{}: nothing answers ({reason})", join(addresses))]
    Unreachable { addresses: Vec<Address>, reason: String },
    /// The cluster refused the request.
    #[error("{0}")]
    Refused(Refusal),
    /// The request was sent, and no answer came in time. A change may or may not have been made.
    #[error("{address}: no answer within {}{}", format_time(*after), uncertainty(*uncertain))]
    Timeout { address: Address, after: Duration, uncertain: bool },
    /// The connection broke before the answer. A change may or may not have been made.
    #[error("{address}: the connection broke before the answer{}", uncertainty(*uncertain))]
    Broken { address: Address, uncertain: bool },
    /// A service answers at the address, but it is not XSAN's control plane.
    #[error("{address}: the service there is not XSAN's control plane ({reason})")]
    NotXsan { address: Address, reason: String },
}

/// A refusal, with the cluster's own message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// The number of the error table. It is no `Code`, because the cluster may be newer than this program.
    pub number: u16,
    /// The object of the request, for example `volume vm-1`.
    pub object: String,
    pub message: String,
    /// Whether an earlier attempt of the same call got no clear answer and may have been carried out.
    pub uncertain: bool,
}

impl Refusal {
    /// Returns the refusal in a gRPC status, if there is one.
    pub fn from_status(status: &tonic::Status) -> Option<Self> {
        if status.details().is_empty() {
            return None;
        }
        Self::from_detail(ErrorDetail::decode(status.details()).ok()?)
    }

    /// Returns the refusal in an error detail, if the detail has a number.
    /// A plan also contains such a detail, for a request that would be refused.
    pub fn from_detail(detail: ErrorDetail) -> Option<Self> {
        let number = u16::try_from(detail.code).ok().filter(|number| *number != 0)?;
        // The program that shows the refusal adds the number itself.
        let message = match detail.message.strip_prefix("error ").and_then(|rest| rest.split_once(": ")) {
            Some((_, sentence)) => sentence.to_owned(),
            None => detail.message,
        };
        Some(Self { number, object: detail.object, message, uncertain: false })
    }

    /// Returns the code of the number, or `None` if this release does not know the number.
    pub fn code(&self) -> Option<Code> {
        Code::from_number(self.number)
    }

    pub(crate) fn retry(&self) -> Retry {
        self.code().map_or(Retry::Never, Code::retry)
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let message = match (self.message.is_empty(), self.code()) {
            (false, _) => self.message.as_str(),
            (true, Some(code)) => code.what(),
            (true, None) => "an error of a newer release",
        };
        // The object is added only if the message does not name it.
        if self.object.is_empty() || message.contains(self.object.as_str()) {
            f.write_str(message)?;
        } else {
            write!(f, "{}: {message}", self.object)?;
        }
        if self.uncertain {
            f.write_str(" (an earlier attempt of this request got no clear answer and may be the reason)")?;
        }
        Ok(())
    }
}

impl ClientError {
    /// A refusal by the client itself. An empty `message` stands for the text of the error table.
    pub fn refused(code: Code, object: String, message: &str) -> Self {
        Self::Refused(Refusal {
            number: code.number(),
            object,
            message: message.to_owned(),
            uncertain: false,
        })
    }

    /// Returns the code of the error, or `Internal` if this release does not know its number.
    pub fn code(&self) -> Code {
        match self {
            Self::Unreachable { .. } | Self::Broken { .. } => Code::Unreachable,
            Self::Refused(refusal) => refusal.code().unwrap_or(Code::Internal),
            Self::Timeout { .. } => Code::Timeout,
            Self::NotXsan { .. } => Code::Unsupported,
        }
    }

    /// Marks the error as uncertain if an earlier attempt may have been carried out.
    /// `in_doubt`: the address of the earlier attempt that may have been carried out.
    pub(crate) fn after_attempt(self, in_doubt: Option<Address>) -> Self {
        match (self, in_doubt) {
            (Self::Unreachable { .. } | Self::NotXsan { .. }, Some(address)) => {
                Self::Broken { address, uncertain: true }
            }
            (Self::Timeout { address, after, .. }, Some(_)) => {
                Self::Timeout { address, after, uncertain: true }
            }
            (error, _) => error,
        }
    }

    /// Whether no node has answered the request.
    pub const fn is_silence(&self) -> bool {
        matches!(self, Self::Unreachable { .. } | Self::Timeout { .. } | Self::Broken { .. })
    }

    /// Whether a change may have been made despite the error.
    pub const fn is_uncertain(&self) -> bool {
        match self {
            Self::Timeout { uncertain, .. } | Self::Broken { uncertain, .. } => *uncertain,
            Self::Refused(refusal) => refusal.uncertain,
            Self::Unreachable { .. } | Self::NotXsan { .. } => false,
        }
    }
}

fn join(addresses: &[Address]) -> String {
    addresses.iter().map(Address::to_string).collect::<Vec<_>>().join(", ")
}

/// Formats a time, for example as `12 s` or `330 ms`.
fn format_time(time: Duration) -> String {
    match time {
        time if time < Duration::from_secs(1) => format!("{} ms", time.as_millis()),
        time => format!("{} s", time.as_secs_f32().round()),
    }
}

const fn uncertainty(uncertain: bool) -> &'static str {
    if uncertain { "; the request may or may not have been carried out" } else { "" }
}
