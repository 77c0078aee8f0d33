//! Checks the fragments on the devices of an idle cluster, with arithmetic of its own.
//!
//! Checked invariants
//! - Each stub has all its fragments. Their parity is right, and their data has the stub's checksum.
//! - Each fragment lies at the present keeper of its position, and has the present version of its unit.

use std::collections::BTreeMap;

use xsan_formats::cold::{FragmentGroup, Stub};
use xsan_formats::ids::NodeId;
use xsan_formats::map::{ClusterMap, Group};
use xsan_formats::units::{PAGE_SIZE, PageRange};

use super::StoreContent;
use super::holdings::Name;

/// The bytes of the fragments in one store, by the number of their [`FragmentGroup`].
pub type Fragments = BTreeMap<(xsan_formats::ids::GroupId, Name), Vec<u8>>;

/// The product in GF(2^8) with the polynomial 0x11d.
fn multiply(a: u8, b: u8) -> u8 {
    (0..8).rev().fold(0, |sum: u8, bit| (sum << 1) ^ ((sum >> 7) * 0x1d) ^ ((b >> bit & 1) * a))
}

/// The parity fragment at `position`. The Cauchy matrix has 1 / (row xor column).
fn parity(data: &[&[u8]], position: u8) -> Vec<u8> {
    if let [copy] = data {
        return copy.to_vec();
    }
    let mut sum = vec![0; data[0].len()];
    for (column, bytes) in (0..).zip(data) {
        let factor = (1..=u8::MAX).find(|x| multiply(*x, position ^ column) == 1).expect("it is a field");
        let products: [u8; 256] = std::array::from_fn(|byte| multiply(factor, byte as u8));
        sum.iter_mut().zip(*bytes).for_each(|(sum, byte)| *sum ^= products[usize::from(*byte)]);
    }
    sum
}

/// The CRC32C of the CRC32Cs of the pages.
fn checksum(unit: &[u8]) -> u32 {
    let table: [u32; 256] =
        std::array::from_fn(|byte| (0..8).fold(byte as u32, |crc, _| (crc >> 1) ^ ((crc & 1) * 0x82f6_3b78)));
    let crc = |bytes: &[u8]| {
        !bytes.iter().fold(!0, |crc: u32, byte| (crc >> 8) ^ table[usize::from(crc as u8 ^ byte)])
    };
    crc(&Vec::from_iter(unit.chunks(PAGE_SIZE).flat_map(|page| crc(page).to_le_bytes())))
}

/// Returns the bytes of a cold unit.
fn join(
    map: &ClusterMap,
    group: &Group,
    (name, stub): (Name, Stub),
    fragments: &BTreeMap<NodeId, Fragments>,
) -> Result<Vec<u8>, String> {
    let code = map.pools[&group.id.pool()].code.ok_or("its pool has no code")?;
    let fragment = |position| {
        let keeper = group.keepers.iter().find(|keeper| keeper.position == position && !keeper.is_incoming);
        let id = FragmentGroup::new(group.id, code, position).id();
        let found = keeper.and_then(|keeper| fragments.get(&keeper.node)?.get(&(id, name)));
        found.map(Vec::as_slice).ok_or(format!("fragment {position} is missing at {keeper:?}"))
    };
    let data: Vec<&[u8]> = (0..code.data).map(fragment).collect::<Result<_, _>>()?;
    for position in code.data..code.width() {
        if fragment(position)? != parity(&data, position) {
            return Err(format!("parity fragment {position} is wrong"));
        }
    }
    let unit = data.concat();
    if checksum(&unit) == stub.checksum { Ok(unit) } else { Err("the stub has another checksum".to_owned()) }
}

/// Checks the stubs of each group's first member, and adds their pages to its content.
pub fn read_stubs(
    map: &ClusterMap,
    contents: &mut BTreeMap<NodeId, StoreContent>,
    fragments: &BTreeMap<NodeId, Fragments>,
) -> Result<(), String> {
    for group in map.groups.values() {
        let first = group.acting().find(|member| contents.contains_key(&member.node));
        let blocks = first.and_then(|member| contents.get_mut(&member.node)?.get_mut(&group.id));
        for (key, content) in blocks.into_iter().flatten() {
            for (&unit, &stub) in &content.stubs {
                let bytes = join(map, group, ((*key, unit, stub.version.untagged()), stub), fragments)
                    .map_err(|violation| format!("cold unit {unit} of block {key}: {violation}"))?;
                let pages =
                    (0..).zip(bytes.chunks(PAGE_SIZE)).filter(|(page, _)| stub.present() >> page & 1 == 1);
                let first = PageRange::of_unit(unit).first;
                content.pages.extend(pages.map(|(page, bytes)| (first + page, bytes.to_vec())));
            }
        }
    }
    Ok(())
}

/// Checks that no store has a fragment without a use. A hot unit may still become a stub with its present version.
pub fn check_orphans(
    map: &ClusterMap,
    contents: &BTreeMap<NodeId, StoreContent>,
    fragments: &BTreeMap<NodeId, Fragments>,
) -> Result<(), String> {
    for (node, held) in fragments {
        for (id, (key, unit, version)) in held.keys() {
            let FragmentGroup { group, position, .. } =
                FragmentGroup::of(*id).ok_or("no group of fragments")?;
            let keeps =
                |of: &&Group| of.keepers.iter().any(|one| (one.node, one.position) == (*node, position));
            let mut members = map.groups.get(&group).filter(keeps).into_iter().flat_map(Group::acting);
            let block = members.find_map(|member| contents.get(&member.node)?.get(&group)?.get(key));
            if block.is_none_or(|block| block.versions[usize::from(*unit)].untagged() != *version) {
                return Err(format!(
                    "node {node} keeps an orphan: fragment {position} of group {group}, block {key}, \
                     unit {unit}, version {version}"
                ));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parity_uses_the_cauchy_matrix() {
        let data: [&[u8]; 4] = [&[1, 0, 0, 0, 4], &[0, 1, 0, 0, 5], &[0, 0, 1, 0, 0], &[0, 0, 0, 1, 0]];
        assert_eq!(parity(&data, 4), [0x47, 0xa7, 0x7a, 0xba, 0]);
        assert_eq!(parity(&data, 5)[..4], [0xa7, 0x47, 0xba, 0x7a]);
    }
}
