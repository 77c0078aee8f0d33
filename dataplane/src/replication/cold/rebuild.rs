//! Rebuild: restores some cold units of one block, and gives the keepers the fragments that they lack.
//!
//! A deep batch reads every fragment, and compares it with one that is encoded again. Used by `audit`.
//!
//! Invariant: only a unit that matches its stub is encoded.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use xsan_formats::error::Code;
use xsan_formats::ids::BlockKey;
use xsan_formats::units::{PAGE_SIZE, UNIT_SIZE};
use xsan_formats::wire::header::flags;

use super::calls::Answer;
use super::code::{Encoded, Restored};
use super::fetch::{Fetch, Mode, Source, Stripe};
use super::{SUSPECTS_MAX, Work};
use crate::disk::buffers::Claim;
use crate::replication::ScrubFindings;
use crate::store::PageData;

/// The findings of an audit. The masks have a bit for each keeper of the layout.
#[derive(Debug, Default)]
pub(super) struct Findings {
    pub blocks: u64,
    /// Keepers that have not answered. They are not asked again.
    pub silent: u16,
    /// Keepers that have not taken a fragment. They get no further one.
    pub refusing: u16,
    /// The present ones of these that lack room. Deep batches still try, because most replacements need none.
    full: u16,
    /// Keepers that lacked fragments, and those that still lack one that may be restored.
    pub lacking: u16,
    pub unfinished: u16,
    pub has_orphans: bool,
    /// A keeper has a fragment of a unit that is hot.
    pub has_spares: bool,
    pub lost_units: u64,
    /// The first blocks with lost units.
    pub lost: BTreeSet<BlockKey>,
    pub unrepaired: Unrepaired,
    pub scrub: ScrubFindings,
}

/// Blocks with damaged fragments, which no comparison finds. Each has a bit for each keeper that may have one.
pub(super) type Unrepaired = BTreeMap<BlockKey, u16>;

impl Findings {
    /// These keepers do not get their fragments of a block in this audit.
    pub fn leave(&mut self, batch: &Batch, keepers: u16) {
        self.unfinished |= keepers;
        if batch.is_deep && keepers != 0 && self.unrepaired.len() < SUSPECTS_MAX {
            *self.unrepaired.entry(batch.key).or_default() |= keepers;
        }
    }
}

#[derive(Debug)]
pub(super) struct Batch {
    pub key: BlockKey,
    /// Each unit has a bit for each keeper that is known to lack its fragment.
    pub units: Vec<(u8, u16)>,
    pub is_deep: bool,
}

#[derive(Debug)]
pub(super) struct Rebuild {
    /// `None`: the units are fetched.
    fetch: Option<Fetch>,
    /// The calls with fragments that have no answer yet.
    awaited: Vec<u64>,
    /// The units that must be tried again, because a keeper or this shard was busy.
    rest: Batch,
}

fn lacking(stripe: &Stripe) -> u16 {
    (0..)
        .zip(&stripe.sources)
        .fold(0, |all, (keeper, source)| all | u16::from(matches!(source, Source::Lacking)) << keeper)
}

impl Rebuild {
    pub fn start(work: &mut Work<'_, '_>, batch: Batch, findings: &mut Findings) -> Self {
        let (key, mut stripes) = (batch.key, Vec::new());
        for (unit, lacking) in batch.units {
            let Some(stub) = work.view().stub(work.layout.group, key, unit) else { continue };
            if !batch.is_deep && lacking & !(findings.refusing | findings.silent) == 0 {
                findings.unfinished |= lacking;
                continue;
            }
            let mut stripe = Stripe::whole(
                work.layout,
                unit,
                stub,
                if batch.is_deep { Mode::Everything } else { Mode::Decode },
            );
            for (keeper, source) in stripe.sources.iter_mut().enumerate() {
                if lacking >> keeper & 1 == 1 {
                    *source = Source::Lacking;
                } else if findings.silent >> keeper & 1 == 1 {
                    *source = Source::Unknown;
                }
            }
            stripes.push(stripe);
        }
        let fetch = Fetch { caller: work.caller(), layout: Arc::clone(work.layout), key, stripes };
        let rest = Batch { key, units: Vec::new(), is_deep: batch.is_deep };
        let mut rebuild = Self { fetch: Some(fetch), awaited: Vec::new(), rest };
        rebuild.continue_fetch(work, findings);
        rebuild
    }

    pub fn has_ended(&self) -> bool {
        self.fetch.is_none() && self.awaited.is_empty()
    }

    pub fn into_rest(mut self) -> Option<Batch> {
        self.rest.units.sort_unstable();
        (!self.rest.units.is_empty()).then_some(self.rest)
    }

