//! Runs qemu-img, which knows the formats of disk images.
//!
//! qemu-img takes `disk:1.qcow2` for a protocol and `json:…` for options. So it gets files as absolute paths.
//!
//! An image can name other files of the host as its backing file, data file or extents. A copy of an image from
//! others would then contain these files. `Info::other_file` shows such an image; OpenStack refuses the same ones.
//! Source: `glance/common/format_inspector.py` in <https://github.com/openstack/glance>

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{ErrorKind, Read};
use std::os::fd::AsRawFd;
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};
use xsan_common::process::child;

use super::scratch::Scratch;
use super::server::Server;
use crate::error::image::ImageError;
use crate::monitor::Meter;

/// Seconds that qemu-img tries to reach a node again, for example while the node restarts.
const RECONNECT_SECONDS: u32 = 60;
/// Writes in flight, of 2 MiB each. Without `-W`, qemu-img waits for each write before it sends the next.
const WRITES: &str = "16";
const SECTOR_BYTES: usize = 512;
const MESSAGE_LINES_MAX: usize = 3;
/// After a failed download, qemu-img may wait for its other requests for ever. It gets this time to end.
const EXIT_WAIT: Duration = Duration::from_secs(3);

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
    /// A file without a name, which qemu-img inherits.
    unnamed: Option<Arc<File>>,
    /// The listeners that `argument` names. They stay open as long as the image exists.
    servers: Vec<Server>,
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
    /// The name of the backing file, and its format if the header has that.
    pub backing: Option<(String, Option<String>)>,
    /// The image's own file.
    pub file: String,
    /// The files of a VMDK. A flat one has its least length.
    pub extents: Vec<(String, Option<u64>)>,
    pub is_encrypted: bool,
}

impl Image {
    /// Finds out whether the user has named a file or a URL.
    pub fn new(name: &OsStr) -> Result<Self, ImageError> {
        let shown = name.to_string_lossy().into_owned();
        if is_url(&shown) {
            Ok(Self {
                argument: name.to_owned(),
                is_options: false,
                unnamed: None,
                servers: Vec::new(),
                shown,
            })
        } else {
            Self::file(name, shown)
        }
    }

    pub fn file(path: impl AsRef<Path>, shown: String) -> Result<Self, ImageError> {
        match std::path::absolute(path) {
            Ok(path) => Ok(Self {
                argument: path.into(),
                is_options: false,
                unnamed: None,
                servers: Vec::new(),
                shown,
            }),
            Err(source) => Err(ImageError::File { file: shown, source }),
        }
    }

    /// Describes a temporary file.
    pub fn unnamed(file: impl Into<Arc<File>>, shown: String) -> Self {
        let file = file.into();
        let argument = format!("/proc/self/fd/{}", file.as_raw_fd()).into();
        Self { argument, is_options: false, unnamed: Some(file), servers: Vec::new(), shown }
    }

    /// Describes the content of a volume or snapshot as an image in `format`.
    pub fn volume(format: &str, server: &Server, name: &str) -> Self {
        Self {
            argument: options(format, server, name).into(),
            is_options: true,
            unnamed: None,
            servers: vec![server.clone()],
            shown: name.to_owned(),
        }
    }

    /// Makes the result of [`Image::volume`] read these volumes in place of its backing files, the nearest first.
    ///
    /// Options replace the name in a header only if they name another file.
    /// So an empty overlay without such a name stands above each volume.
    pub async fn with_backing(
        mut self,
        volumes: &[Self],
        size_bytes: u64,
        scratch: &Scratch,
    ) -> Result<Self, ImageError> {
        if volumes.is_empty() {
            return Ok(self);
        }
        let empty = Self::unnamed(scratch.file()?, self.shown.clone());
        let mut command = empty.command("create");
        empty.output(command.args(["-f", "qcow2"]).arg(&empty.argument).arg(size_bytes.to_string())).await?;
        let (mut level, file) = (String::new(), empty.argument.display());
        for volume in volumes {
            self.servers.extend_from_slice(&volume.servers);
            level += "backing.";
            self.argument.push(format!(",{level}driver=qcow2,{level}file.filename={file}"));
            level += "backing.";
            // A doubled comma is a part of a name.
            let options = volume.argument.to_string_lossy().replace(",,", "\0");
            for option in options.split(',') {
                self.argument.push(format!(",{level}{}", option.replace('\0', ",,")));
            }
        }
        Ok(Self { unnamed: empty.unnamed, ..self })
    }

    /// Reads the header. Without `format`, qemu-img finds the format by the content.
    pub async fn info(&self, format: Option<&str>) -> Result<Info, ImageError> {
        parse(&self.describe(format, &[]).await?).ok_or_else(|| self.not_understood())
    }

