//! Makes the changes of `tune`, and undoes them.
//!
//! Two files record the earlier values. That of the kernel's values ends with the boot, as those do.
//! It is not in `/run/xsan`, which may belong to the node's user: root writes to the files that it names.
//!
//! Invariant: an earlier value is recorded before it is changed. So `--undo` also works after an interrupted `--apply`.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use xsan_common::config;
use xsan_protocol::error::Code;

use super::settings::{IRQBALANCE_FILE, IRQBALANCE_START, NONE, Setting, value_of};
use crate::cli::setup::{host_failure, unusable};
use crate::failure::Failure;

const EDITS_FILE: &str = "etc/xsan/tune.json";
const VALUES_FILE: &str = "run/xsan-tune.json";

/// A replaced part of a configuration file.
#[derive(Debug, Deserialize, Serialize)]
struct Edit {
    file: PathBuf,
    offset: usize,
    old: String,
    new: String,
    /// The values, for messages.
    from: String,
    to: String,
}

pub fn is_applied(root: &Path) -> bool {
    root.join(EDITS_FILE).exists()
}

pub struct Changes {
    root: PathBuf,
    edits: Vec<Edit>,
    /// The earlier value of each changed file of the kernel, and its subject.
    values: BTreeMap<PathBuf, (String, String)>,
    _lock: File,
}

fn load<T: DeserializeOwned + Default>(file: &Path) -> Result<T, Failure> {
    let remedy = "delete the file; tune --undo then cannot restore the values that it had";
    match fs::read(file) {
        Ok(text) => serde_json::from_slice(&text).map_err(|error| {
            host_failure(Code::FileUnusable, &file.display().to_string(), error.to_string(), remedy)
        }),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(T::default()),
        Err(error) => Err(unusable(file, &error)),
    }
}

fn save(file: &Path, value: &impl Serialize) -> Result<(), Failure> {
    let text = serde_json::to_vec_pretty(value).map_err(io::Error::other);
    text.and_then(|text| config::replace(file, &text)).map_err(|error| unusable(file, &error))
}

/// Replaces a file of the operator. It keeps its owner and its mode, and a link stays one.
fn rewrite(file: &Path, text: &str) -> Result<(), Failure> {
    let written = fs::canonicalize(file).and_then(|file| {
        let before = fs::metadata(&file)?;
        config::replace(&file, text.as_bytes())?;
        std::os::unix::fs::chown(&file, Some(before.uid()), Some(before.gid()))?;
        fs::set_permissions(&file, before.permissions())
    });
    written.map_err(|error| unusable(file, &error))
}

impl Changes {
    /// Waits for another `tune`, and reads the records.
    pub fn open(root: &Path) -> Result<Self, Failure> {
        let (edits, values) = (root.join(EDITS_FILE), root.join(VALUES_FILE));
        let directory = edits.parent().expect("the file is in /etc/xsan");
        let lock = fs::create_dir_all(directory).and_then(|()| File::open(directory));
        let lock =
            lock.and_then(|lock| lock.lock().map(|()| lock)).map_err(|error| unusable(directory, &error))?;
        Ok(Self { root: root.to_owned(), edits: load(&edits)?, values: load(&values)?, _lock: lock })
    }

    /// Sets the `cores` and the `settings`, and restores the values that are no longer among them.
    ///
    /// A setting that the kernel refuses keeps its value, and gets that as its reason.
    pub fn apply(mut self, cores: Option<&Setting>, settings: &mut [Setting]) -> Result<(), Failure> {
        let edited = cores.map(|cores| self.edit(cores)).transpose()?;
        save(&self.root.join(EDITS_FILE), &self.edits)?;
        for Setting { file, now, subject, .. } in settings.iter().filter(|setting| setting.differs()) {
            self.values.entry(file.clone()).or_insert_with(|| (now.clone(), subject.clone()));
        }
        save(&self.root.join(VALUES_FILE), &self.values)?;
        cores.zip(edited).map_or(Ok(()), |(cores, text)| rewrite(&cores.file, &text))?;
        let stale = Vec::from_iter(
            self.values.extract_if(.., |file, _| settings.iter().all(|one| one.file != *file)),
        );
        stale.iter().try_for_each(|(file, (value, _))| self.restore(file, value))?;
        for setting in settings.iter_mut().filter(|setting| setting.differs()) {
            match self.write(&setting.file, &setting.wanted) {
                Ok(()) => {}
                Err(error) if is_kept_by_driver(&setting.file, &error) => {
                    setting.reason = "NOT CHANGED: its driver chooses the cores".to_owned();
                    self.values.remove(&setting.file);
                }
                Err(error) => return Err(unusable(&setting.file, &error)),
            }
        }
        save(&self.root.join(VALUES_FILE), &self.values)
    }

