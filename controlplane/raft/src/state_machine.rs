//! The applied state: in memory for readers, in sled for a fast start, in redb as snapshots.
//!
//! Driven by openraft. Publishes every new state through a watch channel and never waits for a reader.
//!
//! Invariants
//! - Records, their digest and the applied position change in one batch in sled. A crash leaves all or none.
//! - A state that does not open, decode, match its digest or fit the log is deleted and rebuilt.
//! - A state that was open when its process panicked is rebuilt too: sled panics over some damaged files.
//! - A snapshot is durable in redb before openraft purges the log that it replaces.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use prost::Message;
use tokio::sync::watch;
use xsan_control_core::state::command::Reply;
use xsan_control_core::state::image::ImageError;
use xsan_control_core::state::{ClusterState, Touched};
use xsan_protocol::checksum::crc64;
use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::ids::NodeId;
use xsan_protocol::proto;

use super::encoding::{self, FORMAT, RecordError, seal, unseal};
use super::log_store::LogStore;
use super::log_writer::blocking;
use super::{LogId, Snapshot, SnapshotMeta, StoredMembership, TypeConfig};

const APPLIED: &[u8] = b"applied";
/// Enough for thousands of groups. The whole state is in memory anyway.
const CACHE_BYTES: u64 = 8 * 1024 * 1024;
/// Interval of sled's background flush. A lost flush costs only a replay of the log, so it may be rare.
const FLUSH_EVERY_MS: u64 = 2000;

#[derive(Debug)]
pub struct StateMachine {
    database: sled::Db,
    store: LogStore,
    state: ClusterState,
    applied: Option<LogId>,
    membership: StoredMembership,
    digest: u64,
    /// The feature level that was last written to the identity record in the log file.
    logged_level: FeatureLevel,
    published: watch::Sender<Arc<ClusterState>>,
}

