//! The source of an import: a file, a URL, or a stream that is unpacked.
//!
//! qemu-img needs random access, so a stream reaches it through a temporary file.
//!
//! Invariants
//! - A temporary file has no name, so the kernel frees it however the command ends.
//! - An image from a stream never makes qemu-img open another file.

use std::fs::File;
use std::io::{self, IsTerminal, Read};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, FileTypeExt};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::{Value, json};
use xsan_nodekit::output::note;

use super::error::ImageError;
use super::qemu::{Image, Info, is_url};
use super::sniff::{self, HEAD_BYTES, Kind};
use super::unpack::{self, Piece, Pieces, Request};
use super::{ends, header, tail, url};
use crate::cli::open::Progress;
use crate::cli::volume::ImportOptions;

/// The result of the search for a disk.
#[derive(Clone, Debug)]
pub struct Found {
    /// As qemu-img names it.
    pub format: &'static str,
    /// The layers of compression and archives, from the outside.
    packing: Vec<&'static str>,
    member: Option<String>,
    /// The user has called it raw, but it begins like a compressed file or an archive.
    looks_packed: bool,
    /// Set at the end of a raw stream, if the footer of a fixed VHD was left out there.
    pub had_vhd_footer: Arc<AtomicBool>,
}

impl Found {
    pub fn new(
        format: &'static str,
        head: &[u8],
        packing: Vec<&'static str>,
        member: Option<String>,
    ) -> Self {
        let looks_packed = matches!(sniff::kind(head), Kind::Compressed(_) | Kind::Tar | Kind::Zip);
        Self { format, packing, member, looks_packed, had_vhd_footer: Arc::default() }
    }

    fn format_name(&self) -> &'static str {
        if self.format == "vpc" || self.had_vhd_footer.load(Ordering::Relaxed) { "vhd" } else { self.format }
    }

    /// Adds itself to the description of the volume, which is text or a JSON object.
    pub fn add_to(&self, description: &str, as_json: bool) -> String {
        if as_json {
            let mut fields: Value = serde_json::from_str(description).expect("the description is JSON");
            fields["image"] =
                json!({ "format": self.format_name(), "packing": self.packing, "member": self.member });
            return format!("{fields:#}");
        }
        let mut text =
            format!("{}\n\nthe image had the format {}", description.trim_end(), self.format_name());
        if !self.packing.is_empty() {
            text += &format!(", packed with {}", self.packing.join(" and "));
        }
        if let Some(member) = &self.member {
            text += &format!(", as {member:?}");
        }
        text
    }
}

pub enum Source {
    /// qemu-img can read it. It is whole, and names only files that the user allows.
    Checked(Image, Box<Info>),
    /// Its bytes are still arriving.
    Stream(Pieces),
}

/// Finds the disk that the user has named.
pub async fn open(options: &ImportOptions) -> Result<(Found, Source), ImageError> {
    let (found, source) = find(options).await?;
    if found.looks_packed {
        let image = options.source.display();
        note(format_args!(
            "note: {image} looks compressed or like an archive; --format raw copies its bytes"
        ));
    }
    if found.packing.contains(&"lzma") {
        let image = options.source.display();
        note(format_args!(
            "note: {image} is packed with lzma, which has no checksum; compare that of the file"
        ));
    }
    Ok((found, source))
}

async fn find(options: &ImportOptions) -> Result<(Found, Source), ImageError> {
    let shown = options.source.to_string_lossy().into_owned();
    let unreadable = |error: io::Error| ImageError::Tool { image: shown.clone(), message: error.to_string() };
    let (image, mut head) = (Image::new(&options.source)?, Vec::new());
    let (mut name, mut local) = (shown.as_str(), None);
    if is_url(&shown) {
        name = shown.split(['?', '#']).next().unwrap_or_default();
        head = image.head(HEAD_BYTES).await?;
    } else if shown == "-" {
        if io::stdin().is_terminal() {
            return Err(ImageError::Terminal { stream: "input" });
        }
        return stream(io::stdin().as_fd().try_clone_to_owned().map_err(unreadable)?.into(), options).await;
    } else {
        let open = || File::open(&options.source).map_err(unreadable);
        let file = open()?;
        let kind = file.metadata().map_err(unreadable)?.file_type();
        // qemu-img would open its own standard input.
        if !(kind.is_file() || kind.is_block_device()) || shown == "/dev/stdin" {
            return stream(file, options).await;
        }
        (&file).take(HEAD_BYTES as u64).read_to_end(&mut head).map_err(unreadable)?;
        if sniff::is_packed(name, &head, options.format) {
            return stream(open()?, options).await;
        }
        local = Some(file);
    }
    if is_url(&shown) && sniff::is_packed(name, &head, options.format) {
        return Err(ImageError::Packed { image: shown });
    }
    if options.member.is_some() {
        return Err(ImageError::NoArchive { image: shown });
    }
    let mut format = sniff::format(&shown, name, &head, options.format)?;
    if let Some(file) = local.as_ref().filter(|_| format == "raw" && options.format.is_none()) {
        let (last, length) = tail::read(file).map_err(unreadable)?;
        tail::check_no_zip(&last, &shown)?;
        if tail::is_fixed_vhd(&last, length) {
            format = "vpc";
        }
    }
    header::check(format, &head, &shown)?;
    match &local {
        Some(file) => ends::check(file, format, &shown)?,
        None => url::check(&image, format).await?,
    }
    let info = image.info(Some(format)).await?;
    match &info.other_file {
        Some(other) if !options.allow_external_files => {
            return Err(ImageError::External { image: shown, other: other.clone() });
        }
        Some(_) => check_other_files(&image, format).await?,
        None => {}
    }
    Ok((Found::new(format, &head, Vec::new(), None), checked(image, info).await?))
}

