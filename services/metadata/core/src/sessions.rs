//! Sessions of gateways, and the results that make a repeated change act once.
//!
//! A silent session ends in steps
//! 1. The log says that it is ending. From then on, all its requests are refused.
//! 2. Its leases on directories run out. Then the control plane fences its node's attachment of the data volume.
//! 3. Its extents become dirty. Its pins, delegations and locks end.
//!
//! A gateway has its session confirmed after each open of the data volume. So none of its I/O follows step 2.

mod invariants;
mod leases;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use xsan_formats::error::Code;
use xsan_formats::mutation::Mutation;

use self::leases::Leases;
use crate::error::{Fault, Stop};
use crate::keys::{self, REPEATS_BY_AGE, SESSIONS};
use crate::limits::{
    NAME_LEASE_MAX, PARKED_MAX, REPEAT_WINDOW, REPLACED_SILENT_MAX, SESSION_SILENT_MAX, TAKEOVER_WAIT,
};
use crate::proto::{self, Beat, Confirmed, Lock, OpenSession, Refusal, Reply, Request, files_state, reply};
use crate::tables::Transaction;
use crate::{files, space};

/// Most results of clients that one transaction forgets.
const FORGOTTEN_MAX: usize = 4096;
/// A program that waits for a lock asks again within this time.
const WANTED_VALID: Duration = PARKED_MAX.saturating_mul(3);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Live,
    /// The log has that it is ending from this position on.
    Ending(u64),
    Fencing,
}

#[derive(Debug, Default)]
struct Session {
    record: proto::Session,
    stage: Stage,
    heard: Duration,
    /// From its last beat to this service.
    confirmed: u64,
    pinned: BTreeSet<u64>,
    open_files: BTreeMap<u64, u64>,
    locks: u64,
    /// Open files that may have a newer version than it has named.
    suspects: BTreeSet<u64>,
    /// Files whose delegations it does not know to be wanted.
    recalls: BTreeSet<u64>,
    /// Files whose right to map it does not know to be wanted.
    asked_mappings: BTreeSet<u64>,
    /// By inode: when it has last answered that it keeps that right.
    kept_mappings: BTreeMap<u64, Duration>,
    /// By inode and owner: the locks that its programs wait for, each with the time of its last request.
    wanted: BTreeMap<(u64, u64), (Lock, Duration)>,
    is_evicted: bool,
}

/// A session whose node is to be fenced.
#[derive(Clone, Debug)]
pub struct Ending {
    pub session: u64,
    /// The node of its gateway.
    pub node: u32,
    /// Empty: it is no mount.
    pub mount_point: String,
    /// At its last beat to this service.
    pub open_files: usize,
    /// An operator has ended it. Otherwise it has fallen silent.
    pub is_evicted: bool,
}

impl Session {
    /// Step 1.
    fn end(&mut self, txn: &mut Transaction, id: u64) {
        assert_eq!(self.stage, Stage::Live, "session {id} ends twice");
        self.record.is_ending = true;
        txn.put(keys::with(SESSIONS, id), &self.record);
        self.stage = Stage::Ending(txn.position());
    }
}

/// The sessions of the database, with the facts that only this service knows.
#[derive(Debug, Default)]
pub struct Sessions {
    all: BTreeMap<u64, Session>,
    pub leases: Leases,
    /// Something has happened that parked requests may wait for.
    is_stirred: bool,
    /// The arrival of the request that is being carried out. It may have been parked since.
    arrived: Duration,
}

pub fn ended(session: u64) -> Refusal {
    Refusal::new(Code::SessionEnded, format!("session {session}"))
}

impl Sessions {
    /// Each session gets the whole time for its first request to this service.
    pub fn load(txn: &Transaction, now: Duration) -> Result<Self, Fault> {
        let (mut sessions, mut from) = (Self::default(), Vec::new());
        while let Some((key, record)) = txn.first::<proto::Session>(SESSIONS, &from)? {
            let stage = if record.is_ending { Stage::Ending(txn.position() - 1) } else { Stage::Live };
            let (id, length) = (keys::last_number(&key), Duration::from_millis(record.lease_ms.into()));
            sessions.leases.inherit(id, now + TAKEOVER_WAIT, length);
            sessions.add(id, record, stage, now);
            from = keys::behind(&key);
        }
        Ok(sessions)
    }

    fn add(&mut self, id: u64, record: proto::Session, stage: Stage, now: Duration) {
        self.all.insert(id, Session { record, stage, heard: now, ..Session::default() });
    }