    /// Reads the headers of the image and of all its backing files.
    pub async fn chain(&self, format: &str) -> Result<Vec<Info>, ImageError> {
        let chain = self.describe(Some(format), &["--backing-chain"]).await;
        // The image itself opens, so the cause is in one of the others.
        let chain = chain.map_err(|error| match error {
            ImageError::Tool { image, message } => ImageError::BackingMissing { image, message },
            error => error,
        })?;
        chain
            .as_array()
            .and_then(|chain| chain.iter().map(parse).collect())
            .ok_or_else(|| self.not_understood())
    }

    async fn describe(&self, format: Option<&str>, options: &[&str]) -> Result<Value, ImageError> {
        let mut command = self.command("info");
        command.arg("--output=json").args(options).args(self.is_options.then_some("--image-opts"));
        if let Some(format) = format {
            command.args(["-f", format]);
        }
        serde_json::from_slice(&self.output(command.arg(&self.argument)).await?)
            .map_err(|_| self.not_understood())
    }

    /// Reads the first `length` bytes of a URL.
    pub async fn head(&self, length: usize, scratch: &Scratch) -> Result<Vec<u8>, ImageError> {
        let file = Arc::new(scratch.file()?);
        let copy = Self::unnamed(Arc::clone(&file), self.shown.clone());
        let mut command = copy.command("dd");
        command.args(["-f", "raw", "-O", "raw", "count=1"]).arg(format!("bs={length}"));
        command.arg(format!("if={}", self.argument.display())).arg(format!("of={}", copy.argument.display()));
        self.output(&mut command).await?;
        let mut head = Vec::new();
        (&*file).read_to_end(&mut head).map_err(|source| scratch.error(source))?;
        // qemu-img fills the last sector with zeroes.
        if let Some(last) =
            head.iter().rposition(|byte| *byte != 0).filter(|last| head.len() - last <= SECTOR_BYTES)
            && head.len() < length
        {
            head.truncate(last + 1);
        }
        Ok(head)
    }

    async fn output(&self, command: &mut Command) -> Result<Vec<u8>, ImageError> {
        let output = command.output().await.map_err(|error| self.not_run(&error))?;
        if output.status.success() {
            Ok(output.stdout)
        } else {
            Err(self.failed(output.status, &output.stderr))
        }
    }

    /// The end of the last data in the image's file, according to its tables.
    pub async fn data_end(&self, format: &str) -> Result<u64, ImageError> {
        let mut command = self.command("map");
        let map = self.output(command.args(["--output=json", "-f", format]).arg(&self.argument)).await?;
        let extents: Vec<Value> = serde_json::from_slice(&map).map_err(|_| self.not_understood())?;
        let end = |extent: &Value| extent["offset"].as_u64()?.checked_add(extent["length"].as_u64()?);
        Ok(extents.iter().filter_map(end).max().unwrap_or(0))
    }

    /// Checks that the tables of the image agree.
    pub async fn check(&self, format: &str) -> Result<(), ImageError> {
        let mut command = self.command("check");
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

    /// Copies the image into a volume that reads as zeroes, and reports the progress.
    pub async fn copy_to(
        &self,
        info: &Info,
        server: &Server,
        volume: &str,
        progress: &Meter,
    ) -> Result<(), ImageError> {
        let mut command = self.command("convert");
        command.args(["-p", "-n", "--target-is-zero", "-W", "-m", WRITES, "-f", &info.format]);
        command.arg("--target-image-opts").arg(&self.argument).arg(options("raw", server, volume));
        self.convert(command, progress).await.map_err(|error| match error {
            // Only the volume is written, so no disk of this host is meant.
            ImageError::Tool { message, .. } if message.contains("No space left on device") => {
                ImageError::ClusterFull { volume: volume.split('~').next().unwrap_or(volume).to_owned() }
            }
            error => error,
        })
    }

    /// Makes the image from the result of [`Image::volume`], and reports the progress.
    pub async fn copy_from(&self, format: &str, volume: &Self, progress: &Meter) -> Result<(), ImageError> {
        assert!(volume.is_options);
        let mut command = self.command("convert");
        child::inherit(&mut command, volume.unnamed.iter().map(|file| file.as_raw_fd()).collect());
        command.args(["-p", "--image-opts", "-O", format]).arg(&volume.argument).arg(&self.argument);
        self.convert(command, progress).await
    }

    /// Runs `qemu-img convert`. It ends if this call is dropped.
    async fn convert(&self, mut command: Command, progress: &Meter) -> Result<(), ImageError> {
        let mut child = command.spawn().map_err(|error| self.not_run(&error))?;
        let mut output = BufReader::new(child.stdout.take().expect("it is a pipe"));
        let show = async {
            let mut text = Vec::new();
            while output.read_until(b'\r', &mut text).await.is_ok_and(|count| count > 0) {
                percent(&text).into_iter().for_each(|percent| progress.at(percent, Some(100)));
                text.clear();
            }
        };
        let (status, message) = tokio::join!(show, end_of(child)).1.map_err(|error| self.not_run(&error))?;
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
        let (image, mut message) = (self.shown.clone(), message(status, errors));
        if self.unnamed.is_some() {
            message = message.replace(&*self.argument.to_string_lossy(), &image);
        }
        // The image itself exists, unless it is a URL.
        let lacks_file = message.contains("No such file") && Path::new(&self.argument).exists();
        if lacks_file || message.contains("Could not open backing") {
            ImageError::BackingMissing { image, message }
        } else if message.contains("truncated") {
            ImageError::CutOff { image, why: message }
        } else {
            ImageError::Tool { image, message }
        }
    }

    fn not_understood(&self) -> ImageError {
        self.tool("the output of qemu-img info is not understood")
    }

    /// qemu-img ends with this process, even after SIGKILL. It would go on writing, and keep temporary files.
    fn command(&self, name: &str) -> Command {
        let mut command = Command::new("qemu-img");
        command
            .arg(name)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true);
        child::kill_with_parent(&mut command);
        child::inherit(&mut command, self.unnamed.iter().map(|file| file.as_raw_fd()).collect());
        command
    }
}

