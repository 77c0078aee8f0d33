//! The reasons why the data process cannot start, and their error numbers.

use std::io::ErrorKind;
use std::path::PathBuf;

use xsan_common::config::{ConfigError, FieldError};
use xsan_common::host;
use xsan_common::process::exit::{code_of, code_of_config};
use xsan_formats::error::Code;

use crate::disk::device::DeviceError;
use crate::disk::ring::RingError;
use crate::net::listener::BindError;
use crate::shard::cores::CoresError;
use crate::shard::devices::KeyError;
use crate::store::{FormatError, OpenError};

/// Why the data process cannot start.
#[derive(Debug, thiserror::Error)]
pub enum BootError {
    #[error(transparent)]
    Cores(#[from] CoresError),
    #[error(transparent)]
    Device(#[from] DeviceError),
    #[error("{}: {}", path.display(), content)]
    Foreign { path: PathBuf, content: String, code: Code },
    #[error("{}: {source}", path.display())]
    Format { path: PathBuf, source: FormatError },
    #[error("{}: {source}", path.display())]
    Open { path: PathBuf, source: OpenError },
    #[error("{}: {source}", path.display())]
    Key { path: PathBuf, source: KeyError },
    #[error(transparent)]
    Ring(#[from] RingError),
    #[error(transparent)]
    Bind(#[from] BindError),
    #[error("--socket {socket}: {source}")]
    Inherited { socket: String, source: std::io::Error },
    #[error("{}: {source}", path.display())]
    Path { path: PathBuf, source: std::io::Error },
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Field(#[from] FieldError),
    #[error("{what}: {source}")]
    System { what: &'static str, source: std::io::Error },
}

impl BootError {
    /// The error code, which separates temporary causes from causes that need an operator.
    /// `xsan_common::process::exit::START_ERRORS` uses the code to decide whether the process is restarted.
    pub fn code(&self) -> Code {
        match self {
            Self::Cores(CoresError::Memory { bytes, .. })
                if *bytes as u64 <= host::memory_bytes("MemTotal") =>
            {
                Code::HostShort
            }
            Self::Cores(error) => error.code(),
            Self::Device(DeviceError::Open { source, .. }) => code_of(source, Code::DeviceUnusable),
            // These errors stay the same at every later start.
            Self::Device(
                DeviceError::NotADevice { .. }
                | DeviceError::NotDirect { .. }
                | DeviceError::Alignment { .. },
            ) => Code::ConfigInvalid,
            Self::Device(error) => error.code(),
            Self::Foreign { code, .. } => *code,
            Self::Format { source, .. } => source.code(),
            Self::Open { source, .. } => source.code(),
            Self::Key { source, .. } => source.code(),
            Self::Ring(error) => match error {
                RingError::Unavailable { source } | RingError::Devices { source } => {
                    code_of(source, error.code())
                }
                error => error.code(),
            },
            Self::Bind(error) if error.source.kind() == ErrorKind::PermissionDenied => Code::ConfigInvalid,
            Self::Bind(error) => code_of(&error.source, error.code()),
            Self::Inherited { source, .. } => code_of(source, Code::InvalidArgument),
            Self::Path { source, .. } if source.kind() == ErrorKind::InvalidData => Code::DataDirDamaged,
            Self::Path { source, .. } => code_of(source, Code::DataDirUnusable),
            Self::Config(error) => code_of_config(error),
            Self::Field(_) => Code::ConfigInvalid,
            Self::System { source, .. } => code_of(source, Code::Internal),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use xsan_common::process::exit::{Restart, restart_after};

    use super::*;

    fn restart(error: &BootError) -> Restart {
        restart_after(error.code())
    }

    #[test]
    fn temporary_shortages_are_retried_and_lasting_errors_are_not() {
        let os = io::Error::from_raw_os_error;
        let path = || PathBuf::from("/dev/sdb");
        for errno in [libc::EMFILE, libc::ENFILE, libc::ENOMEM, libc::EAGAIN] {
            for error in [
                BootError::Ring(RingError::Unavailable { source: os(errno) }),
                BootError::Device(DeviceError::Open { path: path(), source: os(errno) }),
                BootError::System { what: "starting a thread", source: os(errno) },
                BootError::Path { path: path(), source: os(errno) },
            ] {
                assert_eq!(error.code(), Code::HostShort, "{error}");
            }
        }
        assert_eq!(
            restart(&BootError::Ring(RingError::Unavailable { source: os(libc::ENOSYS) })),
            Restart::Never
        );
        assert_eq!(restart(&BootError::Device(DeviceError::NotDirect { path: path() })), Restart::Never);
        let damaged = io::Error::new(ErrorKind::InvalidData, "is not a number");
        assert_eq!(restart(&BootError::Path { path: path(), source: damaged }), Restart::Never);
        let memory = |bytes| CoresError::Memory { bytes, source: os(libc::ENOMEM) };
        assert_eq!(restart(&BootError::Cores(memory(1 << 20))), Restart::Retry);
        assert_eq!(
            restart(&BootError::Cores(memory(1 << 60))),
            Restart::Never,
            "no host has this much memory"
        );
    }
}