    pub fn open(
        &mut self,
        txn: &mut Transaction,
        object_store: u64,
        open: &OpenSession,
        now: Duration,
    ) -> u64 {
        let OpenSession { node, run, request, mount_point, mounted_path } = open.clone();
        let record = proto::Session {
            node,
            is_ending: false,
            run,
            request,
            mount_point,
            mounted_path,
            store: object_store,
            lease_ms: 0,
        };
        let is_same = |session: &Session| {
            open.request != 0 && proto::Session { lease_ms: 0, ..session.record.clone() } == record
        };
        if let Some((id, session)) = self.all.iter_mut().find(|(_, session)| is_same(session)) {
            txn.put(keys::with(SESSIONS, *id), &session.record);
            session.heard = now;
            return *id;
        }
        let id = txn.new_id();
        txn.put(keys::with(SESSIONS, id), &record);
        self.add(id, record, Stage::Live, now);
        id
    }

    /// Grants the lease that a request asks for, if possible. Its answer then waits until the log has the length.
    pub fn lease(&mut self, txn: &mut Transaction, request: &Request, directory: u64) -> Result<bool, Fault> {
        let (id, length) = (request.session, Duration::from_millis(request.lease_ms.into()));
        if length > NAME_LEASE_MAX || !self.leases.grant(id, directory, length) {
            return Ok(false);
        }
        let key = keys::with(SESSIONS, id);
        if txn.get::<proto::Session>(&key)?.is_none_or(|record| record.lease_ms < request.lease_ms) {
            let record = &mut self.all.get_mut(&id).expect("`hear` has found it").record;
            record.lease_ms = request.lease_ms;
            txn.put(key, record);
        }
        Ok(true)
    }

    /// Returns the sessions that have come with a snapshot. Their gateways cannot open this object store's volumes.
    pub fn foreign(&self, object_store: u64) -> Vec<u64> {
        self.all
            .iter()
            .filter(|(_, session)| session.record.store != object_store)
            .map(|(id, _)| *id)
            .collect()
    }

    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Records a request of a live session, and returns its node.
    pub fn hear(&mut self, id: u64, now: Duration) -> Result<u32, Refusal> {
        let session =
            self.all.get_mut(&id).filter(|session| session.stage == Stage::Live).ok_or_else(|| ended(id))?;
        (session.heard, self.arrived) = (session.heard.max(now), now);
        Ok(session.record.node)
    }

    pub fn on_beat(&mut self, txn: &Transaction, id: u64, beat: &Beat) -> Result<Confirmed, Fault> {
        let session = self.all.get_mut(&id).expect("`hear` has found it");
        let is_new = |(inode, version): &(&u64, &u64)| session.open_files.get(inode) != Some(version);
        session.suspects.extend(beat.open_files.iter().filter(is_new).map(|(inode, _)| *inode));
        // An older beat may arrive later. Its pins and versions still belong to its position.
        (session.confirmed, session.pinned) = (beat.position, beat.pinned.iter().copied().collect());
        (session.open_files, session.locks) = (beat.open_files.clone(), beat.locks);
        session.wanted.retain(|_, (_, asked)| session.heard < *asked + WANTED_VALID);
        session.kept_mappings.retain(|_, kept| session.heard < *kept + WANTED_VALID);
        let mut changed = Vec::new();
        for inode in std::mem::take(&mut session.suspects) {
            let Some(known) = beat.open_files.get(&inode) else { continue };
            if let Some(inode) = files::load(txn, inode)?.filter(|inode| inode.version > *known) {
                // The reply may get lost.
                session.suspects.insert(inode.id);
                changed.push(inode);
            }
        }
        Ok(Confirmed { changed })
    }

    /// Whether no gateway can read a content that was deleted at this position.
    pub fn is_unread(&self, content: u64, position: u64) -> bool {
        self.all_agree(|session| session.confirmed >= position && !session.pinned.contains(&content))
    }

    /// Whether no client can use a file that has lost its last link at this position.
    pub fn is_closed(&self, inode: u64, position: u64) -> bool {
        self.all_agree(|session| session.confirmed >= position && !session.open_files.contains_key(&inode))
            || Mutation::OpenFileRemoved.is_on()
    }

    /// Whether no client can use the extents that a file has lost at this position.
    pub fn knows_cut(&self, inode: u64, position: u64) -> bool {
        self.all_agree(|session| *session.open_files.get(&inode).unwrap_or(&session.confirmed) >= position)
            || Mutation::CutUnconfirmed.is_on()
    }

    fn all_agree(&self, is_done: impl Fn(&Session) -> bool) -> bool {
        self.all.values().all(is_done) || Mutation::ReadersIgnored.is_on()
    }

    pub fn on_content_changed(&mut self, inode: u64) {
        for session in self.all.values_mut().filter(|session| session.open_files.contains_key(&inode)) {
            session.suspects.insert(inode);
        }
    }

