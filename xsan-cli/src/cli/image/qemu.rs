//! Runs qemu-img, which knows the formats of disk images.
//!
//! qemu-img takes `disk:1.qcow2` for a protocol and `json:…` for options. So it gets files as absolute paths.
//!
//! An image can name other files of the host as its backing file, data file or extents. A copy of an image from
//! others would then contain these files. `Info::other_file` shows such an image; OpenStack refuses the same ones.
//! Source: `glance/common/format_inspector.py` in <https://github.com/openstack/glance>

use std::ffi::{OsStr, OsString};
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::Path;
use std::process::{ExitStatus, Stdio};

use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::process::Command;

use super::error::ImageError;
use crate::cli::open::Progress;

/// Seconds that qemu-img tries to reach a node again, for example while the node restarts.
const RECONNECT_SECONDS: u32 = 60;
/// Writes in flight, of 2 MiB each. Without `-W`, qemu-img waits for each write before it sends the next.
const WRITES: &str = "16";
const MESSAGE_LINES_MAX: usize = 3;

// Exit codes of `qemu-img check`.
const CHECK_DONE: i32 = 0;
/// Some space of the file is lost, but no data.
const CHECK_LEAKS: i32 = 3;
/// The format, for example raw, has nothing to check.
const CHECK_UNSUPPORTED: i32 = 63;

/// A disk image: a file, a URL, or the content of a volume.
#[derive(Clone, Debug)]
pub struct Image {
    argument: OsString,
    /// Whether `argument` is a list of options, which names the format too.
    is_options: bool,
    /// As the user named it.
    pub shown: String,
}

/// The description of an image in its own header.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Info {
    pub format: String,
    pub size_bytes: u64,
    /// A file from which the image takes data, beside its own.
    pub other_file: Option<String>,
}

impl Image {
    /// Finds out whether the user has named a file or a URL.
    pub fn new(name: &OsStr) -> Result<Self, ImageError> {
        let shown = name.to_string_lossy().into_owned();
        if is_url(&shown) {
            Ok(Self { argument: name.to_owned(), is_options: false, shown })
        } else {
            Self::file(name, shown)
        }
    }

    pub fn file(path: impl AsRef<Path>, shown: String) -> Result<Self, ImageError> {
        match std::path::absolute(path) {
            Ok(path) => Ok(Self { argument: path.into(), is_options: false, shown }),
            Err(source) => Err(ImageError::File { file: shown, source }),
        }
    }

    /// Describes the content of a volume or snapshot as an image in `format`.
    pub fn volume(format: &str, address: SocketAddr, name: &str) -> Self {
        Self { argument: options(format, address, name).into(), is_options: true, shown: name.to_owned() }
    }

    /// Reads the header. Without `format`, qemu-img finds the format by the content.
    pub async fn info(&self, format: Option<&str>) -> Result<Info, ImageError> {
        let mut command = command("info");
        command.arg("--output=json").args(self.is_options.then_some("--image-opts"));
        if let Some(format) = format {
            command.args(["-f", format]);
        }
        let output = command.arg(&self.argument).output().await.map_err(|error| self.not_run(&error))?;
        if !output.status.success() {
            return Err(self.failed(output.status, &output.stderr));
        }
        let info = serde_json::from_slice(&output.stdout).ok();
        info.as_ref()
            .and_then(parse)
            .ok_or_else(|| self.tool("the output of qemu-img info is not understood"))
    }

    /// Checks that the image is whole. `qemu-img convert` reads a part behind the end of a cut-off file as zeroes.
    pub async fn check(&self, format: &str) -> Result<(), ImageError> {
        let mut command = command("check");
        command.args(["-q", "-f", format]).arg(&self.argument);
        let output = command.output().await.map_err(|error| self.not_run(&error))?;
        match output.status.code() {
            Some(CHECK_DONE | CHECK_LEAKS | CHECK_UNSUPPORTED) => Ok(()),
            _ => Err(ImageError::Damaged {
                image: self.shown.clone(),
                message: message(output.status, &output.stderr),
            }),
        }
    }

    /// Copies the image into a volume that reads as zeroes, and shows the progress.
    pub async fn copy_to(&self, info: &Info, address: SocketAddr, volume: &str) -> Result<(), ImageError> {
        let mut command = command("convert");
        command.args(["-p", "-n", "--target-is-zero", "-W", "-m", WRITES, "-f", &info.format]);
        command.arg("--target-image-opts").arg(&self.argument).arg(options("raw", address, volume));
        self.convert(command, "imported").await
    }

    /// Makes the image from the result of [`Image::volume`], and shows the progress.
    pub async fn copy_from(&self, format: &str, volume: &Self) -> Result<(), ImageError> {
        assert!(volume.is_options);
        let mut command = command("convert");
        command.args(["-p", "--image-opts", "-O", format]).arg(&volume.argument).arg(&self.argument);
        self.convert(command, "exported").await
    }

