//! POSIX access control lists, in the encoding of Linux's extended attributes. The kernel enforces them.
//!
//! Invariant: the permissions of a mode are those of the entries for the owner, the mask or else the group, and others.
//!
//! Source: acl(5).

const VERSION: [u8; 4] = 2u32.to_le_bytes();
/// An entry has a tag and permissions of 2 bytes each, and an id.
const ENTRY_BYTES: usize = 8;
const PERMISSIONS_AT: usize = 2;
const OWNER: u16 = 0x01;
const GROUP: u16 = 0x04;
const MASK: u16 = 0x10;
const OTHERS: u16 = 0x20;

pub struct Acl {
    bytes: Vec<u8>,
    /// The places of the permissions that a mode shows, from its lowest bits on.
    places: [usize; 3],
}

impl Acl {
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (entries, rest) = bytes.strip_prefix(&VERSION)?.as_chunks::<ENTRY_BYTES>();
        let place = |tag: u16| {
            let index = entries.iter().position(|entry| entry.starts_with(&tag.to_le_bytes()))?;
            Some(VERSION.len() + index * ENTRY_BYTES + PERMISSIONS_AT)
        };
        let places = [place(OTHERS)?, place(MASK).unwrap_or(place(GROUP)?), place(OWNER)?];
        rest.is_empty().then(|| Self { bytes: bytes.to_vec(), places })
    }

    pub fn into_bytes(self) -> Vec<u8> {
        self.bytes
    }

    /// Whether it says more than a mode can.
    pub fn is_extended(&self) -> bool {
        self.bytes.len() > VERSION.len() + self.places.len() * ENTRY_BYTES
    }

    /// The nine bits of the mode.
    pub fn permissions(&self) -> u32 {
        self.places.iter().rev().fold(0, |bits, place| bits << 3 | u32::from(self.bytes[*place] & 7))
    }

    pub fn set_permissions(&mut self, mode: u32) {
        for (index, place) in self.places.into_iter().enumerate() {
            self.bytes[place] = (mode >> (3 * index) & 7) as u8;
        }
    }
}
