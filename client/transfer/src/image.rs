//! Disk images: imported into volumes, and exported from volumes and snapshots.
//!
//! qemu-img converts the data on this host, and reads or writes the volume over NBD.
//! It is killed when the thread ends that has started it. So that thread must outlast the call.

mod backing;
mod content;
mod ends;
mod export;
mod header;
mod import;
mod manifest;
mod options;
mod qemu;
mod raw;
mod scratch;
mod server;
mod sniff;
mod source;
mod sparse;
mod tail;
mod unpack;
mod url;

use std::path::Path;

use xsan_client::ControlClient;
use xsan_protocol::proto::HoldMode;

use crate::error::TransferError;
pub use crate::error::image::{ImageError, ZIP_PASSWORD};
use crate::writer::{is_incomplete, when_closed};
pub use export::{ExportOptions, Exported, export};
pub use import::{Imported, import};
pub use options::ImportOptions;

/// The formats that can be exported. An import recognises further ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ImageFormat {
    Qcow2,
    Vmdk,
    Vdi,
    Vhdx,
    Raw,
}

impl ImageFormat {
    /// Returns the name that qemu-img uses.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Qcow2 => "qcow2",
            Self::Vmdk => "vmdk",
            Self::Vdi => "vdi",
            Self::Vhdx => "vhdx",
            Self::Raw => "raw",
        }
    }

    /// Returns the format that the ending of a file's name stands for.
    fn of_ending(file: &Path) -> Option<Self> {
        let ending = file.extension()?.to_str()?.to_ascii_lowercase();
        let formats = [Self::Qcow2, Self::Vmdk, Self::Vdi, Self::Vhdx, Self::Raw];
        let named = formats.into_iter().find(|format| format.name() == ending);
        named.or((ending == "img").then_some(Self::Raw))
    }
}

/// Whether a name is that of a file in a libvirt pool, or of its snapshot.
fn is_pool_file(name: &str) -> bool {
    name.contains('/')
}

/// Checks that no client has a volume open, and no guest holds it. Readers do not refuse an export.
async fn check_closed(client: &ControlClient, name: &str, is_export: bool) -> Result<(), TransferError> {
    let status = when_closed(client, name).await?;
    let holds = status.holds.iter().filter_map(|status| Some((status.hold.as_ref()?, &status.node)));
    let refusing = holds
        .filter(|(hold, _)| !hold.is_lost && (!is_export || hold.mode() != HoldMode::Read && !hold.is_saved));
    let guests: Vec<String> = refusing.map(|(hold, node)| format!("{} at {node}", hold.guest)).collect();
    if !guests.is_empty() {
        return Err(
            ImageError::VolumeHeld { volume: name.to_owned(), guests: guests.join(", "), is_export }.into()
        );
    }
    // For an incomplete volume, the cluster decides, and names the other task.
    if status.attached.is_empty() || is_incomplete(&status) {
        return Ok(());
    }
    let (volume, nodes) = (name.to_owned(), status.attached.join(", "));
    Err(ImageError::VolumeOpen { volume, nodes, is_export }.into())
}
