//! Tests of the calls that learn about a queue without writing to it.

use std::time::Duration;

use pawl_backends::postgres::PostgresMode;
use pawl_e2e::{
    harness::{AcquireRequestExt as _, acquire_request},
    server::postgres::{PostgresOptions, PostgresServer},
};
use pawl_lock::{
    backend::{AcquireRequest, BusyInfo, BusyReason, RenewResponse},
    lease::QueueOrder,
};

use super::fixture::{EXTENDED, spawn_backend_at};

/// Returns the request as its attempt repeats it.
fn poll(request: &AcquireRequest) -> AcquireRequest {
    let mut poll = request.clone();
    poll.queue_entry.as_mut().unwrap().sequence = 1;
    poll
}

#[tokio::test]
async fn a_poll_that_only_reads_responds_like_one_that_writes() {
    let server = PostgresServer::start(PostgresOptions::default());
    let [a, b] = [(); 2].map(|()| spawn_backend_at(&server, PostgresMode::Row));
    let held = acquire_request("k");
    let token = a.acquire_until_granted(&held).await.token;
    let [first, second] = [(); 2].map(|()| acquire_request("k").queued());
    b.expect_busy(&first).await;

    let assert_both_report = async |reason, holder_token| {
        let written = b.expect_busy(&second).await;
        let read = b.expect_busy(&poll(&second)).await;
        assert!(read.refresh_in.is_some() && written.refresh_in.is_none());

        let summary = |busy: BusyInfo| {
            (
                busy.reason,
                busy.ahead,
                busy.holder.and_then(|holder| holder.token),
            )
        };
        assert_eq!(
            [read, written].map(summary),
            [(reason, Some(1), holder_token); 2]
        );
    };
    assert_both_report(BusyReason::Held, Some(token)).await;
    a.expect_released(&held, token).await;
    assert_both_report(BusyReason::Reserved, None).await;

    // A poll in any order ignores the reservation.
    let overtaker = AcquireRequest {
        order: QueueOrder::Any,
        ..poll(&second)
    };
    b.expect_granted(&overtaker).await;

    // A poll that makes its entry older is written.
    let third = acquire_request("k").queued();
    assert_eq!(b.expect_busy(&third).await.ahead, Some(1));
    let older = poll(&third.queued_with_age(Duration::from_hours(1)));
    assert_eq!(b.expect_busy(&older).await.ahead, Some(0));

    server.sql("UPDATE pawl.locks SET expires_at = clock_timestamp()");
    b.expect_granted(&older).await;
}

#[tokio::test]
async fn a_beat_reports_a_waiter_that_is_older_than_its_heartbeat() {
    let server = PostgresServer::start(PostgresOptions::default());
    let [a, b] = [(); 2].map(|()| spawn_backend_at(&server, PostgresMode::Row));
    let held = acquire_request("k");
    let token = a.acquire_until_granted(&held).await.token;
    let waiting = acquire_request("k").queued();
    b.expect_busy(&waiting).await;
    a.renew(&held, token).await;

    let version = server.sql("SELECT xmin FROM pawl.locks");
    let renewed = a.renew(&held, token).await;
    assert!(
        matches!(
            renewed,
            RenewResponse::Extended {
                remote_waiter: Some(_),
                ..
            }
        ),
        "{renewed:?}"
    );
    assert_eq!(server.sql("SELECT xmin FROM pawl.locks"), version);

    b.abandon(&waiting).await;
    assert_eq!(a.renew(&held, token).await, EXTENDED);
}
