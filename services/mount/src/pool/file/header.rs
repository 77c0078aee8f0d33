//! Tells the cluster the header of an image whenever it names other files than before. The check of a rollback needs that record.
//!
//! Invariant: a change of the header is answered only after its report. A repeated request reports it again.

use xsan_client::overlay::{HEAD_BYTES, may_be_image, paths_to_record};

use super::{Errno, File};

impl File {
    fn may_be_image(&self) -> bool {
        self.volume.names.name_of(self.volume.ino).is_ok_and(|name| may_be_image(&name))
    }

    /// Reads the header again, because a program may write it in parts.
    pub(super) async fn on_header_changed(&self) -> Result<(), Errno> {
        if !self.may_be_image() {
            return Ok(());
        }
        let mut reported = self.volume.reported_paths.lock().await;
        let bytes = self.known_size().min(HEAD_BYTES) as u32;
        let head = self.repeat(|disk| async move { disk.read(0, bytes).await }).await?;
        let paths = paths_to_record(&head);
        if reported.as_ref() != Some(&paths) {
            *reported = self.volume.names.note_header(self.volume.ino, head).await?.then_some(paths);
        }
        Ok(())
    }
}
