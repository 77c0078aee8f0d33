//! The end of a command: prints its output or its error, and chooses the exit code.

use std::borrow::Cow;
use std::fmt;
use std::io::{self, ErrorKind, Write};
use std::process::ExitCode;

use serde_json::json;
use xsan_client::{ClientError, CredentialsError, ObjectError, VolumeError};
use xsan_common::config::ConfigError;
use xsan_common::logging::output;
use xsan_common::process::exit;
use xsan_protocol::error::Code;
use xsan_protocol::health::split_advice;
use xsan_protocol::limits::NAME_BYTES_MAX;
use xsan_transfer::TransferError;
use xsan_transfer::image::ImageError;

pub mod transfer;

const UNCERTAIN_REMEDY: &str =
    "check whether the change was made before you try again; without a quorum, it may still be made later";

/// The words with which a node refuses to detach a volume that the guest does not have.
pub const NO_DISK: &str = "it has no disk that is volume";
/// Refusals whose released number also has other meanings, with the words that identify them.
const KINDS_BY_WORDS: [(Code, &str, Kind); 7] = [
    (Code::InvalidArgument, "the node has this device already", Kind::Exists),
    (Code::LibvirtFailed, "belongs to its disk", Kind::Exists),
    (Code::LibvirtFailed, NO_DISK, Kind::Missing),
    (Code::LibvirtFailed, "knows no such guest", Kind::Missing),
    (Code::InvalidArgument, "there is no libvirt pool", Kind::Missing),
    (Code::MirrorRefused, "this site has no point", Kind::Missing),
    (Code::MirrorRefused, "it has no --", Kind::Missing),
];

/// The class of a failure, for scripts. Each has several numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    Exists,
    Missing,
    Differs,
    Other,
}

/// The output of a successful command, and its exit code.
#[derive(Debug)]
pub struct Shown {
    pub text: String,
    pub exit_code: u8,
}

impl From<String> for Shown {
    fn from(text: String) -> Self {
        Self { text, exit_code: exit::DONE }
    }
}

#[derive(Debug)]
pub enum Failure {
    /// The cluster refused the request, or did not answer.
    ///
    /// `object` is the affected object, for example `volume vm-1`. It is empty for the whole cluster.
    Cluster {
        object: String,
        source: ClientError,
    },
    /// The operating system reported an error, for example at the start of the runtime.
    System(io::Error),
    /// A problem on this host, for example one that keeps it from becoming a node.
    Host {
        code: Code,
        object: String,
        message: String,
        remedy: String,
    },
    /// The output could not be written.
    Output(io::Error),
    /// A file that the user named has a problem.
    File(ConfigError),
    Credentials(CredentialsError),
    /// A node knows the caller of its Unix socket by the user id, and would ignore the credentials.
    CredentialsAtSocket,
    /// A file that only its owner may read, such as credentials, cannot be written.
    Secret {
        path: String,
        source: io::Error,
    },
    PolicyNotFound {
        name: String,
    },
    PoolNotFound {
        name: String,
    },
    /// The thing of a creation with `--if-absent` exists, but not as the options ask for it.
    Differs {
        object: String,
        differences: Vec<String>,
    },
    /// The data of an object could not be read or written.
    Object(ObjectError),
    /// The shell cannot run a line. The text says why.
    Line(String),
    /// A transfer has failed, or an open volume.
    Transfer(TransferError),
    /// A file of this host cannot be read or written.
    Unusable {
        file: String,
        source: io::Error,
    },
    /// Standard input or output is a terminal, and must carry binary data.
    Terminal {
        stream: &'static str,
    },
    /// The cluster's feature level is too low for the command.
    NotUpgraded {
        what: &'static str,
    },
    /// An argument is far longer than any name. `start` has its first characters.
    NameTooLong {
        start: String,
        bytes: usize,
    },
    /// The user did not confirm the question.
    NotConfirmed,
    /// The user cannot be asked, because there is no terminal.
    NoTerminal,
    /// Another user cancelled the removal while this command waited for it.
    RemovalCancelled {
        node: String,
    },
    /// The cluster does not answer while this command waits for a removal.
    RemovalUnobserved {
        node: String,
        source: ClientError,
    },
}

