//! Rules: decides which requests are valid, and maps failures to NBD errors.
//!
//! Pure functions for `session` and `request`. They know the protocol and the error table, but no sockets.

use xsan_formats::error::Code;
use xsan_formats::ids::VolumeHandle;
use xsan_formats::limits::WINDOW_BYTES;
use xsan_formats::units::SECTOR_SIZE;

use super::wire::{Errno, Request, command, flag};
pub use crate::gateway::pieces::REQUEST_BYTES_MAX;

/// Longest read whose reply waits until all of its pieces are present.
///
/// Such a reply is one header and one run of data, which cannot report an error after it has begun.
/// It is used without structured replies, and for reads with the "do not fragment" flag.
pub(super) const ASSEMBLED_BYTES_MAX: u32 = 4 * 1024 * 1024;
/// Longest payload of a refused write that is skipped. After a longer one the connection is closed.
pub(super) const SKIPPED_BYTES_MAX: u32 = 2 * REQUEST_BYTES_MAX;

/// The command of a valid request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Command {
    Read { dont_fragment: bool },
    Write { fua: bool },
    Flush,
    Trim { fua: bool },
    Cache,
    WriteZeroes { fua: bool, no_hole: bool },
    BlockStatus { one: bool },
    ListBlocks,
}

impl Command {
    /// Whether it changes the content of the volume.
    pub const fn changes(self) -> bool {
        matches!(self, Self::Write { .. } | Self::Trim { .. } | Self::WriteZeroes { .. })
    }
}

/// Options that the client negotiated in the handshake.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Agreed {
    pub structured: bool,
    /// Block status shows which parts hold data.
    pub allocation: bool,
    /// Block status shows which parts have changed since the snapshot with this handle.
    pub since: Option<VolumeHandle>,
    pub read_only: bool,
    /// The client shares a `window` and a channel to the `kernel` with its session.
    pub is_pool: bool,
}

/// The place of a write's data in the window, if it is not on the socket.
pub(super) fn place_in_window(request: &Request, agreed: Agreed) -> Option<usize> {
    (agreed.is_pool && request.flags & flag::IN_WINDOW != 0).then_some(request.cookie as u32 as usize)
}

/// Returns the command of a request if it is valid for a volume of `size_bytes`.
///
/// As the protocol requires, reads past the end fail with `Inval` and writes past the end with `NoSpc`.
pub fn check(request: &Request, agreed: Agreed, size_bytes: u64) -> Result<Command, Errno> {
    // The protocol allows FUA on every command, and some known clients set it on reads.
    let allowed = flag::FUA
        | match request.command {
            command::WRITE
                if place_in_window(request, agreed)
                    .is_some_and(|at| at + request.length as usize <= WINDOW_BYTES) =>
            {
                flag::IN_WINDOW
            }
            command::READ if agreed.is_pool && request.flags & flag::FOR_KERNEL != 0 => flag::FOR_KERNEL,
            command::READ if agreed.structured => flag::DF,
            command::WRITE_ZEROES => flag::NO_HOLE | flag::FAST_ZERO,
            command::BLOCK_STATUS => flag::REQ_ONE,
            _ => 0,
        };
    if request.flags & !allowed != 0 {
        return Err(Errno::Inval);
    }
    let writes = matches!(request.command, command::WRITE | command::TRIM | command::WRITE_ZEROES);
    if writes && agreed.read_only {
        return Err(Errno::Perm);
    }
    let has = |bit| request.flags & bit != 0;
    let fua = has(flag::FUA);
    let (found, past_end) = match request.command {
        command::READ => (Command::Read { dont_fragment: has(flag::DF | flag::FOR_KERNEL) }, Errno::Inval),
        command::WRITE => (Command::Write { fua }, Errno::NoSpc),
        command::TRIM => (Command::Trim { fua }, Errno::Inval),
        command::CACHE => (Command::Cache, Errno::Inval),
        // Fast zeroing frees the space, so it is not possible when the space must stay allocated.
        command::WRITE_ZEROES if has(flag::FAST_ZERO) && has(flag::NO_HOLE) => return Err(Errno::NotSup),
        command::WRITE_ZEROES => (Command::WriteZeroes { fua, no_hole: has(flag::NO_HOLE) }, Errno::NoSpc),
        command::BLOCK_STATUS if agreed.allocation || agreed.since.is_some() => {
            (Command::BlockStatus { one: has(flag::REQ_ONE) }, Errno::Inval)
        }
        command::LIST_BLOCKS if agreed.allocation => (Command::ListBlocks, Errno::Inval),
        command::FLUSH if request.offset == 0 && request.length == 0 => return Ok(Command::Flush),
        _ => return Err(Errno::Inval),
    };
    let sector = u64::from(SECTOR_SIZE);
    let aligned = request.offset.is_multiple_of(sector) && u64::from(request.length).is_multiple_of(sector);
    if request.length == 0 || !aligned {
        return Err(Errno::Inval);
    }
    if matches!(found, Command::Read { .. } | Command::Write { .. }) && request.length > REQUEST_BYTES_MAX {
        return Err(Errno::Inval);
    }
    if matches!(found, Command::Read { dont_fragment: true }) && request.length > ASSEMBLED_BYTES_MAX {
        return Err(Errno::Overflow);
    }
    match request.offset.checked_add(u64::from(request.length)) {
        Some(end) if end <= size_bytes => Ok(found),
        _ => Err(past_end),
    }
}

