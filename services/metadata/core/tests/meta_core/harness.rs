//! A service with one session, on a volume in memory that answers at once. A test chooses the times.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use xsan_formats::error::Code;
use xsan_formats::feature::FeatureLevel;
use xsan_formats::proto::Clocks;
use xsan_meta_core::limits::{INLINE_BYTES_MAX, PAGE, TAKEOVER_WAIT};
use xsan_meta_core::log::Ring;
use xsan_meta_core::proto::allocate::Purpose;
use xsan_meta_core::proto::complete_upload::NamedPart;
use xsan_meta_core::proto::deleted::Outcome;
use xsan_meta_core::proto::list::Kind;
use xsan_meta_core::proto::{
    Allocate, Beat, BeginUpload, BucketName, Caching, CompleteUpload, Configure, Counts, Delete, Deletion,
    GetBucket, List, LookUp, OpenSession, Part, Put, PutPart, Request, Stored, Value, Versioning, reply,
};
use xsan_meta_core::{Action, Call, Ending, Now, Service};

/// The xsan-meta that has opened the session.
pub const RUN: u64 = 77;
pub const DAY_MS: u64 = 24 * 3600 * 1000;
/// A midnight UTC. The wall clock of a new object store stands at the following noon.
pub const MIDNIGHT_UNIX_MS: u64 = 20_000 * DAY_MS;

pub struct Harness {
    pub service: Service<()>,
    /// The bucket of the next calls.
    pub bucket: BucketName,
    /// Only a test moves the wall clock.
    pub now: Now,
    /// Whether the voters answer all the time, with that clock.
    pub has_same_clocks: bool,
    /// While this is set, the volume carries out no request.
    pub is_stalled: bool,
    pub answers: VecDeque<reply::Body>,
    /// Of the last answer.
    pub caching: Option<Caching>,
    pub fenced: Vec<u64>,
    pub session: u64,
    pub level: FeatureLevel,
    ring: Ring,
    log: Vec<u8>,
    pub database: BTreeMap<Vec<u8>, Bytes>,
    actions: VecDeque<Action<()>>,
    number: u64,
    pub position: u64,
}

impl Harness {
    pub fn new() -> Self {
        Self::with_ring(8 << 20)
    }

    pub fn with_siblings() -> Self {
        let mut harness = Self::new();
        harness.bucket.keeps_siblings = true;
        harness
    }

    pub fn with_ring(bytes: u64) -> Self {
        Self::at_level(bytes, FeatureLevel::BUCKET_RULES)
    }

    /// `bytes` is the size of its log.
    pub fn at_level(bytes: u64, level: FeatureLevel) -> Self {
        let (ring, log) = (Ring { bytes, salt: 7 }, vec![0; bytes as usize]);
        let now = Now { boot: Duration::ZERO, unix_ms: MIDNIGHT_UNIX_MS + DAY_MS / 2 };
        let mut harness = Self {
            service: Service::recover(Box::new(BTreeMap::new()), ring, &log, now).unwrap(),
            bucket: BucketName { id: 1, name: "photos".to_owned(), ..BucketName::default() },
            now: Now { boot: TAKEOVER_WAIT, ..now },
            has_same_clocks: true,
            is_stalled: false,
            answers: VecDeque::new(),
            caching: None,
            fenced: Vec::new(),
            session: 0,
            level,
            ring,
            log,
            database: BTreeMap::new(),
            actions: VecDeque::new(),
            number: 0,
            position: 0,
        };
        harness.session = harness
            .call(OpenSession { node: 1, run: RUN, request: 1, ..OpenSession::default() })
            .unwrap()
            .session;
        harness
    }

    /// Replaces the service by one that starts from the volume.
    pub fn take_over(&mut self) {
        self.service =
            Service::recover(Box::new(self.database.clone()), self.ring, &self.log, self.now).unwrap();
        self.now.boot += TAKEOVER_WAIT;
        self.settle();
    }

