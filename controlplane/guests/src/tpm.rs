//! Emulated TPMs whose state is a file of a pool (`xsan_protocol::tpm`): their links, and who may write.
//!
//! libvirt fixes the directory of swtpm, and makes a new TPM if it is missing. So each host links the directories of all
//! these TPMs to xsan-pool, before it has their guests. When libvirt deletes a TPM, it deletes only the link.
//!
//! Invariants
//! - Nothing here follows a link: a call on a file of a pool would wait for this very process.
//! - Local state never replaces that of the cluster. It is kept beside the link.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::{fs, io};

use tokio::time::sleep;
use xsan_common::host::process::{self, Program};
use xsan_control_core::state::ClusterState;
use xsan_control_core::state::error::StateError;
use xsan_control_raft::handle::ProposeError;
use xsan_control_raft::trial::Real;
use xsan_protocol::ids::VolumeId;
use xsan_protocol::map::Volume;
use xsan_protocol::proto::GuestRecord;
use xsan_protocol::tpm::{DIRECTORY_ENDING, guest_of};

use super::admit::{Opener, has_exited, refused};
use super::messages::{Source, State};
use super::{Guests, Report, TICK};

/// libvirt has a directory here for each guest.
const ROOT: &str = "/var/lib/libvirt/swtpm";
/// swtpm's directory has one of these names, by the version of the TPM.
const VERSIONS: [&str; 2] = ["tpm1.2", "tpm2"];

/// The directory that libvirt gives to the swtpm of a guest.
pub fn directory(uuid: &str, is_version_2: bool) -> PathBuf {
    Path::new(ROOT).join(uuid).join(VERSIONS[usize::from(is_version_2)])
}

/// The directory that shows the content of a file.
pub fn view_of(file: &Path) -> PathBuf {
    let mut view = file.as_os_str().to_owned();
    view.push(DIRECTORY_ENDING);
    view.into()
}

/// The file to which a directory of swtpm is linked.
pub fn linked_file(directory: &Path) -> Option<PathBuf> {
    Some(fs::read_link(directory).ok()?.to_str()?.strip_suffix(DIRECTORY_ENDING)?.into())
}

/// Returns whether it has changed something.
fn link(directory: &Path, file: &Path) -> io::Result<bool> {
    match linked_file(directory) {
        Some(linked) if linked == file => return Ok(false),
        Some(_) => fs::remove_file(directory)?,
        None if fs::symlink_metadata(directory).is_ok() => {
            let kept =
                directory.with_added_extension(format!("local-{}", xsan_common::host::random::number()));
            fs::rename(directory, &kept)?;
            tracing::warn!(
                "{} has the state of this TPM; the local one is now {}",
                file.display(),
                kept.display()
            );
        }
        None => fs::create_dir_all(directory.parent().expect("it is below the root"))?,
    }
    std::os::unix::fs::symlink(view_of(file), directory).map(|()| true)
}

/// Links these TPMs, and removes the other links. Those of this host's guests stay, or these would start with a new TPM.
fn link_all(files: &BTreeMap<String, PathBuf>, report: Option<&Report>) -> io::Result<bool> {
    static ALONE: Mutex<()> = Mutex::new(());
    let (_alone, mut result) = (ALONE.lock().unwrap_or_else(PoisonError::into_inner), Ok(false));
    for (uuid, file) in files {
        let is_active =
            report.and_then(|report| report.find(uuid)).is_some_and(|one| one.state != State::ShutOff);
        for directory in [false, true].map(|is_version_2| directory(uuid, is_version_2)) {
            // Without a report, it may be in use too.
            if (is_active || report.is_none()) && fs::symlink_metadata(&directory).is_ok() {
                continue;
            }
            let linked = link(&directory, file);
            let linked =
                linked.map_err(|error| io::Error::other(format!("{}: {error}", directory.display())));
            result = result.and_then(|earlier| Ok(earlier | linked?));
        }
    }
    for entry in fs::read_dir(ROOT).into_iter().flatten().flatten() {
        let uuid = entry.file_name().to_string_lossy().into_owned();
        if !files.contains_key(&uuid) && report.is_some_and(|report| report.find(&uuid).is_none()) {
            let links = VERSIONS.map(|name| entry.path().join(name)).into_iter();
            if links.filter(|link| linked_file(link).is_some() && fs::remove_file(link).is_ok()).count() > 0 {
                // It may have local state too.
                let _ = fs::remove_dir(entry.path());
            }
        }
    }
    result
}

