//! Layer searches: the walks over the blocks of single layers, which merge or have lost a reader.
//!
//! They take turns, so a large or stuck merge delays no other. `deleted` does the work at each block.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};

use xsan_formats::ids::{BlockKey, Layer, Lineage};

/// Wait before the next pass over a layer with a block that could not be merged.
const AGAIN_NS: u64 = 1_000_000_000;

#[derive(Clone, Copy, Debug, Default)]
struct Pass {
    /// It continues after this block; `None`: it starts with the first, at `again_ns`.
    after: Option<BlockKey>,
    again_ns: u64,
    /// A block that it has passed needs another look.
    must_repeat: bool,
}

#[derive(Debug, Default)]
pub(super) struct LayerSearches {
    passes: BTreeMap<(Lineage, Layer), Pass>,
    /// The layer that had the last turn.
    last: (Lineage, Layer),
}

impl LayerSearches {
    pub fn is_empty(&self) -> bool {
        self.passes.is_empty()
    }

    pub fn layers(&self) -> impl Iterator<Item = (Lineage, Layer)> {
        self.passes.keys().copied()
    }

    /// All blocks of a layer need a look. A pass in progress goes on first, so that frequent notes cannot starve it.
    pub fn note(&mut self, layer: (Lineage, Layer)) {
        self.passes.entry(layer).or_default().must_repeat = true;
    }

    /// A block of the layer has to wait. The pass goes on, because it may free the space for that.
    pub fn postpone(&mut self, key: BlockKey, now_ns: u64) {
        let pass = self.passes.entry((key.lineage, key.layer)).or_default();
        (pass.must_repeat, pass.again_ns) = (true, now_ns + AGAIN_NS);
    }

    /// Whether the layer has a search that is not waiting for its next pass.
    pub fn is_running(&self, layer: (Lineage, Layer), now_ns: u64) -> bool {
        self.passes.get(&layer).is_some_and(|pass| pass.after.is_some() || now_ns >= pass.again_ns)
    }

    /// The layers in the order of their next turns.
    pub fn next(&self, max: usize) -> Vec<(Lineage, Layer)> {
        let later = self.passes.range((Excluded(self.last), Unbounded));
        later.chain(self.passes.range(..=self.last)).map(|(layer, _)| *layer).take(max).collect()
    }

    pub const fn on_turn(&mut self, layer: (Lineage, Layer)) {
        self.last = layer;
    }

    /// Returns the block after which a running search continues.
    pub fn resume(&mut self, layer: (Lineage, Layer)) -> Option<BlockKey> {
        let pass = self.passes.get_mut(&layer).expect("the search runs");
        pass.must_repeat &= pass.after.is_some();
        pass.after
    }

    pub fn pass(&mut self, key: BlockKey) {
        self.passes.get_mut(&(key.lineage, key.layer)).expect("the search runs").after = Some(key);
    }

    /// At the end of a layer: starts its search again if that is needed. Returns whether it did.
    pub fn repeat(&mut self, layer: (Lineage, Layer)) -> bool {
        let pass = self.passes.get_mut(&layer).filter(|pass| pass.must_repeat);
        pass.map(|pass| pass.after = None).is_some()
    }

    pub fn finish(&mut self, layer: (Lineage, Layer)) {
        self.passes.remove(&layer);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn layers_take_turns_and_a_note_repeats_only_a_pass_that_has_begun() {
        let [first, second] = [1, 2].map(|layer| (Lineage(1), Layer(layer)));
        let (mut searches, key) =
            (LayerSearches::default(), BlockKey { lineage: first.0, layer: first.1, ..BlockKey::default() });
        [first, second].into_iter().for_each(|layer| searches.note(layer));
        searches.on_turn(first);
        assert_eq!(searches.next(9), [second, first]);
        assert!(searches.resume(second).is_none() && !searches.repeat(second));
        searches.resume(first);
        searches.pass(key);
        searches.note(first);
        assert!(searches.resume(first) == Some(key) && searches.repeat(first));
        searches.postpone(key, 5);
        assert!(!searches.is_running(first, 6) && searches.is_running(first, 5 + AGAIN_NS));
    }
}
