//! Known bugs that tests inject on purpose, one at a time, to prove that they find such bugs.
//!
//! - `tools/sim --mutations` tests the simulator.
//! - `tools/crash --mutations` tests the crash tests of the store.
//!
//! The code checks `Mutation::is_on` at the line where the bug takes effect.
//! Without debug assertions, and so in every release, `is_on` is always false.

use std::cell::Cell;

macro_rules! mutations {
    ($($name:ident: $what:literal,)+) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Mutation {
            $(#[doc = $what] $name,)+
        }

        impl Mutation {
            pub const ALL: &[Self] = &[$(Self::$name,)+];

            /// The wrong behaviour that this bug causes.
            pub const fn what(self) -> &'static str {
                match self {
                    $(Self::$name => $what,)+
                }
            }

            /// Whether only `tools/crash` can find this bug.
            /// The simulator crashes at random moments and rarely hits the short moment that matters.
            pub const fn needs_every_crash(self) -> bool {
                matches!(
                    self,
                    Self::JournalFreedEarly
                        | Self::JournalFreedUnflushed
                        | Self::RelogFreedEarly
                        | Self::RelogUnfinished
                        | Self::SlotReusedEarly
                        | Self::PackedFreedEarly
                        | Self::ChangedUnitUnrecorded
                        | Self::AbsentPagesUnrecorded
                        | Self::LoggedChecksumsEvicted
                        | Self::PendingSlotsIgnored
                )
            }

            /// Whether the bug is in a service or its clients, which have simulators of their own.
            pub const fn is_of_services(self) -> bool {
                self as usize >= Self::AnsweredUnlogged as usize
            }

            /// Whether the bug is in the decisions about mirrors, which have a simulator of their own.
            pub const fn is_of_mirrors(self) -> bool {
                self as usize >= Self::BaseDropped as usize && !self.is_of_services()
            }

            /// Whether the bug is in the restarts of guests, which the tests of the leader simulate.
            pub const fn is_of_guests(self) -> bool {
                matches!(self, Self::RestartUnfenced | Self::RestartBeforePause | Self::LeaseDuringRestart)
            }

            /// Whether the bug shows only in a file system.
            pub const fn is_of_files(self) -> bool {
                self as usize >= Self::DelegationIgnored as usize
            }
        }
    };
}

