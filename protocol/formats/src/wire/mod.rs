//! Frames between data processes, and between the two processes of a node.
//!
//! A frame is a 64-byte header and `payload_length` bytes of payload. The payload has three parts:
//! 1. The opcode's fixed part, called `meta`.
//! 2. The page checksum table, with 4 bytes for each page of data.
//! 3. The data.
//!
//! `payload_crc` covers the meta part and the table. The table covers the data, page by page.
//! So the gateway computes each page checksum once, and the same checksum is stored on disk.

pub mod demand;
pub mod fragments;
pub mod header;
pub mod replication;
pub mod session;
