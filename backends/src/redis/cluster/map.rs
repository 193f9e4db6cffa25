//! The map from hash slots to the primaries that serve them.

use std::collections::HashMap;

use redis::Value;

use crate::redis::slot::SLOTS;

/// Inclusive ranges of hash slots, each with the address of the primary that serves it.
pub(super) type Ranges = Vec<((u16, u16), String)>;

/// Maps each hash slot to the node that serves it.
pub(super) struct Map<T> {
    /// For each slot, the index of its owner in `indexed_nodes`, if known.
    owners: Vec<Option<u16>>,
    /// A node that has lost all its slots stays here until the map is replaced.
    numbered: Vec<T>,
    nodes: HashMap<String, T>,
}

impl<T> Default for Map<T> {
    fn default() -> Self {
        Self {
            owners: Vec::new(),
            numbered: Vec::new(),
            nodes: HashMap::new(),
        }
    }
}

impl<T: Clone> Map<T> {
    /// Builds a map from a `CLUSTER SLOTS` response. `nodes` should contain every address in
    /// `ranges`.
    pub(super) fn new(ranges: &Ranges, nodes: HashMap<String, T>) -> Self {
        let mut map = Self {
            owners: vec![None; SLOTS.into()],
            numbered: Vec::new(),
            nodes,
        };

        for ((from, to), address) in ranges {
            let Some(node) = map.nodes.get(address) else {
                continue;
            };

            let number = u16::try_from(map.numbered.len()).ok();
            map.numbered.push(node.clone());
            for slot in *from..=*to {
                map.owners[usize::from(slot)] = number;
            }
        }

        map
    }

    /// Returns the nodes by address.
    pub(super) const fn nodes(&self) -> &HashMap<String, T> {
        &self.nodes
    }

    /// Returns the node that serves a slot, if it is known.
    pub(super) fn owner(&self, slot: u16) -> Option<T> {
        let number = (*self.owners.get(usize::from(slot))?)?;
        self.numbered.get(usize::from(number)).cloned()
    }

    /// Assigns one slot to another node.
    pub(super) fn assign(&mut self, slot: u16, address: &str, node: T) {
        if self.owners.is_empty() {
            self.owners = vec![None; SLOTS.into()];
        }

        let number = u16::try_from(self.numbered.len()).ok();
        // If the index overflows, the slot has no owner, and the next call refreshes the whole map.
        self.owners[usize::from(slot)] = number;
        self.numbered.push(node.clone());
        self.nodes.insert(address.to_owned(), node);
    }
}

/// Parses the response to `CLUSTER SLOTS`. A node that does not know its own address reports no
/// host, so the host of `queried_address` is used instead.
pub(super) fn read(answer: &Value, asked: &str) -> Option<Ranges> {
    let Value::Array(ranges) = answer else {
        return None;
    };
    ranges
        .iter()
        .map(|range| read_range(range, asked))
        .collect()
}

fn read_range(range: &Value, asked: &str) -> Option<((u16, u16), String)> {
    let Value::Array(range) = range else {
        return None;
    };
    let [Value::Int(from), Value::Int(to), Value::Array(primary), ..] = &range[..] else {
        return None;
    };
    let [host, Value::Int(port), ..] = &primary[..] else {
        return None;
    };

    let from = u16::try_from(*from).ok()?;
    let to = u16::try_from(*to).ok()?;
    let host = match host {
        Value::BulkString(host) => std::str::from_utf8(host).ok()?,
        Value::Nil => "",
        _ => return None,
    };
    let host = match host {
        "" | "?" => asked.rsplit_once(':')?.0.to_owned(),
        host if host.contains(':') => format!("[{host}]"),
        host => host.to_owned(),
    };

    (from <= to && to < SLOTS).then(|| ((from, to), format!("{host}:{port}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(text: &str) -> Value {
        Value::BulkString(text.as_bytes().to_vec())
    }

    fn range(from: i64, to: i64, host: Value, port: i64) -> Value {
        let primary = Value::Array(vec![host, Value::Int(port), text("id")]);
        Value::Array(vec![Value::Int(from), Value::Int(to), primary])
    }

    #[test]
    fn the_map_is_read_and_changed() {
        let answer = Value::Array(vec![
            range(0, 99, text("10.0.0.1"), 6379),
            range(100, 16383, text("::1"), 6380),
        ]);
        let ranges = read(&answer, "seed:1").unwrap();
        let nodes = ranges
            .iter()
            .map(|(_, address)| (address.clone(), address.clone()));
        let mut map = Map::new(&ranges, nodes.collect());

        assert_eq!(map.owner(99).unwrap(), "10.0.0.1:6379");
        assert_eq!(map.owner(100).unwrap(), "[::1]:6380");

        map.assign(99, "new:1", "new:1".to_owned());
        assert_eq!(map.owner(99).unwrap(), "new:1");
        assert_eq!(map.owner(98).unwrap(), "10.0.0.1:6379");
        assert_eq!(map.nodes().len(), 3);

        assert_eq!(Map::<String>::default().owner(5), None);
    }

    #[test]
    fn a_node_without_an_address_is_the_one_that_was_asked() {
        for unknown in [text(""), text("?"), Value::Nil] {
            let answer = Value::Array(vec![range(0, 16383, unknown, 7000)]);
            assert_eq!(read(&answer, "seed:1").unwrap()[0].1, "seed:7000");
        }

        let beyond = Value::Array(vec![range(0, 16384, text("a"), 1)]);
        assert_eq!(read(&beyond, "seed:1"), None);
    }
}
