//! Decides about the users of a node's sockets that are no operators: a guest opens only the volumes that it was given.
//!
//! Every guest's QEMU can connect to `nbd.sock` and to the vhost-user sockets, and so can any member of the group `kvm`.
//! A process chooses its own command line. So libvirt has to confirm both the process and the disk.

use std::sync::{Arc, Mutex, PoisonError};

use xsan_common::host::process::{self, Program, Qemu};
use xsan_control_core::state::error::Refusal;
use xsan_control_raft::handle::ProposeError;
use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::ids::VolumeId;

use super::admit::Opener;
use super::messages::{Guest, Request};
use super::{Guests, libvirt};

/// The disks that `vm attach` is adding now, by the UUID of their guests. libvirt lists such a disk only after its open.
#[derive(Clone, Default)]
pub(super) struct Plugging(Arc<Mutex<Vec<(String, VolumeId)>>>);

/// Lets a guest open a volume until this is dropped.
pub struct Given(Plugging, (String, VolumeId));

impl Plugging {
    fn with<T>(&self, with: impl FnOnce(&mut Vec<(String, VolumeId)>) -> T) -> T {
        with(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

impl Drop for Given {
    fn drop(&mut self) {
        self.0.with(|all| all.iter().position(|one| *one == self.1).map(|index| all.swap_remove(index)));
    }
}

impl Guests {
    /// Announces a disk before libvirt adds it to the guest with this UUID.
    pub fn give(&self, uuid: &str, volume: VolumeId) -> Given {
        self.plugging.with(|all| all.push((uuid.to_owned(), volume)));
        Given(self.plugging.clone(), (uuid.to_owned(), volume))
    }

    /// Admits a client of a socket that is no operator. In an open cluster, the same user could take the port.
    ///
    /// # Errors
    /// 131 `Denied`, whether the volume exists or not.
    pub async fn check_given(&self, name: &str, opener: &Opener) -> Result<(), ProposeError> {
        let state = self.handle.state();
        if !state.roster().is_secure() || state.feature_level() < FeatureLevel::SAFE_DEFAULTS {
            return Ok(());
        }
        if let (Program::Guest(qemu), Some(volume)) = (&opener.program, state.map().volume_named(name))
            // With its hold, a guest returns without libvirtd.
            && (state.holds().of_run(volume.id, self.handle.node(), qemu.run).is_some() || self.has_disk(qemu, volume.id).await)
        {
            return Ok(());
        }
        let message = format!(
            "this user of the node's sockets may open only the disks of its own guest of libvirt, and {name:.256} is none; \
             add the disk with xsan-cli vm attach, or add the user to the group xsan"
        );
        Err(ProposeError::Refused(Refusal {
            code: Code::Denied,
            object: format!("volume {name:.256}"),
            message,
        }))
    }

    async fn has_disk(&self, qemu: &Qemu, volume: VolumeId) -> bool {
        if !process::is_of_libvirt(qemu) {
            return false;
        }
        let is_plugged = self.plugging.with(|all| all.contains(&(qemu.uuid.clone(), volume)));
        let request = Request::Describe { guest: qemu.uuid.clone(), with_backing: false };
        let Ok(Some(guest)) = libvirt::call::<Option<Guest>>(request).await else { return false };
        let state = self.handle.state();
        let is_listed = self.paths().uses(state.map(), &guest).iter().any(|one| one.volume.id == volume);
        guest.name == qemu.name && (is_listed || is_plugged)
    }
}
