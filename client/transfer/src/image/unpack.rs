//! Finds the disk in a pipe, a compressed file or an archive, and passes on its bytes.
//!
//! A thread reads the input once, so that a silent pipe does not delay a cancellation.
//!
//! Invariants
//! - [`Piece::End`] follows only after the whole input was read and checked, and has proved to contain one disk.
//! - The names of members are never used as paths.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek};
use std::sync::atomic::Ordering;

use tokio::sync::mpsc;
use xsan_protocol::units::SECTOR_SIZE;
use zip::result::ZipError;

use super::manifest::{Checksums, is_manifest};
use super::scratch::Scratch;
use super::sniff::{self, Found, HEAD_BYTES, Kind};
use super::sparse::Expanded;
use super::tail::{self, TAIL_BYTES, VHD_FOOTER_BYTES};
use super::{ImageFormat, raw};
use crate::compressed::{Input, peek};
use crate::error::image::{ImageError, ZIP_PASSWORD};

const PIECE_BYTES: usize = 1 << 20;
/// Zeroes are left out in units of this size, in which volumes allocate.
static ZEROES: [u8; 64 << 10] = [0; 64 << 10];
const PIECES_QUEUED: usize = 16;
/// Most layers of compression and archives. A file can contain itself.
const DEPTH_MAX: usize = 4;
/// Most names of other members in an error.
const NAMES_MAX: usize = 20;

pub enum Piece {
    /// The first piece.
    Begin(Found),
    /// In order. The bytes between them are zeroes.
    Data {
        offset: u64,
        data: Vec<u8>,
    },
    End {
        size_bytes: u64,
    },
}

/// The receiving side. The thread ends at its next piece once this is dropped.
pub struct Pieces(mpsc::Receiver<Result<Piece, ImageError>>);

impl Pieces {
    pub async fn next(&mut self) -> Result<Piece, ImageError> {
        self.0.recv().await.expect("the thread sends the end or an error")
    }
}

/// The file as the user has named it, and the options that concern its content.
pub struct Request {
    pub image: String,
    pub format: Option<ImageFormat>,
    /// A signature needs a name that confirms it.
    pub is_undecided: bool,
    pub member: Option<String>,
    pub scratch: Scratch,
}

/// Starts to read `file`.
pub fn start(file: File, request: Request) -> io::Result<Pieces> {
    let (sender, receiver) = mpsc::channel(PIECES_QUEUED);
    let (packing, disks, others) = (Vec::new(), Vec::new(), Vec::new());
    let mut unpacker = Unpacker { request, sender, packing, disks, others, outcome: None };
    std::thread::Builder::new().name("unpack".to_owned()).spawn(move || {
        let end = unpacker.run(file).map(|size_bytes| Piece::End { size_bytes });
        // The command may have ended.
        let _ = unpacker.sender.blocking_send(end);
    })?;
    Ok(Pieces(receiver))
}

struct Unpacker {
    request: Request,
    sender: mpsc::Sender<Result<Piece, ImageError>>,
    /// The layers around the present bytes, from the outside.
    packing: Vec<&'static str>,
    /// The members that could be imported.
    disks: Vec<String>,
    others: Vec<String>,
    /// The size of the first disk, or the reason why it is refused.
    outcome: Option<Result<u64, ImageError>>,
}

impl Unpacker {
    fn run(&mut self, mut file: File) -> Result<u64, ImageError> {
        let name = self.request.image.clone();
        let is_at_start = file.stream_position().is_ok_and(|position| position == 0);
        let (head, input) = peek(Box::new(&file), HEAD_BYTES).map_err(|error| self.unreadable(error))?;
        if is_at_start
            && sniff::kind(&head) == Kind::Zip
            && sniff::is_packed(&name, &head, self.request.format)
        {
            self.check_archive(Kind::Zip, &name)?;
            self.read_zip(&file, &name)?;
        } else {
            self.read(input, &name, None)?;
        }
        let image = name;
        if self.disks.len() > 1 {
            return Err(ImageError::SeveralDisks { image, disks: self.disks.join(", ") });
        }
        self.outcome.take().unwrap_or_else(|| {
            let members = if self.others.is_empty() { "no file".to_owned() } else { self.others.join(", ") };
            Err(ImageError::NoMember { image, wanted: self.request.member.clone(), members })
        })
    }