impl From<ClientError> for Failure {
    fn from(source: ClientError) -> Self {
        Self::Cluster { object: String::new(), source }
    }
}

impl From<ObjectError> for Failure {
    fn from(error: ObjectError) -> Self {
        match error {
            ObjectError::Cluster { object, source } => Self::Cluster { object, source },
            error => Self::Object(error),
        }
    }
}

impl From<TransferError> for Failure {
    fn from(error: TransferError) -> Self {
        match error {
            TransferError::Cluster { object, source } => Self::Cluster { object, source },
            error => Self::Transfer(error),
        }
    }
}

impl From<VolumeError> for Failure {
    fn from(error: VolumeError) -> Self {
        TransferError::from(error).into()
    }
}

/// Adds the affected object to the error of a call. A timeout does not name the object itself.
pub trait About<T> {
    fn about(self, kind: &str, name: &str) -> Result<T, Failure>;
}

impl<T> About<T> for Result<T, ClientError> {
    fn about(self, kind: &str, name: &str) -> Result<T, Failure> {
        self.map_err(|source| Failure::Cluster { object: format!("{kind} {name}"), source })
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cluster { object, source } if !object.is_empty() && source.is_silence() => {
                write!(f, "{object}: {source}")
            }
            Self::Cluster { source, .. } => source.fmt(f),
            Self::System(error) => error.fmt(f),
            Self::Host { object, message, .. } => write!(f, "{object}: {message}"),
            Self::File(error) => error.fmt(f),
            Self::Credentials(error) => error.fmt(f),
            Self::CredentialsAtSocket => {
                f.write_str("--address names a Unix socket, which takes no credentials")
            }
            Self::Secret { path, source } => write!(f, "file {path}: {source}"),
            Self::Transfer(error) => error.fmt(f),
            Self::Unusable { file, source } => write!(f, "{file}: {source}"),
            Self::Terminal { stream } => write!(f, "standard {stream} is a terminal"),
            Self::Object(error) => error.fmt(f),
            Self::Differs { object, differences } => {
                write!(f, "{object} exists already, but {}", differences.join("; "))
            }
            Self::Line(why) => f.write_str(why),
            Self::NotUpgraded { what } => {
                write!(f, "{what} works once the upgrade of the cluster is finished")
            }
            Self::PolicyNotFound { name } => {
                write!(f, "policy {name} does not exist; xsan-cli policy list shows the policies")
            }
            Self::PoolNotFound { name } => {
                write!(f, "libvirt pool {name} does not exist; xsan-cli libvirt list-pools shows the pools")
            }
            Self::Output(error) => {
                write!(f, "standard output: {error}; the command succeeded, but its output is incomplete")
            }
            Self::NameTooLong { start, bytes } => {
                write!(f, "the name {start}… has {bytes} bytes, but a name has at most {NAME_BYTES_MAX}")
            }
            Self::NotConfirmed => f.write_str("not confirmed; nothing was changed"),
            Self::NoTerminal => {
                f.write_str("not confirmed, because standard input is not a terminal; nothing was changed")
            }
            Self::RemovalCancelled { node } => {
                write!(f, "node {node} stays in the cluster: its removal was cancelled")
            }
            Self::RemovalUnobserved { node, source } => {
                write!(f, "{source}; the removal of node {node} continues")
            }
        }
    }
}

impl Failure {
    pub fn unusable(file: impl fmt::Display, source: io::Error) -> Self {
        Self::Unusable { file: file.to_string(), source }
    }