    /// Asks a session for the delegation of a file.
    pub fn recall(&mut self, id: u64, inode: u64) {
        self.is_stirred |= self.all.get_mut(&id).is_some_and(|session| session.recalls.insert(inode));
    }

    /// If the reply gets lost, the waiting client recalls the delegations again.
    pub fn take_recalls(&mut self, id: u64) -> Vec<u64> {
        self.all
            .get_mut(&id)
            .map(|session| std::mem::take(&mut session.recalls))
            .into_iter()
            .flatten()
            .collect()
    }

    /// Returns whether a session has kept its right to map a file since the present request arrived. Otherwise asks it.
    pub fn ask_for_mapping(&mut self, id: u64, inode: u64) -> bool {
        let Some(session) = self.all.get_mut(&id) else { return false };
        let is_kept = session.kept_mappings.get(&inode) >= Some(&self.arrived);
        self.is_stirred |= !is_kept && session.asked_mappings.insert(inode);
        is_kept
    }

    pub fn take_asked_mappings(&mut self, id: u64) -> Vec<u64> {
        let asked = self.all.get_mut(&id).map(|session| std::mem::take(&mut session.asked_mappings));
        asked.into_iter().flatten().collect()
    }

    pub fn on_mapping_kept(&mut self, id: u64, inode: u64) {
        self.all.get_mut(&id).expect("`hear` has found it").kept_mappings.insert(inode, self.arrived);
        self.stir();
    }

    /// Records whether the owner of a lock waits for it now.
    pub fn on_lock_asked(&mut self, inode: u64, lock: Lock, waits: bool) {
        let Some(session) = self.all.get_mut(&lock.session) else { return };
        match waits {
            true => session.wanted.insert((inode, lock.owner), (lock, session.heard)),
            false => session.wanted.remove(&(inode, lock.owner)),
        };
    }

    /// The locks of a file that programs wait for.
    pub fn wanted(&self, inode: u64) -> Vec<Lock> {
        let waits =
            self.all.values().flat_map(|session| session.wanted.range((inode, 0)..=(inode, u64::MAX)));
        waits.map(|(_, (lock, _))| *lock).collect()
    }

    /// Lets all parked requests try again.
    pub const fn stir(&mut self) {
        self.is_stirred = true;
    }

    pub fn take_stirred(&mut self) -> bool {
        std::mem::take(&mut self.is_stirred) | self.leases.take_stirred()
    }

    /// Describes the mounts, and the other sessions that have files open.
    pub fn clients(&self) -> Vec<files_state::Client> {
        let describe = |(id, session): (&u64, &Session)| files_state::Client {
            session: *id,
            node: session.record.node,
            mount_point: session.record.mount_point.clone(),
            open_files: session.open_files.len() as u64,
            locks: session.locks,
            mounted_path: session.record.mounted_path.clone(),
        };
        let is_client =
            |client: &files_state::Client| !client.mount_point.is_empty() || client.open_files > 0;
        self.all.iter().map(describe).filter(is_client).collect()
    }

    /// The service has not run or not answered in this time, so that does not count as silence.
    ///
    /// Earlier silence still counts. Otherwise a service with a slow disk would never end a session.
    pub fn on_pause(&mut self, pause: Range<Duration>) {
        for session in self.all.values_mut() {
            session.heard = pause.end.min(session.heard + pause.end.saturating_sub(pause.start));
        }
    }

    /// Step 1, on request. Returns false if the session has ended.
    pub fn evict(&mut self, txn: &mut Transaction, id: u64) -> bool {
        let Some(session) = self.all.get_mut(&id) else { return false };
        if session.stage == Stage::Live {
            session.is_evicted = true;
            session.end(txn, id);
        }
        true
    }

    /// Step 1. `runs` has the xsan-meta of each node.
    pub fn end_silent(&mut self, txn: &mut Transaction, now: Duration, runs: &BTreeMap<u32, u64>) {
        for (id, session) in &mut self.all {
            let proto::Session { node, run, .. } = session.record;
            let is_replaced = run != 0 && runs.get(&node).is_some_and(|present| *present != run);
            let silent_max = if is_replaced { REPLACED_SILENT_MAX } else { SESSION_SILENT_MAX };
            if session.stage == Stage::Live && now.saturating_sub(session.heard) >= silent_max {
                session.end(txn, *id);
            }
        }
    }

