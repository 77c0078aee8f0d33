//! A table with an entry for each group. Each write looks up its group a dozen times, so the entries are in arrays.
//!
//! It iterates in the order of the ids.

use std::ops::Index;

use xsan_formats::ids::GroupId;

/// Groups with consecutive ids share an array. A pool of the usual size needs one.
const CHUNK_GROUPS: u32 = 256;
const WORDS: usize = CHUNK_GROUPS as usize / 64;

#[derive(Debug)]
struct Chunk<V> {
    number: u32,
    /// A bit for each entry. A shard has few groups of each array of a large pool.
    present: [u64; WORDS],
    entries: Box<[Option<(GroupId, V)>]>,
}

/// An entry should be small or boxed, because an array takes its memory for absent groups too.
#[derive(Debug)]
pub struct GroupMap<V> {
    /// In the order of their numbers. None is empty.
    chunks: Vec<Chunk<V>>,
    count: usize,
}

impl<V> Default for GroupMap<V> {
    fn default() -> Self {
        Self { chunks: Vec::new(), count: 0 }
    }
}

const fn place(id: GroupId) -> usize {
    (id.0 % CHUNK_GROUPS) as usize
}

/// Returns the items whose bits are set, without visiting the others.
fn select<T>(mut all: impl Iterator<Item = T>, mut present: [u64; WORDS]) -> impl Iterator<Item = T> {
    let mut next = 0;
    std::iter::from_fn(move || {
        let (index, word) = present.iter_mut().enumerate().skip(next / 64).find(|(_, word)| **word != 0)?;
        let place = index * 64 + word.trailing_zeros() as usize;
        *word &= *word - 1;
        all.nth(place - std::mem::replace(&mut next, place + 1))
    })
}

impl<V> GroupMap<V> {
    fn find(&self, id: GroupId) -> Result<usize, usize> {
        self.chunks.binary_search_by_key(&(id.0 / CHUNK_GROUPS), |chunk| chunk.number)
    }

    pub const fn len(&self) -> usize {
        self.count
    }

    pub const fn is_empty(&self) -> bool {
        self.count == 0
    }

    pub fn get(&self, id: &GroupId) -> Option<&V> {
        self.chunks[self.find(*id).ok()?].entries[place(*id)].as_ref().map(|(_, value)| value)
    }

    pub fn get_mut(&mut self, id: &GroupId) -> Option<&mut V> {
        let chunk = self.find(*id).ok()?;
        self.chunks[chunk].entries[place(*id)].as_mut().map(|(_, value)| value)
    }

    pub fn contains_key(&self, id: &GroupId) -> bool {
        self.get(id).is_some()
    }

    /// Returns the entry of a group. `create` makes it if it is missing.
    pub fn get_or_insert_with(&mut self, id: GroupId, create: impl FnOnce() -> V) -> &mut V {
        let index = self.find(id).unwrap_or_else(|index| {
            let entries = (0..CHUNK_GROUPS).map(|_| None).collect();
            self.chunks.insert(index, Chunk { number: id.0 / CHUNK_GROUPS, present: [0; WORDS], entries });
            index
        });
        let chunk = &mut self.chunks[index];
        let (_, value) = chunk.entries[place(id)].get_or_insert_with(|| {
            chunk.present[place(id) / 64] |= 1 << (place(id) % 64);
            self.count += 1;
            (id, create())
        });
        value
    }

    /// # Panics
    /// The group has an entry already.
    pub fn insert(&mut self, id: GroupId, value: V) {
        assert!(!self.contains_key(&id), "group {id} has an entry already");
        self.get_or_insert_with(id, || value);
    }

    pub fn remove(&mut self, id: &GroupId) -> Option<V> {
        let index = self.find(*id).ok()?;
        let chunk = &mut self.chunks[index];
        let (_, value) = chunk.entries[place(*id)].take()?;
        chunk.present[place(*id) / 64] &= !(1 << (place(*id) % 64));
        self.count -= 1;
        if chunk.present == [0; WORDS] {
            self.chunks.remove(index);
        }
        Some(value)
    }

    /// Removes and returns the selected entries.
    pub fn extract_if(&mut self, is_selected: impl Fn(&GroupId, &V) -> bool) -> Vec<(GroupId, V)> {
        let selected = self.iter().filter(|(id, value)| is_selected(id, value));
        let ids: Vec<GroupId> = selected.map(|(id, _)| *id).collect();
        ids.into_iter().filter_map(|id| Some((id, self.remove(&id)?))).collect()
    }

    pub fn iter(&self) -> impl Iterator<Item = (&GroupId, &V)> {
        self.chunks
            .iter()
            .flat_map(|chunk| select(chunk.entries.iter(), chunk.present).flatten())
            .map(|(id, value)| (id, value))
    }

    pub fn keys(&self) -> impl Iterator<Item = &GroupId> {
        self.iter().map(|(id, _)| id)
    }

    pub fn values(&self) -> impl Iterator<Item = &V> {
        self.iter().map(|(_, value)| value)
    }

    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        self.chunks
            .iter_mut()
            .flat_map(|chunk| select(chunk.entries.iter_mut(), chunk.present).flatten())
            .map(|(_, value)| value)
    }
}

impl<V> Index<&GroupId> for GroupMap<V> {
    type Output = V;

    fn index(&self, id: &GroupId) -> &V {
        self.get(id).expect("the caller knows that the group has an entry")
    }
}

impl<V> FromIterator<(GroupId, V)> for GroupMap<V> {
    fn from_iter<I: IntoIterator<Item = (GroupId, V)>>(entries: I) -> Self {
        let mut map = Self::default();
        entries.into_iter().for_each(|(id, value)| map.insert(id, value));
        map
    }
}

/// A set of groups, in the order of their ids.
#[derive(Debug, Default)]
pub struct GroupSet(GroupMap<()>);

impl GroupSet {
    pub const fn len(&self) -> usize {
        self.0.len()
    }

    pub fn insert(&mut self, id: GroupId) {
        self.0.get_or_insert_with(id, || ());
    }

    pub fn remove(&mut self, id: &GroupId) {
        self.0.remove(id);
    }

    pub fn contains(&self, id: &GroupId) -> bool {
        self.0.contains_key(id)
    }

    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = &GroupId> {
        self.0.keys()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::testing::Random;

    #[test]
    fn it_matches_an_ordered_map() {
        let (mut map, mut model, mut random) = (GroupMap::default(), BTreeMap::new(), Random::new(1));
        let ids = [0, 1, 255, 256, 257, 65_535, 65_536, 3 << 16 | 7, u32::MAX].map(GroupId);
        for step in 0..2000_u32 {
            let id = *random.pick(&ids).unwrap();
            match random.below(7) {
                0..3 => assert_eq!(map.get_or_insert_with(id, || step), model.entry(id).or_insert(step)),
                3..6 => assert_eq!(map.remove(&id), model.remove(&id)),
                _ => {
                    let odd: Vec<_> = model.extract_if(.., |_, value| *value % 2 == 1).collect();
                    assert_eq!(map.extract_if(|_, value| *value % 2 == 1), odd);
                }
            }
            assert_eq!((map.get(&id), map.len()), (model.get(&id), model.len()));
            assert!(map.iter().eq(model.iter()));
            assert!(map.chunks.iter().all(|chunk| chunk.present != [0; WORDS]));
        }
    }
}
