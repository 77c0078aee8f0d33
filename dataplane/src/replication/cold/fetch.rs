//! Fetch: gets the content of some cold units of one block from their keepers.
//!
//! A unit is first read directly, from the keepers of the wanted pages. If one fails or is late, any k whole
//! fragments are decoded. If the result does not match the stub, all keepers are asked.
//!
//! Invariant: a unit counts as lost only when every keeper has answered.

use std::sync::Arc;

use xsan_formats::cold::{ErasureCode, Keeper, Stub};
use xsan_formats::error::Code;
use xsan_formats::ids::BlockKey;
use xsan_formats::units::{PAGE_SIZE, PAGES_PER_UNIT, PageRange};
use xsan_formats::wire::fragments::FragmentPart;
use xsan_formats::wire::header::{Opcode, flags};

use super::Layout;
use super::calls::{Address, Answer, Caller, Calls};
use super::code::{Restored, restore};
use crate::replication::context::Context;
use crate::replication::frames;
use crate::store::PageData;

/// The state of one fragment at one keeper.
#[derive(Clone, Debug)]
pub(super) enum Source {
    Unasked,
    Asked {
        call: u64,
        is_late: bool,
    },
    /// The keeper has not answered, or has refused.
    Unknown,
    /// The fragment is missing or damaged.
    Lacking,
    Has(PageData),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    /// The data fragments with a bit here are needed.
    Direct(u8),
    /// Any k fragments are needed.
    Decode,
    /// The answers of all keepers are needed.
    Everything,
}

/// One cold unit.
#[derive(Debug)]
pub(super) struct Stripe {
    pub unit: u8,
    pub stub: Stub,
    mode: Mode,
    /// The pages of each fragment that are fetched.
    window: PageRange,
    /// In the order of the layout's keepers.
    pub sources: Vec<Source>,
    /// `Ok(None)`: the sources have the wanted pages.
    pub result: Option<Result<Option<Restored>, Code>>,
}

/// The bit of a keeper's fragment. Copies are all the same fragment.
const fn bit(code: ErasureCode, keeper: &Keeper) -> u8 {
    if code.data == 1 { 1 } else { 1 << keeper.position }
}

impl Stripe {
    pub fn whole(layout: &Layout, unit: u8, stub: Stub, mode: Mode) -> Self {
        let (window, sources) = (layout.whole_fragment(), vec![Source::Unasked; layout.keepers.len()]);
        Self { unit, stub, mode, window, sources, result: None }
    }

    /// `wanted` has a bit for each page, and at least one.
    pub fn of_pages(layout: &Layout, unit: u8, stub: Stub, wanted: u16) -> Self {
        let (first, last) = (wanted.trailing_zeros() as u16, wanted.ilog2() as u16);
        let pages = u16::from(layout.code.fragment_pages());
        let needed = (first / pages..=last / pages).fold(0_u8, |needed, position| needed | 1 << position);
        let mut stripe = Self::whole(layout, unit, stub, Mode::Direct(needed));
        if needed.is_power_of_two() {
            stripe.window = PageRange::new(first % pages, last + 1 - first);
        }
        stripe
    }