/// The volume with the TPM of each guest. A copy of a pool has one too, so the pool of the guest's disks comes first.
pub(super) fn volumes(
    state: &ClusterState,
    is_preferred: impl Fn(&str, &str) -> bool,
) -> BTreeMap<&str, &Volume> {
    let mut found = BTreeMap::new();
    for pool in state.pool_parents().map(|parent| &parent.libvirt_pool) {
        for (uuid, volume) in state.pool_files(pool).filter_map(|file| Some((guest_of(&file.name)?, file))) {
            if !found.contains_key(uuid) || is_preferred(uuid, pool) {
                found.insert(uuid, volume);
            }
        }
    }
    found
}

impl Guests {
    /// Links the directories of all TPMs of the cluster.
    pub(super) async fn link_tpms(&self) -> io::Result<()> {
        let Some(root) = self.pool_root() else { return Ok(()) };
        let (state, report) = (self.handle.state(), self.report());
        let link = move || {
            let has_disk_in = |uuid: &str, pool: &str| match report
                .as_ref()
                .and_then(|report| report.find(uuid))
            {
                Some(guest) => guest.disks.iter().filter(|disk| disk.target != GuestRecord::TPM).any(
                    |disk| matches!(&disk.source, Source::File(path) if path.starts_with(root.join(pool))),
                ),
                None => state.guests().get(uuid).is_some_and(|record| {
                    record.volumes().any(|id| state.map().volumes[&id].name.starts_with(&format!("{pool}/")))
                }),
            };
            let files = volumes(&state, has_disk_in).into_iter();
            let files = files.map(|(uuid, volume)| (uuid.to_owned(), root.join(&volume.name))).collect();
            link_all(&files, report.as_deref())
        };
        if tokio::task::spawn_blocking(link).await?? {
            self.refresh.notify_one();
        }
        Ok(())
    }

    pub(super) async fn keep_tpms(self) {
        let (mut states, mut reports, mut has_failed) =
            (self.handle.watch_state(), self.reports.subscribe(), false);
        loop {
            // A state that is being replayed lacks files.
            let error = if self.follows_records() { self.link_tpms().await.err() } else { None };
            if let Some(error) = error.as_ref().filter(|_| !has_failed) {
                tracing::warn!("{error}; guests with this TPM cannot start on this host");
            }
            has_failed = error.is_some();
            sleep(TICK).await;
            if self.has_lease() {
                tokio::select! { _ = states.changed() => {} _ = reports.changed() => {} }
            }
        }
    }

    /// The UUID of the guest, if this process is its swtpm and the volume has its TPM.
    pub fn tpm_of(&self, id: VolumeId, pid: u32) -> Option<String> {
        let state = self.handle.state();
        guest_of(&state.map().volumes.get(&id)?.name)
            .filter(|uuid| process::is_tpm_of(pid, uuid))
            .map(str::to_owned)
    }

    /// Lets the swtpm of a guest write, with the hold of its QEMU.
    ///
    /// swtpm may write its state again when it ends. That must not replace the state of a later run:
    /// 1. The target of a migration takes its hold with its first write, when the guest has arrived. The source is then refused.
    /// 2. A run that has lost any disk is refused, and so is a swtpm without a QEMU on a host that the guest has left.
    /// 3. A swtpm that has locked a local directory is refused. It has started before the link, and has another TPM.
    pub async fn admit_tpm(
        &self,
        real: Real,
        id: VolumeId,
        uuid: &str,
        pid: u32,
    ) -> Result<(), ProposeError> {
        let (state, node) = (self.handle.state(), self.handle.node());
        let Some(volume) = state.map().volumes.get(&id) else { return Ok(()) };
        let record = state.guests().get(uuid);
        let guest = record.map_or(uuid, GuestRecord::name).to_owned();
        let lost = || Err(refused(StateError::HoldLost { name: volume.name.clone(), guest }));
        if process::open_files(pid).any(|path| path.starts_with(ROOT)) {
            return lost();
        }
        let own =
            Vec::from_iter(state.holds().at(node).map(|(_, hold)| hold).filter(|hold| hold.uuid == uuid));
        let held =
            own.iter().find(|hold| !hold.is_saved && !has_exited(hold)).map(|hold| Program::of(hold.pid));
        let found = || process::guests().into_iter().rfind(|qemu| qemu.uuid == uuid).map(Program::Guest);
        let Some(Program::Guest(qemu)) = held.or_else(found) else {
            return match record.is_some_and(|record| record.node != node.0) {
                true => lost(),
                false => self.admit(real, id, &Opener::writer(0)).await,
            };
        };
        if own.iter().any(|hold| hold.run == qemu.run && hold.is_lost) {
            return lost();
        }
        self.admit(real, id, &Opener::writer(qemu.pid)).await?;
        // If the migration has failed, the hold of its target ends in a moment, or its host is dead.
        let newer = |state: &ClusterState| {
            Vec::from_iter(state.holds().valid(id).last().filter(|hold| hold.node != node.0).cloned())
        };
        self.outlast(id, newer).await
    }
}
