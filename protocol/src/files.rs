//! The kinds of files in the service `Files`, and the text of names that may have any bytes.

use std::fmt::Write;

pub use xsan_formats::objects::RESTORE_MARK;

use crate::proto::{FileInfo, FileSystemUsage};

/// The inode of the root directory.
pub const ROOT_INODE: u64 = 1;
/// Most bytes of a path.
pub const PATH_BYTES_MAX: usize = 64 << 10;

/// The kind of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileKind {
    Regular,
    Directory,
    Symlink,
    Pipe,
    Socket,
    CharacterDevice,
    BlockDevice,
}

impl FileKind {
    /// The kind in a mode of `stat`.
    pub const fn of(mode: u32) -> Self {
        match mode >> 12 & 0o17 {
            0o01 => Self::Pipe,
            0o02 => Self::CharacterDevice,
            0o04 => Self::Directory,
            0o06 => Self::BlockDevice,
            0o12 => Self::Symlink,
            0o14 => Self::Socket,
            _ => Self::Regular,
        }
    }

    /// The word of the command line and of JSON.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Regular => "file",
            Self::Directory => "directory",
            Self::Symlink => "symlink",
            Self::Pipe => "pipe",
            Self::Socket => "socket",
            Self::CharacterDevice => "character-device",
            Self::BlockDevice => "block-device",
        }
    }
}

impl FileSystemUsage {
    /// Describes the first mounts, for example `/mnt/home on node-002`. `None`: it is not mounted.
    pub fn describe_mounts(&self, node_name: impl Fn(u32) -> String) -> Option<String> {
        const NAMED_MAX: usize = 10;
        let mut mounts = self.clients.iter().filter(|client| !client.mount_point.is_empty());
        let named = mounts.by_ref().take(NAMED_MAX);
        let places =
            Vec::from_iter(named.map(|mount| format!("{} on {}", mount.mount_point, node_name(mount.node))));
        let more = if mounts.next().is_some() { ", and more" } else { "" };
        (!places.is_empty()).then(|| places.join(", ") + more)
    }
}

impl FileInfo {
    /// The kind in its mode.
    pub const fn kind(&self) -> FileKind {
        FileKind::of(self.mode)
    }

    /// Whether it is a directory. A link to a directory is none.
    pub const fn is_directory(&self) -> bool {
        matches!(self.kind(), FileKind::Directory)
    }

    /// The mode without the kind.
    pub const fn permissions(&self) -> u32 {
        self.mode & 0o7777
    }
}

/// Returns a name as text that is safe for a terminal, and from which `printf %b` restores the bytes.
///
/// A backslash is doubled. Control characters and bytes that are not UTF-8 become `\xNN`.
pub fn escape(name: &[u8]) -> String {
    let mut text = String::with_capacity(name.len());
    let hex = |text: &mut String, bytes: &[u8]| {
        bytes.iter().for_each(|byte| write!(text, "\\x{byte:02x}").expect("a string takes any text"));
    };
    for chunk in name.utf8_chunks() {
        for character in chunk.valid().chars() {
            // These change the direction of the text around them.
            let is_bidi = matches!(character, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
            if character == '\\' {
                text.push_str("\\\\");
            } else if character.is_control() || is_bidi {
                hex(&mut text, character.encode_utf8(&mut [0; 4]).as_bytes());
            } else {
                text.push(character);
            }
        }
        hex(&mut text, chunk.invalid());
    }
    text
}

/// Names a file in messages: `home:/src/main.rs`.
pub fn describe(file_system: &str, path: &[u8]) -> String {
    format!("{file_system}:{}", escape(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_keep_names_apart() {
        assert_eq!(escape("größe 1".as_bytes()), "größe 1");
        assert_eq!(escape(b"a\xff\n\x1b"), r"a\xff\x0a\x1b");
        assert_eq!(escape(br"a\xff"), r"a\\xff");
    }
}
