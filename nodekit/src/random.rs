//! Random numbers from the kernel, for ids that must not repeat.

/// Returns a random number.
///
/// # Panics
/// `getrandom` fails, which is impossible once the kernel has booted.
pub fn number() -> u64 {
    let mut bytes = [0u8; 8];
    // SAFETY: `bytes` is valid for writes of its length, for the length of the call.
    let count = unsafe { libc::getrandom(bytes.as_mut_ptr().cast(), bytes.len(), 0) };
    assert_eq!(count, 8, "getrandom returns up to 256 bytes at once after the kernel has booted");
    u64::from_le_bytes(bytes)
}
