//! The probe with which nodes test each other's TCP ports.
//!
//! The prober connects, and sends `GREETING` and one full packet of zeroes that ends with `END`.
//! The server answers with `GREETING`, and waits until the prober closes the connection.
//! If the packet begins with `ASKS_ECHO`, the server answers with `ECHO_FOLLOWS` instead, and then sends the probe back.
//! Large packets may be lost in that direction alone. Servers of release 0.4.0 send no echo.
//! A probe needs no key and shows nothing of the cluster, so it costs no handshake.

use std::time::Duration;

/// Its first byte opens no other protocol on the ports of a node.
pub const GREETING: [u8; 8] = *b"\x01xsan-p\n";
pub const ASKS_ECHO: u8 = 1;
pub const ECHO_FOLLOWS: [u8; 9] = *b"\x01xsan-p\n+";
/// The last byte of a probe. No other byte has this value.
pub const END: u8 = 0xff;
/// Most bytes of a probe. It exceeds the largest packet of a loopback device.
pub const BYTES_MAX: usize = 68 * 1024;
/// A server closes a probe's connection after this time.
pub const SERVE_MAX: Duration = Duration::from_secs(3);

/// The answer to a probe, or nothing if it is none. Each part needs a packet of its own.
pub fn answer(received: &[u8]) -> Vec<&[u8]> {
    match received.strip_prefix(&GREETING) {
        Some([ASKS_ECHO, .., END]) => vec![&ECHO_FOLLOWS, received],
        Some([.., END]) => vec![&GREETING],
        _ => Vec::new(),
    }
}