    pub fn code(&self) -> Code {
        match self {
            Self::Cluster { source, .. } | Self::RemovalUnobserved { source, .. } => source.code(),
            Self::System(_) => Code::Internal,
            Self::Host { code, .. } => *code,
            Self::Output(_) | Self::Unusable { .. } => Code::FileUnusable,
            Self::NotConfirmed | Self::NoTerminal | Self::NameTooLong { .. } | Self::Line(_) => {
                Code::InvalidArgument
            }
            Self::Transfer(error) => error.code(),
            Self::Object(error) => error.code(),
            Self::File(error) => error.code(),
            Self::Credentials(error) => error.code(),
            Self::CredentialsAtSocket | Self::Terminal { .. } => Code::InvalidArgument,
            Self::Secret { source, .. } if source.kind() == ErrorKind::AlreadyExists => Code::AlreadyExists,
            Self::Differs { .. } => Code::AlreadyExists,
            Self::Secret { .. } => Code::FileUnusable,
            Self::NotUpgraded { .. } => Code::UpgradeUnfinished,
            Self::RemovalCancelled { .. } | Self::PolicyNotFound { .. } | Self::PoolNotFound { .. } => {
                Code::NotFound
            }
        }
    }

    pub fn kind(&self) -> Kind {
        let (code, message) = (self.code(), self.to_string());
        let by_words = KINDS_BY_WORDS.iter().find(|(own, words, _)| *own == code && message.contains(words));
        match code.name() {
            _ if matches!(self, Self::Differs { .. }) => Kind::Differs,
            name if name.ends_with("Exists") || code == Code::NodeIdTaken => Kind::Exists,
            name if name.ends_with("NotFound") => Kind::Missing,
            _ => by_words.map_or(Kind::Other, |(.., kind)| *kind),
        }
    }

    fn of_cluster(&self) -> Option<&ClientError> {
        match self {
            Self::Cluster { source, .. } | Self::RemovalUnobserved { source, .. } => Some(source),
            _ => None,
        }
    }

    /// Whether a change may have been made, or may still be in progress, with an unknown result.
    pub fn is_uncertain(&self) -> bool {
        match self {
            Self::Cluster { source, .. } => source.is_uncertain(),
            Self::Object(error) => error.is_uncertain(),
            Self::Transfer(error) => error.is_uncertain(),
            Self::RemovalUnobserved { .. } => true,
            _ => false,
        }
    }

    pub fn remedy(&self) -> Cow<'_, str> {
        Cow::Borrowed(match self {
            Self::Host { remedy, .. } => remedy,
            Self::CredentialsAtSocket => {
                "give the IP address of the node, or drop --credentials and XSAN_CREDENTIALS"
            }
            Self::Cluster { source, .. } => cluster_remedy(source),
            Self::Object(error) if error.is_uncertain() => UNCERTAIN_REMEDY,
            Self::Transfer(error) => return transfer::remedy(error),
            Self::Terminal { .. } => "name a file, or use a pipe",
            Self::Output(_) => "free space where the output is written",
            Self::NotConfirmed => "answer y, or give --yes",
            Self::Differs { .. } => {
                "correct the options, or change or delete the existing one; nothing was changed"
            }
            Self::NoTerminal => "give --yes",
            Self::Line(_) => "correct the line; help lists the commands and explains quotes",
            Self::RemovalCancelled { .. } => "to remove the node after all, run xsan-cli node remove again",
            Self::RemovalUnobserved { .. } => {
                "xsan-cli node list shows the progress once the cluster answers"
            }
            failure => failure.code().remedy(),
        })
    }

    pub fn exit_code(&self) -> u8 {
        match self {
            Self::NoTerminal
            | Self::Line(_)
            | Self::File(_)
            | Self::Transfer(TransferError::Image(ImageError::FormatUnknown { .. })) => exit::USAGE,
            Self::Output(_) => exit::NOT_SHOWN,
            Self::Cluster { source: ClientError::Broken { .. }, .. } => exit::NO_ANSWER,
            _ if self.is_uncertain() => exit::NO_ANSWER,
            Self::Cluster { source: ClientError::Unreachable { .. }, .. } => exit::UNREACHABLE,
            _ => exit::of_command(self.code()),
        }
    }

    pub fn text(&self) -> String {
        text(number_and_name(self.code(), self.of_cluster()), self, &self.remedy())
    }

    pub fn json(&self) -> String {
        let (number, name) = number_and_name(self.code(), self.of_cluster());
        let object = match self {
            Self::Cluster { source: ClientError::Refused(refusal), .. } => refusal.object.clone(),
            Self::Cluster { object, .. } | Self::Host { object, .. } | Self::Differs { object, .. } => {
                object.clone()
            }
            Self::RemovalCancelled { node } | Self::RemovalUnobserved { node, .. } => format!("node {node}"),
            Self::PolicyNotFound { name } => format!("policy {name}"),
            Self::PoolNotFound { name } => format!("libvirt pool {name}"),
            Self::Transfer(error) => error.object(),
            Self::Object(ObjectError::Io { object, .. }) => object.clone(),
            Self::Unusable { file: path, .. } | Self::Secret { path, .. } => format!("file {path}"),
            Self::Terminal { .. } => "file -".to_owned(),
            _ => String::new(),
        };
        let (whole, usual) = (self.to_string(), self.remedy());
        let (message, advice) = split_advice(&whole);
        let error = json!({
            "number": number,
            "name": name,
            "kind": self.kind(),
            "object": object,
            "message": message,
            "remedy": advice.unwrap_or(&usual),
            "uncertain": self.is_uncertain(),
        });
        format!("{:#}", json!({ "error": error }))
    }
}