    fn unreadable(&self, error: io::Error) -> ImageError {
        ImageError::unreadable(&self.request.image, error)
    }

    fn is_doubtful(&self, kind: Kind, name: &str, member: Option<&str>) -> bool {
        self.request.is_undecided && !sniff::is_confirmed(kind, name, member.is_some())
    }

    /// A user who names a member means an archive.
    fn check_archive(&self, kind: Kind, name: &str) -> Result<(), ImageError> {
        if self.request.member.is_none() && self.is_doubtful(kind, name, None) {
            return Err(sniff::ambiguous(&self.request.image, kind));
        }
        Ok(())
    }

    /// Reads the input itself, or one `member` of an archive. `name` lacks the endings of the removed layers.
    fn read(&mut self, input: Input<'_>, name: &str, member: Option<&str>) -> Result<(), ImageError> {
        let (head, mut input) = peek(input, HEAD_BYTES).map_err(|error| self.unreadable(error))?;
        let is_packed = sniff::is_packed(name, &head, self.request.format) && self.packing.len() < DEPTH_MAX;
        let may_be_archive = is_packed && (member.is_none() || sniff::is_appliance(name));
        match sniff::kind(&head) {
            kind @ Kind::Compressed(compression) if is_packed => {
                self.packing.push(compression.name());
                let (mut packed, had_disk) = (Watched::new(input), self.outcome.is_some());
                let decoder =
                    compression.decoder(Box::new(&mut packed)).map_err(|error| self.unreadable(error))?;
                let result = self.read(decoder, &sniff::unpacked_name(name), member);
                self.packing.pop();
                let is_doubtful = self.request.member.is_none() && self.is_doubtful(kind, name, member);
                // A raw disk has whole sectors, and xz accepts the zeroes behind its stream.
                let may_be_disk = packed.length.is_multiple_of(SECTOR_SIZE.into())
                    && !had_disk
                    && matches!(self.outcome, Some(Ok(_)));
                match result {
                    Ok(()) if is_doubtful && may_be_disk => Err(sniff::ambiguous(&self.request.image, kind)),
                    result => result,
                }
            }
            Kind::Tar if may_be_archive => {
                self.check_archive(Kind::Tar, name)?;
                self.read_tar(input, name)
            }
            // The directory of a zip archive is at its end.
            Kind::Zip if may_be_archive => {
                self.check_archive(Kind::Zip, name)?;
                let mut file = self.request.scratch.file()?;
                io::copy(&mut input, &mut file).map_err(|error| match error.kind() {
                    io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                        self.request.scratch.error(error)
                    }
                    _ => self.unreadable(error),
                })?;
                self.read_zip(&file, name)
            }
            _ => self.read_file(input, &head, name, member),
        }
    }

    fn read_tar(&mut self, input: Input<'_>, name: &str) -> Result<(), ImageError> {
        self.packing.push("tar");
        let mut checksums = Checksums::new(name);
        let mut archive = tar::Archive::new(Watched::new(input));
        for entry in archive.entries().map_err(|error| self.unreadable(error))? {
            let mut entry = entry.map_err(|error| self.unreadable(error))?;
            let kind = entry.header().entry_type();
            if !(kind.is_file() || kind.is_gnu_sparse() || kind.is_contiguous()) {
                continue;
            }
            let mut name = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
            let mut sparse_bytes: Option<u64> = None;
            for field in entry.pax_extensions().map_err(|error| self.unreadable(error))?.into_iter().flatten()
            {
                let field = field.map_err(|error| self.unreadable(error))?;
                let value = String::from_utf8_lossy(field.value_bytes());
                match field.key_bytes() {
                    b"GNU.sparse.name" => name = value.into_owned(),
                    b"GNU.sparse.realsize" => {
                        sparse_bytes =
                            Some(value.parse().map_err(|error| self.unreadable(io::Error::other(error)))?);
                    }
                    b"GNU.sparse.size" => {
                        return Err(self.unsupported("a sparse file of format 0".to_owned()));
                    }
                    _ => {}
                }
            }
            let input: Input<'_> = match sparse_bytes {
                Some(bytes) => Box::new(Expanded::new(entry, bytes).map_err(|error| self.unreadable(error))?),
                None => Box::new(entry),
            };
            self.read_member(input, &name, &mut checksums)?;
        }
        let mut rest = archive.into_inner();
        if rest.has_ended {
            return Err(self.unreadable(io::Error::other("the tar archive lacks its end")));
        }
        // The checksum of a compressed archive follows its padding.
        io::copy(&mut rest, &mut io::sink()).map_err(|error| self.unreadable(error))?;
        self.packing.pop();
        checksums.check().map_err(|error| self.unreadable(error))
    }

    fn read_zip(&mut self, file: &File, name: &str) -> Result<(), ImageError> {
        self.packing.push("zip");
        let mut checksums = Checksums::new(name);
        let mut archive = zip::ZipArchive::new(BufReader::new(file)).map_err(|error| self.of_zip(error))?;
        for index in 0..archive.len() {
            let entry = archive.by_index(index).map_err(|error| self.of_zip(error))?;
            if entry.is_file() {
                let name = String::from_utf8_lossy(entry.name_raw()).into_owned();
                self.read_member(Box::new(entry), &name, &mut checksums)?;
            }
        }
        self.packing.pop();
        checksums.check().map_err(|error| self.unreadable(error))
    }

    fn of_zip(&self, error: ZipError) -> ImageError {
        match error {
            ZipError::Io(error) => self.unreadable(error),
            ZipError::UnsupportedArchive(ZipError::PASSWORD_REQUIRED) => {
                ImageError::Encrypted { image: self.request.image.clone(), with: ZIP_PASSWORD }
            }
            ZipError::InvalidArchive(_) => self.unreadable(io::Error::other(error)),
            _ => self.unsupported(error.to_string()),
        }
    }

    fn unsupported(&self, what: String) -> ImageError {
        ImageError::ArchiveUnsupported { image: self.request.image.clone(), what }
    }

    fn read_member(
        &mut self,
        input: Input<'_>,
        name: &str,
        checksums: &mut Checksums,
    ) -> Result<(), ImageError> {
        let name = name.trim_start_matches("./");
        if is_manifest(name) {
            self.note_other(name);
            return checksums.read_manifest(name, input).map_err(|error| self.unreadable(error));
        }
        let (mut hashed, had_disk) = (checksums.begin(name, input), self.outcome.is_some());
        self.read(Box::new(&mut hashed), name, Some(name))?;
        if !had_disk && matches!(self.outcome, Some(Ok(_))) {
            checksums.end_disk(name, hashed).map_err(|error| self.unreadable(error))?;
        }
        Ok(())
    }

    fn note_other(&mut self, member: &str) {
        if self.others.len() < NAMES_MAX {
            self.others.push(member.to_owned());
        }
    }

    /// Passes on a file that has no further layers, if it is the first disk.
    fn read_file(
        &mut self,
        input: Input<'_>,
        head: &[u8],
        name: &str,
        member: Option<&str>,
    ) -> Result<(), ImageError> {
        let mut image = self.request.image.clone();
        let wanted = self.request.member.as_deref().map(|wanted| wanted.trim_start_matches("./"));
        match (member, wanted) {
            (None, Some(_)) => return Err(ImageError::NoArchive { image }),
            (None, None) => {}
            (Some(member), _)
                if wanted.map_or_else(|| sniff::is_disk(name, head), |wanted| wanted == member) =>
            {
                self.disks.push(member.to_owned());
                image = format!("{member} in {image}");
            }
            (Some(member), _) => {
                self.note_other(member);
                return Ok(());
            }
        }
        if self.outcome.is_none() {
            // A refusal waits for the end of the archive, because the user may have meant another disk.
            self.outcome = Some(match sniff::format(&image, name, head, self.request.format) {
                Ok(_) if self.is_doubtful(sniff::kind(head), name, member) => {
                    Err(sniff::ambiguous(&image, sniff::kind(head)))
                }
                Ok(format) => {
                    let found = Found::new(format, head, self.packing.clone(), member.map(str::to_owned));
                    self.send(Piece::Begin(found.clone()))?;
                    Ok(self.send_data(input, head, &found, &image)?)
                }
                Err(refusal) => Err(refusal),
            });
        }
        Ok(())
    }

    /// Returns the length of the data. Only its end shows whether a file without a signature is a raw disk.
    fn send_data(
        &self,
        input: Input<'_>,
        head: &[u8],
        found: &Found,
        image: &str,
    ) -> Result<u64, ImageError> {
        let is_guessed = found.format == "raw" && self.request.format.is_none();
        let (mut input, mut last) = (BufReader::new(input), Vec::new());
        let (mut at, mut bytes) = (0, Vec::with_capacity(PIECE_BYTES));
        loop {
            bytes.clear();
            let read = input.by_ref().take(PIECE_BYTES as u64).read_to_end(&mut bytes);
            if read.map_err(|error| self.unreadable(error))? == 0 {
                if is_guessed {
                    tail::check_no_zip(&last, image)?;
                    raw::check_length(head, at, image)?;
                }
                return Ok(at);
            }
            if is_guessed
                && tail::is_fixed_vhd(&bytes, at + bytes.len() as u64)
                && input.fill_buf().map_err(|error| self.unreadable(error))?.is_empty()
            {
                if self.request.is_undecided {
                    return Err(sniff::ambiguous(image, Kind::Image("vpc")));
                }
                bytes.truncate(bytes.len() - VHD_FOOTER_BYTES);
                found.had_vhd_footer.store(true, Ordering::Relaxed);
            }
            last.extend_from_slice(&bytes[bytes.len().saturating_sub(TAIL_BYTES)..]);
            last.drain(..last.len().saturating_sub(TAIL_BYTES));
            let units: Vec<(bool, &[u8])> =
                bytes.chunks(ZEROES.len()).map(|unit| (unit != &ZEROES[..unit.len()], unit)).collect();
            for run in units.chunk_by(|one, next| one.0 == next.0) {
                let length: usize = run.iter().map(|(_, unit)| unit.len()).sum();
                if run[0].0 {
                    let data = run.iter().map(|(_, unit)| *unit).collect::<Vec<_>>().concat();
                    self.send(Piece::Data { offset: at, data })?;
                }
                at += length as u64;
            }
        }
    }

    fn send(&self, piece: Piece) -> Result<(), ImageError> {
        // The import has ended, so this error only ends the thread.
        self.sender.blocking_send(Ok(piece)).map_err(|_| self.unreadable(io::ErrorKind::BrokenPipe.into()))
    }
}

/// Notes the length and the end of the input. The crate `tar` takes that for the end of the archive.
struct Watched<'a> {
    input: Input<'a>,
    length: u64,
    has_ended: bool,
}

impl<'a> Watched<'a> {
    fn new(input: Input<'a>) -> Self {
        Self { input, length: 0, has_ended: false }
    }
}

impl Read for Watched<'_> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let count = self.input.read(bytes)?;
        self.length += count as u64;
        self.has_ended |= count == 0 && !bytes.is_empty();
        Ok(count)
    }
}