/// Waits for the end of qemu-img. Returns its status and its messages.
async fn end_of(mut child: Child) -> std::io::Result<(ExitStatus, Vec<u8>)> {
    let (mut errors, mut message) = (BufReader::new(child.stderr.take().expect("it is a pipe")), Vec::new());
    let mut line_start = 0;
    while errors.read_until(b'\n', &mut message).await? > 0 {
        let line = String::from_utf8_lossy(&message[std::mem::replace(&mut line_start, message.len())..]);
        let has_failed = line.contains("curl: ") || line.contains("error while reading");
        if has_failed && tokio::time::timeout(EXIT_WAIT, child.wait()).await.is_err() {
            child.kill().await?;
        }
    }
    Ok((child.wait().await?, message))
}

/// Returns the first lines that qemu-img wrote. A damaged image can cause thousands.
fn message(status: ExitStatus, errors: &[u8]) -> String {
    let errors = String::from_utf8_lossy(errors);
    let lines = errors.lines().map(str::trim).filter(|line| !line.is_empty());
    let lines: Vec<&str> = lines.take(MESSAGE_LINES_MAX).collect();
    if lines.is_empty() { format!("qemu-img: {status}") } else { lines.join("; ") }
}

/// Whether a name is a URL, such as `https://…` or `nbd+unix://…`.
pub fn is_url(name: &str) -> bool {
    let is_scheme =
        |text: &str| !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || c == '+');
    name.split_once("://").is_some_and(|(scheme, _)| is_scheme(scheme))
}

/// Describes a volume to qemu-img. A comma in a name is doubled there.
fn options(format: &str, server: &Server, volume: &str) -> String {
    let (server, volume) = (&server.options, volume.replace(',', ",,"));
    format!(
        "driver={format},file.driver=nbd,{server},file.export={volume},file.reconnect-delay={RECONNECT_SECONDS}"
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
    let file_of = |extent: &Value| {
        let is_flat = extent["format"] == "FLAT" || extent["format"] == "VMFS";
        Some((extent["filename"].as_str()?.to_owned(), extent["virtual-size"].as_u64().filter(|_| is_flat)))
    };
    let files = extents.clone().filter_map(file_of).collect();
    // A VMDK names its extents, also the one in its own file.
    let extents = extents.map(|extent| &extent["filename"]).filter(|name| name.as_str() != own_name);
    let mut others = [&info["backing-filename"], &details["data-file"]].into_iter().chain(extents);
    Some(Info {
        format: info["format"].as_str()?.to_owned(),
        size_bytes: info["virtual-size"].as_u64()?,
        other_file: others.find_map(|name| name.as_str().map(str::to_owned)),
        backing: info["backing-filename"]
            .as_str()
            .map(|name| (name.to_owned(), info["backing-filename-format"].as_str().map(str::to_owned))),
        file: own_name?.to_owned(),
        extents: files,
        is_encrypted: info["encrypted"] == true,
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

    /// An import showed 100 % for ever after its server had stalled.
    #[tokio::test]
    async fn a_program_that_hangs_after_a_failed_download_is_ended() {
        let mut command = Command::new("sh");
        command.args(["-c", "echo 'qemu-img: curl: timed out' >&2; exec sleep 1000"]).stderr(Stdio::piped());
        let (status, errors) =
            end_of(command.kill_on_drop(true).spawn().expect("sh runs")).await.expect("it ends");
        assert_eq!((status.success(), &*message(status, &errors)), (false, "qemu-img: curl: timed out"));
    }

    #[test]
    fn the_progress_of_qemu_img_is_understood() {
        assert_eq!(percent(b"    (12.34/100%)\r"), Some(12));
        assert_eq!(percent(b"\n"), None);
    }
}
