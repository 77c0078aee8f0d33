//! POSIX access control lists, in the encoding of Linux's extended attributes. The kernel enforces them for mounts.
//!
//! Invariant: the permissions of a mode are those of the entries for the owner, the mask or else the group, and others.
//!
//! Source: acl(5).

const VERSION: [u8; 4] = 2u32.to_le_bytes();
/// An entry has a tag and permissions of 2 bytes each, and an id.
const ENTRY_BYTES: usize = 8;
const PERMISSIONS_AT: usize = 2;
const OWNER: u16 = 0x01;
const NAMED_USER: u16 = 0x02;
const GROUP: u16 = 0x04;
const NAMED_GROUP: u16 = 0x08;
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

    /// Whether a user other than the owner has all `wanted` permissions. `gid` is the group of the file.
    pub fn allows(&self, uid: u32, gid: u32, is_member: impl Fn(u32) -> bool, wanted: u32) -> bool {
        let entries = || {
            self.bytes[VERSION.len()..].as_chunks::<ENTRY_BYTES>().0.iter().map(
                |&[low, high, bits, _, id @ ..]| {
                    (u16::from_le_bytes([low, high]), u32::from(bits), u32::from_le_bytes(id))
                },
            )
        };
        let has = |bits: u32| bits & wanted == wanted;
        let mask = entries().find(|(tag, ..)| *tag == MASK).map_or(7, |(_, bits, _)| bits);
        if let Some((_, bits, _)) = entries().find(|(tag, _, id)| (*tag, *id) == (NAMED_USER, uid)) {
            return has(bits & mask);
        }
        let is_own = |(tag, _, id): &(u16, u32, u32)| {
            *tag == GROUP && is_member(gid) || *tag == NAMED_GROUP && is_member(*id)
        };
        let mut groups = entries().filter(is_own).peekable();
        if groups.peek().is_some() {
            groups.any(|(_, bits, _)| has(bits & mask))
        } else {
            has(self.permissions())
        }
    }

    pub fn set_permissions(&mut self, mode: u32) {
        for (index, place) in self.places.into_iter().enumerate() {
            self.bytes[place] = (mode >> (3 * index) & 7) as u8;
        }
    }
}
