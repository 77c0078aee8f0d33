//! Returns pages of fragments. Parts that are adjacent in the store share one read and one reply, without a copy.
//!
//! Invariant: a reply has pages only of the requested version, although cells are reused during reads.

use xsan_formats::cold::FragmentGroup;
use xsan_formats::error::Code;
use xsan_formats::ids::VolumeHandle;
use xsan_formats::limits::PAGES_PER_WRITE_MAX;
use xsan_formats::units::PageRange;
use xsan_formats::wire::fragments::FragmentPart;
use xsan_formats::wire::header::flags;

use super::{Job, Keepers, Place, Request, is_current, reply};
use crate::disk::buffers::Claim;
use crate::replication::Action;
use crate::replication::context::Context;
use crate::store::{PageData, ReadError, ReadPages};

/// Most damaged fragments that are logged, and whose repair is counted.
const DAMAGED_MAX: usize = 16_384;

fn units_of(parts: &[FragmentPart]) -> u64 {
    parts.iter().fold(0, |units, part| units | 1 << part.unit())
}

impl Request {
    fn send_pages(&self, context: &mut Context<'_>, units: u64, data: PageData) {
        let frame = reply(&self.header, units, None).with_data(Some(data.checksums), Some(data.bytes));
        context.out.push(Action::KeeperReply { to: self.from, frame });
    }

    /// Under another map, other stores may have the fragments. So they must not count as lost.
    fn deny(&self, context: &mut Context<'_>, units: u64) {
        let code = if is_current(context, self) { Code::FragmentsLost } else { Code::StaleEpoch };
        self.answer(context, units, Some(code));
    }
}

impl Keepers {
    pub(super) fn start_reads(
        &mut self,
        context: &mut Context<'_>,
        request: Request,
        fragments: FragmentGroup,
        parts: &[FragmentPart],
    ) -> Result<(), Code> {
        if parts.iter().any(|part| part.pages().end() > fragments.pages.into()) {
            return Err(Code::FrameInvalid);
        }
        self.read(context, request, parts);
        Ok(())
    }

    fn read(&mut self, context: &mut Context<'_>, request: Request, parts: &[FragmentPart]) {
        let place @ Place { store, group, key } = request.place();
        let view = context.stores.view(store);
        let (mut runs, mut missing) = (Vec::<(PageRange, Vec<FragmentPart>)>::new(), 0);
        for part in parts {
            let Some((_, cell)) =
                view.fragment(group, key, part.unit()).filter(|(version, _)| *version == part.version())
            else {
                missing |= 1 << part.unit();
                continue;
            };
            let pages = PageRange::new(cell.first + part.pages().first, part.pages().count);
            match runs.last_mut() {
                Some((run, parts))
                    if run.end() == pages.first
                        && usize::from(run.count + pages.count) <= PAGES_PER_WRITE_MAX =>
                {
                    run.count += pages.count;
                    parts.push(*part);
                }
                _ => runs.push((pages, vec![*part])),
            }
        }
        if missing != 0 {
            request.deny(context, missing);
        }
        let client = (request.header.flags & flags::URGENT != 0).then_some(VolumeHandle::FIRST);
        for (pages, parts) in runs {
            let Some(buffer) = context.shared.pool.alloc_for(Claim::Replication, pages.bytes()) else {
                request.answer(context, units_of(&parts), Some(Code::Busy));
                continue;
            };
            let token =
                self.add(context, place, Job::Read { request, parts, last_push: view.last_push(group, key) });
            context.out.push(Action::Read {
                store,
                token,
                client,
                group,
                key,
                pages,
                buffer,
                is_part: false,
            });
        }
    }

    pub(super) fn on_read(
        &mut self,
        context: &mut Context<'_>,
        request: Request,
        parts: &[FragmentPart],
        last_push: u64,
        result: Result<ReadPages, ReadError>,
    ) {
        let Place { store, group, key } = request.place();
        match result {
            Err(ReadError::Failed) => request.answer(context, units_of(parts), Some(Code::StoreFailed)),
            _ if context.stores.view(store).last_push(group, key) != last_push => {
                self.read(context, request, parts)
            }
            Ok(ReadPages { buffer, checksums }) => {
                request.send_pages(context, units_of(parts), PageData { bytes: buffer.freeze(), checksums });
            }
            Err(ReadError::Damaged { buffer, damaged, expected }) => {
                let known = self.damaged.len();
                let (data, mut end) = (PageData { bytes: buffer.freeze(), checksums: expected }, 0);
                for part in parts {
                    let pages = PageRange::new(end, part.pages().count);
                    end = pages.end();
                    let count = damaged.iter().filter(|page| pages.contains(**page)).count() as u64;
                    if count > 0 {
                        if self.damaged.len() < DAMAGED_MAX {
                            *self.damaged.entry((request.place(), part.unit())).or_default() += count;
                        }
                        request.deny(context, 1 << part.unit());
                    } else {
                        request.send_pages(
                            context,
                            1 << part.unit(),
                            data.slice(pages.first.into(), pages.count.into()),
                        );
                    }
                }
                if self.damaged.len() > known {
                    tracing::warn!(%store, block = %key, pages = damaged.len(), "pages of fragments do not match their checksums");
                }
            }
        }
    }
}