    /// Runs `qemu-img convert`. It ends if this call is dropped.
    async fn convert(&self, mut command: Command, done: &'static str) -> Result<(), ImageError> {
        let mut child = command.spawn().map_err(|error| self.not_run(&error))?;
        let mut output = BufReader::new(child.stdout.take().expect("it is a pipe"));
        let mut errors = child.stderr.take().expect("it is a pipe");
        let show = async {
            let (mut progress, mut text) = (Progress::new(done, 100), Vec::new());
            while output.read_until(b'\r', &mut text).await.is_ok_and(|count| count > 0) {
                percent(&text).into_iter().for_each(|percent| progress.at(percent));
                text.clear();
            }
        };
        let mut message = Vec::new();
        let (_, read, status) = tokio::join!(show, errors.read_to_end(&mut message), child.wait());
        let status = read.and(status).map_err(|error| self.not_run(&error))?;
        if status.success() { Ok(()) } else { Err(self.failed(status, &message)) }
    }

    fn tool(&self, message: &str) -> ImageError {
        ImageError::Tool { image: self.shown.clone(), message: message.to_owned() }
    }

    fn not_run(&self, error: &std::io::Error) -> ImageError {
        match error.kind() {
            ErrorKind::NotFound => ImageError::ProgramMissing,
            _ => self.tool(&format!("qemu-img does not run: {error}")),
        }
    }

    fn failed(&self, status: ExitStatus, errors: &[u8]) -> ImageError {
        self.tool(&message(status, errors))
    }
}

/// Returns the first lines that qemu-img wrote. A damaged image can cause thousands.
fn message(status: ExitStatus, errors: &[u8]) -> String {
    let errors = String::from_utf8_lossy(errors);
    let lines = errors.lines().map(str::trim).filter(|line| !line.is_empty());
    let lines: Vec<&str> = lines.take(MESSAGE_LINES_MAX).collect();
    if lines.is_empty() { format!("qemu-img: {status}") } else { lines.join("; ") }
}

fn command(name: &str) -> Command {
    let mut command = Command::new("qemu-img");
    command.arg(name).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    command
}

/// Whether a name is a URL, such as `https://…` or `nbd+unix://…`.
fn is_url(name: &str) -> bool {
    let is_scheme =
        |text: &str| !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || c == '+');
    name.split_once("://").is_some_and(|(scheme, _)| is_scheme(scheme))
}

/// Describes a volume to qemu-img. A comma in a name is doubled there.
fn options(format: &str, address: SocketAddr, volume: &str) -> String {
    let (host, port, volume) = (address.ip(), address.port(), volume.replace(',', ",,"));
    format!(
        "driver={format},file.driver=nbd,file.server.type=inet,file.server.host={host},file.server.port={port},\
         file.export={volume},file.reconnect-delay={RECONNECT_SECONDS}"
    )
}

/// Returns the number in `    (12.34/100%)`.
fn percent(text: &[u8]) -> Option<u64> {
    let (number, _) = std::str::from_utf8(text).ok()?.trim().strip_prefix('(')?.split_once('/')?;
    number.parse().ok().map(|percent: f64| percent as u64)
}

fn parse(info: &Value) -> Option<Info> {
    let own_name = info["filename"].as_str();
    let details = &info["format-specific"]["data"];
    let extents = details["extents"].as_array().into_iter().flatten();
    // A VMDK names its extents, also the one in its own file.
    let extents = extents.map(|extent| &extent["filename"]).filter(|name| name.as_str() != own_name);
    let mut others = [&info["backing-filename"], &details["data-file"]].into_iter().chain(extents);
    Some(Info {
        format: info["format"].as_str()?.to_owned(),
        size_bytes: info["virtual-size"].as_u64()?,
        other_file: others.find_map(|name| name.as_str().map(str::to_owned)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_urls_are_no_paths() {
        for url in ["https://example.com/disk.qcow2", "nbd+unix:///vm?socket=/run/nbd.sock"] {
            assert_eq!(Image::new(OsStr::new(url)).expect("an image").argument, url);
        }
        for path in ["disk:1.qcow2", "json:{\"driver\":\"null-co\"}", "nbd:host:1", "-p", "://x", "a b://c"] {
            let image = Image::new(OsStr::new(path)).expect("an image");
            assert!(image.argument.to_string_lossy().starts_with('/'), "{image:?}");
        }
    }

    #[test]
    fn files_that_an_image_names_are_found() {
        let other = |format: &str, fields: Value| {
            let mut info = json!({ "filename": "/a.img", "format": format, "virtual-size": 512 });
            info.as_object_mut().expect("an object").extend(fields.as_object().expect("an object").clone());
            parse(&info).expect("complete").other_file
        };
        let details = |fields: Value| json!({ "format-specific": { "data": fields } });
        let extent = |name: &str| details(json!({ "extents": [{ "filename": name }] }));
        assert_eq!(other("raw", json!({})), None);
        assert_eq!(other("vmdk", extent("/a.img")), None);
        assert_eq!(other("vmdk", extent("/b.img")).as_deref(), Some("/b.img"));
        assert_eq!(other("qcow2", details(json!({ "data-file": "c" }))).as_deref(), Some("c"));
        assert_eq!(other("qcow2", json!({ "backing-filename": "d" })).as_deref(), Some("d"));
    }

    #[test]
    fn the_progress_of_qemu_img_is_understood() {
        assert_eq!(percent(b"    (12.34/100%)\r"), Some(12));
        assert_eq!(percent(b"\n"), None);
    }
}
