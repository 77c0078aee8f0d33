//! Decides which links the cluster distrusts, and when it trusts them again. `links` describes the whole mechanism.
//!
//! Invariants
//! - Links that break together are recorded together, so that the choice of the isolated node sees all of them.
//! - A link that was reported is recorded even if it works again by then. Otherwise short outages could repeat for good.
//! - A link is trusted again only after it has worked without a break. Each relapse doubles that time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use xsan_formats::ids::NodeId;

use crate::links::Link;
use crate::links::contacts::Contacts;
use crate::placement::isolate::isolate;
use crate::placement::reach::Reach;
use crate::placement::rooms;
use crate::state::ClusterState;
use crate::state::command::Command;
use crate::state::distrust::Distrust;
use crate::time::BootTime;
use crate::timing::{LINK_TRUST_FACTOR_MAX, PROBE_IDLE_INTERVAL};

/// Each node probes each neighbour once in this time, so it is the spread between the reports of one fault.
const GATHER: Duration = PROBE_IDLE_INTERVAL;
/// The choice of isolated nodes visits all groups, so it is not repeated after each commit.
const ISOLATE_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug)]
struct Record {
    /// When the link was last seen to fail, or could not be observed.
    failed: BootTime,
    /// The multiple of the delay for which it must work.
    factor: u32,
    /// When it was trusted again.
    trusted: Option<BootTime>,
}

/// The history of the links, for one term.
#[derive(Debug, Default)]
pub struct Links {
    records: BTreeMap<Link, Record>,
    /// The links that have failed and are not recorded yet, and since when there are some.
    news: BTreeSet<Link>,
    news_since: Option<BootTime>,
    isolated_at: Option<BootTime>,
}

impl Links {
    /// Returns the command that records other links or isolated nodes, if one is due.
    ///
    /// `out` are the nodes whose replicas are rebuilt elsewhere.
    pub fn decide(
        &mut self,
        now: BootTime,
        state: &ClusterState,
        contacts: &Contacts,
        reach: &Reach,
        out: &BTreeSet<NodeId>,
    ) -> Option<Command> {
        let present = state.distrust();
        self.update_records(now, state, |link| reach.is_failing(link) || !contacts.is_observed(now, link));
        self.news.extend(reach.failing());
        let is_known = |node| state.map().nodes.contains_key(&node);
        self.news.retain(|link| !present.links.contains(link) && is_known(link.from) && is_known(link.to));
        let news = self.news.clone();
        self.news_since = (!news.is_empty()).then(|| self.news_since.unwrap_or(now));
        let is_gathering = self.news_since.is_some_and(|since| now.since(since) < GATHER);
        if is_gathering || present.is_empty() && news.is_empty() || contacts.expects_successor(now, state) {
            return None;
        }
        let mut wanted = Distrust { links: self.still_distrusted(now, state), ..present.clone() };
        wanted.links.extend(news);
        let is_due = self.isolated_at.is_none_or(|last| now.since(last) >= ISOLATE_INTERVAL);
        if is_due || wanted.links != present.links {
            self.isolated_at = Some(now);
            let room = rooms::to_isolate(now, state, contacts, &(&wanted.links | reach.failing()));
            wanted.isolated = isolate(state, reach.with(state, wanted.clone()), out, &room);
        }
        (wanted != *present).then(|| Command::SetDistrust((&wanted).into()))
    }

    fn update_records(&mut self, now: BootTime, state: &ClusterState, may_fail: impl Fn(Link) -> bool) {
        let (links, delay) = (&state.distrust().links, state.settings().link_trust_delay);
        self.records.retain(|link, record| {
            links.contains(link)
                || now.since(*record.trusted.get_or_insert(now)) < delay * LINK_TRUST_FACTOR_MAX
        });
        for link in links {
            let record =
                self.records.entry(*link).or_insert(Record { failed: now, factor: 1, trusted: None });
            if record.trusted.take().is_some() {
                (record.failed, record.factor) = (now, LINK_TRUST_FACTOR_MAX.min(2 * record.factor));
            } else if may_fail(*link) {
                record.failed = now;
            }
        }
    }

    /// Links that were repaired together are trusted together. Otherwise primaries would move in between.
    fn still_distrusted(&self, now: BootTime, state: &ClusterState) -> BTreeSet<Link> {
        let (links, delay) = (&state.distrust().links, state.settings().link_trust_delay);
        let end = |link: &Link| self.records[link].failed + delay * self.records[link].factor;
        let first = links.iter().map(end).min().unwrap_or(now);
        let is_open = |link: &Link| end(link) > now;
        let waits = links.iter().any(|link| is_open(link) && end(link) < first + 2 * GATHER);
        links.iter().copied().filter(|link| waits || is_open(link)).collect()
    }
}
