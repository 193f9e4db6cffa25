//! Values that this version did not write, and names that were deleted.

use pawl_crds::conditions::reasons;
use pawl_e2e::server::redis::RedisServer;
use pawl_lock::{
    Backend, BackendError, FencingToken,
    backend::{AcquireRequest, CallOutcome, ErrorCategory, RenewResponse},
    lease::LockMode,
};

use super::bench::{
    abandonment, attempt, backend, fails, key, release, renew, renewal, server, take,
};

const HEAD: &str = "pawl:{faults/redis|key/a}";
const ENTRIES: &str = "pawl:{faults/redis|key/a}:e";
const FENCE: &str = "pawl:{faults/redis|key/a}:f";

fn shared() -> AcquireRequest {
    AcquireRequest {
        mode: LockMode::Shared,
        ..attempt()
    }
}

/// All names with their values and expiries.
fn contents(server: &RedisServer) -> Vec<(Option<Vec<u8>>, i64)> {
    let of = |name| (server.run(&["DUMP", name]), server.run(&["PTTL", name]));
    [HEAD, ENTRIES, FENCE].map(of).to_vec()
}

fn is_refused(error: &BackendError) {
    assert_eq!(
        (error.category(), error.outcome(), error.reason()),
        (
            ErrorCategory::Config,
            CallOutcome::NotApplied,
            Some(reasons::VERSION_UNSUPPORTED)
        ),
        "{error}"
    );
    assert!(error.to_string().contains("run one version"), "{error}");
}

#[tokio::test]
async fn an_unknown_format_is_refused_and_never_rewritten() {
    let server = server(&[]);
    let a = backend(server.url());
    let hold = attempt();
    let granted = take(&a, &hold).await;
    let newer = server
        .run::<String>(&["GET", HEAD])
        .replace("pawl1", "pawl2");
    let write = |command: &[&str]| {
        let _: String = server.run(&["FLUSHALL"]);
        let _: redis::Value = server.run(command);
        contents(&server)
    };
    for command in [
        &["SET", HEAD, &newer][..],
        &["SET", HEAD, "pawl2 7 -"],
        &["SET", HEAD, "pawl1 7 - another field"],
        &["SET", HEAD, ""],
        &["HSET", HEAD, "token", "7"],
    ] {
        let before = write(command);
        is_refused(&fails(&a, &hold).await);
        let renewed = Backend::renew(&*a, &renewal(&hold, granted)).await;
        is_refused(&renewed.unwrap_err());
        is_refused(&a.release(&release(&hold, granted)).await.unwrap_err());
        is_refused(&a.abandon(&abandonment(&hold)).await.unwrap_err());
        is_refused(&a.inspect(&key()).await.unwrap_err());
        assert_eq!(contents(&server), before, "{command:?}");
    }
    for command in [&["ZADD", ENTRIES, "0", "pawl2"][..], &["SET", ENTRIES, "7"]] {
        let before = write(command);
        is_refused(&fails(&a, &shared()).await);
        is_refused(&a.abandon(&abandonment(&hold)).await.unwrap_err());
        assert_eq!(contents(&server), before, "{command:?}");
    }
    let before = write(&["SET", FENCE, "pawl2 7"]);
    is_refused(&a.fence(&key(), FencingToken::MIN).await.unwrap_err());
    assert_eq!(contents(&server), before);
}

/// The key may be granted to anybody after its head was deleted, so the entries that remain must never count again.
#[tokio::test]
async fn shared_holds_end_with_their_head() {
    let server = server(&[]);
    let a = backend(server.url());
    let hold = shared();
    let granted = take(&a, &hold).await;
    let _: i64 = server.run(&["DEL", HEAD]);
    take(&a, &shared()).await;
    assert_eq!(renew(&a, &hold, granted).await, RenewResponse::NotOwner);
}
