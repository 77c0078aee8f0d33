//! The values of `chmod`, `chown` and `quota`.

use std::num::ParseIntError;
use std::str::FromStr;

use xsan_common::config::size::{self, SizeError};

/// New permissions.
#[derive(Clone, Debug)]
pub enum Mode {
    Octal(u32),
    Changes(Vec<Change>),
}

/// One operator of a symbolic mode, such as the `+x` of `u+x`.
#[derive(Clone, Debug)]
pub struct Change {
    /// The bits of `u`, `g` and `o`. 0: the umask decides.
    who: u32,
    operator: char,
    bits: u32,
    /// `X`: only directories and programs get `x`.
    has_search: bool,
}

#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("is neither an octal number up to 7777, nor a change such as u+x,go-w")]
pub struct ModeError;

impl FromStr for Mode {
    type Err = ModeError;

    fn from_str(text: &str) -> Result<Self, ModeError> {
        if text.bytes().all(|byte| byte.is_ascii_digit()) {
            let mode = u32::from_str_radix(text, 8).ok().filter(|mode| *mode <= 0o7777);
            return mode.map(Self::Octal).ok_or(ModeError);
        }
        let mut changes = Vec::new();
        for clause in text.split(',') {
            let (first, mut who) = (changes.len(), 0);
            for letter in clause.chars() {
                match (letter, changes[first..].last_mut()) {
                    ('+' | '-' | '=', _) => {
                        changes.push(Change { who, operator: letter, bits: 0, has_search: false })
                    }
                    ('u', None) => who |= 0o4700,
                    ('g', None) => who |= 0o2070,
                    ('o', None) => who |= 0o1007,
                    ('a', None) => who |= 0o7777,
                    ('r', Some(change)) => change.bits |= 0o444,
                    ('w', Some(change)) => change.bits |= 0o222,
                    ('x', Some(change)) => change.bits |= 0o111,
                    ('s', Some(change)) => change.bits |= 0o6000,
                    ('t', Some(change)) => change.bits |= 0o1000,
                    ('X', Some(change)) => change.has_search = true,
                    _ => return Err(ModeError),
                }
            }
            if changes.len() == first {
                return Err(ModeError);
            }
        }
        Ok(Self::Changes(changes))
    }
}

impl Mode {
    /// Returns the permissions that replace `old`.
    pub fn apply(&self, old: u32, is_directory: bool, umask: u32) -> u32 {
        let apply = |mode: u32, change: &Change| {
            let search = if change.has_search && (is_directory || mode & 0o111 != 0) { 0o111 } else { 0 };
            let (who, allowed) = if change.who == 0 { (0o7777, !umask) } else { (change.who, change.who) };
            let bits = (change.bits | search) & allowed;
            match change.operator {
                '+' => mode | bits,
                '-' => mode & !bits,
                _ => mode & !who | bits,
            }
        };
        match self {
            Self::Octal(mode) => *mode,
            Self::Changes(changes) => changes.iter().fold(old, apply),
        }
    }
}

/// `UID`, `UID:GID` or `:GID`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Owner {
    pub uid: Option<u32>,
    pub gid: Option<u32>,
}

#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("is not UID, UID:GID or :GID with numbers, for example 1000:100")]
pub struct OwnerError;

impl FromStr for Owner {
    type Err = OwnerError;

    fn from_str(text: &str) -> Result<Self, OwnerError> {
        // The highest number is no id: it means "unchanged" to the kernel.
        let id = |text: &str| text.parse().ok().filter(|id| *id != u32::MAX).map(Some).ok_or(OwnerError);
        match text.split_once(':') {
            None => Ok(Self { uid: id(text)?, gid: None }),
            Some(("", gid)) => Ok(Self { uid: None, gid: id(gid)? }),
            Some((uid, gid)) => Ok(Self { uid: id(uid)?, gid: id(gid)? }),
        }
    }
}

/// Parses a size, or the word `none`, which means zero.
pub fn bytes_max(text: &str) -> Result<u64, SizeError> {
    if text == "none" { Ok(0) } else { size::parse(text) }
}

/// Parses a count, or the word `none`, which means zero.
pub fn files_max(text: &str) -> Result<u64, ParseIntError> {
    if text == "none" { Ok(0) } else { text.parse() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modes_change_as_with_chmod() {
        let apply = |text: &str| text.parse::<Mode>().ok().map(|mode| mode.apply(0o664, false, 0o022));
        let cases = [
            ("750", 0o750),
            ("u+x,go-w", 0o744),
            ("=rw", 0o644),
            ("a+X", 0o664),
            ("g=s+x,o=", 0o2610),
            ("-w", 0o464),
        ];
        for (text, mode) in cases {
            assert_eq!(apply(text), Some(mode), "{text}");
        }
        for text in ["", "8", "17777", "u", "u+x,", "x+u"] {
            assert_eq!(apply(text), None, "{text}");
        }
    }

    #[test]
    fn owners_are_numbers() {
        assert_eq!(":7".parse().ok(), Some(Owner { uid: None, gid: Some(7) }));
        for text in ["", ":", "1:", "anna", "4294967295"] {
            assert!(text.parse::<Owner>().is_err(), "{text}");
        }
    }
}