    /// Notes the edit of the configuration file, and returns its new text.
    fn edit(&mut self, Setting { file, now, wanted, .. }: &Setting) -> Result<String, Failure> {
        let text = fs::read(file).map_err(|error| unusable(file, &error))?;
        let text = String::from_utf8(text).ok().filter(|text| !text.contains('\0'));
        let Some((mut text, (range, new))) =
            text.and_then(|text| config::edit_cores(&text, wanted).map(|edit| (text, edit)))
        else {
            let remedy = format!(
                "save it as UTF-8, or set dataplane.cores to \"{wanted}\" yourself; then repeat the command"
            );
            return Err(host_failure(
                Code::FileUnusable,
                &file.display().to_string(),
                "it is not in UTF-8, or dataplane is no object; nothing was changed",
                &remedy,
            ));
        };
        let (offset, old) = (range.start, text[range.clone()].to_owned());
        text.replace_range(range, &new);
        self.edits.push(Edit { file: file.clone(), offset, old, new, from: now.clone(), to: wanted.clone() });
        Ok(text)
    }

    fn write(&self, file: &Path, value: &str) -> io::Result<()> {
        if *file != self.root.join(IRQBALANCE_FILE) {
            return fs::OpenOptions::new()
                .write(true)
                .truncate(true)
                .open(file)
                .and_then(|mut file| io::Write::write_all(&mut file, value.as_bytes()));
        }
        let directory = file.parent().expect("the file is in /etc");
        if value == NONE {
            fs::remove_file(file)?;
            // It stays if it has files of the operator.
            let _ = fs::remove_dir(directory);
        } else {
            fs::create_dir_all(directory)
                .and_then(|()| fs::write(file, format!("{IRQBALANCE_START}{value}\n")))?;
        }
        let systemctl = |arguments: &[&str]| match Command::new("systemctl")
            .args(arguments)
            .stdin(Stdio::null())
            .output()?
        {
            output if output.status.success() => Ok(()),
            output => Err(io::Error::other(format!(
                "systemctl: {}",
                String::from_utf8_lossy(&output.stderr).trim()
            ))),
        };
        if !self.root.join("run/systemd/system").exists() {
            return Ok(());
        }
        systemctl(&["daemon-reload"])?;
        // Older systemd refuses try-restart for a masked unit.
        match systemctl(&["is-active", "irqbalance.service"]) {
            Ok(()) => systemctl(&["restart", "--no-block", "irqbalance.service"]),
            Err(_) => Ok(()),
        }
    }

    /// A disk or a card may have left since.
    fn restore(&self, file: &Path, value: &str) -> Result<(), Failure> {
        match value_of(file) {
            Some(now) if now != value => self.write(file, value).map_err(|error| unusable(file, &error)),
            _ => Ok(()),
        }
    }

    /// Restores all earlier values. Returns the changes, and a sentence about the result.
    pub fn undo(mut self) -> Result<(Vec<Setting>, String), Failure> {
        let (mut settings, mut outcome) = (Vec::new(), "The earlier values are restored.".to_owned());
        let restored = |subject: &str, file: &Path, now, wanted| Setting {
            subject: subject.to_owned(),
            file: file.to_owned(),
            now,
            wanted,
            reason: "it had this value before".to_owned(),
        };
        while let Some(Edit { file, offset, old, new, from, to }) = self.edits.pop() {
            let mut text = fs::read_to_string(&file).unwrap_or_default();
            let found = Vec::from_iter(text.match_indices(&new).map(|(at, _)| at));
            let Some(at) = found.iter().find(|at| **at == offset || found.len() == 1) else {
                outcome += &format!(" {} was edited since, so it keeps its dataplane.cores.", file.display());
                break;
            };
            text.replace_range(*at..at + new.len(), &old);
            rewrite(&file, &text)?;
            save(&self.root.join(EDITS_FILE), &self.edits)?;
            let now = settings.pop().map_or(to, |later: Setting| later.now);
            settings.push(restored("dataplane.cores", &file, now, from));
        }
        if !settings.is_empty() {
            outcome += " The node takes its earlier cores at its next start.";
        }
        // This file outlasts a boot, unlike the record of the values.
        self.values.insert(
            self.root.join(IRQBALANCE_FILE),
            (NONE.to_owned(), "cores that irqbalance avoids".to_owned()),
        );
        for (file, (value, subject)) in &self.values {
            settings.extend(
                value_of(file)
                    .map(|now| restored(subject, file, now, value.clone()))
                    .filter(Setting::differs),
            );
            self.restore(file, value)?;
        }
        for file in [VALUES_FILE, EDITS_FILE]
            .map(|name| self.root.join(name))
            .into_iter()
            .filter(|file| file.exists())
        {
            fs::remove_file(&file).map_err(|error| unusable(&file, &error))?;
        }
        Ok((settings, outcome))
    }
}

/// The kernel refuses to move an interrupt that its driver manages.
fn is_kept_by_driver(file: &Path, error: &io::Error) -> bool {
    let refusals = [rustix::io::Errno::IO, rustix::io::Errno::PERM].map(|errno| Some(errno.raw_os_error()));
    file.ends_with("smp_affinity_list") && refusals.contains(&error.raw_os_error())
}

#[cfg(test)]
mod tests;
