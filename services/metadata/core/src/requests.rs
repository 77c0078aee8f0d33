//! Carries out one request in one transaction: finds its session, makes it act once, and passes it to its module.

use std::time::Duration;

use xsan_formats::error::Code;

use crate::error::{Fault, Stop};
use crate::objects::{self, Cluster, Origin, notices};
use crate::proto::allocate::Purpose;
use crate::proto::reply::Body as Answer;
use crate::proto::request::Body as Asked;
use crate::proto::{Done, Extent, Extents, Opened, Recalls, Refusal, Release, Request};
use crate::sessions::{self, Sessions};
use crate::tables::Transaction;
use crate::{contents, files, space};

/// The circumstances of a request.
#[derive(Clone, Copy, Debug)]
pub struct Terms {
    /// The time of its arrival, by the clock that never jumps.
    pub arrived: Duration,
    pub unix_ms: u64,
    pub cluster: Cluster,
    pub room: Room,
    /// The limit for its changes.
    pub bytes_max: usize,
    /// Whether it may still wait for a delegation, a lock or a recall.
    pub may_wait: bool,
    /// Whether the object store serves a snapshot.
    pub is_read_only: bool,
}

/// The changes that the service can take now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Room {
    Free,
    /// Those that need further space are sent again, after the checkpoint.
    Tight,
    /// Only those that need no further space.
    Full,
    /// None. The gateway sends them again.
    Overloaded,
}

/// Carries out a request, unless it has acted before. A refused one changes only its result and its extents.
///
/// Returns `None` if the request waits. It has changed nothing then.
pub fn execute(
    txn: &mut Transaction,
    sessions: &mut Sessions,
    terms: Terms,
    request: &Request,
) -> Result<Option<Answer>, Fault> {
    let Terms { arrived, unix_ms, cluster, room, bytes_max, may_wait, is_read_only } = terms;
    let refused = |refusal| Ok(Some(Answer::Refusal(refusal)));
    let Some(asked) = &request.body else { return refused(Refusal::new(Code::Unsupported, "request")) };
    if let Asked::OpenSession(open) = asked {
        return Ok(Some(Answer::Opened(Opened {
            session: sessions.open(txn, request.store, open, arrived),
        })));
    }
    let origin = match sessions.hear(request.session, arrived) {
        Ok(node) => Origin { session: request.session, node, unix_ms, cluster },
        Err(refusal) => return refused(refusal),
    };
    if asked.needs_number() {
        if is_read_only && !matches!(asked, Asked::SetLock(_)) {
            return refused(Refusal::new(Code::FileSystemReadOnly, "snapshot"));
        } else if let Some(earlier) = sessions::earlier_result(txn, request)? {
            return Ok(Some(earlier));
        } else if room == Room::Overloaded || room == Room::Tight && asked.needs_space() {
            return refused(Refusal::new(Code::Busy, "service"));
        }
    }
    let result = dispatch(txn, sessions, origin, room, request, asked).and_then(|answer| {
        // The log also gets the answer.
        if asked.needs_number() && txn.bytes() + answer.encoded_len() > bytes_max {
            return Err(
                Refusal::because(Code::InvalidArgument, "request", "it changes too much at once").into()
            );
        }
        Ok(answer)
    });
    let answer = match result {
        Ok(answer) => answer,
        Err(Stop::Failed(fault)) => return Err(fault),
        Err(Stop::Refused(refusal)) => {
            txn.roll_back();
            // After a change of the bucket, the gateway sends the same extents again.
            let dirty = if refusal.reason() == Code::BucketChanged { Vec::new() } else { asked.extents() };
            let release = Release { dirty, zeroed: Vec::new() };
            match space::release(txn, origin.session, &release) {
                Ok(()) => {}
                Err(Stop::Refused(_)) => txn.roll_back(),
                Err(Stop::Failed(fault)) => return Err(fault),
            }
            Answer::Refusal(refusal)
        }
    };
    let is_recalling = sessions.leases.take_recalling();
    if may_wait && (is_recalling || asked.waits_after(&answer)) {
        return Ok(None);
    }
    // The gateway sends a busy request again, with the same number.
    if asked.needs_number() && !answer.is_refusal(Code::Busy) {
        sessions::keep_result(txn, request, &answer)?;
    }
    Ok(Some(answer))
}

