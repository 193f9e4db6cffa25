//! The map from hash slots to the primaries that serve them.

use std::{
    collections::HashMap,
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
};

use crate::redis::hash_slot::SLOT_COUNT;

/// Inclusive ranges of hash slots, each with the address of the primary that serves it.
pub(super) type SlotRanges = Vec<((u16, u16), String)>;

/// Maps each hash slot to the node that serves it. `T` is the handle of a node.
pub(super) struct HashSlotMap<T> {
    /// For each slot, the index of its owner in `indexed_nodes`, if known.
    owners: Vec<Option<u16>>,
    /// The nodes that `owners` refers to. A node may appear more than once, and stays here until
    /// the map is replaced, even if it has lost all its slots.
    indexed_nodes: Vec<T>,
    /// The nodes by address.
    nodes: HashMap<String, T>,
    /// The ranges whose primary has no node, because its address is unusable.
    unreachable: SlotRanges,
    /// A hash of the ranges and the reassignments that the map was built from.
    fingerprint: u64,
}

fn hash(value: impl std::hash::Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(value)
}

impl<T> Default for HashSlotMap<T> {
    fn default() -> Self {
        Self {
            owners: Vec::new(),
            indexed_nodes: Vec::new(),
            nodes: HashMap::new(),
            unreachable: Vec::new(),
            fingerprint: 0,
        }
    }
}

impl<T: Clone> HashSlotMap<T> {
    /// Builds a map from a `CLUSTER SLOTS` response. `nodes` should contain every usable address in
    /// `ranges`.
    pub(super) fn new(ranges: &SlotRanges, nodes: HashMap<String, T>) -> Self {
        // Nodes may list the same ranges in different orders.
        let mut sorted: Vec<_> = ranges.iter().collect();
        sorted.sort();

        let mut map = Self {
            fingerprint: hash(sorted),
            owners: vec![None; SLOT_COUNT.into()],
            indexed_nodes: Vec::new(),
            nodes,
            unreachable: Vec::new(),
        };

        for ((from, to), address) in ranges {
            let Some(node) = map.nodes.get(address) else {
                map.unreachable.push(((*from, *to), address.clone()));
                continue;
            };

            let index = u16::try_from(map.indexed_nodes.len()).ok();
            map.indexed_nodes.push(node.clone());
            for slot in *from..=*to {
                map.owners[usize::from(slot)] = index;
            }
        }

        map
    }

    /// Returns the nodes by address.
    pub(super) const fn nodes(&self) -> &HashMap<String, T> {
        &self.nodes
    }

    /// Returns a number that changes when a slot gets another owner.
    pub(super) const fn fingerprint(&self) -> u64 {
        self.fingerprint
    }

    /// Returns the node that serves a slot, if it is known.
    pub(super) fn owner(&self, slot: u16) -> Option<T> {
        let index = (*self.owners.get(usize::from(slot))?)?;
        self.indexed_nodes.get(usize::from(index)).cloned()
    }

    /// Returns the ranges of the primaries that have no node.
    pub(super) const fn unreachable(&self) -> &SlotRanges {
        &self.unreachable
    }

    /// Assigns one slot to another node.
    pub(super) fn assign(&mut self, slot: u16, address: &str, node: T) {
        if self.owners.is_empty() {
            self.owners = vec![None; SLOT_COUNT.into()];
        }

        let index = u16::try_from(self.indexed_nodes.len()).ok();
        // If the index overflows, the slot has no owner, and the next call refreshes the whole map.
        self.owners[usize::from(slot)] = index;
        self.indexed_nodes.push(node.clone());
        self.nodes.insert(address.to_owned(), node);
        self.fingerprint = hash((self.fingerprint, slot, address));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn map_is_built_and_a_slot_is_reassigned() {
        let ranges = vec![
            ((0, 99), "10.0.0.1:6379".to_owned()),
            ((100, 16383), "[::1]:6380".to_owned()),
        ];
        let nodes = ranges
            .iter()
            .map(|(_, address)| (address.clone(), address.clone()));
        let mut map = HashSlotMap::new(&ranges, nodes.collect());

        assert_eq!(map.owner(99).unwrap(), "10.0.0.1:6379");
        assert_eq!(map.owner(100).unwrap(), "[::1]:6380");

        map.assign(99, "new:1", "new:1".to_owned());
        assert_eq!(map.owner(99).unwrap(), "new:1");
        assert_eq!(map.owner(98).unwrap(), "10.0.0.1:6379");
        assert_eq!(map.nodes().len(), 3);

        assert_eq!(HashSlotMap::<String>::default().owner(5), None);
    }
}
