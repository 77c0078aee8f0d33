//! Connects `xsan_transfer` to this process: to its terminal, signals, standard streams and environment.

use std::os::fd::AsFd;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::{env, io};

use xsan_common::logging::output::note;
use xsan_transfer::backup::{S3Keys, S3Settings};
use xsan_transfer::{Cancellations, HttpSettings, Location, Monitor, Notice, Observer, Stage};

use super::progress::Progress;
use super::{backup, signals, stdout};
use crate::failure::{self, Failure};

/// Returns a monitor that writes to standard error, and cancels at a signal.
pub fn monitor() -> Monitor {
    Monitor::new(Arc::new(Terminal(Mutex::new(Progress::new("")))))
}

struct Terminal(Mutex<Progress>);

impl Terminal {
    fn line(&self) -> MutexGuard<'_, Progress> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Observer for Terminal {
    fn on_progress(&self, stage: Stage, progress: xsan_transfer::Progress) {
        let mut line = self.line();
        line.what = match stage {
            Stage::BackUpVolume | Stage::Sync => "copied",
            Stage::BackUpFiles => "read",
            Stage::Restore => "restored",
            Stage::Import => "imported",
            Stage::Export => "exported",
        };
        line.at(progress.done, progress.total);
    }

    fn on_progress_end(&self) {
        *self.line() = Progress::new("");
    }

    fn on_notice(&self, notice: Notice<'_>) {
        match notice {
            Notice::Note(text) => note(format_args!("note: {text}")),
            Notice::Warning(text) => note(format_args!("warning: {text}")),
            Notice::PointKept(point) => note(backup::show::summary(point)),
            Notice::VolumesUnsaved(volumes) => {
                note(format_args!("no backup was made of {}, so no point was deleted", volumes.join(", ")));
            }
            Notice::SpaceNotFreed(error) => {
                note("warning: the new points are saved, but older data still uses space");
                failure::transfer::text(error).lines().for_each(note);
            }
        }
    }

    fn cancellations(&self) -> io::Result<Cancellations> {
        signals::cancellations()
    }
}

/// Returns the file to read. `-` stands for standard input.
pub fn source(path: PathBuf) -> Result<Location, Failure> {
    if path.as_os_str() == "-" { stream(path, io::stdin()) } else { Ok(Location::Path(path)) }
}

/// Returns the file to write. Refuses a standard output that cannot take the data.
pub fn target(path: PathBuf) -> Result<Location, Failure> {
    if !stdout::is_standard_output(&path) {
        return Ok(Location::Path(path));
    }
    stdout::check()?;
    stream(path, io::stdout())
}

fn stream(name: PathBuf, standard: impl AsFd) -> Result<Location, Failure> {
    Ok(Location::Stream {
        name,
        file: standard.as_fd().try_clone_to_owned().map_err(Failure::System)?.into(),
    })
}

fn variable(name: &str) -> Option<String> {
    env::var(name).ok().filter(|value| !value.is_empty())
}

/// The directory for temporary images, if the user has named one.
pub fn temporary_directory() -> Option<PathBuf> {
    env::var_os("TMPDIR").filter(|path| !path.is_empty()).map(PathBuf::from)
}

pub fn http_settings() -> HttpSettings {
    let names = HttpSettings::PROXY_VARIABLES.into_iter();
    HttpSettings {
        ca_bundle: variable("AWS_CA_BUNDLE").map(PathBuf::from),
        proxy_variables: names.filter_map(|name| Some((name.to_owned(), variable(name)?))).collect(),
    }
}

/// The keys come only from the environment, because other users can read a command line.
pub fn s3_settings(endpoint: Option<String>) -> S3Settings {
    let key = |name| variable(name).filter(|value| !value.trim().is_empty());
    let keys = key("AWS_ACCESS_KEY_ID").zip(key("AWS_SECRET_ACCESS_KEY"));
    S3Settings {
        endpoint,
        region: variable("AWS_REGION").or_else(|| variable("AWS_DEFAULT_REGION")),
        keys: keys.map(|(access_key_id, secret_access_key)| S3Keys {
            access_key_id,
            secret_access_key,
            session_token: key("AWS_SESSION_TOKEN"),
        }),
        http: http_settings(),
    }
}