    /// The voters answer with this time, and then no more.
    pub fn set_clocks(&mut self, unix_ms: u64) {
        self.has_same_clocks = false;
        self.service.on_clocks(self.now, Clocks { reached_unix_ms: unix_ms, unpassed_unix_ms: unix_ms });
    }

    fn inform(&mut self) {
        self.service.set_level(self.level);
        if self.has_same_clocks {
            self.set_clocks(self.now.unix_ms);
            self.has_same_clocks = true;
        }
    }

    /// Carries out actions until the service has none.
    pub fn settle(&mut self) {
        self.inform();
        loop {
            self.actions.extend(self.service.turn(self.now).unwrap());
            self.service.check_invariants(self.now).unwrap();
            let Some(action) = self.actions.pop_front_if(|_| !self.is_stalled) else { return };
            match action {
                Action::Answer((), reply) => {
                    (self.position, self.caching) = (reply.position, reply.caching);
                    self.answers.extend(reply.body);
                }
                Action::Log(pieces) => {
                    for (place, bytes) in pieces {
                        self.log[place as usize..][..bytes.len()].copy_from_slice(&bytes);
                    }
                    self.service.on_logged();
                }
                Action::Probe => self.service.on_probed(),
                Action::Checkpoint(changes) => {
                    for (key, value) in changes.iter() {
                        match value {
                            Some(value) => self.database.insert(key.to_vec(), value.clone()),
                            None => self.database.remove(key),
                        };
                    }
                    self.service.on_checkpoint(Box::new(self.database.clone()));
                }
                Action::Fence(Ending { session, .. }) => {
                    self.fenced.push(session);
                    self.service.on_fenced(session).unwrap();
                }
                Action::Zero | Action::Notify => {}
            }
        }
    }

    /// Lets time pass without a request.
    pub fn idle(&mut self, length: Duration) {
        let end = self.now.boot + length;
        while self.now.boot < end {
            self.now.boot = self.service.next_turn().min(end);
            self.settle();
        }
    }

    /// Confirms all deletions, and waits for the background work and a checkpoint.
    pub fn rest(&mut self) {
        for _ in 0..3 {
            self.call(Beat { position: self.position, ..Beat::default() }).unwrap();
            self.idle(Duration::from_millis(1500));
        }
        assert_eq!(self.service.check_records().unwrap().problems, [""; 0]);
    }

    /// Sets the wall clock, and lets the hourly search for expired objects run.
    pub fn sweep_at(&mut self, unix_ms: u64) {
        self.now = Now { boot: self.now.boot + Duration::from_secs(3600), unix_ms };
        self.settle();
        self.rest();
    }

    /// The number of records in a table of the last checkpoint.
    pub fn records(&self, letter: u8) -> usize {
        self.database.range(vec![letter]..vec![letter + 1]).count()
    }

    /// Takes all extents that wait for zeroing, and returns their bytes.
    pub fn take_dirty(&mut self) -> u64 {
        self.rest();
        let extents =
            self.call(Allocate { purpose: Purpose::Zeroing.into(), bytes: u64::MAX }).unwrap().extents;
        extents.iter().map(|extent| extent.length).sum()
    }

    pub fn request(&mut self, call: impl Call) -> Request {
        self.number += 1;
        let (bucket, body) = (Some(self.bucket.clone()), Some(call.into()));
        Request {
            session: self.session,
            number: self.number,
            done_below: self.number,
            bucket,
            body,
            ..Request::default()
        }
    }

    pub fn send<C: Call>(&mut self, request: Request) -> Result<C::Output, Code> {
        self.inform();
        self.service.on_request(self.now, (), request).unwrap();
        self.settle();
        match self.answers.pop_front().unwrap() {
            reply::Body::Refusal(refusal) => Err(refusal.reason()),
            body => Ok(C::output(body).unwrap()),
        }
    }

