//! Records and opens what a released version has stored. A Cluster stores the same values, except
//! for the floors.

use pawl_e2e::{
    harness::BackendHandle,
    server::{
        clock::ShiftedClock,
        redis::{RedisOptions, RedisServer},
    },
};
use serde_json::{Value, json};

use super::fixture::open_backend_at;
use crate::scenarios::recordings::{RawValues, RecordedServer, Recording};

impl RecordedServer for RedisServer {
    const NAME: &str = "redis";
    const POLICY: (&str, &str) = ("faults", "redis");

    fn backend_spec(&self) -> Value {
        json!({"redis": {"url": self.url()}})
    }

    fn open_backend(&self) -> BackendHandle {
        open_backend_at(self.url())
    }

    async fn dump(&self) -> RawValues {
        let dump_key = |name: String| {
            let mut value = match self.run::<String>(&["TYPE", &name]).as_str() {
                "string" => json!({"string": self.run::<String>(&["GET", &name])}),
                "zset" => {
                    let members: Vec<(String, String)> =
                        self.run(&["ZRANGE", &name, "0", "-1", "WITHSCORES"]);
                    json!({"zset": Value::from_iter(members)})
                }
                other => panic!("{name} has the unexpected type {other}"),
            };

            if let expiry @ 0.. = self.run::<i64>(&["PEXPIRETIME", &name]) {
                value["expiresAtMs"] = expiry.into();
            }
            (name, value)
        };

        let names: Vec<String> = self.run(&["KEYS", "*"]);
        names.into_iter().map(dump_key).collect()
    }

    async fn load(&self, values: &RawValues) {
        for (name, value) in values {
            let _: i64 = self.run(&["DEL", name]);
            if let Some(text) = value["string"].as_str() {
                let _: String = self.run(&["SET", name, text]);
            }
            for (member, score) in value["zset"].as_object().into_iter().flatten() {
                let _: i64 = self.run(&["ZADD", name, score.as_str().unwrap(), member]);
            }
            if let Some(expiry) = value.get("expiresAtMs") {
                let _: i64 = self.run(&["PEXPIREAT", name, &expiry.to_string()]);
            }
        }
    }
}

/// Starts servers whose clock shows the time of a recording.
pub(crate) fn start_servers_for<const N: usize>(
    recording: &Recording,
) -> ([RedisServer; N], ShiftedClock) {
    let clock = ShiftedClock::new();
    clock.set_offset(recording.clock_offset_secs());
    let options = RedisOptions {
        environment: clock.environment(),
        ..RedisOptions::default()
    };

    ([(); N].map(|()| RedisServer::start(options.clone())), clock)
}

mod essential {
    use super::*;
    use crate::scenarios::recordings::{RELEASED_KEY, assert_opens_whole};

    #[tokio::test]
    async fn what_a_release_has_stored_opens_whole() {
        for mut recording in Recording::read_all::<RedisServer>() {
            let ([server], _clock) = start_servers_for::<1>(&recording);

            // This head has expired, so that only the floors remember its token.
            let head = format!("pawl:{{{}|{RELEASED_KEY}}}", RedisServer::scope());
            recording.values.remove(&head).unwrap();

            assert_opens_whole(&server, &recording).await;
        }
    }
}

mod recorder {
    use super::{super::fixture::start_server, RedisServer};
    use crate::scenarios::recordings::recorder::record;

    #[tokio::test]
    #[ignore = "writes the samples of the version in PAWL_OTHER_CHECKOUT"]
    async fn record_the_other_version() {
        record(&start_server(&[])).await.save::<RedisServer>();
    }
}