/// Why the applied state is rebuilt.
#[derive(Debug, thiserror::Error)]
pub enum StateStoreError {
    #[error("sled: {0}")]
    Sled(#[from] sled::Error),
    #[error("{0}")]
    Record(#[from] RecordError),
    #[error("{0}")]
    Image(#[from] ImageError),
    #[error("the digest of its records is {found:016x}, expected {expected:016x}")]
    Digest { found: u64, expected: u64 },
    #[error("the applied entry {index} of term {term} is not in the log")]
    NotInLog { term: u64, index: u64 },
    #[error("the log cannot be read or written: {0}")]
    Log(io::Error),
}

impl StateStoreError {
    pub const fn code(&self) -> Code {
        match self {
            Self::Record(error) => error.code(),
            _ => Code::StoreCorrupt,
        }
    }
}

impl From<StateStoreError> for io::Error {
    fn from(error: StateStoreError) -> Self {
        Self::other(error)
    }
}

/// The state as loaded from sled.
#[derive(Default)]
struct Loaded {
    state: ClusterState,
    applied: Option<LogId>,
    membership: StoredMembership,
    digest: u64,
}

impl StateMachine {
    /// Opens the applied state. Deletes it if it does not match the log.
    ///
    /// # Errors
    /// The directory cannot be written.
    pub fn open(path: &Path, store: LogStore) -> io::Result<Self> {
        let marker = suspect_marker(path);
        if marker.try_exists()? {
            tracing::warn!(
                "the applied state is rebuilt from snapshot and log: the last process failed while it used that state"
            );
            wipe(path)?;
        }
        File::create(&marker)?;
        let opened = open_sled(path).and_then(|database| Ok((load(&database, &store)?, database)));
        let (loaded, database) = match opened {
            Ok(opened) => opened,
            Err(error) => {
                let code = error.code().number();
                tracing::warn!(code, "the applied state is rebuilt from snapshot and log: {error}");
                wipe(path)?;
                (Loaded::default(), open_sled(path)?)
            }
        };
        std::fs::remove_file(&marker)?;
        let Loaded { state, applied, membership, digest } = loaded;
        let (published, _) = watch::channel(Arc::new(state.clone()));
        let logged_level = FeatureLevel::FIRST;
        Ok(Self { database, store, state, applied, membership, digest, logged_level, published })
    }

    /// Receives the present state and every later one.
    pub fn watch(&self) -> watch::Receiver<Arc<ClusterState>> {
        self.published.subscribe()
    }

    /// Writes the touched records and the applied position in one batch.
    fn persist(&mut self, touched: &Touched) -> Result<(), StateStoreError> {
        self.follow_level()?;
        let mut batch = sled::Batch::default();
        for (key, value) in self.state.records(touched) {
            let key = key.encode();
            if let Some(old) = self.database.get(&key)? {
                self.digest = self.digest.wrapping_sub(record_digest(&key, &old));
            }
            match value {
                Some(value) => {
                    self.digest = self.digest.wrapping_add(record_digest(&key, &value));
                    batch.insert(key, value);
                }
                None => batch.remove(key),
            }
        }
        batch.insert(APPLIED, self.applied_record());
        self.database.apply_batch(batch)?;
        Ok(())
    }

    /// Raises the feature level in the log file before the first record of that level is written.
    /// From then on, older releases refuse the files of this node.
    /// Fails if this release itself cannot follow the level.
    fn follow_level(&mut self) -> Result<(), StateStoreError> {
        let level = self.state.feature_level();
        if level != self.logged_level {
            encoding::check_level(level)?;
            self.store.raise_level(level).map_err(StateStoreError::Log)?;
            self.logged_level = level;
        }
        Ok(())
    }

    fn applied_record(&self) -> Vec<u8> {
        seal(&proto::AppliedRecord {
            format: u32::from(FORMAT),
            applied: self.applied.as_ref().map(encoding::position),
            membership_position: self.membership.log_id().as_ref().map(encoding::position),
            membership: Some(encoding::membership_record(self.membership.membership())),
            digest: self.digest,
        })
    }

    fn publish(&self) {
        self.published.send_replace(Arc::new(self.state.clone()));
    }

    fn apply_one(
        &mut self,
        log_id: LogId,
        payload: &openraft::alias::EntryPayloadOf<TypeConfig>,
        touched: &mut Touched,
    ) -> Reply {
        self.applied = Some(log_id);
        match payload {
            EntryPayload::Blank => Reply::Done,
            EntryPayload::Normal(command) => {
                let (reply, changed) = self.state.apply(command);
                touched.add(changed);
                reply
            }
            EntryPayload::Membership(membership) => {
                self.membership = StoredMembership::new(Some(log_id), membership.clone());
                touched.add(self.state.set_voters(voters(&self.membership)));
                Reply::Done
            }
        }
    }

    /// Replaces the state in memory and in sled with the state of a snapshot.
    fn replace(&mut self, record: proto::SnapshotRecord) -> Result<(), StateStoreError> {
        let image = record.image.ok_or(ImageError::Field { field: "image" })?;
        self.state = ClusterState::from_image(image)?;
        self.applied = record.last.as_ref().map(encoding::log_id);
        self.membership =
            encoding::stored_membership(record.membership_position.as_ref(), record.membership)?;
        self.follow_level()?;
        let mut batch = sled::Batch::default();
        for key in self.database.iter().keys() {
            batch.remove(key?);
        }
        self.digest = 0;
        for (key, value) in self.state.records(&self.state.all()) {
            let value = value.expect("all objects exist");
            self.digest = self.digest.wrapping_add(record_digest(&key.encode(), &value));
            batch.insert(key.encode(), value);
        }
        batch.insert(APPLIED, self.applied_record());
        self.database.apply_batch(batch)?;
        Ok(())
    }
}

/// Decodes the data of a snapshot into its image and the state.
///
/// # Errors
/// The data does not hold a valid state.
pub fn state_of(data: &[u8]) -> Result<(proto::StateImage, ClusterState), RecordError> {
    let image = proto::StateImage::decode(data).map_err(|_| RecordError::Encoding)?;
    let state = ClusterState::from_image(image.clone()).map_err(|error| {
        tracing::error!("a snapshot does not hold a valid state: {error}");
        RecordError::State
    })?;
    Ok((image, state))
}

fn voters(membership: &StoredMembership) -> BTreeSet<NodeId> {
    membership.voter_ids().filter_map(|id| u32::try_from(id).ok()).map(NodeId).collect()
}

fn open_sled(path: &Path) -> Result<sled::Db, StateStoreError> {
    let config = sled::Config::new()
        .path(path)
        .cache_capacity(CACHE_BYTES)
        .mode(sled::Mode::LowSpace)
        .flush_every_ms(Some(FLUSH_EVERY_MS));
    Ok(config.open()?)
}

/// The marker file exists while the state at `path` is being opened, and after a panic.
fn suspect_marker(path: &Path) -> PathBuf {
    path.with_extension("suspect")
}

/// Makes the next start rebuild the state at `path`.
/// Called when this process panics, because damaged files may be the cause.
///
/// # Errors
/// The directory cannot be written.
pub fn suspect(path: &Path) -> io::Result<()> {
    File::create(suspect_marker(path)).map(drop)
}

fn wipe(path: &Path) -> io::Result<()> {
    match std::fs::remove_dir_all(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

fn record_digest(key: &[u8], value: &[u8]) -> u64 {
    crc64(&[key, value].concat())
}

/// Loads the applied state and verifies its digest and its position in the log.
fn load(database: &sled::Db, store: &LogStore) -> Result<Loaded, StateStoreError> {
    let Some(record) = database.get(APPLIED)? else {
        return match database.is_empty() {
            true => Ok(Loaded::default()),
            false => Err(RecordError::Empty.into()),
        };
    };
    let record: proto::AppliedRecord = unseal(&record)?;
    let pairs = database.iter().collect::<Result<Vec<_>, _>>()?;
    let records = || pairs.iter().filter(|(key, _)| key != APPLIED).map(|(k, v)| (k.as_ref(), v.as_ref()));
    let found = records().fold(0u64, |sum, (key, value)| sum.wrapping_add(record_digest(key, value)));
    if found != record.digest {
        return Err(StateStoreError::Digest { found, expected: record.digest });
    }
    let applied = record.applied.as_ref().map(encoding::log_id);
    if let Some(log_id) = &applied
        && !store.holds(log_id).map_err(StateStoreError::Log)?
    {
        let position = encoding::position(log_id);
        return Err(StateStoreError::NotInLog { term: position.term, index: position.index });
    }
    let membership = encoding::stored_membership(record.membership_position.as_ref(), record.membership)?;
    Ok(Loaded { state: ClusterState::load(records())?, applied, membership, digest: found })
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = Vec<u8>;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<Strm>(&mut self, entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let entries: Vec<_> = entries.try_collect().await?;
        let mut touched = Touched::default();
        let mut replies = Vec::new();
        // A new pool takes a while to place, a write to sled may block on the disk, and a large state is slow to copy.
        blocking(|| {
            for (entry, responder) in entries {
                let reply = self.apply_one(entry.log_id, &entry.payload, &mut touched);
                replies.extend(responder.map(|responder| (responder, reply)));
            }
            self.persist(&touched)?;
            // Publish the state before sending the replies, so that a caller finds the effect of its command.
            if !touched.is_empty() {
                self.publish();
            }
            Ok::<(), StateStoreError>(())
        })?;
        for (responder, reply) in replies {
            responder.send(reply);
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder {
            store: self.store.clone(),
            state: self.state.clone(),
            record: proto::SnapshotRecord {
                format: u32::from(FORMAT),
                last: self.applied.as_ref().map(encoding::position),
                membership_position: self.membership.log_id().as_ref().map(encoding::position),
                membership: Some(encoding::membership_record(self.membership.membership())),
                image: None,
            },
        }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: Vec<u8>) -> Result<(), io::Error> {
        // Every later start loads the saved snapshot, so it is checked before it is saved.
        let (image, _) = state_of(&snapshot)?;
        let record = proto::SnapshotRecord {
            format: u32::from(FORMAT),
            last: meta.last_log_id.as_ref().map(encoding::position),
            membership_position: meta.last_membership.log_id().as_ref().map(encoding::position),
            membership: Some(encoding::membership_record(meta.last_membership.membership())),
            image: Some(image),
        };
        self.store.save_snapshot(&record)?;
        blocking(|| self.replace(record))?;
        self.publish();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        Ok(self.store.read_snapshot()?.map(into_snapshot).transpose()?)
    }
}

/// A copy of the state that is saved as a snapshot.
#[derive(Debug)]
pub struct SnapshotBuilder {
    store: LogStore,
    state: ClusterState,
    /// Everything but the image.
    record: proto::SnapshotRecord,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = Vec<u8>;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        // A large state takes a while to encode. Commands are applied meanwhile.
        blocking(|| {
            let record = proto::SnapshotRecord { image: Some(self.state.image()), ..self.record.clone() };
            self.store.save_snapshot(&record)?;
            Ok(into_snapshot(record)?)
        })
    }
}

fn into_snapshot(record: proto::SnapshotRecord) -> Result<Snapshot, RecordError> {
    let last_membership =
        encoding::stored_membership(record.membership_position.as_ref(), record.membership)?;
    let meta = SnapshotMeta { last_log_id: record.last.as_ref().map(encoding::log_id), last_membership };
    Ok(Snapshot { meta, snapshot: record.image.unwrap_or_default().encode_to_vec() })
}
