//! The shards that a node lists in `CLUSTER SLOTS`, and which of them it serves itself.
//!
//! A node learns of the other nodes' new addresses, but not of its own. After a restart at another
//! IP address, as in a new pod, it goes on naming the old one. `CLUSTER MYID` would identify it,
//! but needs another permission.

use futures::future::try_join_all;
use pawl_lock::BackendError;
use redis::Value;

use super::errors::{ClusterRedirect, explain_slots_error, parse_redirect};
use crate::redis::{
    calls::ScriptClient,
    connection::RedisConnection,
    hash_slot::{self, SLOT_COUNT},
    reply,
};

/// How many names of recovery records there are. That is enough to have several in each hash slot.
const RECORD_COUNT: u32 = 1 << 18;

/// A primary with its hash slots and its replicas.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct Shard {
    pub(super) primary: ListedNode,
    pub(super) replicas: Vec<ListedNode>,
    /// Inclusive ranges.
    pub(super) slots: Vec<(u16, u16)>,
}

/// A node, as another one or it itself describes it.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct ListedNode {
    /// The id, which outlasts a restart. `None` if a proxy leaves it out.
    pub(super) id: Option<Vec<u8>>,
    /// The address, as `host:port`.
    pub(super) address: String,
}

impl Shard {
    /// Returns the numbers of the recovery records in this shard's hash slots, lowest first.
    ///
    /// The fewer slots it has, the longer the search for each number blocks the event loop.
    pub(super) fn record_numbers<'a>(
        &self,
        scripts: &'a ScriptClient,
    ) -> impl Iterator<Item = u32> + Clone + use<'a> {
        let slots = self.slots.clone();
        (0..RECORD_COUNT).filter(move |number| {
            let slot = hash_slot::for_key(&scripts.recovery_record(*number));
            slots.iter().any(|(from, to)| (*from..=*to).contains(&slot))
        })
    }

    /// Tests whether the node at `address` is this shard's primary, by reading one of its records.
    async fn is_served_by(
        &self,
        connection: &RedisConnection,
        address: &str,
        scripts: &ScriptClient,
    ) -> Result<bool, BackendError> {
        let Some(number) = self.record_numbers(scripts).next() else {
            return Ok(false);
        };

        let record = scripts.recovery_record(number);
        let Err(error) = connection.call(redis::cmd("GET").arg(record)).await else {
            return Ok(true);
        };
        match parse_redirect(&error, address) {
            Some(ClusterRedirect::Moved(_)) => Ok(false),
            Some(ClusterRedirect::Migrating) => Ok(true),
            None => Err(error),
        }
    }
}

/// Sends `CLUSTER SLOTS` to the node at `address`.
pub(super) async fn list_shards(
    connection: &RedisConnection,
    address: &str,
) -> Result<Vec<Shard>, BackendError> {
    let response = connection.call(redis::cmd("CLUSTER").arg("SLOTS")).await;
    let response = response.map_err(|error| explain_slots_error(error, address))?;
    parse_shards(&response, address).ok_or_else(reply::unexpected_reply)
}

/// Returns the index of the shard whose primary is the node at `address`, which has listed
/// `shards`. That takes a round trip only if the address does not show it.
pub(super) async fn find_own_shard(
    shards: &[Shard],
    connection: &RedisConnection,
    address: &str,
    scripts: &ScriptClient,
) -> Result<Option<usize>, BackendError> {
    let by_address = only_match(shards.iter().map(|shard| shard.primary.address == address));
    if by_address.is_some() {
        return Ok(by_address);
    }

    let mut probes = Vec::new();
    for shard in shards {
        probes.push(shard.is_served_by(connection, address, scripts));
    }
    Ok(only_match(try_join_all(probes).await?))
}

/// Returns the index of the true element, unless there are none or several.
fn only_match(matches: impl IntoIterator<Item = bool>) -> Option<usize> {
    let mut found = matches.into_iter().enumerate().filter(|(_, it)| *it);
    let (index, _) = found.next()?;
    found.next().is_none().then_some(index)
}

