//! Records and opens what a released version has stored.

use std::sync::Arc;

use pawl_backends::redlock::{RedlockBackend, RedlockConfig};
use pawl_e2e::{
    harness::{BackendHandle, LONG_TTL, TIMEOUT, ttl},
    server::{redis::RedisServer, redlock::RedisNodes},
};
use pawl_kit::clock::Clock;
use pawl_lock::lease::QueueOrder;
use serde_json::Value;

use crate::scenarios::recordings::{RawValues, RecordedServer};

/// The names of the values are those of the Redis keys, after the node's number and a space.
struct Nodes {
    servers: [RedisServer; 3],
    /// The clock from which the backend proposes its tokens.
    clock: Clock,
}

impl RecordedServer for Nodes {
    const NAME: &str = "redlock";
    const ORDER: QueueOrder = QueueOrder::Any;

    fn backend_spec(&self) -> Value {
        let mut backend = RedisNodes::backend_of(&self.servers);
        backend["redlock"]["nodeTimeout"] = "5s".into();
        backend
    }

    fn open_backend(&self) -> BackendHandle {
        let config = RedlockConfig {
            node_timeout: Some(TIMEOUT / 4),
            max_ttl: ttl(LONG_TTL),
            ..RedlockConfig::new(self.servers.iter().map(RedisServer::url))
        };
        let backend =
            RedlockBackend::new(config, Self::scope(), rand::random(), self.clock.clone());
        BackendHandle::spawn(Arc::new(backend.unwrap()))
    }

    async fn dump(&self) -> RawValues {
        let mut values = RawValues::new();
        for (number, node) in self.servers.iter().enumerate() {
            for (name, value) in node.dump().await {
                values.insert(format!("{number} {name}"), value);
            }
        }
        values
    }

    async fn load(&self, values: &RawValues) {
        for (name, value) in values {
            let (number, name) = name.split_once(' ').unwrap();
            let node = &self.servers[number.parse::<usize>().unwrap()];
            node.load(&[(name.to_owned(), value.clone())].into()).await;
        }
    }
}

mod essential {
    use super::*;
    use crate::{
        redis::recordings::start_servers_for,
        scenarios::{
            clocks::skewed_clock,
            recordings::{Recording, assert_opens_whole},
        },
    };

    #[tokio::test]
    async fn what_a_release_has_stored_opens_whole() {
        for recording in Recording::read_all::<Nodes>() {
            let (servers, _clock) = start_servers_for::<3>(&recording);
            let clock = skewed_clock(recording.clock_offset_secs());

            assert_opens_whole(&Nodes { servers, clock }, &recording).await;
        }
    }
}

mod recorder {
    use super::{super::fixture::start_old_nodes, Clock, Nodes};
    use crate::scenarios::recordings::recorder::record;

    #[tokio::test]
    #[ignore = "writes the samples of the version in PAWL_OTHER_CHECKOUT"]
    async fn record_the_other_version() {
        let servers = start_old_nodes();
        let clock = Clock::system();
        record(&Nodes { servers, clock }).await.save::<Nodes>();
    }
}
