//! Tests of queue entries and their cleanup.

use std::time::Duration;

use pawl_e2e::{
    harness::{AcquireRequestExt as _, wait_for},
    server::redis::RedisServer,
};
use tokio::time::{Instant, sleep};

use super::fixture::{ENTRIES_KEY, attempt, open_backend_at, start_server};

/// Returns the members of the sorted set that are queue entries, in the order of the queue.
fn queue_members(server: &RedisServer) -> Vec<String> {
    // Queue entries start with "q", so they sort between "q" and "r". "(" makes a bound exclusive.
    server.run(&["ZRANGE", ENTRIES_KEY, "(q", "(r", "BYLEX"])
}

/// Returns the channel on which the sidecar of a queue entry receives hints.
fn hint_channel(member: &str) -> String {
    // `backends/src/redis/scripts/prelude.lua` describes the fields of an entry.
    let fields: Vec<_> = member.split(' ').collect();
    let [.., channel_id, _owner] = fields.as_slice() else {
        panic!("not a queue entry: {member}");
    };
    format!("pawl:ch:{channel_id}")
}

/// A queue entry that is not refreshed expires even if there are no further calls for the key, and
/// leaves nothing behind.
#[tokio::test]
async fn an_unrefreshed_queue_entry_expires() {
    let server = start_server(&[]);
    let a = open_backend_at(server.url());
    let b = open_backend_at(server.url());
    let hold = attempt();
    let granted = a.expect_granted(&hold).await;

    b.expect_busy(&attempt().queued_with_ttl(Duration::from_millis(600)))
        .await;
    b.expect_busy(&attempt().queued_with_ttl(Duration::from_millis(100)))
        .await;
    let start = Instant::now();
    wait_for("the queue to expire")
        .until(async || !server.run::<bool>(&["EXISTS", ENTRIES_KEY]))
        .await;
    assert!(
        start.elapsed() > Duration::from_millis(300),
        "the queue expired early"
    );

    b.expect_busy(&attempt().queued_with_ttl(Duration::from_secs(10)))
        .await;
    assert_eq!(queue_members(&server).len(), 1);
    a.release(&hold, granted.token).await;
}

/// A release hands the key to the first waiter if that waiter's sidecar is connected. Otherwise the
/// key stays free but reserved until the queue entry expires, because a hold of a dead sidecar
/// would block it for longer.
#[tokio::test]
async fn a_release_grants_the_key_to_a_waiter_that_is_connected() {
    let server = start_server(&[]);
    let a = open_backend_at(server.url());
    for is_connected in [false, true] {
        let b = open_backend_at(server.url());
        let hold = attempt();
        let granted = a.expect_granted(&hold).await;
        let waiting = attempt().queued_with_ttl(Duration::from_secs(1));
        b.expect_busy(&waiting).await;

        let member = queue_members(&server).pop().unwrap();
        let channel = hint_channel(&member);
        // Dropping the waiter's backend closes its connection.
        let b = is_connected.then_some(b);
        wait_for("the subscription to match the state of the waiter")
            .until(async || {
                let (_, subscribers): (String, u32) = server.run(&["PUBSUB", "NUMSUB", &channel]);
                (subscribers > 0) == is_connected
            })
            .await;

        a.release(&hold, granted.token).await;
        let holders = a.inspect(&hold.key).await.holders.len();
        assert_eq!(holders, usize::from(is_connected));

        if let Some(b) = b {
            let granted = b.expect_granted(&waiting).await;
            b.release(&waiting, granted.token).await;
        } else {
            // Let the queue entry expire before the next round.
            sleep(Duration::from_secs(1)).await;
        }
    }
}
