//! Questions to the records of mirrors and of schedules of backups, and their words. `mirrors.proto` declares them.

use std::net::{IpAddr, SocketAddr};

use crate::proto::{
    BackupPlan, BackupSchedule, MemberCopy, MemberKind, Mirror, MirrorMember, MirrorPoint, MirrorRole,
    MirrorSettings, MirrorSummary, MirrorTransfer, NamePatterns, PointContent, SiteNode, StoreKind,
};
use crate::retention::Calendar;
use crate::selection::Patterns;

/// The owner with which xsan-meta reads a point. It also begins the owner with which a worker writes.
pub const MIRROR_OWNER: &str = "xsan-mirror";

/// The term and the sequence of a point. Newer points have higher ones.
pub type Order = (u64, u64);

static NO_CONTENT: PointContent = PointContent {
    id: 0,
    name: String::new(),
    term: 0,
    sequence: 0,
    created_unix_ms: 0,
    is_last: false,
    items: Vec::new(),
    pools: Vec::new(),
    guests: Vec::new(),
    patterns: None,
};

impl MirrorRole {
    /// The word in messages and in JSON.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Standby => "standby",
            Self::Primary => "primary",
            Self::Demoted => "demoted",
            Self::Diverged => "diverged",
        }
    }

    /// Whether the peer may read the site's points.
    pub const fn sends(self) -> bool {
        matches!(self, Self::Primary | Self::Demoted)
    }
}

impl MemberKind {
    /// The words for a member in messages.
    pub const fn noun(self) -> &'static str {
        match self.store_kind() {
            None => "volume",
            Some(kind) => kind.noun(),
        }
    }

    /// `None`: the member is one volume.
    pub const fn store_kind(self) -> Option<StoreKind> {
        match self {
            Self::Volume => None,
            Self::FileSystem => Some(StoreKind::Files),
            Self::ObjectStore => Some(StoreKind::Objects),
        }
    }

    pub const fn volume_count(self) -> usize {
        if matches!(self, Self::Volume) { 1 } else { 2 }
    }
}

impl PointContent {
    pub const fn order(&self) -> Order {
        (self.term, self.sequence)
    }

    /// The volumes that a transfer copies, in its order: the index of each item, and the part of it.
    pub fn parts(&self) -> impl Iterator<Item = (usize, usize)> {
        let items = self.items.iter().enumerate();
        items.flat_map(|(index, item)| (0..item.kind().volume_count()).map(move |part| (index, part)))
    }
}

impl MirrorPoint {
    pub fn content(&self) -> &PointContent {
        self.content.as_ref().unwrap_or(&NO_CONTENT)
    }

    pub fn id(&self) -> u64 {
        self.content().id
    }

    pub fn copy_of(&self, member: u64) -> Option<&MemberCopy> {
        self.copies.iter().find(|copy| copy.member == member)
    }

    /// The time of its content. A peer's clock may be wrong, but no point is younger than its arrival.
    pub fn unix_ms(&self) -> u64 {
        self.content().created_unix_ms.min(self.arrived_unix_ms)
    }
}

impl MirrorTransfer {
    pub fn content(&self) -> &PointContent {
        self.content.as_ref().unwrap_or(&NO_CONTENT)
    }

    pub fn is_complete(&self) -> bool {
        self.place.unwrap_or_default().index as usize >= self.content().parts().count()
    }

    /// The share of the volumes that is done. Volumes count alike, because the size of their changes is not known.
    pub fn percent(&self) -> u32 {
        let (place, content) = (self.place.unwrap_or_default(), self.content());
        let Some((item, _)) = content.parts().nth(place.index as usize) else { return 100 };
        let within = u128::from(place.offset) * 100 / u128::from(content.items[item].size_bytes.max(1));
        ((u128::from(place.index) * 100 + within) / content.parts().count() as u128) as u32
    }

    /// The only owner that may open the volumes. `None`: there is no worker, or it only reads.
    pub fn owner(&self) -> Option<String> {
        let worker = self.worker.filter(|_| !self.is_verification)?;
        Some(format!("{MIRROR_OWNER}-{}", worker.appointment))
    }
}

impl MirrorSummary {
    pub const fn order(&self) -> Order {
        (self.newest_term, self.newest_sequence)
    }

    pub fn is_paused(&self) -> bool {
        self.settings.is_some_and(|settings| settings.is_paused)
    }
}

impl MirrorSettings {
    pub const fn calendar(&self) -> Calendar {
        Calendar { days: self.keep_daily, weeks: self.keep_weekly, months: self.keep_monthly }
    }
}

impl NamePatterns {
    pub fn patterns(&self) -> Patterns<'_> {
        Patterns { pools: &[], prefixes: &self.prefixes, all: self.all }
    }
}

