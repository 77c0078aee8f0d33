//! Exit codes of XSAN's programs, and the final error message of a program.
//!
//! | code | meaning |
//! | --- | --- |
//! | 0 | success; a node has stopped cleanly |
//! | 1 | the request was refused, with a numbered error |
//! | 2 | wrong usage: an option is missing, unknown or malformed |
//! | 3 | no node answers at any of the addresses |
//! | 4 | no answer in time, or no quorum: a requested change may or may not have been made |
//! | 5 | the command succeeded, but its output could not be written |
//! | 78 | a restart cannot help: configuration, device or format; a supervisor must not restart the program |

use std::process::ExitCode;
use std::{fmt, io};

use xsan_formats::error::Code;

use crate::config::ConfigError;
use crate::logging::{self, output};

pub const DONE: u8 = 0;
pub const REFUSED: u8 = 1;
pub const USAGE: u8 = 2;
pub const UNREACHABLE: u8 = 3;
pub const NO_ANSWER: u8 = 4;
pub const NOT_SHOWN: u8 = 5;
/// The value of `EX_CONFIG` in sysexits.h.
pub const DO_NOT_RESTART: u8 = 78;

/// Whether a restart may help a process that ended with an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Restart {
    /// The cause may disappear by itself. The supervisor restarts the process after a wait.
    Retry,
    /// Only an operator can remove the cause. The exit code is 78.
    Never,
}

/// All errors that can end the start of a node's process, each with an example of its cause.
///
/// Errors that are not listed are bugs. The process is restarted after them.
///
/// The number depends on the cause, not on the place. Example: a buffer cannot be locked.
/// The error is 11 if the limit is too low for the buffer, and 13 if other programs use up the memory.
pub const START_ERRORS: &[(Code, Restart, &str)] = &[
    (Code::InvalidArgument, Restart::Retry, "the host does not have the address yet"),
    (Code::NotFound, Restart::Retry, "a program of the node is missing, for example during an upgrade"),
    (Code::Unsupported, Restart::Never, "the host allows io_uring only in part"),
    (Code::ConfigInvalid, Restart::Never, "a field is wrong, or names a device that can never hold a store"),
    (Code::DataDirUnusable, Restart::Retry, "another process uses the directory, or it is not writable now"),
    (Code::AddressInUse, Restart::Retry, "a process that is stopping still uses the address"),
    (Code::MemoryShort, Restart::Never, "`dataplane.memory` does not fit the host"),
    (
        Code::HostShort,
        Restart::Retry,
        "other programs use up memory, lockable memory, descriptors or threads",
    ),
    (Code::ClusterIdMismatch, Restart::Never, "the join address belongs to another cluster"),
    (Code::NodeRemoved, Restart::Never, "the cluster has removed the node"),
    (Code::RaftLogLost, Restart::Never, "the Raft log is missing"),
    (Code::ReleaseTooOld, Restart::Never, "the cluster uses features of a newer release"),
    (Code::DataDirOutdated, Restart::Never, "the data directory was restored from an older copy"),
    (Code::DataDirDamaged, Restart::Never, "a file of the data directory is damaged"),
    (Code::NodeFenced, Restart::Never, "the cluster was recovered without the node"),
    (Code::RecoveryRefused, Restart::Never, "another node has a newer state"),
    (Code::StoreNotFormatted, Restart::Never, "the device contains no store"),
    (Code::DeviceInUse, Restart::Never, "the device contains other data"),
    (Code::DeviceTooSmall, Restart::Never, "the device is too small"),
    (Code::FormatUnsupported, Restart::Never, "a newer release wrote the data"),
    (Code::DeviceUnusable, Restart::Retry, "the device is missing, used by another process, or faulty"),
    (Code::KeyWrong, Restart::Never, "no key of the node opens its stores"),
    (Code::KeyUnavailable, Restart::Retry, "the key command fails, for example because its server is down"),
    (Code::StoreNotNamed, Restart::Never, "a format would erase a store that the command does not name"),
    (Code::StoreDropped, Restart::Never, "the configuration drops a store with replicas"),
    (Code::ErasureUnfinished, Restart::Never, "a device of a node that has left is missing or faulty"),
];

/// Returns whether a restart may help a process that ended with `code`.
pub fn restart_after(code: Code) -> Restart {
    let listed = START_ERRORS.iter().find(|(listed, ..)| *listed == code);
    listed.map_or(Restart::Retry, |(_, restart, _)| *restart)
}

