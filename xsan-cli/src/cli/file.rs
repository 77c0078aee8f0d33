//! `xsan-cli file`: its arguments. The commands behave as their namesakes of Unix do.
//!
//! `put` and `get` move data, `names` changes directories and attributes, and `show` only reads.
//! `batch` has the work on several files at a time, and `keep` the things that a copy keeps besides the content.

use std::path::PathBuf;

use clap::Subcommand;
use xsan_client::{ControlClient, ObjectClient};

use crate::failure::Failure;

mod batch;
mod get;
mod keep;
mod local;
mod names;
mod place;
mod put;
mod show;
mod values;

use keep::Keep;
use place::Place;
use values::{Mode, Owner};

#[derive(Clone, Debug, Subcommand)]
pub enum FileCommand {
    /// Copy local files into a file system. Each file appears whole, or not at all
    #[command(after_help = "Examples:\n  xsan-cli file put notes.txt home:/anna/\n  \
        xsan-cli file put -r ./project home:/src\n  tar -c dir | xsan-cli file put - home:/dir.tar")]
    Put {
        /// Files to read, or - for standard input
        #[arg(required = true, value_name = "SOURCE")]
        sources: Vec<PathBuf>,
        /// File to write or replace, or the directory for the sources
        #[arg(value_name = "FS:PATH")]
        target: Place,
        #[command(flatten)]
        keep: Keep,
    },
    /// Copy files of a file system to this host. Each file appears whole, or not at all
    #[command(after_help = "Examples:\n  xsan-cli file get home:/anna/notes.txt .\n  \
        xsan-cli file get -r home:/src ./project\n  xsan-cli file get home:/dir.tar - | tar -x")]
    Get {
        /// Files to read
        #[arg(required = true, value_name = "FS:PATH")]
        sources: Vec<Place>,
        /// File to write or replace, the directory for the sources, or - for standard output
        target: PathBuf,
        #[command(flatten)]
        keep: Keep,
    },
    /// List a directory, sorted by name. Names that begin with a dot are shown too
    #[command(after_help = "Example:\n  xsan-cli file ls -l home:/src")]
    Ls {
        /// Directory or file
        #[arg(value_name = "FS:PATH")]
        place: Place,
        /// Show mode, links, owner, group, size and the time of the last write
        #[arg(long, short)]
        long: bool,
    },
    /// Write files to standard output
    #[command(after_help = "Example:\n  xsan-cli file cat home:/anna/notes.txt")]
    Cat {
        /// Files to read
        #[arg(required = true, value_name = "FS:PATH")]
        places: Vec<Place>,
    },
    /// Create directories
    #[command(after_help = "Example:\n  xsan-cli file mkdir -p home:/anna/photos")]
    Mkdir {
        /// Directories to create
        #[arg(required = true, value_name = "FS:PATH")]
        places: Vec<Place>,
        /// Create missing directories on the way, and accept a directory that exists
        #[arg(long, short, visible_alias = "if-absent")]
        parents: bool,
    },
    /// Rename or move files and directories within one file system
    #[command(after_help = "Example:\n  xsan-cli file mv home:/draft.txt home:/anna/")]
    Mv {
        /// Files or directories to move
        #[arg(required = true, value_name = "FS:SOURCE")]
        sources: Vec<Place>,
        /// New path, which replaces an existing file, or the directory for the sources
        #[arg(value_name = "FS:TARGET")]
        target: Place,
    },
    /// Remove files, or whole directories
    #[command(after_help = "Examples:\n  xsan-cli file rm home:/draft.txt\n  xsan-cli file rm -r home:/src")]
    Rm {
        /// Files to remove. A link is removed itself
        #[arg(required = true, value_name = "FS:PATH")]
        places: Vec<Place>,
        #[command(flatten)]
        options: names::RemoveOptions,
    },
    /// Show the attributes of a file, directory or link
    #[command(after_help = "Example:\n  xsan-cli --json file stat home:/anna/notes.txt")]
    Stat {
        /// File, directory or link
        #[arg(value_name = "FS:PATH")]
        place: Place,
    },
    /// Count the files and the space of a directory, with all below it
    #[command(after_help = "Example:\n  xsan-cli file du home:/src")]
    Du {
        /// Directory or file
        #[arg(value_name = "FS:PATH")]
        place: Place,
    },
    /// Change the permissions of files
    #[command(
        after_help = "Examples:\n  xsan-cli file chmod 750 home:/anna\n  xsan-cli file chmod u+x,go-w home:/run.sh"
    )]
    Chmod {
        /// Octal number, or changes such as u+x,go-w
        #[arg(allow_hyphen_values = true)]
        mode: Mode,
        /// Files or directories
        #[arg(required = true, value_name = "FS:PATH")]
        places: Vec<Place>,
    },
    /// Change the owner or the group of files
    #[command(after_help = "Example:\n  xsan-cli file chown 1000:100 home:/anna")]
    Chown {
        /// Numeric ids: UID, UID:GID or :GID
        owner: Owner,
        /// Files or directories
        #[arg(required = true, value_name = "FS:PATH")]
        places: Vec<Place>,
    },
    /// Show the quota that applies to a directory, or set its own
    #[command(after_help = "Examples:\n  xsan-cli file quota home:/anna\n  \
        xsan-cli file quota home:/anna --bytes 10GiB --files 100000\n\n\
        With a directory's first quota, the command waits until its content is counted.")]
    Quota {
        /// Directory
        #[arg(value_name = "FS:PATH")]
        place: Place,
        /// Most space of all files below it, for example 10GiB. 0 or none: no limit
        #[arg(long, value_name = "SIZE", value_parser = values::bytes_max)]
        bytes: Option<u64>,
        /// Most files, directories and links below it. 0 or none: no limit
        #[arg(long, value_name = "COUNT", value_parser = values::files_max)]
        files: Option<u64>,
    },
}

/// Runs a command, and returns its output.
pub async fn run(control: &ControlClient, command: FileCommand, as_json: bool) -> Result<String, Failure> {
    let client = ObjectClient::new(control);
    let at = |place: Place| place.at(&client);
    let all = |places: Vec<Place>| Vec::from_iter(places.into_iter().map(at));
    match command {
        FileCommand::Put { sources, target, keep } => {
            put::run(control, sources, at(target), keep, as_json).await
        }
        FileCommand::Get { sources, target, keep } => {
            keep.check(control).await?;
            get::run(all(sources), target, keep, as_json).await
        }
        FileCommand::Ls { place, long } => show::list(at(place), long, as_json).await,
        FileCommand::Cat { places } => get::cat(all(places), as_json).await,
        FileCommand::Mkdir { places, parents } => {
            names::make_directories(all(places), parents, as_json).await
        }
        FileCommand::Mv { sources, target } => names::rename(all(sources), at(target), as_json).await,
        FileCommand::Rm { places, options } => names::remove(all(places), options, as_json).await,
        FileCommand::Stat { place } => show::stat(at(place), as_json).await,
        FileCommand::Du { place } => show::usage(at(place), as_json).await,
        FileCommand::Chmod { mode, places } => names::set_mode(all(places), &mode, as_json).await,
        FileCommand::Chown { owner, places } => names::set_owner(all(places), owner, as_json).await,
        FileCommand::Quota { place, bytes, files } => show::quota(at(place), bytes, files, as_json).await,
    }
}