/// Returns the number and name of an error. A newer cluster may send unknown numbers.
fn number_and_name(code: Code, of_cluster: Option<&ClientError>) -> (u16, &'static str) {
    match of_cluster {
        Some(ClientError::Refused(refusal)) if refusal.code().is_none() => {
            (refusal.number, "of a newer release")
        }
        _ => (code.number(), code.name()),
    }
}

fn text((number, name): (u16, &str), message: &dyn fmt::Display, remedy: &str) -> String {
    let whole = output::escape(&message.to_string()).to_string();
    let (message, advice) = split_advice(&whole);
    format!("error {number} {name}: {message}\n  what to do: {}", advice.unwrap_or(remedy))
}

fn cluster_remedy(error: &ClientError) -> &'static str {
    match error {
        ClientError::Refused(refusal) if refusal.code().is_none() => {
            "upgrade this program to the release of the cluster"
        }
        ClientError::NotXsan { .. } => "correct --address or XSAN_ADDRESS",
        _ if error.is_uncertain() => UNCERTAIN_REMEDY,
        _ => error.code().remedy(),
    }
}

/// Prints the output of a command, or its error.
pub fn finish(result: Result<Shown, Failure>, json: bool) -> ExitCode {
    let shown = result.and_then(|shown| print(&mut io::stdout(), &shown.text).map(|_| shown.exit_code));
    match shown {
        Ok(exit_code) => ExitCode::from(exit_code),
        Err(failure) => {
            output::notes(if json { failure.json() } else { failure.text() });
            ExitCode::from(failure.exit_code())
        }
    }
}

/// Prints a text. Returns false if its reader has stopped early, as `head` does. This is not an error.
pub fn print(to: &mut impl Write, text: &str) -> Result<bool, Failure> {
    if text.is_empty() {
        // The command has written its output itself.
        return Ok(true);
    }
    match writeln!(to, "{}", output::escape_lines(text.trim_end())).and_then(|()| to.flush()) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(false),
        Err(error) => Err(Failure::Output(error)),
    }
}

/// Runs `work` on this thread until it ends. Connections go on while it waits for a pipe.
pub fn block_on<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .map_err(Failure::System)?;
    let result = runtime.block_on(work);
    // A thread may still wait for a pipe.
    runtime.shutdown_background();
    result
}

#[cfg(test)]
mod tests;
