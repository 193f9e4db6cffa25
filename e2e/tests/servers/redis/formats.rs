//! Tests with values that this version did not write, and with deleted Redis keys.

use pawl_backends::redis::RedisConfig;
use pawl_crds::conditions::reasons;
use pawl_e2e::{
    harness::{AcquireRequestExt as _, abandon_request, key, release_request, renew_request},
    server::redis::RedisServer,
};
use pawl_lock::{
    BackendError,
    backend::{AcquireRequest, CallOutcome, ErrorCategory, RenewResponse},
    lease::LockMode,
};

use super::fixture::{
    ENTRIES_KEY, FLOORS_KEY, HEAD_KEY, KEY, attempt, open_backend_at, open_without_pause,
    start_server,
};

fn shared_attempt() -> AcquireRequest {
    attempt().with_mode(LockMode::Shared)
}

/// Returns the value and the remaining ttl of each Redis key of the lock.
fn snapshot(server: &RedisServer) -> Vec<(Option<Vec<u8>>, i64)> {
    let dump = |name| (server.run(&["DUMP", name]), server.run(&["PTTL", name]));
    [HEAD_KEY, ENTRIES_KEY].map(dump).to_vec()
}

fn assert_unsupported_format(error: &BackendError) {
    assert_eq!(
        (error.category(), error.outcome(), error.reason()),
        (
            ErrorCategory::Config,
            CallOutcome::NotApplied,
            Some(reasons::VERSION_UNSUPPORTED)
        ),
        "{error}"
    );
    assert!(
        error.to_string().contains("upgrade this sidecar"),
        "{error}"
    );
}

#[tokio::test]
async fn an_unknown_format_is_refused_and_never_rewritten() {
    let server = start_server(&[]);
    let sidecar = open_without_pause(RedisConfig::new(server.url()));
    let hold = attempt();
    let granted = sidecar.expect_granted(&hold).await;

    let newer = server
        .run::<String>(&["GET", HEAD_KEY])
        .replace("pawl1", "pawl2");
    let replace_data = |command: &[&str]| {
        let _: String = server.run(&["FLUSHALL"]);
        let _: redis::Value = server.run(command);
        snapshot(&server)
    };

    for command in [
        &["SET", HEAD_KEY, &newer][..],
        &["SET", HEAD_KEY, "pawl2 7 -"],
        &["SET", HEAD_KEY, "pawl10 7 -"],
        &["SET", FLOORS_KEY, "pawl2"],
        &["SET", HEAD_KEY, "pawl1 7 - another field"],
        &["SET", HEAD_KEY, ""],
        &["HSET", HEAD_KEY, "token", "7"],
    ] {
        let before = replace_data(command);
        assert_unsupported_format(&sidecar.expect_error(&hold).await);
        let renewed = sidecar
            .backend
            .renew(&renew_request(&hold, granted.token))
            .await;
        assert_unsupported_format(&renewed.unwrap_err());
        assert_unsupported_format(
            &sidecar
                .backend
                .release(&release_request(&hold, granted.token))
                .await
                .unwrap_err(),
        );
        assert_unsupported_format(
            &sidecar
                .backend
                .abandon(&abandon_request(&hold))
                .await
                .unwrap_err(),
        );
        assert_unsupported_format(&sidecar.backend.inspect(&key(KEY)).await.unwrap_err());
        assert_eq!(snapshot(&server), before, "{command:?}");
    }

    for command in [
        &["ZADD", ENTRIES_KEY, "0", "pawl2"][..],
        &["SET", ENTRIES_KEY, "7"],
    ] {
        let before = replace_data(command);
        assert_unsupported_format(&sidecar.expect_error(&shared_attempt()).await);
        assert_unsupported_format(
            &sidecar
                .backend
                .abandon(&abandon_request(&hold))
                .await
                .unwrap_err(),
        );
        assert_eq!(snapshot(&server), before, "{command:?}");
    }
}

#[tokio::test]
async fn an_unreadable_occurrence_does_not_count_as_missing() {
    let server = start_server(&[]);
    let sidecar = open_backend_at(server.url());

    for occurrences in ["ab", "ab cd", "ab 4102444800000 cd"] {
        let mark = format!("pawl1 7 7\nowner\nmonday\n{occurrences}");
        let _: String = server.run(&["SET", &format!("{HEAD_KEY}:d"), &mark]);

        let read = sidecar.backend.read_mark(&key(KEY), None).await;
        assert_unsupported_format(&read.unwrap_err());
    }
}

/// Once the head is deleted, the key may be granted to anyone, so the remaining entries must never
/// count again.
#[tokio::test]
async fn shared_holds_are_lost_with_their_head() {
    let server = start_server(&[]);
    let sidecar = open_backend_at(server.url());
    let hold = shared_attempt();
    let granted = sidecar.expect_granted(&hold).await;

    let _: i64 = server.run(&["DEL", HEAD_KEY]);
    sidecar.expect_granted(&shared_attempt()).await;
    assert_eq!(
        sidecar.renew(&hold, granted.token).await,
        RenewResponse::NotOwner
    );
}

mod essential {
    use pawl_e2e::samples::{FLOOR, count_additions, read_and_rewrite_lock, read_samples};

    use super::*;

    #[tokio::test]
    async fn the_samples_are_understood_and_keep_their_additions() {
        for sample in read_samples("redis.json") {
            let server = start_server(&[]);
            for command in serde_json::from_str::<Vec<Vec<String>>>(&sample).unwrap() {
                let command: Vec<&str> = command.iter().map(String::as_str).collect();
                let _: redis::Value = server.run(&command);
            }
            let additions = || {
                let strings: Vec<String> =
                    server.run(&["MGET", HEAD_KEY, &format!("{HEAD_KEY}:d")]);
                let entries: Vec<String> = server.run(&["ZRANGE", ENTRIES_KEY, "0", "-1"]);
                count_additions(&[strings, entries].concat().concat())
            };
            let before = additions();

            let sidecar = open_backend_at(server.url());
            read_and_rewrite_lock(&sidecar, KEY).await;

            assert_eq!(additions(), before);
            sidecar.expect_busy(&attempt().with_key("shared")).await;
            let granted = sidecar.expect_granted(&attempt().with_key("key/b")).await;
            assert!(granted.token.millis() > FLOOR);
        }
    }

    #[tokio::test]
    async fn an_uncontended_cycle_keeps_the_additions_of_the_head() {
        let server = start_server(&[]);
        let _: String = server.run(&["SET", HEAD_KEY, "pawl1;addition=1 7 -"]);
        let sidecar = open_backend_at(server.url());

        let hold = attempt();
        let token = sidecar.expect_granted(&hold).await.token;
        sidecar.expect_released(&hold, token).await;

        let head: String = server.run(&["GET", HEAD_KEY]);
        assert_eq!(head, format!("pawl1;addition=1 {token} -"));
    }
}
