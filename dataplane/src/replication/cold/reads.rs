//! Completes the reads of a store that have met stubs, with pages from the keepers.
//!
//! The group then gets the result like that of a slow device. So local reads, layers, merges and moves need no
//! second path. A member reads from the keepers itself, which saves its clients the hop to the primary.
//!
//! Invariant: a cold page that cannot be fetched fails its read. It never reads as zeroes.

use std::sync::Arc;

use xsan_formats::checksum::Checksums;
use xsan_formats::cold::Stub;
use xsan_formats::error::Code;
use xsan_formats::units::{PAGE_SIZE, PAGES_PER_UNIT, PageRange};

use super::calls::{Answer, Caller};
use super::fetch::{Fetch, Stripe};
use super::{Cold, Groups};
use crate::disk::buffers::BufferMut;
use crate::replication::context::{Context, ReadJob, ReadPurpose};
use crate::replication::group::{Group, abandon_read};
use crate::store::{ReadError, ReadPages, unit_bits};

#[derive(Debug)]
pub(super) struct ColdRead {
    pub job: ReadJob,
    /// The hot pages, of which some may be damaged.
    result: Result<ReadPages, ReadError>,
    fetch: Fetch,
}

fn pages_of(result: &mut Result<ReadPages, ReadError>) -> (&mut BufferMut, &mut Checksums) {
    match result {
        Ok(ReadPages { buffer, checksums }) | Err(ReadError::Damaged { buffer, expected: checksums, .. }) => {
            (buffer, checksums)
        }
        Err(ReadError::Failed) => unreachable!("a failed store reports no stubs"),
    }
}

/// The cold pages of a unit in a read: each with its place in the unit, and in the read.
fn cold_pages(read: PageRange, unit: u8, stub: Stub) -> impl Iterator<Item = (usize, usize)> {
    let wanted = unit_bits(read, unit) & stub.present();
    let pages = (0..PAGES_PER_UNIT).filter(move |page| wanted >> page & 1 == 1);
    pages.map(move |page| (page, usize::from(unit) * PAGES_PER_UNIT + page - usize::from(read.first)))
}

impl Cold {
    /// A store has read the hot pages of a job.
    pub fn on_read_cold(
        &mut self,
        groups: &mut Groups,
        context: &mut Context<'_>,
        job: ReadJob,
        mut result: Result<ReadPages, ReadError>,
        stubs: &[(u8, Stub)],
    ) {
        if !job.purpose.needs_cold_pages() {
            let (buffer, _) = pages_of(&mut result);
            for (_, index) in stubs.iter().flat_map(|(unit, stub)| cold_pages(job.pages, *unit, *stub)) {
                buffer[index * PAGE_SIZE..][..PAGE_SIZE].fill(0);
            }
            return self.on_read_done(groups, context, job, result);
        }
        // The replica has left this shard.
        let Some(cooling) = self.groups.get(&job.group) else { return abandon_read(context, job) };
        let (number, layout) = (context.shared.fresh_token(), Arc::clone(&cooling.layout));
        let stripe = |&(unit, stub): &(u8, Stub)| {
            Stripe::of_pages(&layout, unit, stub, unit_bits(job.pages, unit) & stub.present())
        };
        let stripes = stubs.iter().map(stripe).collect();
        let fetch = Fetch { caller: Caller::Read(number), layout, key: job.key, stripes };
        context.shared.counters.cold_reads += u64::from(job.purpose.client().is_some());
        self.continue_read(groups, context, number, Box::new(ColdRead { job, result, fetch }));
    }

    pub(super) fn on_read_answer(
        &mut self,
        groups: &mut Groups,
        context: &mut Context<'_>,
        number: u64,
        answer: Answer,
    ) {
        if let Some(mut read) = self.reads.remove(&number) {
            read.fetch.on_answer(answer);
            self.continue_read(groups, context, number, read);
        }
    }

    fn continue_read(
        &mut self,
        groups: &mut Groups,
        context: &mut Context<'_>,
        number: u64,
        mut read: Box<ColdRead>,
    ) {
        if !read.fetch.advance(context, &mut self.calls) {
            self.reads.insert(number, read);
            return;
        }
        let ColdRead { job, mut result, fetch: Fetch { layout, stripes, .. } } = *read;
        let (Some(group), Some(cooling)) = (groups.get_mut(&job.group), self.groups.get_mut(&job.group))
        else {
            return abandon_read(context, job);
        };
        let replica = group.replica();
        let is_current = |stripe: &Stripe| {
            cooling.layout.epoch == layout.epoch
                && replica.unit_version_after(context, job.key, stripe.unit, replica.applied)
                    == stripe.stub.version
        };
        let failure = stripes
            .iter()
            .find_map(|stripe| Some((*stripe.result.as_ref()?.as_ref().err()?, is_current(stripe))));
        if stripes.iter().any(|stripe| stripe.needs_repair(&layout) && is_current(stripe)) {
            if matches!(group, Group::Follower(_)) {
                // The gateway asks the primary, which repairs.
                return abandon_read(context, job);
            }
            cooling.on_damage(job.key);
        }
        if let Some((code, is_current)) = failure {
            // A unit that has changed may be in another layer or pool now. So the whole request starts again.
            return self.fail_read(groups, context, job, if is_current { code } else { Code::Busy });
        }
        let (buffer, checksums) = pages_of(&mut result);
        let checksums = checksums.make_mut();
        for stripe in &stripes {
            context.shared.counters.decoded_units += u64::from(matches!(stripe.result, Some(Ok(Some(_)))));
            for (page, index) in cold_pages(job.pages, stripe.unit, stripe.stub) {
                let bytes;
                (bytes, checksums[index]) = stripe.page(&layout, page);
                buffer[index * PAGE_SIZE..][..PAGE_SIZE].copy_from_slice(bytes);
            }
        }
        self.on_read_done(groups, context, job, result);
    }

    fn fail_read(&mut self, groups: &mut Groups, context: &mut Context<'_>, job: ReadJob, code: Code) {
        if matches!(job.purpose, ReadPurpose::Sweep { .. }) {
            return self.on_read_done(groups, context, job, Err(ReadError::Failed));
        }
        match groups.get_mut(&job.group) {
            Some(Group::Primary(primary)) if primary.is_of_tenure(job.tenure) => {
                context.shared.counters.reads_lost += u64::from(code == Code::FragmentsLost);
                primary.fail_read(context, job, code);
            }
            _ => abandon_read(context, job),
        }
    }

    /// Passes on the result of any read of a replica, with all the pages that it needs.
    #[inline(always)]
    pub fn on_read_done(
        &mut self,
        groups: &mut Groups,
        context: &mut Context<'_>,
        job: ReadJob,
        result: Result<ReadPages, ReadError>,
    ) {
        if self.has_tiers
            && job.purpose.client().is_some()
            && let Some(cooling) = self.groups.get(&job.group)
        {
            self.heat.on_read(context, &cooling.layout, job.key, job.pages);
        }
        match (&job.purpose, groups.get_mut(&job.group)) {
            (&ReadPurpose::Sweep { task, .. }, _) => {
                self.resume(groups, context, (job.group, task), |cooling, work| {
                    cooling.on_read(work, result)
                });
            }
            (ReadPurpose::Dropped, _) => {}
            (_, Some(group)) => group.on_read_done(context, job, result),
            (_, None) => abandon_read(context, job),
        }
    }
}