fn dispatch(
    txn: &mut Transaction,
    sessions: &mut Sessions,
    origin: Origin,
    room: Room,
    request: &Request,
    asked: &Asked,
) -> Result<Answer, Stop> {
    let bucket = request.bucket.clone().unwrap_or_default();
    files::check_assumed(txn, &request.assumed)?;
    match asked {
        _ if room == Room::Full && asked.needs_space() => {
            let object =
                request.bucket.as_ref().map_or("store".to_owned(), |_| format!("bucket {}", bucket.name));
            return Err(Refusal::because(
                Code::StorageFull,
                object,
                "the cluster has no space for more data",
            )
            .into());
        }
        Asked::Beat(beat) => return Ok(Answer::Confirmed(sessions.on_beat(txn, origin.session, beat)?)),
        Asked::Listen(listen) => {
            let confirmed = listen.confirmed.unwrap_or_default();
            let names = sessions.leases.on_listen(origin.session, request.appointment, confirmed);
            let (inodes, mappings) =
                (sessions.take_recalls(origin.session), sessions.take_asked_mappings(origin.session));
            return Ok(Answer::Recalls(Recalls { inodes, names, mappings }));
        }
        Asked::KeepMapping(keep) => sessions.on_mapping_kept(origin.session, keep.inode),
        Asked::CloseSession(_) => sessions.remove(txn, origin.session)?,
        // This is no `Stop`, which would undo the change.
        Asked::Evict(evict) if sessions.evict(txn, evict.session) => {
            return Ok(Answer::Refusal(Refusal::new(Code::Busy, format!("session {}", evict.session))));
        }
        Asked::Evict(_) => {}
        Asked::Release(release) => space::release(txn, origin.session, release)?,
        Asked::Allocate(wanted) => {
            return Ok(Answer::Extents(Extents { extents: space::allocate(txn, origin.session, wanted)? }));
        }
        Asked::ListNotices(list) => return Ok(Answer::Notices(notices::list(txn, list)?)),
        Asked::DropNotices(dropped) => notices::drop(txn, dropped)?,
        Asked::GetPart(wanted) => return contents::get_part(txn, wanted).map(Answer::Part),
        _ => {
            let about_files =
                files::execute(txn, sessions, (origin.session, request.time.unwrap_or_default()), asked);
            let begins_count = matches!((asked, &about_files), (Asked::SetQuota(_), Some(Ok(Answer::Quota(quota)))) if quota.is_counting);
            if begins_count && room == Room::Full {
                let reason = "the cluster has no space for the count of its content";
                return Err(Refusal::because(Code::StorageFull, "store", reason).into());
            }
            return about_files.unwrap_or_else(|| objects::execute(txn, &bucket, origin, asked));
        }
    }
    Ok(Answer::Done(Done {}))
}

impl Asked {
    /// Whether a gateway sends the request for its own needs, and not for a user.
    pub const fn is_upkeep(&self) -> bool {
        matches!(
            self,
            Self::OpenSession(_)
                | Self::Beat(_)
                | Self::Listen(_)
                | Self::KeepMapping(_)
                | Self::ReleaseMapping(_)
                | Self::CloseSession(_)
                | Self::Allocate(_)
                | Self::Release(_)
                | Self::ListNotices(_)
                | Self::DropNotices(_)
        )
    }

    /// The extents that the request hands over to the service.
    fn extents(&self) -> Vec<Extent> {
        let part = match self {
            Self::Put(put) => put.content.as_ref(),
            Self::PutPart(put) => put.part.as_ref(),
            _ => None,
        };
        part.map(|part| part.extents.clone()).unwrap_or_default()
    }

    /// Whether another session may soon bring about a better answer.
    fn waits_after(&self, answer: &Answer) -> bool {
        match self {
            Self::TakeToken(_) | Self::SetInode(_) | Self::SetAttribute(_) => answer.is_refusal(Code::Busy),
            Self::SetLock(set) => set.waits && answer.is_refusal(Code::RangeLocked),
            Self::TakeMapping(_) => answer.is_refusal(Code::RangeLocked),
            _ => matches!(answer, Answer::Recalls(recalls) if *recalls == Recalls::default()),
        }
    }

    fn needs_space(&self) -> bool {
        match self {
            Self::Allocate(wanted) => wanted.purpose() != Purpose::Zeroing,
            Self::SetTags(set) => !set.tags.is_empty(),
            Self::Put(_) | Self::PutPart(_) | Self::BeginUpload(_) | Self::MakeName(_) | Self::Link(_) => {
                true
            }
            Self::Share(_) | Self::MakeUnnamed(_) | Self::RenameOver(_) => true,
            Self::SetAttribute(set) => set.value.is_some(),
            Self::Publish(publish) => publish.inline.is_some() || !publish.extents.is_empty(),
            _ => false,
        }
    }
}