/// The NBD error that a client gets when its volume fails with `code`.
pub(super) fn errno(code: Code, writes: bool) -> Errno {
    match code {
        Code::StorageFull | Code::TenantFull => Errno::NoSpc,
        Code::OutOfRange if writes => Errno::NoSpc,
        Code::OutOfRange | Code::InvalidArgument => Errno::Inval,
        Code::Unsupported => Errno::NotSup,
        Code::SnapshotReadOnly | Code::VolumeReserved => Errno::Perm,
        Code::MemoryShort => Errno::NoMem,
        // The volume is deleted, or another client has taken it over, so this export cannot recover.
        Code::VolumeNotFound | Code::NotFound | Code::Fenced => Errno::Shutdown,
        _ => Errno::Io,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIZE: u64 = 1 << 30;
    const FULL: Agreed =
        Agreed { structured: true, allocation: true, since: None, read_only: false, is_pool: false };

    fn request(command: u16, flags: u16, offset: u64, length: u32) -> Request {
        Request { flags, command, cookie: 1, offset, length }
    }

    #[test]
    fn snapshots_can_only_be_read() {
        let agreed = Agreed { read_only: true, ..FULL };
        for command in [command::WRITE, command::TRIM, command::WRITE_ZEROES] {
            assert_eq!(check(&request(command, 0, 0, 512), agreed, SIZE), Err(Errno::Perm));
        }
        assert_eq!(check(&request(command::FLUSH, 0, 0, 0), agreed, SIZE), Ok(Command::Flush));
        assert!(check(&request(command::READ, 0, 0, 512), agreed, SIZE).is_ok());
    }

    #[test]
    fn requests_past_the_end_fail_as_the_protocol_requires() {
        let past = |command| check(&request(command, 0, SIZE - 512, 1024), FULL, SIZE);
        assert_eq!(past(command::READ), Err(Errno::Inval));
        assert_eq!(past(command::WRITE), Err(Errno::NoSpc));
        assert_eq!(past(command::WRITE_ZEROES), Err(Errno::NoSpc));
        assert_eq!(past(command::TRIM), Err(Errno::Inval));
        let last = check(&request(command::WRITE, flag::FUA, SIZE - 512, 512), FULL, SIZE);
        assert_eq!(last, Ok(Command::Write { fua: true }));
        let wraps = check(&request(command::READ, 0, u64::MAX - 511, 1024), FULL, SIZE);
        assert_eq!(wraps, Err(Errno::Inval));
    }

    #[test]
    fn commands_that_were_not_negotiated_are_invalid() {
        let plain = Agreed::default();
        let status = request(command::BLOCK_STATUS, 0, 0, 512);
        assert_eq!(check(&status, FULL, SIZE), Ok(Command::BlockStatus { one: false }));
        assert_eq!(check(&status, plain, SIZE), Err(Errno::Inval));
        let whole = request(command::READ, flag::DF, 0, 512);
        assert_eq!(check(&whole, FULL, SIZE), Ok(Command::Read { dont_fragment: true }));
        assert_eq!(check(&whole, plain, SIZE), Err(Errno::Inval));
        for (command, flags) in [(command::WRITE, flag::DF), (command::TRIM, flag::NO_HOLE), (99, 0)] {
            assert_eq!(check(&request(command, flags, 0, 512), FULL, SIZE), Err(Errno::Inval));
        }
    }

    #[test]
    fn unaligned_and_too_large_requests_are_refused() {
        for (offset, length) in [(1, 512), (0, 511), (0, 0)] {
            assert_eq!(check(&request(command::READ, 0, offset, length), FULL, SIZE), Err(Errno::Inval));
        }
        let large = |flags, length| check(&request(command::READ, flags, 0, length), FULL, SIZE);
        assert!(large(0, REQUEST_BYTES_MAX).is_ok());
        assert_eq!(large(0, REQUEST_BYTES_MAX + 512), Err(Errno::Inval));
        assert_eq!(large(flag::DF, ASSEMBLED_BYTES_MAX + 512), Err(Errno::Overflow));
        assert!(check(&request(command::TRIM, 0, 0, 1 << 30), FULL, SIZE).is_ok());
    }

    #[test]
    fn data_in_a_window_lies_within_one_that_was_agreed() {
        let shared = Agreed { is_pool: true, ..FULL };
        let at = |command, place: usize| Request {
            cookie: 7 << 32 | place as u64,
            ..request(command, flag::IN_WINDOW, 0, 4096)
        };
        assert!(check(&at(command::WRITE, WINDOW_BYTES - 4096), shared, SIZE).is_ok());
        assert_eq!(check(&at(command::WRITE, WINDOW_BYTES - 4095), shared, SIZE), Err(Errno::Inval));
        assert_eq!(check(&at(command::WRITE, u32::MAX as usize), shared, SIZE), Err(Errno::Inval));
        assert_eq!(check(&at(command::WRITE, 0), FULL, SIZE), Err(Errno::Inval));
        assert_eq!(check(&at(command::READ, 0), shared, SIZE), Err(Errno::Inval));
    }

    #[test]
    fn only_the_reads_of_a_pool_go_to_the_kernel() {
        let pool = Agreed { is_pool: true, ..FULL };
        let of = |command| request(command, flag::FOR_KERNEL, 0, 4096);
        assert_eq!(check(&of(command::READ), pool, SIZE), Ok(Command::Read { dont_fragment: true }));
        assert_eq!(check(&of(command::READ), FULL, SIZE), Err(Errno::Inval));
        assert_eq!(check(&of(command::WRITE), pool, SIZE), Err(Errno::Inval));
    }

    #[test]
    fn zeroes_that_stay_allocated_are_not_fast() {
        let zeroes = |flags| check(&request(command::WRITE_ZEROES, flags, 0, 4096), FULL, SIZE);
        assert_eq!(zeroes(flag::FAST_ZERO | flag::NO_HOLE), Err(Errno::NotSup));
        assert_eq!(zeroes(flag::FAST_ZERO), Ok(Command::WriteZeroes { fua: false, no_hole: false }));
        assert_eq!(zeroes(flag::NO_HOLE), Ok(Command::WriteZeroes { fua: false, no_hole: true }));
    }
}
