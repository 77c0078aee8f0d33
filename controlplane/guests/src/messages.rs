//! Messages between xsan-control and `xsan-libvirt`: one line of JSON each.
//!
//! The first line of the program's input is a [`Request`]. Each line of its output is an [`Answer`].
//! Both programs come from one release.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// A value, or libvirt's reason for a failure.
pub type Answer<T> = Result<T, String>;

/// A request to libvirt. Guests are named by their UUID, or else by their name.
/// The answer is `()`, unless the request names another type.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Request {
    /// Answers with an `Option<Host>` after every event, and after every further line of input.
    /// `None`: libvirtd does not run. Ends with its input.
    Watch,
    /// `Vec<Guest>`: all guests, also those that are shut off.
    List,
    /// `Option<Guest>`. `with_backing`: also finds the backing files of a guest that is shut off.
    Describe {
        guest: String,
        with_backing: bool,
    },
    /// `String`: the XML with which the guest would start next, without its passwords.
    Definition {
        guest: String,
    },
    /// `String`: the same with its passwords.
    WholeDefinition {
        guest: String,
    },
    /// `Vec<String>`: those of the needs that this host cannot meet.
    Lacking {
        needs: Vec<String>,
    },
    /// Defines a guest if there is `xml`, and ends its autostart.
    Install {
        guest: String,
        xml: Option<String>,
    },
    /// Removes the definition and the managed save of a guest that does not run.
    Undefine {
        guest: String,
    },
    /// Refreshes pools that do not list these files yet.
    FindFiles {
        files: Vec<(String, String)>,
    },
    Start {
        guest: String,
        drops_save: bool,
    },
    /// Presses the power button, unless it makes a managed save.
    Stop {
        guest: String,
        saves: bool,
    },
    /// Migrates a guest to the libvirtd at `uri`.
    Migrate {
        guest: String,
        uri: String,
        /// `None`: the memory goes through the connection to `uri`.
        memory_uri: Option<String>,
    },
    /// Moves the UEFI variables of a guest to another file.
    MoveVariables {
        guest: String,
        to: PathBuf,
    },
    /// Moves the state of a guest's emulated TPM to a new file of a pool.
    MoveTpm {
        guest: String,
        to: PathBuf,
    },
    /// `bool`: whether the guest migrates away from this host.
    IsLeaving {
        guest: String,
    },
    /// Defines and starts a pool, also for later starts of libvirtd. It may exist already.
    DefinePool {
        name: String,
        directory: PathBuf,
    },
    StartPool {
        name: String,
    },
    /// Stops and forgets a pool. Its files stay.
    RemovePool {
        name: String,
    },
    /// `String`: the name of the new disk, for example `vdb`.
    Attach {
        guest: String,
        disk: NewDisk,
    },
    /// `VhostFit`: what a change to vhost-user means for the guest's next start.
    VhostFit {
        guest: String,
    },
    /// Gives disks of a guest that is shut off other sources, all at once. vhost-user also gets it shared memory.
    Replace {
        guest: String,
        disks: Vec<NewDisk>,
    },
    Detach {
        guest: String,
        target: String,
    },
    /// Enlarges a disk, if it still is this raw `source` and is smaller.
    Enlarge {
        guest: String,
        target: String,
        source: Source,
        size_bytes: u64,
    },
    /// Freezes the guest's file systems until the input ends. A second answer confirms that they stayed frozen.
    /// The file `marker` exists as long as they may be frozen.
    Freeze {
        guest: String,
        marker: PathBuf,
    },
    /// Thaws the file systems if the program that made `marker` has ended without that.
    Thaw {
        guest: String,
        marker: PathBuf,
    },
    /// `Vec<String>`: the disks that had an I/O error since the guest was last continued.
    FailedDisks {
        guest: String,
    },
    Resume {
        guest: String,
    },
}

/// The guests and the directory pools of a host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Host {
    /// Those that have a QEMU.
    pub guests: Vec<Guest>,
    #[serde(default)]
    pub stopped: Vec<Guest>,
    #[serde(default)]
    pub memory_bytes: u64,
    pub pools: Vec<LibvirtPool>,
}

/// A pool of type `dir`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LibvirtPool {
    pub name: String,
    pub directory: PathBuf,
    pub is_active: bool,
    pub has_autostart: bool,
}