mutations! {
    AckedByFastest: "a write is acknowledged once the fastest member has it",
    UnackedRead: "a read returns a write before that write is acknowledged",
    OldEpochFollowed: "a member accepts frames of any sender and epoch",
    LongestJournalIgnored: "a new primary does not fetch missing writes from a member with a longer journal",
    SettledAtOnce: "an epoch is settled before the journals of all its members are complete",
    NewcomersForgotten: "a new member that left before the epoch was settled is forgotten",
    LeaseIgnored: "a primary still serves requests after its lease has ended",
    LeaseFromArrival: "a lease starts when its grant arrives, not when the node requested it",
    LeaseWithoutMap: "a lease takes effect before the data process uses the map of its grant",
    LeasesOfOldLeaderIgnored: "a new leader does not wait until the leases of the old leader have ended",
    LeaseGrantedMeanwhile: "a node gets a lease while its replacement is being committed",
    DeadBeforeLeaseEnds: "a node counts as dead while its lease may still be valid",
    FlushAnsweredAtOnce: "a flush is answered as soon as its writes are acknowledged",
    FlushOfPrimaryOnly: "a flush waits only for the primary, not for the other members",
    FlushCoversLaterWrites: "a flush covers writes that were acknowledged after it started",
    FlushServesLateComers: "a flush request that arrives during a flush is answered by that flush",
    StoreFlushCoversLater: "a device flush covers writes that were made after it started",
    FuaForgotten: "a write with the FUA flag is answered without a flush",
    FencedRequestKept: "requests of a fenced session continue",
    PartialWriteUnlocked: "other writes change a page while a partial write reads the rest of it",
    PushUnlocked: "writes change a unit while it is read for a learner",
    PromotedEarly: "a learner is proposed for promotion before all pushed units have arrived",
    PromotedUnflushed: "a learner becomes an acting member without flushing its data to stable media",
    KeptWithoutBound: "the primary keeps entries for slow learners without a limit",
    PreviousVersionIgnored: "a write of part of a unit marks it as current although its other pages are outdated",
    ChecksumIgnored: "a read does not check the data against its checksum",
    RestartUnfenced: "a guest restarts on another host, and its old run keeps its volumes",
    RestartBeforePause: "a guest restarts on another host before its old host has paused it",
    LeaseDuringRestart: "a node gets a lease while the restart of its guests is being committed",
    DamageLeft: "destage neither repairs nor reports damaged pages in the journal",
    JournalOutOfOrder: "a journal batch counts as durable before all earlier batches are",
    TornBatchReplayed: "replay applies a batch whose data does not match its checksums",
    StaleBatchReplayed: "replay applies batches of the wrong session or position",
    RecordBeforeData: "a block record is written before its data is on stable media",
    JournalFreedEarly: "journal space is reused before the checkpoint that frees it is written",
    JournalFreedUnflushed: "journal space is reused before the checkpoint that frees it is on stable media",
    RelogFreedEarly: "journal space is freed before its pending entries are completely relogged",
    RelogUnfinished: "replay applies entries of an incomplete relog",
    TargetSpaceIgnored: "the planner puts replicas on stores without enough space",
    CheckpointBeforeRecords: "journal space is freed before its entries' block records are on stable media",
    UnitReusedEarly: "a replaced capacity unit is reused before its new block record is on stable media",
    FencedWriterKept: "a primary carries out requests of fenced clients",
    LayerDroppedEarly: "a layer is dropped from the map before all its units have moved",
    RunMergedUnordered: "a merge moves a unit past a layer that still has an older copy of it",
    InterleavedUnrotated: "destage copies an interleaved page from the place that it has in a plain unit",
    WhiteoutDropped: "a merge drops a whiteout that hides data of an older layer",
    FreezeUnconfirmed: "a snapshot is taken before all primaries let the writes of its volume wait",
    FrozenLayerUnshared: "writes change the layer of a snapshot between the thaw and its commit",
    FrozenWritten: "a primary carries out writes to a frozen volume",
    SharedUnitWritten: "a write changes a unit that a snapshot shares with its volume",
    ParentRevealed: "zeroing a unit of a volume reveals the data of its snapshot",
    NeededUnitFreed: "a unit is freed although a snapshot or clone still reads it",
    CopyUnlocked: "other writes change a unit while it is copied to a new layer",
    PartialUnitHides: "a unit is freed although a partial unit above it lacks some of its pages",
    PartialMergedWhole: "a merge writes the absent pages of a partial unit as zeroes",
    PartialMergedComplete: "a merge makes a partial unit hide the layers below it",
    PartialMovedAlone: "a partial unit moves to another pool without the pages below it",
    PathUnconfirmed: "the next path of an NVMe host serves before all primaries refuse the path before",
    StoreReturnsUnnoticed: "a returned disk is opened while the map still has the members of its last opening",
    MoveUnconfirmed: "a stage of a move begins before all data processes know the stage before",
    MoveUnlocked: "clients write to a block while it is copied to another pool",
    SharedLayersLeft: "a leaving clone gets no copy of the layers that it shares with its family",
    FamilyFollowsMarks: "the marks of a leaving clone also send the requests of its family away",
    MovePlacedLate: "a pool accepts parts of a moving block from a primary of an old epoch",
    MoveUnflushed: "a block counts as moved before its copy is on stable media",
    MoveFillIgnored: "a move fills stores beyond the fill limit",
    MoveTurnedUncleared: "a move is reversed while its new pool has parts of blocks that have not moved",
    ChangesDropped: "the change log is overwritten before whole block records include its changes",
    ChangedUnitUnrecorded: "destage records only the changed units that have pages in the journal",
    AbsentPagesUnrecorded: "destage records a partial unit as a complete one",
    LoggedChecksumsEvicted: "checksums leave the memory although only the change log has them",
    PendingSlotsIgnored: "recovery trusts the summary for slots that the last cycle was writing",
    SlotReusedEarly: "the slot of a deleted block is reused while the change log has the block's older state",
    PackedFreedEarly: "packing frees the plain units before the record of the packed ones is stable",
    RemovedMemberServes: "an epoch is settled while a removed member may still serve local reads",
    LocalReadUnapplied: "a member serves a local read past an entry of unknown fate",
    LocalReadInMove: "a member serves local reads of a volume that moves to another pool",
    LocalReadOtherMap: "a member serves local reads under another map than its primary",
    StableByPrimaryOnly: "a write counts as stable if the devices of its primary have no volatile cache",
    DirtyForgotten: "a gateway that has restarted flushes only the groups that it has written since",
    EarlierWritersUnnoticed: "a gateway that is the only writer again flushes only its own writes",
    ClaimUnnoticed: "a gateway flushes only its own writes while another node opens the volume",
    CooledUnstable: "a version is encoded before it is stable on all members",
    OlderFragmentTaken: "a keeper replaces a fragment with one of an older version",
    StubUnanswered: "a unit becomes a stub before all keepers have answered",
    StubAfterWrite: "a unit becomes a stub although it was written since it was encoded",
    StubAcrossKeepers: "a unit becomes a stub although the keepers have changed since it was encoded",
    DroppedUnstable: "a fragment is dropped before the entry that replaced it is stable",
    DroppedPresent: "a fragment of the present version of a hot unit is dropped",
    SwitchedUnstable: "a new keeper replaces the old one before the compared state is stable",
    LeaseWithoutMaps: "a node that receives no maps keeps its lease",
    DemotedWithoutProbe: "a primary that is cut off demotes its healthy members",
    GatewaysIgnored: "a primary is chosen although gateways do not reach it",
    PrimariesStay: "a node is isolated although another primary would keep all clients",
    IsolatedStays: "an isolated node stays in the acting sets",
    LeaderStays: "a leader stays although another voter reaches more nodes",
    BaseDropped: "the primary of a mirror drops its confirmed point before the peer has a newer one",
    PointHalfVisible: "a standby commits a point before its last volume is copied",
    PartialPromoted: "a forced failover keeps the writes of an unfinished transfer",
    PromotedWithoutLast: "a planned failover promotes the standby without the last point",
    ResumedUnasked: "a demoted site serves again although its peer may still be promoted",
    // All bugs from here on are in the service of object stores.
    AnsweredUnlogged: "the service of an object store answers before its log has the change",
    ServiceLeaseIgnored: "a service answers without a recent request to its volume that succeeded",
    PredecessorIgnored: "a new service does not wait until the lease of the old one has ended",
    LastRecordUnstable: "a new service relies on a log record that may not be on stable media",
    EarlierLapReplayed: "a new service replays records of an earlier lap of the log",
    LogFreedEarly: "a service overwrites log records before the database has them",
    RepetitionActsAgain: "a change that a gateway repeats acts twice",
    SessionUnfenced: "the extents of a silent session are reused without a fence",
    ReadersIgnored: "the extents of a deleted object are reused while a gateway reads them",
    DirtyExtentFreed: "the extents of a deleted object are reused without zeroing",
    // All bugs from here on are in file systems.
    DelegationIgnored: "two clients get the delegation of one file",
    CutUnconfirmed: "the extents that a file has lost are reused before its readers know that",
    OpenFileRemoved: "a file without a name is removed while a client has it open",
    ReadUnchecked: "a read counts although its file has lost extents meanwhile",
    ReopenUnconfirmed: "a client uses a new attachment of the data volume before its session is confirmed",
    TailUnzeroed: "a file grows across the old data behind its end",
    LockKeepsCache: "a client that gets a lock keeps its old knowledge of the file",
    NameLeaseIgnored: "a name is removed while another client has a lease on its directory",
    NameLeaseForgotten: "a new service ignores the leases on directories that the old one has granted",
    RecalledAnswerKept: "a client caches a name whose answer the recall of its lease has overtaken",
}

thread_local! {
    static INJECTED: Cell<Option<Mutation>> = const { Cell::new(None) };
}

impl Mutation {
    /// Injects a bug into the code that this thread runs from now on. `None` removes it.
    pub fn inject(mutation: Option<Self>) {
        assert!(
            cfg!(debug_assertions) || mutation.is_none(),
            "bugs can only be injected with debug assertions"
        );
        INJECTED.set(mutation);
    }

    /// Whether some bug is injected into the current thread.
    pub fn is_any_on() -> bool {
        cfg!(debug_assertions) && INJECTED.get().is_some()
    }

    /// Whether this bug is injected into the current thread.
    pub fn is_on(self) -> bool {
        cfg!(debug_assertions) && INJECTED.get() == Some(self)
    }
}
