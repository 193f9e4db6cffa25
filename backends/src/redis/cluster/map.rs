//! Who serves which slot.

use std::collections::HashMap;

use redis::Value;

use crate::redis::slot::SLOTS;

/// Slots from and to, both included, and the address of the primary that serves them.
pub(super) type Ranges = Vec<((u16, u16), String)>;

/// Who serves which slot.
pub(super) struct Map<T> {
    /// For each slot the number of its owner, or none.
    owners: Vec<Option<u16>>,
    /// The owners by number. One that lost all of its slots stays until the next map.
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
    /// A map from what a node answered. `nodes` has each address of it.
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

    /// The nodes by their addresses.
    pub(super) const fn nodes(&self) -> &HashMap<String, T> {
        &self.nodes
    }

    /// The node that serves a slot.
    pub(super) fn owner(&self, slot: u16) -> Option<T> {
        let number = (*self.owners.get(usize::from(slot))?)?;
        self.numbered.get(usize::from(number)).cloned()
    }

    /// Gives one slot to another node.
    pub(super) fn assign(&mut self, slot: u16, address: &str, node: T) {
        if self.owners.is_empty() {
            self.owners = vec![None; SLOTS.into()];
        }
        let number = u16::try_from(self.numbered.len()).ok();
        // At the end of the numbers the slot has no owner, and the next call asks for the whole map.
        self.owners[usize::from(slot)] = number;
        self.numbered.push(node.clone());
        self.nodes.insert(address.to_owned(), node);
    }
}

/// Reads the answer of `CLUSTER SLOTS` from the node at `asked`. A node that does not know its own address gives none.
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
    let slots = (u16::try_from(*from).ok()?, u16::try_from(*to).ok()?);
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
    (slots.0 <= slots.1 && slots.1 < SLOTS).then(|| (slots, format!("{host}:{port}")))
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
