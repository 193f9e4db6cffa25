//! What one Sentinel says about the primary.

use std::{collections::HashMap, net::IpAddr, time::Duration};

use redis::Value;

use crate::redis::connection::ServerAddress;

/// One Sentinel's response to a look-up.
#[derive(Clone, Debug)]
pub(super) struct PrimaryReport {
    /// The Sentinel's index in the policy's list.
    pub(super) sentinel: usize,
    pub(super) address: ServerAddress,
    pub(super) epoch: u64,
    /// The id of the server's process. Empty if the Sentinel does not know it yet.
    pub(super) run_id: String,
    /// How long the primary must be silent before this Sentinel agrees to replace it.
    pub(super) down_after: Duration,
    /// How many Sentinels it knows, including itself.
    pub(super) known_sentinels: usize,
}

impl PrimaryReport {
    /// Parses the responses to `SENTINEL MASTER`, which is either a map or a flat list of names and
    /// values, and to `SENTINEL GET-MASTER-ADDR-BY-NAME`.
    pub(super) fn parse(sentinel: usize, responses: &[Value]) -> Option<Self> {
        let [state, address] = responses.first_chunk()?;
        let fields: HashMap<String, String> = redis::from_redis_value_ref(state).ok()?;
        let (host, port): (String, u16) = redis::from_redis_value_ref(address).ok()?;
        let field = |name: &str| fields.get(name).map_or("", String::as_str);

        // While it leads a failover, a Sentinel still describes the former primary.
        let describes_address = field("ip") == host && field("port").parse() == Ok(port);
        let run_id = if describes_address {
            field("runid")
        } else {
            ""
        };

        let down_after = field("down-after-milliseconds").parse();
        let other_sentinels: usize = field("num-other-sentinels").parse().unwrap_or(0);
        Some(Self {
            sentinel,
            address: ServerAddress::Tcp { host, port },
            epoch: field("config-epoch").parse().ok()?,
            run_id: run_id.to_owned(),
            down_after: down_after.map_or(Duration::MAX, Duration::from_millis),
            known_sentinels: other_sentinels.saturating_add(1),
        })
    }

    /// Returns whether the primary is the server with this name or, unless it is empty, this id.
    pub(super) fn names(&self, server_name: &str, run_id: &str) -> bool {
        self.address.name() == server_name || (!run_id.is_empty() && self.run_id == run_id)
    }

    /// Returns whether the address leads to the host of whoever dials it.
    pub(super) fn is_loopback(&self) -> bool {
        let ServerAddress::Tcp { host, .. } = &self.address else {
            return true;
        };
        let ip = host.parse().map(|ip: IpAddr| ip.to_canonical());
        host.eq_ignore_ascii_case("localhost")
            || ip.is_ok_and(|ip| ip.is_loopback() || ip.is_unspecified())
    }

    /// Returns whether both reports name the same server, whatever their epochs.
    pub(super) fn agrees_with(&self, other: &Self) -> bool {
        self.names(&other.address.name(), &other.run_id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STATE: [(&str, &str); 6] = [
        ("ip", "::1"),
        ("port", "6379"),
        ("runid", "abc"),
        ("config-epoch", "2"),
        ("down-after-milliseconds", "1500"),
        ("num-other-sentinels", "2"),
    ];

    fn text(text: &str) -> Value {
        Value::BulkString(text.as_bytes().to_vec())
    }

    fn parse(state: Value, host: &str, port: &str) -> Option<PrimaryReport> {
        PrimaryReport::parse(0, &[state, Value::Array(vec![text(host), text(port)])])
    }

    fn state_as_map() -> Value {
        Value::Map(STATE.map(|(name, value)| (text(name), text(value))).into())
    }

    #[test]
    fn response_is_parsed_as_a_map_or_a_list() {
        let list = STATE
            .iter()
            .flat_map(|(name, value)| [text(name), text(value)]);

        for state in [state_as_map(), Value::Array(list.collect())] {
            let report = parse(state, "::1", "6379").unwrap();
            assert_eq!((&*report.address.name(), report.epoch), ("[::1]:6379", 2));
            assert_eq!((&*report.run_id, report.known_sentinels), ("abc", 3));
            assert_eq!(report.down_after, Duration::from_millis(1_500));
        }

        let without_epoch = Value::Array(vec![text("ip"), text("host")]);
        assert!(parse(without_epoch, "host", "6379").is_none());
    }

    #[test]
    fn a_new_primary_does_not_get_the_id_of_the_former_one() {
        for (host, port) in [("::2", "6379"), ("::1", "6380")] {
            let report = parse(state_as_map(), host, port).unwrap();
            assert!(!report.names("[::1]:6379", "abc"), "{report:?}");
        }
    }
}
