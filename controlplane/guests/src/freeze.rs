//! Freezes the file systems of a guest for a snapshot, and thaws them whichever process dies meanwhile.
//!
//! - `xsan-libvirt` thaws them when its input ends: the request is over or cancelled, or this process has ended.
//! - It keeps a file in `DATA_DIR/frozen` until then. If it or libvirtd dies, this process finds the file, and thaws.

use std::path::PathBuf;
use std::time::Duration;
use xsan_control_raft::trial::Real;

use super::Guests;
use super::libvirt::{self, Helper, LibvirtError};
use super::messages::Request;

const INTERVAL: Duration = Duration::from_secs(1);

/// The frozen file systems of a guest. They are thawed when this is dropped.
pub struct Frozen(Helper);

impl Frozen {
    /// Thaws the file systems.
    ///
    /// # Errors
    /// They did not stay frozen until now.
    pub async fn thaw(mut self) -> Result<(), LibvirtError> {
        self.0.end_input();
        self.0.answer().await
    }
}

impl Guests {
    fn markers(&self) -> PathBuf {
        self.data_dir.join("frozen")
    }

    /// Freezes the file systems. The guest first writes its caches, so only the caller limits the time.
    pub async fn freeze(&self, _: Real, uuid: &str) -> Result<Frozen, LibvirtError> {
        let request = Request::Freeze { guest: uuid.to_owned(), marker: self.markers().join(uuid) };
        let mut helper = Helper::start(&request).await?;
        helper.answer::<()>().await?;
        Ok(Frozen(helper))
    }

    pub(super) async fn thaw_abandoned(self) {
        loop {
            self.wait_for_guests().await;
            let markers = std::fs::read_dir(self.markers()).into_iter().flatten().flatten();
            let thaw = |entry: std::fs::DirEntry| async move {
                let guest = entry.file_name().to_string_lossy().into_owned();
                let request = Request::Thaw { guest: guest.clone(), marker: entry.path() };
                if let Err(error) = libvirt::call::<()>(request).await {
                    tracing::warn!(guest, %error, "the file systems of a guest may still be frozen");
                }
            };
            futures::future::join_all(markers.map(thaw)).await;
            tokio::time::sleep(INTERVAL).await;
        }
    }
}
