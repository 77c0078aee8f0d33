//! The answer of every use of a volume to every intent. A new use or intent does not compile without its cells.

use xsan_formats::feature::FeatureLevel;

macro_rules! uses {
    ($(#[doc = $doc:literal] $name:ident,)+) => {
        /// Something that relies on a volume. An earlier one is the more helpful reason for a refusal.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Use {
            $(#[doc = $doc] $name,)+
        }

        impl Use {
            pub const ALL: [Self; [$(Use::$name),+].len()] = [$(Self::$name),+];
        }
    };
}

uses! {
    /// Its mirror is not the primary at this site. The snapshots of such a volume can be used.
    Standby,
    /// It is a member of a mirror by its name, or it is the snapshot of a point.
    Member,
    /// It is a member of a mirror, and a file of a pool or selected by a pattern.
    MirroredFile,
    /// An NVMe host has it, whether that is connected or not.
    Export,
    /// Such a host may write.
    WritingExport,
    /// A running guest holds it, or its managed save.
    Guest,
    /// Such a guest lets no other write.
    SoleGuest,
    /// An import or restore writes to it.
    Import,
    /// Such a task was interrupted.
    Incomplete,
    /// Any running task needs it.
    Task,
    /// A client has it open.
    Client,
    /// A client waits to open it.
    Opening,
    /// A program has locked bytes of it.
    Lock,
    /// A client has lost its connection with its node, and may come back.
    AbsentClient,
    /// It is exclusive, and its owner may come back.
    Owner,
    /// A takeover has named an owner, who has not opened it yet.
    Reservation,
    /// A snapshot of it is being taken.
    Freeze,
    /// It has snapshots that belong to no schedule and no mirror.
    Snapshots,
    /// It is a snapshot with clones.
    Clones,
    /// It is the parent of a pool that has files.
    Files,
    /// A schedule of backups saves it.
    Schedule,
    /// A host that answers has locks on it.
    LiveLock,
    /// It is a disk of a guest whose saved memory has no hold, as below level `GUESTS`.
    SavedGuest,
    /// It is a disk of a protected guest, which may be shut off.
    ProtectedGuest,
}

/// Something that a command wants to do to a volume or snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Intent {
    /// Opens it, or adds to its store. `check_may_open` also compares the owners.
    Open,
    /// Relies on its content: a hold, a takeover, or a task.
    Use,
    /// Takes an exclusive hold or a lock.
    WriteAlone,
    /// Lets an NVMe host write, which sees neither locks nor holds.
    ExportWritable,
    /// Takes a snapshot of it, or of its file system.
    Snapshot,
    Grow,
    /// `run`: that of the guest that asks for it, or 0.
    Shrink {
        run: u64,
    },
    Rename,
    /// Renames the volume of this snapshot.
    RenameSnapshot,
    /// Gives it another access than exclusive.
    Share,
    MakeExclusive,
    Flatten,
    /// Copies it, or the volume of this snapshot, to a lineage of its own.
    LeaveFamily,
    RollBack,
    /// Begins an import or restore into it.
    Overwrite,
    /// Begins one in place of another that has stopped.
    ReplaceImport,
    Delete,
    /// Makes the parent of a pool ordinary.
    EndPool,
    /// Rolls its file system back.
    RollBackStore,
    /// Deletes its object store or file system, or this snapshot of one.
    DeleteStore,
    /// Makes it a member of a mirror.
    Mirror,
    /// Demotes or rejoins the site of its mirror.
    StopSite,
    /// A standby renames the volume of this snapshot.
    FollowName,
    /// Deletes the point that has this snapshot.
    Expire,
    /// Deletes the mirrored file of this snapshot. The snapshot stays until its point is sent.
    DeleteFileOfPoint,
    /// Removes such a file after that.
    Release,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Answer {
    Allow,
    /// Allows it, and changes or ends with it.
    Follow,
    /// Refuses it from this feature level on.
    Refuse(FeatureLevel),
}

impl Answer {
    pub fn refuses(self, level: FeatureLevel) -> bool {
        matches!(self, Self::Refuse(first) if level >= first)
    }
}

impl Intent {
    /// `o` allows, `F` follows, and `X` refuses. `S` and `W` refuse from their feature levels on.
    #[rustfmt::skip]
    pub const fn answer(self, used: Use) -> Answer {
        use Answer::{Allow as o, Follow as F};
        const X: Answer = Answer::Refuse(FeatureLevel::FIRST);
        const S: Answer = Answer::Refuse(FeatureLevel::SPACE);
        const W: Answer = Answer::Refuse(FeatureLevel::WHOLE_COPIES);
        let row: [Answer; Use::ALL.len()] = match self {
            //                          Standby
            //                          |  Member
            //                          |  |  MirroredFile
            //                          |  |  |  Export
            //                          |  |  |  |  WritingExport
            //                          |  |  |  |  |  Guest
            //                          |  |  |  |  |  |  SoleGuest
            //                          |  |  |  |  |  |  |  Import
            //                          |  |  |  |  |  |  |  |  Incomplete
            //                          |  |  |  |  |  |  |  |  |  Task
            //                          |  |  |  |  |  |  |  |  |  |  Client
            //                          |  |  |  |  |  |  |  |  |  |  |  Opening
            //                          |  |  |  |  |  |  |  |  |  |  |  |  Lock
            //                          |  |  |  |  |  |  |  |  |  |  |  |  |  AbsentClient
            //                          |  |  |  |  |  |  |  |  |  |  |  |  |  |  Owner
            //                          |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  Reservation
            //                          |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  Freeze
            //                          |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  Snapshots
            //                          |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  Clones
            //                          |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  Files
            //                          |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  Schedule
            //                          |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  LiveLock
            //                          |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  SavedGuest
            //                          |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  ProtectedGuest
            Self::Open              => [X, o, o, o, o, o, o, o, o, o, o, o, o, o, o, o, o, o, o, o, o, o, o, o],
            Self::Use               => [X, o, o, o, o, o, o, X, X, o, o, o, o, o, o, o, o, o, o, o, o, o, o, o],
            Self::WriteAlone        => [o, o, o, o, X, o, o, o, o, o, o, o, o, o, o, o, o, o, o, o, o, o, o, o],
            Self::ExportWritable    => [o, o, o, o, o, o, X, o, o, o, o, o, X, o, o, o, o, o, o, o, o, o, o, o],
            Self::Snapshot          => [X, o, o, o, o, o, o, X, X, o, o, o, o, o, o, o, X, o, o, o, o, o, o, o],
            Self::Grow              => [X, o, o, F, F, F, F, X, X, o, F, o, o, o, o, o, X, o, o, o, o, o, o, o],
            Self::Shrink { .. }     => [X, o, o, X, X, X, o, X, X, o, S, o, o, X, o, o, X, o, o, o, o, X, X, o],
            Self::Rename            => [X, F, F, X, X, X, X, X, o, X, X, o, o, X, o, o, X, F, o, o, F, X, o, X],
            Self::RenameSnapshot    => [o, F, o, X, X, X, X, X, o, X, X, o, o, o, o, o, o, o, o, o, o, o, o, X],
            Self::Share             => [W, F, F, o, o, o, o, X, o, X, o, o, o, o, o, o, X, o, o, o, o, o, o, o],
            Self::MakeExclusive     => [W, F, F, X, X, o, o, X, o, X, X, o, o, X, o, o, X, o, o, o, o, o, o, o],
            Self::Flatten           => [o, o, o, o, o, o, o, o, o, o, o, o, o, o, o, o, X, o, o, o, o, o, o, o],
            Self::LeaveFamily       => [X, o, o, o, o, o, o, X, X, X, o, o, o, o, o, o, X, o, X, o, o, o, o, o],
            Self::RollBack          => [X, o, o, X, X, X, X, X, F, X, X, o, F, X, X, o, X, o, o, o, o, X, X, o],
            Self::Overwrite         => [X, o, o, X, X, X, X, X, X, o, X, X, X, X, X, X, X, o, o, o, o, o, X, o],
            Self::ReplaceImport     => [X, o, o, o, o, o, o, F, F, F, F, o, o, o, o, o, X, o, o, o, o, o, o, o],
            Self::Delete            => [X, X, F, X, X, X, X, X, F, X, X, o, F, X, o, o, X, X, X, X, F, X, o, X],
            Self::EndPool           => [o, o, o, o, o, o, o, o, o, o, o, o, o, o, o, o, o, o, o, X, o, o, o, o],
            Self::RollBackStore     => [X, o, o, o, o, o, o, o, o, o, F, o, o, o, o, o, X, o, o, o, o, o, o, o],
            Self::DeleteStore       => [X, X, X, o, o, o, o, o, o, o, F, o, o, o, o, o, X, o, o, o, F, o, o, o],
            Self::Mirror            => [o, X, X, o, o, o, o, X, X, o, o, o, o, o, o, o, o, o, o, o, o, o, o, o],
            Self::StopSite          => [o, o, o, X, X, X, X, X, X, o, F, o, F, F, F, F, o, o, o, o, o, o, o, o],
            Self::FollowName        => [o, F, o, X, X, X, X, W, o, W, X, o, o, o, o, o, o, o, o, o, o, o, o, o],
            Self::Expire            => [o, F, o, X, X, X, X, X, o, X, X, o, o, o, o, o, o, o, X, o, o, o, o, o],
            Self::DeleteFileOfPoint => [o, F, o, X, X, X, X, X, o, X, o, o, o, o, o, o, o, o, X, o, o, o, o, o],
            Self::Release           => [o, o, o, X, X, X, X, o, o, o, o, o, o, o, o, o, X, o, o, o, o, o, o, o],
        };
        row[used as usize]
    }
}