async fn stream(file: File, options: &ImportOptions) -> Result<(Found, Source), ImageError> {
    let image = options.source.to_string_lossy().into_owned();
    let request = Request { image: image.clone(), format: options.format, member: options.member.clone() };
    let mut pieces =
        unpack::start(file, request).map_err(|source| ImageError::File { file: image, source })?;
    match pieces.next().await? {
        Piece::Begin(found) => Ok((found, Source::Stream(pieces))),
        Piece::Data { .. } | Piece::End { .. } => unreachable!("a disk begins before it has data"),
    }
}

/// Checks that the backing files and extents of an image exist, and are whole.
async fn check_other_files(image: &Image, format: &str) -> Result<(), ImageError> {
    for info in image.chain(format).await? {
        if info.is_encrypted {
            return Err(ImageError::Encrypted { image: info.file, with: "a password" });
        }
        let extents = info.extents.iter().map(|(file, flat_bytes)| (file, "vmdk", *flat_bytes));
        for (name, format, flat_bytes) in extents.chain([(&info.file, info.format.as_str(), None)]) {
            // Other names are URLs, or options of qemu-img.
            if name.starts_with('/') {
                let file =
                    File::open(name).map_err(|source| ImageError::File { file: name.clone(), source })?;
                match flat_bytes {
                    Some(bytes) => ends::check_length(&file, bytes, name)?,
                    None => ends::check(&file, format, name)?,
                }
            }
        }
    }
    Ok(())
}

async fn checked(image: Image, info: Info) -> Result<Source, ImageError> {
    if info.size_bytes == 0 {
        return Err(ImageError::Empty { image: image.shown });
    }
    image.check(&info.format).await?;
    Ok(Source::Checked(image, Box::new(info)))
}

/// Writes a stream to a sparse temporary file, and checks it.
pub async fn spool(
    mut pieces: Pieces,
    format: &'static str,
    shown: String,
    progress: &mut Progress,
) -> Result<Source, ImageError> {
    let file = temporary_file()?;
    loop {
        match pieces.next().await? {
            Piece::Data { offset, data } => {
                file.write_all_at(&data, offset).map_err(spool_error)?;
                progress.at(offset, None);
            }
            Piece::End { size_bytes } => break file.set_len(size_bytes).map_err(spool_error)?,
            Piece::Begin(_) => unreachable!("only one disk begins"),
        }
    }
    let mut head = Vec::new();
    (&file).take(HEAD_BYTES as u64).read_to_end(&mut head).map_err(spool_error)?;
    header::check(format, &head, &shown)?;
    if header::has_data_elsewhere(format, &head) {
        return Err(ImageError::ExternalInStream {
            image: shown,
            other: "which its header names".to_owned(),
        });
    }
    ends::check(&file, format, &shown)?;
    let image = Image::unnamed(file, shown);
    let info = image.info(Some(format)).await?;
    match info.other_file {
        Some(other) => Err(ImageError::ExternalInStream { image: image.shown, other }),
        None => checked(image, info).await,
    }
}

/// `/tmp` is often in memory, and too small for disks.
fn temporary_directory() -> PathBuf {
    std::env::var_os("TMPDIR").filter(|path| !path.is_empty()).unwrap_or_else(|| "/var/tmp".into()).into()
}

/// Creates a file without a name.
pub fn temporary_file() -> Result<File, ImageError> {
    tempfile::tempfile_in(temporary_directory()).map_err(spool_error)
}

/// The error for a failure of a temporary file.
pub fn spool_error(source: io::Error) -> ImageError {
    ImageError::Temporary { directory: temporary_directory().display().to_string(), source }
}