    fn fetched<'a>(&'a self, layout: &'a Layout) -> impl Iterator<Item = (&'a Keeper, &'a PageData)> {
        layout.keepers.iter().zip(&self.sources).filter_map(|(keeper, source)| match source {
            Source::Has(data) => Some((keeper, data)),
            _ => None,
        })
    }

    /// A wanted page of the unit with its checksum, after the stripe has succeeded.
    pub fn page<'a>(&'a self, layout: &'a Layout, page: usize) -> (&'a [u8], u32) {
        let (bytes, checksums, index): (&[u8], _, _) = if let Some(Ok(Some(unit))) = &self.result {
            (&unit.bytes, &unit.checksums, page)
        } else {
            let pages = usize::from(layout.code.fragment_pages());
            let found =
                self.fetched(layout).find(|(keeper, _)| bit(layout.code, keeper) == 1 << (page / pages));
            let (_, data) = found.expect("a direct read has the fragments of all wanted pages");
            (&data.bytes, &data.checksums, page % pages - usize::from(self.window.first))
        };
        (&bytes[index * PAGE_SIZE..][..PAGE_SIZE], checksums[index])
    }

    /// Whether a present keeper lacks its fragment, or some fragment was wrong.
    pub fn needs_repair(&self, layout: &Layout) -> bool {
        let lacks =
            |(keeper, source): (&Keeper, &Source)| !keeper.is_incoming && matches!(source, Source::Lacking);
        self.mode == Mode::Everything || layout.keepers.iter().zip(&self.sources).any(lacks)
    }

    fn bits_of(&self, layout: &Layout, counts: fn(&Source) -> bool) -> u8 {
        let counted = layout.keepers.iter().zip(&self.sources).filter(|(_, source)| counts(source));
        counted.fold(0, |bits, (keeper, _)| bits | bit(layout.code, keeper))
    }

    /// Ends the stripe if its fragments suffice, or if no further one can come.
    fn maybe_end(&mut self, layout: &Layout) {
        let has = self.bits_of(layout, |source| matches!(source, Source::Has(_)));
        let is_open =
            self.sources.iter().any(|source| matches!(source, Source::Unasked | Source::Asked { .. }));
        let has_enough = has.count_ones() >= layout.code.data.into();
        match self.mode {
            Mode::Direct(needed) if has & needed == needed => {
                let checksums = || Vec::from_iter((0..PAGES_PER_UNIT).map(|page| self.page(layout, page).1));
                let is_whole = has_enough && self.window == layout.whole_fragment();
                if !is_whole || Stub::checksum_of(&checksums()) == self.stub.checksum {
                    self.result = Some(Ok(None));
                    return;
                }
            }
            Mode::Direct(_) => return,
            Mode::Decode if has_enough => {}
            _ if is_open => return,
            _ => {}
        }
        let fragments =
            Vec::from_iter(self.fetched(layout).map(|(keeper, data)| (keeper.position, &data.bytes[..])));
        let is_unsure = self.sources.iter().any(|source| matches!(source, Source::Unknown));
        match restore(layout.code, self.stub, &fragments) {
            Some(unit) => self.result = Some(Ok(Some(unit))),
            None if is_open => self.mode = Mode::Everything,
            None => {
                self.result =
                    Some(Err(if is_unsure { Code::KeepersUnreachable } else { Code::FragmentsLost }))
            }
        }
    }

    /// Returns a bit for each keeper to ask now. `order` has the best keepers first, each with its being in doubt.
    fn choose(&mut self, layout: &Layout, order: &[(bool, usize)]) -> u16 {
        if self.result.is_none() {
            self.maybe_end(layout);
        }
        if self.result.is_some() {
            return 0;
        }
        let mut hoped = self.bits_of(layout, |source| {
            matches!(source, Source::Has(_) | Source::Asked { is_late: false, .. })
        });
        let mut chosen = 0;
        for &(is_in_doubt, index) in
            order.iter().filter(|(_, index)| matches!(self.sources[*index], Source::Unasked))
        {
            let new = bit(layout.code, &layout.keepers[index]) & !hoped;
            let is_wanted = match self.mode {
                Mode::Direct(needed) => new & needed != 0 && !is_in_doubt,
                Mode::Decode => new != 0 && hoped.count_ones() < layout.code.data.into(),
                Mode::Everything => true,
            };
            if is_wanted {
                (hoped, chosen) = (hoped | new, chosen | 1 << index);
            }
        }
        let waits = self.sources.iter().any(|source| matches!(source, Source::Asked { .. }));
        match self.mode {
            Mode::Direct(needed) if hoped & needed != needed => self.widen(layout),
            Mode::Decode if chosen == 0 && !waits => self.mode = Mode::Everything,
            _ => return chosen,
        }
        self.choose(layout, order)
    }

    /// Gives up the direct read. Parts of fragments are of no use for decoding.
    fn widen(&mut self, layout: &Layout) {
        self.mode = Mode::Decode;
        if std::mem::replace(&mut self.window, layout.whole_fragment()) != self.window {
            let partial = self
                .sources
                .iter_mut()
                .filter(|source| matches!(source, Source::Has(_) | Source::Asked { .. }));
            partial.for_each(|source| *source = Source::Unasked);
        }
    }
}