impl Mirror {
    /// Its `--prefix` and `--all`.
    pub fn name_patterns(&self) -> Patterns<'_> {
        self.patterns.as_ref().map(NamePatterns::patterns).unwrap_or_default()
    }

    /// Whether a new volume, file system or object store with this name becomes a member.
    pub fn covers(&self, name: &str) -> bool {
        Patterns { pools: &self.pools, ..self.name_patterns() }.cover(name)
    }

    pub fn settings(&self) -> MirrorSettings {
        self.settings.unwrap_or_default()
    }

    pub fn member(&self, id: u64) -> Option<&MirrorMember> {
        self.members.iter().find(|member| member.id == id)
    }

    pub fn point(&self, id: u64) -> Option<&MirrorPoint> {
        self.points.iter().find(|point| point.id() == id)
    }

    /// The points that both sites can have, the oldest first.
    pub fn history(&self) -> impl DoubleEndedIterator<Item = &MirrorPoint> {
        self.points.iter().filter(|point| !point.is_diverged)
    }

    /// The order of the newest point.
    pub fn order(&self) -> Order {
        self.history().next_back().map_or((0, 0), |point| point.content().order())
    }

    /// The peer's last answer, if both sites agree on the term.
    pub fn peer_in_term(&self) -> Option<&MirrorSummary> {
        self.seen.as_ref().filter(|seen| seen.term == self.term)
    }

    /// Whether this site is the primary of a term.
    pub const fn owns_term(&self, term: u64) -> bool {
        (term % 2 == 1) == self.is_founder
    }

    /// The first term above `term` that belongs to this site.
    pub const fn next_term(&self, term: u64) -> u64 {
        term + 1 + self.owns_term(term) as u64
    }

    /// Whether either site has paused it. A planned failover ends a pause.
    pub fn is_paused(&self) -> bool {
        let by_peer = self.peer_in_term().is_some_and(MirrorSummary::is_paused);
        (self.settings().is_paused || by_peer) && !self.wants_promotion && self.role() != MirrorRole::Demoted
    }

    /// The reason why this site's own work does not go on. It may be empty.
    pub fn own_problem(&self) -> &str {
        let of_worker = self.transfer.as_ref().filter(|_| !self.is_paused()).map_or("", |one| &one.problem);
        if self.problem.is_empty() { of_worker } else { &self.problem }
    }
}

impl SiteNode {
    /// The addresses of one of its ports. Port 0 has none.
    pub fn endpoints(&self, port: u32) -> impl Iterator<Item = SocketAddr> {
        let port = u16::try_from(port).ok().filter(|port| *port != 0);
        self.addresses
            .iter()
            .filter_map(move |text| Some(SocketAddr::new(text.parse::<IpAddr>().ok()?, port?)))
    }
}

impl BackupPlan {
    /// The entry of `guests` that stands for all.
    pub const ALL_GUESTS: &str = "all";

    pub fn patterns(&self) -> Patterns<'_> {
        Patterns { pools: &self.pools, prefixes: &self.prefixes, all: self.all }
    }

    pub const fn calendar(&self) -> Calendar {
        Calendar { days: self.keep_daily, weeks: self.keep_weekly, months: self.keep_monthly }
    }

    /// Whether it saves a volume, `FILE_SYSTEM:` or `BUCKET/`, by its name alone.
    pub fn covers(&self, source: &str) -> bool {
        self.volumes.iter().any(|name| name == source) || self.patterns().cover(source)
    }

    /// Whether it has options of feature level `WHOLE_COPIES`.
    pub fn needs_whole_copies(&self) -> bool {
        !self.patterns().is_empty() || self.calendar().count() > 0 || !self.guests.is_empty()
    }
}

impl BackupSchedule {
    pub fn name(&self) -> &str {
        self.plan.as_ref().map_or("", |plan| &plan.name)
    }

    /// The time since the beginning of its last good backup, or else since its creation.
    pub const fn age_ms(&self, unix_ms: u64) -> u64 {
        unix_ms.saturating_sub(if self.saved_unix_ms == 0 {
            self.created_unix_ms
        } else {
            self.saved_unix_ms
        })
    }

    pub fn is_late(&self, unix_ms: u64) -> bool {
        self.plan.as_ref().is_some_and(|plan| self.age_ms(unix_ms) > plan.late_after_ms)
    }

    /// The record as callers may see it.
    pub fn without_secrets(&self) -> Self {
        let public = |plan| BackupPlan { secret_key: String::new(), passphrase: String::new(), ..plan };
        Self { plan: self.plan.clone().map(public), ..self.clone() }
    }
}
