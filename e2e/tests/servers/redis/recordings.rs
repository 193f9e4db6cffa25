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
        self.backend()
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
    use std::time::Duration;

    use pawl_e2e::harness::AcquireRequestExt as _;
    use pawl_lock::backend::BusyReason;

    use super::{
        super::fixture::{RECOVERY_KEY, attempt},
        *,
    };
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

    /// The record has noted a ttl of one minute, and the backend's policy has a shorter one.
    #[tokio::test]
    async fn a_released_recovery_record_keeps_its_epoch_and_sets_the_pause_of_a_restart() {
        let recordings = Recording::read_all::<RedisServer>();
        let recordings =
            Vec::from_iter(recordings.filter(|it| it.values.contains_key(RECOVERY_KEY)));
        assert!(!recordings.is_empty());

        for recording in recordings {
            let clock = ShiftedClock::new();
            clock.set_offset(recording.clock_offset_secs());
            let server = RedisServer::start(RedisOptions {
                is_new: true,
                environment: clock.environment(),
                ..RedisOptions::default()
            });
            let short_attempt = || attempt().with_ttl(Duration::from_secs(10));

            server.load(&recording.values).await;
            let busy = server.open_backend().expect_busy(&short_attempt()).await;
            assert_eq!(busy.reason, BusyReason::Recovering);
            assert!(busy.retry_in > Some(Duration::from_secs(30)), "{busy:?}");

            // With this server's run_id, which the backend has just stored, there was no restart.
            let stored = || server.run::<String>(&["GET", RECOVERY_KEY]);
            let field = |record: &str, index| record.split(' ').nth(index).unwrap().to_owned();
            let (epoch, run_id) = (1, 3);
            let recorded = recording.values[RECOVERY_KEY]["string"].as_str().unwrap();
            let adopted = recorded.replace(&field(recorded, run_id), &field(&stored(), run_id));
            let _: String = server.run(&["SET", RECOVERY_KEY, &adopted]);

            server.open_backend().expect_granted(&short_attempt()).await;
            assert_eq!(field(&stored(), epoch), field(recorded, epoch));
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