/// A guest of libvirt.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Guest {
    pub name: String,
    pub uuid: String,
    /// libvirt's number of this start; 0 while the guest is shut off.
    pub id: u32,
    pub state: State,
    /// Whether libvirt continues it from a managed save at its next start.
    pub has_saved_memory: bool,
    /// Whether it has powered itself off, or an operator has stopped it. Otherwise it has crashed, or its host has booted.
    pub was_stopped: bool,
    pub is_persistent: bool,
    pub has_autostart: bool,
    pub has_snapshots: bool,
    pub memory_bytes: u64,
    /// The UEFI variables and an emulated TPM count as disks, with the names [`VARIABLES`] and [`TPM`].
    pub disks: Vec<Disk>,
    /// Those of its next start, while it runs.
    pub next_disks: Vec<Disk>,
    /// The [`digest`] and the length of the XML for its next start.
    pub definition: u64,
    pub definition_bytes: usize,
    pub needs: Vec<String>,
    pub local_devices: Vec<String>,
}

/// The name of the disk that stands for the UEFI variables.
pub const VARIABLES: &str = xsan_protocol::proto::GuestRecord::VARIABLES;
/// The name of the disk that stands for the state of an emulated TPM.
pub const TPM: &str = xsan_protocol::proto::GuestRecord::TPM;

pub fn digest(xml: &str) -> u64 {
    xsan_protocol::checksum::crc64(xml.as_bytes())
}

/// The state of a guest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum State {
    #[default]
    ShutOff,
    /// Its QEMU may not exist yet.
    Starting,
    /// Paused on one of the two hosts of a migration.
    Migrating,
    /// Paused while its memory is saved.
    Saving,
    Running,
    Paused,
    Crashed,
}

impl State {
    /// The word in the API.
    pub const fn name(self) -> &'static str {
        match self {
            Self::ShutOff => "shut off",
            Self::Running => "running",
            Self::Starting | Self::Migrating | Self::Saving | Self::Paused => "paused",
            Self::Crashed => "crashed",
        }
    }
}

/// The format of a disk whose guest sees the bytes of its source unchanged.
pub const RAW: &str = "raw";

/// A disk of a guest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Disk {
    /// Name in libvirt, for example `vdb`.
    pub target: String,
    /// [`RAW`], `qcow2`, `luks`, `slice` and so on.
    pub format: String,
    pub is_read_only: bool,
    pub is_shareable: bool,
    /// A drive without a medium.
    #[serde(default)]
    pub is_empty: bool,
    /// Whether the guest pauses instead of getting an I/O error.
    pub pauses: bool,
    /// Whether QEMU connects again by itself, while requests wait.
    #[serde(default)]
    pub reconnects: bool,
    pub source: Source,
    /// The images below `source`, the nearest first.
    pub backing: Vec<Source>,
    /// The destination of a block copy or commit in progress.
    pub mirror: Option<Source>,
}

/// Where the data of a disk comes from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Source {
    File(PathBuf),
    NbdSocket { socket: PathBuf, export: String },
    NbdHost { host: String, export: String },
    VhostUser(PathBuf),
    Other,
}

impl Source {
    /// The word in the API.
    pub const fn bus(&self) -> &'static str {
        match self {
            Self::File(_) | Self::Other => "file",
            Self::NbdSocket { .. } | Self::NbdHost { .. } => "nbd",
            Self::VhostUser(_) => "vhost-user",
        }
    }
}

/// A disk to attach.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NewDisk {
    /// A file, a Unix socket of NBD, or vhost-user.
    pub source: Source,
    /// The serial number that the guest sees, if it is simple enough for libvirt.
    pub serial: String,
    pub is_read_only: bool,
    /// `None`: the next free name.
    pub target: Option<String>,
}

/// How well a guest suits disks with vhost-user.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VhostFit {
    pub has_shared_memory: bool,
    /// Whether shared memory gets huge pages, by the definition or by the host's kernel.
    pub gets_huge_pages: bool,
    /// Whether QEMU is newer than 7.2, which can miss a restart of the data process.
    pub is_qemu_new: bool,
    /// By the name of a disk: a setting that libvirt refuses for vhost-user, such as `iotune`.
    pub obstacles: BTreeMap<String, String>,
    /// By the name of a disk: the serial number in its definition.
    pub serials: BTreeMap<String, String>,
}
