//! Repair: a damaged page is replaced with another replica's copy.
//!
//! The primary asks members and learners in turn. It accepts a page only with the checksum that its own
//! store expects, and writes it back. Damage that destage meets is repaired in the same way.
//!
//! A page that no replica has any more is lost. A learner still gets the rest of the unit:
//! otherwise one latent sector error would keep the group at a single copy for ever.
//! The lost page keeps its old checksum there, so it reads as damaged and never as zeroes.
//! A unit is pushed without its lost pages only when every possible holder has answered for sure.
//!
//! Rejected: leaving the page out as if it were zeroes, which changes data silently.

use xsan_formats::checksum::Checksums;
use xsan_formats::error::Code;
use xsan_formats::ids::{BlockKey, NodeId, Seq, Version};
use xsan_formats::limits::FRAME_DATA_MAX;
use xsan_formats::map::add_lost_pages;
use xsan_formats::proto::LostPages;
use xsan_formats::units::{PAGE_SIZE, PageRange};
use xsan_formats::wire::header::{Header, Opcode};
use xsan_formats::wire::replication::PushMeta;

use super::Primary;
use crate::disk::buffers::BufferMut;
use crate::net::frame::Frame;
use crate::replication::action::Action;
use crate::replication::context::{Context, ReadJob, ReadPurpose, RepairJob, Token};
use crate::replication::frames;
use crate::replication::group::abandon_read;
use crate::replication::peer_reads::with_zeroes;
use crate::store::{PageData, ReadPages};

/// Most reads of the store for one request. A client may overwrite a page while its old content is repaired.
const READ_ATTEMPTS_MAX: u8 = 3;
/// Repairs in progress for destage. Destage, reads and scrubs meet the remaining damage again.
const REPAIRS_MAX: usize = 32;

impl Primary {
    /// Notes pages of a block that nothing can repair.
    pub fn note_lost(&mut self, key: BlockKey, pages: impl IntoIterator<Item = u16>) {
        for page in pages.into_iter().map(u32::from) {
            let new = LostPages { lineage: key.lineage.0, block: key.index.0, first: page, last: page };
            add_lost_pages(&mut self.damage, new);
        }
    }

    /// A member or learner reports damaged pages that its destage met.
    pub(super) fn on_damaged(&mut self, context: &mut Context<'_>, from: NodeId, header: &Header) {
        let is_member = self.members.iter().any(|member| member.node == from)
            || self.learners.iter().any(|learner| learner.node == from);
        let pages = frames::pages_of(header).filter(|pages| pages.bytes() <= FRAME_DATA_MAX);
        if let Some(pages) = pages.filter(|_| is_member) {
            self.repair_at(context, from, header.key, pages);
        }
    }

    /// Reads the pages that are damaged at `node`, to send them there.
    pub fn repair_at(&mut self, context: &mut Context<'_>, node: NodeId, key: BlockKey, pages: PageRange) {
        if self.is_active() && context.shared.repairs() < REPAIRS_MAX {
            let job = self.read_job(key, pages, ReadPurpose::Repair { at: node });
            context.read(self.replica.store, job);
        }
    }

    /// Fetches copies of the damaged pages that a read has found. The read continues afterwards.
    pub(super) fn start_repair(
        &mut self,
        context: &mut Context<'_>,
        mut job: ReadJob,
        buffer: BufferMut,
        damaged: Vec<u16>,
        expected: Checksums,
    ) {
        let damaged: Vec<u16> = damaged.into_iter().map(|index| job.pages.first + index).collect();
        if let ReadPurpose::Scrub { damaged: reported, .. } = &mut job.purpose {
            // The next attempt finds a repaired page intact. So the scrub counts the damaged pages of all attempts.
            let news: Vec<u16> = damaged.iter().copied().filter(|page| !reported.contains(page)).collect();
            reported.extend(news);
        }
        tracing::warn!(
            group = %self.id, block = %job.key, pages = ?damaged,
            "stored pages do not match their checksums, asking another replica"
        );
        let (asked, tried, is_unsure) = (NodeId(0), Vec::new(), false);
        let repair = RepairJob { read: job, buffer, damaged, expected, asked, tried, is_unsure };
        self.continue_repair(context, repair);
    }

    /// The node that was asked will not answer, or not in this epoch.
    pub fn on_unanswered_repair(&mut self, context: &mut Context<'_>, repair: RepairJob) {
        self.continue_repair(context, RepairJob { is_unsure: true, ..repair });
    }

    /// Asks the next replica for the damaged pages, ends the repair, or gives up.
    fn continue_repair(&mut self, context: &mut Context<'_>, mut repair: RepairJob) {
        if !self.is_of_tenure(repair.read.tenure) {
            return abandon_read(context, repair.read);
        }
        if repair.damaged.is_empty() {
            let read = ReadPages { buffer: repair.buffer, checksums: repair.expected };
            return self.finish_read(context, repair.read, read);
        }
        let own = context.node();
        let members = self.members.iter().filter(|member| member.synced && member.node != own);
        let learners = self.learners.iter().filter(|learner| learner.is_running());
        // A learner's copy is valid if its checksum matches, and it may be the only other copy.
        let mut nodes = members.map(|member| member.node).chain(learners.map(|learner| learner.node));
        let Some(next) = nodes.find(|node| !repair.tried.contains(node)) else {
            return self.give_up_repair(context, repair);
        };
        // A replica with this entry has the newest content of a pushed unit: writes to the unit wait.
        let needed = match repair.read.purpose {
            ReadPurpose::Push { version, as_of, .. } if version == Version::UNKNOWN => as_of,
            ReadPurpose::Push { version, .. } => version.untagged().seq,
            _ => Seq(0),
        };
        let learner = self.learners.iter().find(|learner| learner.node == next);
        let member = self.quorum.as_ref().and_then(|quorum| quorum.durable(next));
        repair.is_unsure |= learner.map(|learner| learner.durable).or(member).is_some_and(|has| has < needed);
        repair.asked = next;
        repair.tried.push(next);
        let (key, pages) = (repair.read.key, repair.read.pages);
        let number = context.shared.add_token(Token::Repair(Box::new(repair)));
        // The other replica must first apply the entries that this store had applied when it read.
        context.send(next, frames::numbered(Opcode::Commit, self.id, self.epoch, self.replica.acked.0));
        let mut ask = frames::about(Opcode::FetchPages, self.id, self.epoch, key, pages);
        ask.header.request_id = number;
        context.send(next, ask);
    }