    pub fn call<C: Call>(&mut self, call: C) -> Result<C::Output, Code> {
        let request = self.request(call);
        self.send::<C>(request)
    }

    /// A part with extents of the session, unless it is small enough for the database.
    pub fn part(&mut self, number: u32, size_bytes: u64) -> Part {
        let mut part = Part { number, size_bytes, etag: format!("part-{number}"), ..Part::default() };
        if size_bytes <= INLINE_BYTES_MAX as u64 {
            return Part { inline: vec![1; size_bytes as usize].into(), ..part };
        }
        let mut missing = size_bytes.next_multiple_of(PAGE);
        while missing > 0 {
            for extent in
                self.call(Allocate { purpose: Purpose::Small.into(), bytes: missing }).unwrap().extents
            {
                missing -= extent.length;
                extent.append_to(&mut part.extents);
            }
        }
        part
    }

    /// Stores a value whose data and ETag are `text`.
    pub fn put(&mut self, key: &str, text: &str) -> Value {
        self.call(put_of(key, text)).unwrap().value.unwrap()
    }

    /// The ETag of a value, or `marker`.
    pub fn get(&mut self, key: &str, version: Option<u64>) -> Result<String, Code> {
        Ok(text_of(&self.call(LookUp { key: key.to_owned(), version, ..LookUp::default() })?.value.unwrap()))
    }

    pub fn delete(&mut self, key: &str, version: Option<u64>) -> Outcome {
        let deletions = vec![Deletion { key: key.to_owned(), version, rule: None }];
        self.call(Delete { deletions }).unwrap().outcomes.remove(0)
    }

    pub fn set_versioning(&mut self, versioning: Versioning) {
        self.call(Configure { versioning: Some(versioning.into()), ..Configure::default() }).unwrap();
    }

    /// All versions in the order of their listing, each as `key=text`.
    pub fn versions(&mut self) -> Vec<String> {
        let page = self.call(List { kind: Kind::Versions.into(), limit: 1000, ..List::default() }).unwrap();
        page.items
            .iter()
            .map(|item| format!("{}={}", item.key, text_of(item.value.as_ref().unwrap())))
            .collect()
    }

    /// The numbers of values, bytes and uploads.
    pub fn counts(&mut self) -> (u64, u64, u64) {
        let Counts { values, bytes, uploads, .. } = self.call(GetBucket {}).unwrap().counts.unwrap();
        (values, bytes, uploads)
    }

    pub fn begin(&mut self, key: &str) -> u64 {
        self.call(BeginUpload { key: key.to_owned(), attributes: None }).unwrap().id
    }

    pub fn put_part(&mut self, key: &str, upload: u64, number: u32, size_bytes: u64) -> Result<(), Code> {
        let part = Some(self.part(number, size_bytes));
        self.call(PutPart { key: key.to_owned(), upload, part }).map(drop)
    }

    pub fn complete(&mut self, key: &str, upload: u64, numbers: &[u32]) -> Result<Stored, Code> {
        self.call(completion_of(key, upload, numbers))
    }
}

pub fn put_of(key: &str, text: &str) -> Put {
    let (etag, inline) = (text.to_owned(), text.to_owned().into());
    let content = Some(Part { size_bytes: text.len() as u64, etag, inline, ..Part::default() });
    Put { key: key.to_owned(), content, ..Put::default() }
}

pub fn completion_of(key: &str, upload: u64, numbers: &[u32]) -> CompleteUpload {
    let parts = numbers.iter().map(|&number| NamedPart { number, etag: format!("part-{number}") }).collect();
    CompleteUpload {
        key: key.to_owned(),
        upload,
        parts,
        etag: "whole".to_owned(),
        ..CompleteUpload::default()
    }
}

fn text_of(value: &Value) -> String {
    if value.is_delete_marker { "marker".to_owned() } else { value.etag.clone() }
}