/// Parses the response to `CLUSTER SLOTS` from the node at `queried_address`.
fn parse_shards(response: &Value, queried_address: &str) -> Option<Vec<Shard>> {
    let mut shards: Vec<Shard> = Vec::new();
    for range in response.as_sequence()? {
        let [Value::Int(from), Value::Int(to), primary, replicas @ ..] = range.as_sequence()?
        else {
            return None;
        };

        let slots = (u16::try_from(*from).ok()?, u16::try_from(*to).ok()?);
        if from > to || slots.1 >= SLOT_COUNT {
            return None;
        }

        let parse = |node| parse_node(node, queried_address);
        let primary = parse(primary)?;
        match shards.iter_mut().find(|shard| shard.primary == primary) {
            Some(shard) => shard.slots.push(slots),
            None => shards.push(Shard {
                primary,
                replicas: replicas.iter().filter_map(parse).collect(),
                slots: vec![slots],
            }),
        }
    }
    Some(shards)
}

fn parse_node(node: &Value, queried_address: &str) -> Option<ListedNode> {
    let [host, Value::Int(port), rest @ ..] = node.as_sequence()? else {
        return None;
    };

    let host = match host {
        Value::BulkString(host) => std::str::from_utf8(host).ok()?,
        Value::Nil => "",
        _ => return None,
    };
    let id = match rest {
        [Value::BulkString(id), ..] => Some(id.clone()),
        _ => None,
    };

    let address = node_address(host, u16::try_from(*port).ok()?, queried_address)?;
    Some(ListedNode { id, address })
}

/// Returns the `host:port` of a node that the node at `queried_address` has named.
///
/// Redis writes an IPv6 address without brackets. An empty host means that the client is to keep
/// the host that it has used. The host `?` does not: see [`has_unknown_host`].
pub(super) fn node_address(host: &str, port: u16, queried_address: &str) -> Option<String> {
    Some(match host {
        "" => format!("{}:{port}", queried_address.rsplit_once(':')?.0),
        host if host.contains(':') => format!("[{host}]:{port}"),
        host => format!("{host}:{port}"),
    })
}

/// Returns whether an address leads nowhere, because the Cluster names its nodes by their host
/// names, and this node has none.
pub(super) fn has_unknown_host(address: &str) -> bool {
    address.starts_with("?:")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bulk_string(text: &str) -> Value {
        Value::BulkString(text.as_bytes().to_vec())
    }

    fn range(from: i64, to: i64, host: Value, id: &str) -> Value {
        let primary = Value::Array(vec![host, Value::Int(7000), bulk_string(id)]);
        Value::Array(vec![Value::Int(from), Value::Int(to), primary])
    }

    /// A node's outdated address may belong to another node by now.
    #[test]
    fn ranges_are_grouped_by_node_and_not_by_address() {
        let response = Value::Array(vec![
            range(0, 99, bulk_string("::1"), "a"),
            range(100, 199, bulk_string("::1"), "b"),
            range(200, 16383, bulk_string("::1"), "a"),
        ]);

        let shards = parse_shards(&response, "seed:1").unwrap();

        assert_eq!(shards.len(), 2);
        assert_eq!(shards[0].primary.address, "[::1]:7000");
        assert_eq!(shards[0].slots, [(0, 99), (200, 16383)]);
        assert_eq!(shards[1].slots, [(100, 199)]);
    }

    #[test]
    fn missing_host_defaults_to_the_queried_node() {
        for unknown in [bulk_string(""), Value::Nil] {
            let response = Value::Array(vec![range(0, 16383, unknown, "a")]);
            let shards = parse_shards(&response, "seed:1").unwrap();
            assert_eq!(shards[0].primary.address, "seed:7000");
        }

        let out_of_range = Value::Array(vec![range(0, 16384, bulk_string("host"), "a")]);
        assert_eq!(parse_shards(&out_of_range, "seed:1"), None);
    }
}
