//! Random numbers from the kernel, for ids that must not repeat.

use rustix::rand::{GetRandomFlags, getrandom};

/// Returns a random number.
///
/// # Panics
/// `getrandom` fails, which is impossible once the kernel has booted.
pub fn number() -> u64 {
    let mut bytes = [0u8; 8];
    let count = getrandom(&mut bytes, GetRandomFlags::empty());
    assert_eq!(count, Ok(8), "getrandom returns up to 256 bytes at once after the kernel has booted");
    u64::from_le_bytes(bytes)
}
