//! Tests of holds that share the tokens of one millisecond. The key's tokens are ahead of the
//! clock, as those of a busy key are for a moment, so the results do not depend on the machine.

use std::time::Duration;

use pawl_e2e::{
    conformance::cases::tokens::assert_other_grant_has_no_effect,
    harness::{AcquireRequestExt as _, LONG_TTL, done_request, is_wakeup, use_key_rapidly},
    server::redis::RedisServer,
};
use pawl_lock::{BackendToken, lease::LockMode};

use super::fixture::{ENTRIES_KEY, HEAD_KEY, attempt, open_backend_at, start_server};

/// A time in the year 2096.
const AHEAD: u64 = 4_000_000_000_000;

fn start_server_with_head(head: &str) -> RedisServer {
    let server = start_server(&[]);
    let _: String = server.run(&["SET", HEAD_KEY, head]);
    server
}

fn block(millis: u64, block: u8) -> BackendToken {
    BackendToken::with_block(millis, block).unwrap()
}

#[tokio::test]
async fn a_call_names_the_block_of_its_grant() {
    let server = start_server_with_head(&format!("pawl1;block={AHEAD}.04 {AHEAD} -"));
    let (a, hold) = (open_backend_at(server.url()), attempt());
    let granted = a.expect_granted(&hold).await;
    assert_eq!(granted.token, block(AHEAD, 5));
    assert_eq!(granted.previous, Some(block(AHEAD, 4)));

    let mut done = done_request(&hold, granted.token, "sunday", LONG_TTL);
    done.token = granted.token.fencing_token(31).unwrap();
    a.expect_applied(&done).await;

    assert_other_grant_has_no_effect(&a, &hold, granted.token, block(AHEAD, 4)).await;
}

#[tokio::test]
async fn each_shared_hold_keeps_its_block() {
    let server = start_server_with_head(&format!("pawl1 {AHEAD} -"));
    let a = open_backend_at(server.url());
    for _ in 0..2 {
        a.expect_granted(&attempt().with_mode(LockMode::Shared))
            .await;
    }

    let holders = a.inspect(&attempt().key).await.holders;

    let mut tokens: Vec<_> = holders.iter().filter_map(|holder| holder.token).collect();
    tokens.sort_unstable();
    assert_eq!(tokens, [block(AHEAD + 1, 1), block(AHEAD + 1, 2)]);
}

mod essential {
    use super::*;

    /// An older version keeps the addition when it grants a whole millisecond.
    #[tokio::test]
    async fn a_block_of_another_millisecond_does_not_count() {
        let server = start_server_with_head(&format!("pawl1;block={AHEAD}.04 {} -", AHEAD + 1));

        let sidecar = open_backend_at(server.url());
        let granted = sidecar.expect_granted(&attempt()).await;

        assert_eq!(granted.token, block(AHEAD + 2, 1));
    }

    /// The sidecar of an entry without `,b` would take a block for a whole millisecond.
    #[tokio::test]
    async fn a_queue_entry_gets_a_handover_only_if_it_takes_blocks() {
        for takes_blocks in [true, false] {
            let server = start_server_with_head(&format!("pawl1 {AHEAD} -"));
            let (holder, hold) = (open_backend_at(server.url()), attempt());
            let token = holder.expect_granted(&hold).await.token;
            let mut waiter = open_backend_at(server.url());
            waiter.start_background_task();
            waiter.expect_busy(&attempt().queued()).await;

            if !takes_blocks {
                for member in server.run::<Vec<String>>(&["ZRANGE", ENTRIES_KEY, "0", "-1"]) {
                    let old_member = member.replace(",b ", " ");
                    let _: u32 = server.run(&["ZREM", ENTRIES_KEY, &member]);
                    let _: u32 = server.run(&["ZADD", ENTRIES_KEY, "0", &old_member]);
                }
            }
            holder.expect_released(&hold, token).await;

            waiter
                .expect_event(|event| is_wakeup(event, &hold.key))
                .await;
            let holders = holder.inspect(&hold.key).await.holders;
            let granted = holders.first().and_then(|holder| holder.token);
            assert_eq!(granted, takes_blocks.then(|| block(AHEAD + 1, 2)));
        }
    }

    #[tokio::test]
    async fn thirty_grants_use_the_tokens_of_one_millisecond() {
        let server = start_server_with_head(&format!("pawl1 {AHEAD} -"));

        let advance = use_key_rapidly(&open_backend_at(server.url()), attempt).await;

        assert!(advance < Duration::from_millis(3), "{advance:?}");
    }
}
