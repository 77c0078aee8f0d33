//! The end of a command: prints its output or its error, and chooses the exit code.

use std::fmt;
use std::io::{self, ErrorKind, Write};
use std::process::ExitCode;

use serde_json::json;
use xsan_client::{ChangesError, ClientError, CredentialsError, DiskError, ObjectError, VolumeError};
use xsan_nodekit::config::ConfigError;
use xsan_nodekit::{exit, output};
use xsan_protocol::error::Code;
use xsan_protocol::limits::NAME_BYTES_MAX;

use crate::cli::image::ImageError;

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
    /// A volume could not be opened, read or written.
    Disk {
        volume: String,
        source: DiskError,
    },
    /// A volume that reconnects has failed for another reason than those of `Cluster` and `Disk`.
    Volume(VolumeError),
    /// The data of an object could not be read or written.
    Object(ObjectError),
    /// The shell cannot run a line. The text says why.
    Line(String),
    /// A file with changes of a volume has a problem.
    Changes {
        path: String,
        source: ChangesError,
    },
    /// An import or restore has failed after it had changed its volume.
    Unfinished {
        volume: String,
        left: Left,
        cause: Box<Failure>,
    },
    /// A disk image could not be imported or exported.
    Image(ImageError),
    /// The volume does not have the content that the changes in a file build on.
    ContentDiffers {
        volume: String,
        why: String,
        remedy: &'static str,
    },
    /// The snapshot has the name of the one that the changes build on, but is not known as a copy of it.
    OtherBase {
        snapshot: String,
        origin: String,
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

/// The state in which a failed import or restore has left its volume.
#[derive(Clone, Copy, Debug)]
pub enum Left {
    Deleted,
    RolledBack,
    /// It refuses clients.
    Incomplete,
    /// It has a part of the content, and a cluster without tasks does not know that.
    Unprotected,
    /// The cluster has not confirmed the end of the task.
    Unknown,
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

impl From<VolumeError> for Failure {
    fn from(error: VolumeError) -> Self {
        match error {
            VolumeError::Cluster { volume, source } => {
                Self::Cluster { object: format!("volume {volume}"), source }
            }
            VolumeError::Disk { volume, source } => Self::Disk { volume, source },
            error => Self::Volume(error),
        }
    }
}

impl From<ImageError> for Failure {
    fn from(source: ImageError) -> Self {
        Self::Image(source)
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
            Self::Image(error) => error.fmt(f),
            Self::Volume(error) => error.fmt(f),
            Self::Object(error) => error.fmt(f),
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
            Self::Disk { volume, source } => write!(f, "volume {volume}: {source}"),
            Self::Changes { path, source } => write!(f, "{path}: {source}"),
            Self::Unfinished { volume, left, cause } => match left {
                Left::Deleted => write!(f, "{cause}; the new volume {volume} was deleted again"),
                Left::RolledBack => {
                    write!(f, "{cause}; volume {volume} was rolled back to its last complete content")
                }
                Left::Incomplete => write!(f, "{cause}; volume {volume} is incomplete, and refuses clients"),
                Left::Unprotected => write!(f, "{cause}; volume {volume} has only a part of its new content"),
                Left::Unknown => write!(f, "{cause}; volume {volume} may be incomplete"),
            },
            Self::ContentDiffers { volume, why, .. } => {
                write!(f, "volume {volume} {why}; nothing was changed")
            }
            Self::OtherBase { snapshot, origin } => write!(
                f,
                "snapshot {snapshot} was not imported from the {origin} that the changes build on; nothing was changed"
            ),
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
    pub fn code(&self) -> Code {
        match self {
            Self::Cluster { source, .. } | Self::RemovalUnobserved { source, .. } => source.code(),
            Self::System(_) => Code::Internal,
            Self::Host { code, .. } => *code,
            Self::Output(_) => Code::FileUnusable,
            Self::NotConfirmed | Self::NoTerminal | Self::NameTooLong { .. } | Self::Line(_) => {
                Code::InvalidArgument
            }
            Self::Volume(error) => error.code(),
            Self::Object(error) => error.code(),
            Self::File(error) => error.code(),
            Self::Credentials(error) => error.code(),
            Self::CredentialsAtSocket => Code::InvalidArgument,
            Self::Secret { source, .. } if source.kind() == ErrorKind::AlreadyExists => Code::AlreadyExists,
            Self::Secret { .. } => Code::FileUnusable,
            Self::Disk { source, .. } => source.code(),
            Self::Image(error) => error.code(),
            Self::Changes { source: ChangesError::Io(error), .. }
                if error.kind() == ErrorKind::AlreadyExists =>
            {
                Code::AlreadyExists
            }
            Self::Changes { source: ChangesError::Io(_), .. } => Code::FileUnusable,
            Self::Changes { .. } => Code::FileInvalid,
            Self::Unfinished { cause, .. } => cause.code(),
            Self::ContentDiffers { .. } | Self::OtherBase { .. } => Code::ContentDiffers,
            Self::NotUpgraded { .. } => Code::UpgradeUnfinished,
            Self::RemovalCancelled { .. } | Self::PolicyNotFound { .. } | Self::PoolNotFound { .. } => {
                Code::NotFound
            }
        }
    }

    fn of_cluster(&self) -> Option<&ClientError> {
        match self {
            Self::Cluster { source, .. } | Self::RemovalUnobserved { source, .. } => Some(source),
            _ => None,
        }
    }

    /// Returns the number and name of the error. A newer cluster may send unknown numbers.
    fn number_and_name(&self) -> (u16, &'static str) {
        match self.of_cluster() {
            Some(ClientError::Refused(refusal)) if refusal.code().is_none() => {
                (refusal.number, "of a newer release")
            }
            _ => (self.code().number(), self.code().name()),
        }
    }

    /// Whether a change may have been made, or may still be in progress, with an unknown result.
    fn is_uncertain(&self) -> bool {
        match self {
            Self::Cluster { source, .. } => source.is_uncertain(),
            Self::Object(error) => error.is_uncertain(),
            Self::RemovalUnobserved { .. } => true,
            _ => false,
        }
    }

    pub fn remedy(&self) -> &str {
        match self {
            Self::Host { remedy, .. } => remedy,
            Self::CredentialsAtSocket => {
                "give the IP address of the node, or drop --credentials and XSAN_CREDENTIALS"
            }
            Self::Cluster { source: ClientError::Refused(refusal), .. } if refusal.code().is_none() => {
                "upgrade this program to the release of the cluster"
            }
            Self::Cluster { source: ClientError::NotXsan { .. }, .. } => "correct --address or XSAN_ADDRESS",
            Self::Cluster { .. } | Self::Object(_) if self.is_uncertain() => {
                "check whether the change was made before you try again; without a quorum, it may still be made later"
            }
            Self::Unfinished { left: Left::Deleted | Left::RolledBack, cause, .. } => cause.remedy(),
            Self::Unfinished { left: Left::Incomplete, cause, .. } if cause.code() == Code::BackupDamaged => {
                "restore another point, which replaces the volume; or accept the restored part with xsan-cli task cancel --keep"
            }
            Self::Unfinished { left: Left::Incomplete | Left::Unknown, .. } => {
                "remove the cause, then repeat the command; xsan-cli task list shows the state of the volume"
            }
            Self::Unfinished { left: Left::Unprotected, .. } => {
                "remove the cause; then repeat import with --overwrite, or import-diff after a rollback or into a new volume"
            }
            Self::OtherBase { .. } => {
                "import the files of one series in order; if you know that the content is the same, give --trust-base"
            }
            Self::ContentDiffers { remedy, .. } => remedy,
            Self::Image(error) => error.remedy(),
            Self::Output(_) => "free space where the output is written",
            Self::NotConfirmed => "answer y, or give --yes",
            Self::NoTerminal => "give --yes",
            Self::Line(_) => "correct the line; help lists the commands and explains quotes",
            Self::RemovalCancelled { .. } => "to remove the node after all, run xsan-cli node remove again",
            Self::RemovalUnobserved { .. } => {
                "xsan-cli node list shows the progress once the cluster answers"
            }
            failure => failure.code().remedy(),
        }
    }

    pub fn exit_code(&self) -> u8 {
        match self {
            Self::NoTerminal
            | Self::Line(_)
            | Self::File(_)
            | Self::Image(ImageError::FormatUnknown { .. }) => exit::USAGE,
            Self::Output(_) => exit::NOT_SHOWN,
            Self::Cluster { source: ClientError::Broken { .. }, .. } => exit::NO_ANSWER,
            _ if self.is_uncertain() => exit::NO_ANSWER,
            Self::Cluster { source: ClientError::Unreachable { .. }, .. } => exit::UNREACHABLE,
            _ => exit::of_command(self.code()),
        }
    }

    pub fn text(&self) -> String {
        let (number, name) = self.number_and_name();
        format!(
            "error {number} {name}: {}\n  what to do: {}",
            output::escape(&self.to_string()),
            self.remedy()
        )
    }

    pub fn json(&self) -> String {
        let (number, name) = self.number_and_name();
        let object = match self {
            Self::Cluster { source: ClientError::Refused(refusal), .. } => refusal.object.clone(),
            Self::Cluster { object, .. } | Self::Host { object, .. } => object.clone(),
            Self::RemovalCancelled { node } | Self::RemovalUnobserved { node, .. } => format!("node {node}"),
            Self::PolicyNotFound { name } => format!("policy {name}"),
            Self::PoolNotFound { name } => format!("libvirt pool {name}"),
            Self::Image(error) => error.object(),
            Self::Volume(error) => format!("volume {}", error.volume()),
            Self::Object(ObjectError::Io { object, .. }) => object.clone(),
            Self::Disk { volume, .. }
            | Self::Unfinished { volume, .. }
            | Self::ContentDiffers { volume, .. } => format!("volume {volume}"),
            Self::OtherBase { snapshot, .. } => format!("snapshot {snapshot}"),
            Self::Changes { path, .. } | Self::Secret { path, .. } => format!("file {path}"),
            _ => String::new(),
        };
        let error = json!({
            "number": number,
            "name": name,
            "object": object,
            "message": self.to_string(),
            "remedy": self.remedy(),
            "uncertain": self.is_uncertain(),
        });
        format!("{:#}", json!({ "error": error }))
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