/// Returns the exit code of a control or data process that ends with `code`.
pub fn of_daemon(code: Code) -> u8 {
    match restart_after(code) {
        Restart::Never => DO_NOT_RESTART,
        Restart::Retry => REFUSED,
    }
}

/// Returns the number for an error of the operating system.
///
/// It is 13 `HostShort` if the host has run out of a resource, else `otherwise`.
pub fn code_of(error: &io::Error, otherwise: Code) -> Code {
    let shortages = [libc::ENOMEM, libc::EMFILE, libc::ENFILE, libc::EAGAIN, libc::ENOBUFS];
    let is_shortage = error.raw_os_error().is_some_and(|number| shortages.contains(&number));
    if is_shortage { Code::HostShort } else { otherwise }
}

/// Returns the number for a configuration that could not be loaded.
///
/// An unreadable file gets a number that allows a restart, because the file may become readable.
pub fn code_of_config(error: &ConfigError) -> Code {
    match error {
        ConfigError::Read { source, .. } => code_of(source, Code::DataDirUnusable),
        error => error.code(),
    }
}

/// Returns the exit code of a command that ends with `code`.
pub const fn of_command(code: Code) -> u8 {
    match code {
        Code::JoinAddressDead => UNREACHABLE,
        Code::Timeout | Code::NoQuorum => NO_ANSWER,
        _ => REFUSED,
    }
}

/// An error message for the operator: number, name, affected object and action.
///
/// The first line starts with `error NUMBER NAME:`. xsan-node uses this form to find a child's last error.
pub struct Report<'a, M: fmt::Display> {
    pub code: Code,
    pub message: &'a M,
}

impl<M: fmt::Display> fmt::Display for Report<'_, M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { code, message } = self;
        let message = message.to_string();
        let message = output::escape(&message);
        write!(f, "error {} {}: {message}\n  what to do: {}", code.number(), code.name(), code.remedy())
    }
}

/// Reports the error that ends a daemon, and returns its exit code.
///
/// The message goes to stderr, and to the log file if there is one.
pub fn daemon_fails(code: Code, message: &impl fmt::Display) -> ExitCode {
    if logging::is_to_file() {
        tracing::error!(code = code.number(), "{message}; {}", code.remedy());
    }
    logging::flush();
    output::notes(Report { code, message });
    ExitCode::from(of_daemon(code))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_has_number_object_and_action() {
        let report = Report { code: Code::ConfigInvalid, message: &"node.conf: logging.level: \"loud\"" };
        assert_eq!(
            report.to_string(),
            "error 8 ConfigInvalid: node.conf: logging.level: \"loud\"\n  \
             what to do: correct the field that the message names"
        );
    }

    /// A process found that the memory of its predecessor was still locked. The node stopped permanently.
    #[test]
    fn a_shortage_allows_a_restart_and_a_wrong_setting_does_not() {
        assert_eq!(of_daemon(Code::DeviceInUse), DO_NOT_RESTART);
        assert_eq!(of_daemon(Code::MemoryShort), DO_NOT_RESTART);
        assert_eq!(of_daemon(Code::AddressInUse), REFUSED);
        assert_eq!(of_daemon(Code::DeviceUnusable), REFUSED);
        for number in [libc::ENOMEM, libc::EMFILE, libc::ENFILE, libc::EAGAIN] {
            let code = code_of(&io::Error::from_raw_os_error(number), Code::ConfigInvalid);
            assert_eq!((code, of_daemon(code)), (Code::HostShort, REFUSED));
        }
        let missing = io::Error::from_raw_os_error(libc::ENOENT);
        assert_eq!(code_of(&missing, Code::ConfigInvalid), Code::ConfigInvalid);
        assert_eq!(of_command(Code::NoQuorum), NO_ANSWER);
    }

    #[test]
    fn the_manual_lists_the_errors_that_prevent_a_restart() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/operations/service.md");
        let manual = std::fs::read_to_string(path).expect("docs/operations/service.md is in the repository");
        let never = START_ERRORS.iter().filter(|(_, restart, _)| *restart == Restart::Never);
        let numbers: Vec<String> = never.map(|(code, ..)| code.number().to_string()).collect();
        let (last, others) = numbers.split_last().expect("some errors stop restarts");
        let listed = format!("an error {} or {last}", others.join(", "));
        assert!(manual.contains(&listed), "service.md does not say: {listed}");
    }
}
