//! Reads the joined files with changes of one input, on a thread of its own: a pipe may be silent for any time.
//!
//! Invariant: a regular file is read once before its first change is passed on, so a damaged one changes nothing.

use std::fs::File;
use std::io::{self, BufReader, Cursor, Read, Seek};
use std::path::Path;

use tokio::sync::mpsc;
use xsan_client::{Change, ChangesError, ChangesHead, ChangesReader};

use super::of_file;
use crate::compressed::{Compression, Input};
use crate::error::TransferError;
use crate::error::image::ImageError;
use crate::location::Location;

const PARTS_QUEUED: usize = 4;
/// Most layers of compression. A file can contain itself.
const LAYERS_MAX: usize = 4;
/// A decoder cannot tell a file of another kind from damage.
const MIXED: &str = "if it joins whole files, import them one by one: \
    only files with the same compression can follow a compressed one";

enum Part {
    Head(ChangesHead),
    Change(Change),
    FileEnd,
    InputEnd,
}

/// The files of one input, one after the other.
pub struct Chain(mpsc::Receiver<Result<Part, TransferError>>);

impl Chain {
    /// Starts to read a file or a pipe.
    pub fn open(source: Location) -> Result<Self, TransferError> {
        let (sender, receiver) = mpsc::channel(PARTS_QUEUED);
        let thread = std::thread::Builder::new().name("changes".to_owned()).spawn(move || {
            let end = read_source(source, &|part| sender.blocking_send(Ok(part)).is_ok());
            // The command may have ended.
            let _ = sender.blocking_send(end.map(|()| Part::InputEnd));
        });
        thread.map(|_| Self(receiver)).map_err(TransferError::System)
    }

    async fn next(&mut self) -> Result<Part, TransferError> {
        self.0.recv().await.expect("the last part is an end or an error")
    }

    /// Begins the next file. All changes of the last one must have been read.
    pub async fn next_file(&mut self) -> Result<Option<ChangesHead>, TransferError> {
        match self.next().await? {
            Part::Head(head) => Ok(Some(head)),
            Part::InputEnd => Ok(None),
            Part::Change(_) | Part::FileEnd => unreachable!("the last file was read to its end"),
        }
    }

    /// Returns the next change of the present file, or `None` once the whole file is checked.
    pub async fn next_change(&mut self) -> Result<Option<Change>, TransferError> {
        match self.next().await? {
            Part::Change(change) => Ok(Some(change)),
            Part::FileEnd => Ok(None),
            Part::Head(_) | Part::InputEnd => unreachable!("a file has begun"),
        }
    }
}

fn read_source(source: Location, send: &dyn Fn(Part) -> bool) -> Result<(), TransferError> {
    let path = &match source {
        Location::Stream { name, file } => return read(Box::new(file), &name, send),
        Location::Path(path) => path,
    };
    let mut file = of_file(path, File::open(path))?;
    if of_file(path, file.metadata())?.is_file() {
        read(Box::new(&file), path, &|_| true)?;
        of_file(path, file.rewind())?;
    }
    read(Box::new(file), path, send)
}

/// Passes on all parts, until `send` returns false.
fn read(input: Input<'_>, path: &Path, send: &dyn Fn(Part) -> bool) -> Result<(), TransferError> {
    let (mut input, mut layers) = (BufReader::new(input), 0);
    // The snapshot that the last file leads to.
    let mut last: Option<String> = None;
    loop {
        let mut start = Vec::new();
        if let Err(error) = input.by_ref().take(Compression::HEAD_BYTES as u64).read_to_end(&mut start) {
            let is_behind_file = last.is_some() && error.raw_os_error().is_none();
            let error = if is_behind_file { io::Error::other(format!("{error}; {MIXED}")) } else { error };
            return Err(unreadable(path, error.into()));
        }
        if start.is_empty() && last.is_some() {
            return Ok(());
        }
        if let Some(compression) = Compression::of(&start).filter(|_| layers < LAYERS_MAX) {
            let decoder = compression.decoder(Box::new(Cursor::new(start).chain(input)));
            input = BufReader::new(decoder.map_err(|error| unreadable(path, error.into()))?);
            layers += 1;
            continue;
        }
        let changes = match (ChangesReader::new(Cursor::new(start).chain(&mut input)), last) {
            (Ok(changes), _) => changes,
            (Err(ChangesError::Kind), Some(snapshot)) => {
                return Err(
                    ImageError::BytesBehindChanges { file: path.display().to_string(), snapshot }.into()
                );
            }
            (Err(error), _) => return Err(unreadable(path, error)),
        };
        last = Some(format!("{}@{}", changes.head.volume, changes.head.to));
        let head = Part::Head(changes.head.clone());
        let changes = changes.map(|change| change.map(Part::Change));
        for part in [Ok(head)].into_iter().chain(changes).chain([Ok(Part::FileEnd)]) {
            if !send(part.map_err(|error| unreadable(path, error))?) {
                return Ok(());
            }
        }
    }
}

fn unreadable(path: &Path, error: ChangesError) -> TransferError {
    let path = path.display().to_string();
    match error {
        ChangesError::Io(error) => ImageError::unreadable(&path, error).into(),
        source => TransferError::Changes { path, source },
    }
}