    /// No replica had the pages: reads the store again, or ends the read without them.
    fn give_up_repair(&mut self, context: &mut Context<'_>, repair: RepairJob) {
        let RepairJob { mut read, mut buffer, damaged, expected, is_unsure, .. } = repair;
        if read.attempt < READ_ATTEMPTS_MAX && !matches!(read.purpose, ReadPurpose::Dropped) {
            // The other replicas may hold newer content of these pages. This store now has that content too.
            read.attempt += 1;
            return context.read_into(self.replica.store, read, buffer);
        }
        let own = context.node();
        let all_asked = self.members.iter().all(|member| member.node == own || member.synced);
        if matches!(read.purpose, ReadPurpose::Push { .. }) && (is_unsure || !all_asked) {
            // A page pushed as lost would overwrite the good copy of a replica that did not answer.
            return self.fail_read(context, read, Code::Busy);
        }
        tracing::error!(group = %self.id, block = %read.key, pages = ?damaged, "no replica has undamaged pages");
        context.shared.counters.reads_lost += u64::from(!matches!(read.purpose, ReadPurpose::Repair { .. }));
        // A scrub tries longer, and notes its own result.
        if all_asked
            && !is_unsure
            && !matches!(read.purpose, ReadPurpose::Dropped | ReadPurpose::Scrub { .. })
        {
            self.note_lost(read.key, damaged.iter().copied());
        }
        let lost: Vec<u16> = damaged.iter().map(|page| page - read.pages.first).collect();
        match read.purpose {
            ReadPurpose::Push { learner, attempt, unit, version, as_of } => {
                let mut mask = 0;
                for page in lost.into_iter().map(usize::from) {
                    buffer[page * PAGE_SIZE..(page + 1) * PAGE_SIZE].fill(0);
                    mask |= 1 << page;
                }
                let data = PageData { bytes: buffer.freeze(), checksums: expected };
                let meta = PushMeta { version, as_of, lost: mask };
                self.send_push(context, (learner, attempt), (read.key, unit), meta, Some(data));
                self.on_progress(context);
            }
            // The other pages of the range are intact. The scrub can compare them, and repair members with them.
            ReadPurpose::Scrub { check, damaged: mut reported } => {
                reported.retain(|page| !damaged.contains(page));
                let data = PageData { bytes: buffer.freeze(), checksums: expected };
                self.on_check_read(context, check, data, reported, lost);
            }
            ReadPurpose::Repair { .. } => {
                self.finish_read(context, read, with_zeroes(buffer, &lost, &expected));
            }
            _ => self.fail_read(context, read, Code::ChecksumMismatch),
        }
    }

    /// A replica sends the pages that it was asked for, or refuses.
    pub(super) fn on_pages(&mut self, context: &mut Context<'_>, from: NodeId, mut frame: Frame) {
        let number = frame.header.request_id;
        let mut repair = match context.shared.take_token(number) {
            Some(Token::Repair(repair)) if repair.read.group == self.id && repair.asked == from => *repair,
            Some(other) => return context.shared.put_back_token(number, other),
            None => return,
        };
        match frames::page_data(&mut frame, repair.read.pages) {
            Some(data) if frame.header.status.is_none() => {
                self.replace_pages(context, from, &mut repair, &data);
            }
            _ => repair.is_unsure = true,
        }
        self.continue_repair(context, repair);
    }

    /// Takes the pages whose checksums this store expects, for the reader and for the store itself.
    fn replace_pages(
        &mut self,
        context: &mut Context<'_>,
        from: NodeId,
        repair: &mut RepairJob,
        data: &PageData,
    ) {
        let pages = repair.read.pages;
        let index = |page: u16| usize::from(page - pages.first);
        let good = |page: &u16| data.checksums[index(*page)] == repair.expected[index(*page)];
        let repaired: Vec<u16> = repair.damaged.iter().copied().filter(good).collect();
        repair.damaged.retain(|page| !repaired.contains(page));
        for &page in &repaired {
            let bytes = index(page) * PAGE_SIZE..(index(page) + 1) * PAGE_SIZE;
            repair.buffer[bytes.clone()].copy_from_slice(&data.bytes[bytes]);
        }
        tracing::warn!(
            group = %self.id, block = %repair.read.key, pages = ?repaired, node = %from,
            "damaged pages replaced with another replica's"
        );
        context.shared.counters.pages_replaced += repaired.len() as u64;
        for run in repaired.chunk_by(|a, b| *a + 1 == *b) {
            let range = PageRange::new(run[0], run.len() as u16);
            let (first, end) = (index(range.first), index(range.first) + run.len());
            let part = PageData {
                bytes: data.bytes.slice(first * PAGE_SIZE..end * PAGE_SIZE),
                checksums: Checksums::from(&data.checksums[first..end]),
            };
            let token = context.shared.fresh_token();
            let (store, group, key) = (self.replica.store, self.id, repair.read.key);
            context.out.push(Action::Repair { store, token, group, key, pages: range, data: part });
        }
    }
}