#[derive(Debug)]
pub(super) struct Fetch {
    pub caller: Caller,
    pub layout: Arc<Layout>,
    pub key: BlockKey,
    /// In the order of their units.
    pub stripes: Vec<Stripe>,
}

impl Fetch {
    /// Asks for the fragments that are needed now, with one call for each keeper. Returns whether all stripes have ended.
    pub fn advance(&mut self, context: &mut Context<'_>, calls: &mut Calls) -> bool {
        let layout = &*self.layout;
        let is_in_doubt =
            |keeper: &Keeper| keeper.is_incoming || calls.is_avoided(keeper.store, context.now_ns);
        let mut order = Vec::from_iter(layout.keepers.iter().map(is_in_doubt).zip(0..));
        order.sort_by_key(|&(is_in_doubt, index): &(bool, usize)| {
            (is_in_doubt, layout.keepers[index].node != context.node())
        });
        let chosen = Vec::from_iter(self.stripes.iter_mut().map(|stripe| stripe.choose(layout, &order)));
        let mut lacks_buffers = false;
        for keeper in
            (0..layout.keepers.len()).filter(|keeper| chosen.iter().any(|all| all >> keeper & 1 == 1))
        {
            let asked = self.stripes.iter_mut().zip(&chosen).filter(|(_, all)| *all >> keeper & 1 == 1);
            let asked = Vec::from_iter(asked.map(|(stripe, _)| stripe));
            let parts = asked
                .iter()
                .map(|stripe| FragmentPart::new(stripe.unit, stripe.stub.version.untagged(), stripe.window));
            let to = Address { caller: self.caller, layout, keeper, key: self.key };
            let mut frame = to.frame(Opcode::GetFragments);
            // Keepers use their caches and read ahead only for these.
            frame.header.flags = if matches!(self.caller, Caller::Read(_)) { flags::URGENT } else { 0 };
            let call = calls.send_list(context, to, frame, parts.collect());
            lacks_buffers |= call.is_none();
            for stripe in asked {
                stripe.sources[keeper] =
                    call.map_or(Source::Unknown, |call| Source::Asked { call, is_late: false });
            }
        }
        if lacks_buffers {
            self.advance(context, calls)
        } else {
            self.stripes.iter().all(|stripe| stripe.result.is_some())
        }
    }

    /// Takes an answer. The caller then advances the fetch.
    pub fn on_answer(&mut self, answer: Answer) {
        let count = answer.parts.iter().map(|part| part.pages().count).sum();
        let result = answer.result.map(|result| {
            frames::page_data(&mut result?, PageRange { first: 0, count }).ok_or(Code::FrameInvalid)
        });
        let mut end = 0;
        for part in answer.parts {
            let pages = usize::from(part.pages().count);
            end += pages;
            let stripe = self.stripes.iter_mut().find(|stripe| stripe.unit == part.unit());
            let Some(source) = stripe.map(|stripe| &mut stripe.sources[answer.keeper]) else { continue };
            if matches!(source, Source::Asked { call, .. } if *call == answer.number) {
                *source = match &result {
                    None => Source::Asked { call: answer.number, is_late: true },
                    Some(Ok(data)) => Source::Has(data.slice(end - pages, pages)),
                    Some(Err(Code::FragmentsLost)) => Source::Lacking,
                    Some(Err(_)) => Source::Unknown,
                };
            }
        }
    }
}