    /// Step 2. Returns the sessions to fence now.
    pub fn fences(&mut self, logged: u64) -> Vec<Ending> {
        let is_due =
            |session: &Session| matches!(session.stage, Stage::Ending(position) if position <= logged);
        let due = self.all.iter_mut().filter(|(id, session)| is_due(session) && !self.leases.has_any(**id));
        due.map(|(id, session)| {
            session.stage = Stage::Fencing;
            Ending {
                session: *id,
                node: session.record.node,
                mount_point: session.record.mount_point.clone(),
                open_files: session.open_files.len(),
                is_evicted: session.is_evicted,
            }
        })
        .collect()
    }

    /// Step 3.
    pub fn on_fenced(&mut self, txn: &mut Transaction, id: u64) -> Result<(), Fault> {
        let stage = self.all.get(&id).map(|session| session.stage);
        assert_eq!(stage, Some(Stage::Fencing), "session {id} has not waited for a fence");
        self.remove(txn, id)
    }

    /// Also ends a session that needs no fence.
    pub fn remove(&mut self, txn: &mut Transaction, id: u64) -> Result<(), Fault> {
        space::release_all(txn, id)?;
        forget_results(txn, id, 0, u64::MAX)?;
        txn.delete(keys::done_below(id));
        txn.delete(keys::with(SESSIONS, id));
        self.all.remove(&id);
        self.leases.remove(id);
        self.stir();
        Ok(())
    }
}

fn forget_results(txn: &mut Transaction, session: u64, from: u64, below: u64) -> Result<(), Fault> {
    let results = keys::results(session);
    let mut from = keys::with(&results, from);
    while let Some(key) = txn.first_key(&results, &from)?.filter(|key| keys::last_number(key) < below) {
        from = keys::behind(&key);
        txn.delete(key);
    }
    Ok(())
}

/// Returns the result of a change that has acted before.
pub fn earlier_result(txn: &Transaction, request: &Request) -> Result<Option<reply::Body>, Fault> {
    if Mutation::RepetitionActsAgain.is_on() {
        return Ok(None);
    }
    if request.number < txn.number(&keys::done_below(request.session))?.unwrap_or(1) {
        let object = format!("request {} of session {}", request.number, request.session);
        return Ok(Some(reply::Body::Refusal(Refusal::because(Code::Internal, object, "it has ended"))));
    }
    let reply = txn.get::<Reply>(&keys::with(&keys::results(request.session), request.number))?;
    Ok(reply.and_then(|reply| reply.body))
}

/// Keeps the result of a change, and forgets those that the gateway has received.
pub fn keep_result(txn: &mut Transaction, request: &Request, body: &reply::Body) -> Result<(), Fault> {
    let session = request.session;
    let known = txn.number(&keys::done_below(session))?.unwrap_or(1);
    if request.done_below > known {
        forget_results(txn, session, known, request.done_below)?;
        txn.put_number(keys::done_below(session), request.done_below);
    }
    txn.put(
        keys::with(&keys::results(session), request.number),
        &Reply { body: Some(body.clone()), ..Reply::default() },
    );
    Ok(())
}

/// The result of a change that a client may repeat.
pub trait Repeatable: prost::Message + Default {
    /// Is part of the key. Clients choose the request ids, and may use one for both kinds.
    const KIND: u8;
}

impl Repeatable for proto::Stored {
    const KIND: u8 = b'p';
}

impl Repeatable for proto::deleted::Outcome {
    const KIND: u8 = b'd';
}

/// Makes a change, unless a client has sent it before, through any node. Returns its first result, and whether it is new.
pub fn once<M: Repeatable>(
    txn: &mut Transaction,
    request: u64,
    unix_ms: u64,
    change: impl FnOnce(&mut Transaction) -> Result<M, Stop>,
) -> Result<(M, bool), Stop> {
    if request == 0 {
        return Ok((change(txn)?, true));
    }
    let key = keys::repeat(M::KIND, request);
    if let Some(earlier) = txn.get(&key)? {
        return Ok((earlier, false));
    }
    let result = change(txn)?;
    txn.put_number(keys::repeat_by_age(unix_ms, &key), unix_ms);
    txn.put(key, &result);
    Ok((result, true))
}

/// Forgets the results that no client asks for any more.
pub fn forget_repeats(txn: &mut Transaction, unix_ms: u64) -> Result<(), Fault> {
    let mut from = Vec::new();
    for _ in 0..FORGOTTEN_MAX {
        let is_old =
            |(_, made): &(_, proto::Number)| made.value + REPEAT_WINDOW.as_millis() as u64 <= unix_ms;
        let Some((key, _)) = txn.first(REPEATS_BY_AGE, &from)?.filter(is_old) else { break };
        from = keys::behind(&key);
        txn.delete(keys::repeat_in(&key));
        txn.delete(key);
    }
    Ok(())
}