    pub fn on_answer(&mut self, work: &mut Work<'_, '_>, answer: Answer, findings: &mut Findings) {
        if matches!(answer.result, Some(Err(Code::KeepersUnreachable | Code::StoreFailed))) {
            findings.silent |= 1 << answer.keeper;
        }
        if let Some(fetch) = &mut self.fetch {
            fetch.on_answer(answer);
            return self.continue_fetch(work, findings);
        }
        let (Some(result), Some(index)) =
            (answer.result, self.awaited.iter().position(|call| *call == answer.number))
        else {
            return;
        };
        self.awaited.swap_remove(index);
        let (unit, keeper) = (answer.units.trailing_zeros() as u8, 1 << answer.keeper);
        match result {
            Ok(_) => {
                let counters = &mut work.context.shared.counters;
                counters.rebuilt_fragments += 1;
                counters.resync_bytes_moved +=
                    u64::from(work.layout.code.fragment_pages()) * PAGE_SIZE as u64;
                findings.scrub.repaired_pages += work.layout.present_pages(keeper);
            }
            Err(Code::JournalFull | Code::Busy | Code::StaleEpoch) => return self.try_again(unit, keeper),
            Err(cause) => {
                if self.rest.is_deep && findings.refusing & keeper == 0 {
                    let (group, store) = (work.layout.group, work.layout.keepers[answer.keeper].store);
                    tracing::warn!(%group, block = %self.rest.key, %store, %cause, "a fragment cannot be replaced");
                }
                findings.refusing |= keeper;
                if cause == Code::StorageFull && !work.layout.keepers[answer.keeper].is_incoming {
                    findings.full |= keeper;
                }
                findings.leave(&self.rest, keeper);
            }
        }
        findings.scrub.damaged_pages += work.layout.present_pages(keeper);
    }

    fn try_again(&mut self, unit: u8, keepers: u16) {
        match self.rest.units.iter_mut().find(|(known, _)| *known == unit) {
            Some((_, all)) => *all |= keepers,
            None => self.rest.units.push((unit, keepers)),
        }
    }

    fn continue_fetch(&mut self, work: &mut Work<'_, '_>, findings: &mut Findings) {
        let Some(Fetch { key, mut stripes, .. }) =
            self.fetch.take_if(|fetch| fetch.advance(work.context, work.calls))
        else {
            return;
        };
        let versions = work.versions(key);
        stripes
            .retain(|stripe| versions[usize::from(stripe.unit)].untagged() == stripe.stub.version.untagged());
        let mut restored = Vec::new();
        for stripe in &stripes {
            match &stripe.result {
                Some(Ok(Some(unit))) => restored.push((stripe, unit)),
                Some(Err(Code::FragmentsLost)) => on_lost(work, key, stripe, findings),
                _ if findings.silent == 0 => self.try_again(stripe.unit, lacking(stripe)),
                _ => {
                    findings.leave(&self.rest, lacking(stripe));
                    findings.scrub.damaged_pages += work.layout.present_pages(lacking(stripe));
                }
            }
        }
        let Some(encoded) = encode(work, &restored) else {
            return restored.iter().for_each(|(stripe, _)| self.try_again(stripe.unit, lacking(stripe)));
        };
        for (index, (stripe, _)) in restored.into_iter().enumerate() {
            findings.scrub.bytes += if self.rest.is_deep { UNIT_SIZE as u64 } else { 0 };
            for (keeper, source) in stripe.sources.iter().enumerate() {
                let right = encoded.fragment(index, work.layout.keepers[keeper].position);
                match source {
                    Source::Has(found) if found.bytes[..] != right.bytes[..] => {
                        let (group, store) = (work.layout.group, work.layout.keepers[keeper].store);
                        tracing::error!(%group, block = %key, stripe.unit, %store, "a fragment has wrong bytes, and is replaced");
                    }
                    Source::Lacking => {}
                    Source::Unknown if self.rest.is_deep && findings.silent == 0 => {
                        self.try_again(stripe.unit, 0);
                        continue;
                    }
                    _ => continue,
                }
                let hopeful = if self.rest.is_deep { findings.full } else { 0 };
                if (findings.refusing & !hopeful | findings.silent) >> keeper & 1 == 1 {
                    findings.leave(&self.rest, 1 << keeper);
                    findings.scrub.damaged_pages += work.layout.present_pages(1 << keeper);
                    continue;
                }
                let (to, name) = (work.address(keeper, key), (stripe.unit, stripe.stub.version.untagged()));
                self.awaited.push(work.calls.put(work.context, to, name, right, flags::URGENT));
            }
        }
    }
}

fn on_lost(work: &Work<'_, '_>, key: BlockKey, stripe: &Stripe, findings: &mut Findings) {
    if findings.lost.is_empty() {
        tracing::error!(group = %work.layout.group, block = %key, stripe.unit, "too few fragments of a cold unit are left");
    }
    if findings.lost.len() < SUSPECTS_MAX {
        findings.lost.insert(key);
    }
    let pages = u64::from(stripe.stub.present().count_ones());
    findings.lost_units += 1;
    findings.scrub.damaged_pages += pages;
    findings.scrub.lost_pages += pages;
    let (first, last) = findings.scrub.lost_lineages.unwrap_or((key.lineage, key.lineage));
    findings.scrub.lost_lineages = Some((first.min(key.lineage), last.max(key.lineage)));
}

/// Returns `None` without units, or without free buffers.
fn encode(work: &Work<'_, '_>, units: &[(&Stripe, &Restored)]) -> Option<Encoded> {
    let pool = work.context.shared.pool;
    let mut bytes = units.first().and_then(|_| pool.alloc_for(Claim::Request, units.len() * UNIT_SIZE))?;
    bytes.chunks_mut(UNIT_SIZE).zip(units).for_each(|(to, (_, unit))| to.copy_from_slice(&unit.bytes));
    let checksums = units.iter().flat_map(|(_, unit)| unit.checksums.iter().copied()).collect();
    Encoded::new(work.layout.code, PageData { bytes: bytes.freeze(), checksums }, pool)
}
