//! The source of an import: a file, a URL, or a stream that is unpacked.
//!
//! qemu-img needs random access, so a stream reaches it through a temporary file.
//!
//! Invariant: an image from a stream never makes qemu-img open another file.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, FileTypeExt};

use super::options::ImportOptions;
use super::qemu::{Image, Info, is_url};
use super::scratch::Scratch;
use super::sniff::{self, Found, HEAD_BYTES, Kind};
use super::unpack::{self, Piece, Pieces, Request};
use super::{ends, header, raw, tail, url};
use crate::error::image::ImageError;
use crate::location::Location;
use crate::monitor::{Meter, Monitor};

pub enum Source {
    /// qemu-img can read it. It is whole, and names only files that the user allows.
    Checked(Image, Box<Info>),
    /// Its bytes are still arriving.
    Stream(Pieces),
}

/// Finds the disk that the user has named.
pub async fn open(
    monitor: &Monitor,
    source: Location,
    options: &ImportOptions,
    scratch: &Scratch,
) -> Result<(Found, Source), ImageError> {
    let image = source.name().to_string_lossy().into_owned();
    let (found, source) = match source {
        Location::Path(path) => find(monitor, path.as_os_str(), options, scratch).await?,
        Location::Stream { file, .. } => stream(file, image.clone(), options, scratch).await?,
    };
    if found.looks_packed {
        monitor
            .note(format_args!("{image} looks compressed or like an archive; --format raw copies its bytes"));
    }
    if found.packing.contains(&"lzma") {
        monitor.note(format_args!(
            "{image} is packed with lzma, which has no checksum; compare that of the file"
        ));
    }
    Ok((found, source))
}

async fn find(
    monitor: &Monitor,
    path: &OsStr,
    options: &ImportOptions,
    scratch: &Scratch,
) -> Result<(Found, Source), ImageError> {
    let shown = path.to_string_lossy().into_owned();
    let unreadable = |error: io::Error| ImageError::Tool { image: shown.clone(), message: error.to_string() };
    let (image, mut head) = (Image::new(path)?, Vec::new());
    let (mut name, mut local) = (shown.as_str(), None);
    if is_url(&shown) {
        name = shown.split(['?', '#']).next().unwrap_or_default();
        head = image.head(HEAD_BYTES, scratch).await?;
    } else {
        let open = || File::open(path).map_err(unreadable);
        let file = open()?;
        let kind = file.metadata().map_err(unreadable)?.file_type();
        // qemu-img would open its own standard input.
        if !(kind.is_file() || kind.is_block_device()) || shown == "/dev/stdin" {
            return stream(file, shown, options, scratch).await;
        }
        (&file).take(HEAD_BYTES as u64).read_to_end(&mut head).map_err(unreadable)?;
        if sniff::is_packed(name, &head, options.format) {
            return stream(open()?, shown, options, scratch).await;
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
    if options.is_undecided() && !sniff::is_confirmed(sniff::kind(&head), name, false) {
        return Err(sniff::ambiguous(&shown, sniff::kind(&head)));
    }
    let is_guessed = format == "raw" && options.format.is_none();
    if let Some(file) = local.as_ref().filter(|_| is_guessed) {
        let (last, length) = tail::read(file).map_err(unreadable)?;
        tail::check_no_zip(&last, &shown)?;
        match tail::is_fixed_vhd(&last, length) {
            true if options.detect => format = "vpc",
            true => return Err(sniff::ambiguous(&shown, Kind::Image("vpc"))),
            false => raw::check_length(&head, length, &shown)?,
        }
    }
    header::check(format, &head, &shown)?;
    match &local {
        Some(file) => ends::check(file, format, &shown)?,
        None => url::check(monitor, &options.http, &image, format).await?,
    }
    let info = image.info(Some(format)).await?;
    if is_guessed && local.is_none() {
        raw::check_length(&head, info.size_bytes, &shown)?;
    }
    match &info.other_file {
        Some(other) if !options.allow_external_files => {
            return Err(ImageError::External { image: shown, other: other.clone() });
        }
        Some(_) => check_other_files(&image, format).await?,
        None => {}
    }
    Ok((Found::new(format, &head, Vec::new(), None), checked(image, info).await?))
}

async fn stream(
    file: File,
    image: String,
    options: &ImportOptions,
    scratch: &Scratch,
) -> Result<(Found, Source), ImageError> {
    let request = Request {
        image: image.clone(),
        format: options.format,
        is_undecided: options.is_undecided(),
        member: options.member.clone(),
        scratch: scratch.clone(),
    };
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
    shown: &str,
    scratch: &Scratch,
    progress: &Meter,
) -> Result<Source, ImageError> {
    let (file, shown) = (scratch.file()?, shown.to_owned());
    let spool_error = |source| scratch.error(source);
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
