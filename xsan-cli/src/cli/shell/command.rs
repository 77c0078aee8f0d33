//! The commands of the shell: their forms, their help, and their parser.

use xsan_common::config::size;
use xsan_protocol::limits::NAME_BYTES_MAX;

use super::words::Words;
use crate::cli::properties::volume_size;
use crate::failure::Failure;

/// The form and the help of each command. Completion reads the forms too.
pub const FORMS: &[(&str, &str)] = &[
    ("write KEY VALUE", "store an object; it replaces the values that this shell has read or written"),
    ("read KEY", "print the value of an object, or those of all its siblings"),
    ("delete KEY", "delete an object"),
    ("info KEY", "show the version vector and the siblings of an object"),
    ("list [PREFIX]", "list objects"),
    ("device create NAME SIZE", "create a volume; a size without a unit is in GB"),
    ("device list", "list volumes"),
    ("device delete VOLUME", "delete a volume and all its data, without a question"),
    ("volume write VOLUME OFFSET DATA", "write bytes to stable media, at any offset"),
    ("volume read VOLUME OFFSET [LENGTH]", "print bytes; without a length, up to the first zero byte"),
    ("status", "show the health of the cluster"),
    ("topology", "show failure domains, nodes, devices and object stores"),
    ("help", "show this text"),
    ("exit", "end the shell"),
];

/// Characters of a wrong word that its error shows.
const QUOTE_CHARS: usize = 32;

#[derive(Debug, PartialEq, Eq)]
pub enum Command {
    Write { key: String, value: Vec<u8> },
    Read { key: String },
    Delete { key: String },
    Info { key: String },
    List { prefix: String },
    DeviceCreate { name: String, size_bytes: u64 },
    DeviceList,
    DeviceDelete { name: String },
    VolumeWrite { name: String, offset: u64, data: Vec<u8> },
    VolumeRead { name: String, offset: u64, length: Option<u64> },
    Status,
    Topology,
    Help,
    Exit,
}

pub fn help() -> String {
    let lines: String = FORMS.iter().map(|(form, help)| format!("  {form:34}  {help}\n")).collect();
    format!(
        "Commands of the shell:\n{lines}\n\
         Put words with blanks in \"…\" or '…'. Outside '…', \\n, \\t and \\xHH stand for bytes.\n\
         A word ; separates commands, and # begins a comment."
    )
}

impl Command {
    pub fn parse(words: Words) -> Result<Self, Failure> {
        let words: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
        Ok(match words[..] {
            [b"write", key, value] => Self::Write { key: text(key)?, value: value.to_vec() },
            [b"read", key] => Self::Read { key: text(key)? },
            [b"delete", key] => Self::Delete { key: text(key)? },
            [b"info", key] => Self::Info { key: text(key)? },
            [b"list"] => Self::List { prefix: String::new() },
            [b"list", prefix] => Self::List { prefix: text(prefix)? },
            [b"device", b"create", volume, size] => {
                Self::DeviceCreate { name: name(volume)?, size_bytes: device_size(size)? }
            }
            [b"device", b"list"] => Self::DeviceList,
            [b"device", b"delete", volume] => Self::DeviceDelete { name: name(volume)? },
            [b"volume", b"write", volume, offset, data] => Self::VolumeWrite {
                name: name(volume)?,
                offset: bytes("offset", offset)?,
                data: data.to_vec(),
            },
            [b"volume", b"read", volume, offset, ref length @ ..] if length.len() <= 1 => {
                let length = length.first().map(|length| bytes("length", length)).transpose()?;
                Self::VolumeRead { name: name(volume)?, offset: bytes("offset", offset)?, length }
            }
            [b"status"] => Self::Status,
            [b"topology"] => Self::Topology,
            [b"help" | b"?", ..] => Self::Help,
            [b"exit" | b"quit"] => Self::Exit,
            _ => return Err(misused(words.first().copied().unwrap_or_default())),
        })
    }
}

fn misused(first: &[u8]) -> Failure {
    let forms = FORMS.iter().map(|(form, _)| *form);
    let forms: Vec<_> =
        forms.filter(|form| form.split(' ').next().map(str::as_bytes) == Some(first)).collect();
    Failure::Line(match forms.is_empty() {
        true => format!("{} is no command", shown(first)),
        false => format!("usage: {}", forms.join(" | ")),
    })
}

fn shown(word: &[u8]) -> String {
    format!("{:?}", String::from_utf8_lossy(word).chars().take(QUOTE_CHARS).collect::<String>())
}

fn text(word: &[u8]) -> Result<String, Failure> {
    String::from_utf8(word.to_vec()).map_err(|_| Failure::Line(format!("{} is not UTF-8", shown(word))))
}

fn name(word: &[u8]) -> Result<String, Failure> {
    let name = text(word)?;
    // The name of a snapshot or an export has several parts.
    if name.len() > 4 * NAME_BYTES_MAX {
        return Err(Failure::NameTooLong {
            start: name.chars().take(QUOTE_CHARS).collect(),
            bytes: name.len(),
        });
    }
    Ok(name)
}

fn bytes(what: &str, word: &[u8]) -> Result<u64, Failure> {
    size::parse(&text(word)?).map_err(|error| Failure::Line(format!("the {what} {} {error}", shown(word))))
}

fn device_size(word: &[u8]) -> Result<u64, Failure> {
    let size = text(word)?;
    let unit = if size.contains(char::is_alphabetic) { "" } else { "GB" };
    let size = volume_size(&format!("{size}{unit}"));
    Ok(size.map_err(|error| Failure::Line(format!("the size {} {error}", shown(word))))?.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Command, Failure> {
        Command::parse(line.split(' ').map(Vec::from).collect())
    }

    #[test]
    fn every_form_of_the_help_is_a_command() {
        for (form, _) in FORMS {
            let words =
                form.split(' ').map(|word| if word.contains(char::is_uppercase) { "1" } else { word });
            parse(&words.collect::<Vec<_>>().join(" ")).expect(form);
        }
    }

    #[test]
    fn a_size_without_a_unit_is_in_gigabytes() {
        let created = |size_bytes| Some(Command::DeviceCreate { name: "a".into(), size_bytes });
        assert_eq!(parse("device create a 10").ok(), created(10_000_000_000));
        assert_eq!(parse("device create a 1MiB").ok(), created(1 << 20));
        assert_eq!(parse("write a").expect_err("no value").to_string(), "usage: write KEY VALUE");
    }
}
