//! The heartbeat that extends all holds of a sidecar.

use std::{sync::Arc, thread, time::Duration};

use futures::future::join_all;
use pawl_backends::postgres::{PostgresMode, SchemaName, schema_sql};
use pawl_e2e::server::postgres::{PostgresOptions, PostgresServer};
use pawl_lock::backend::{AcquireRequest, HoldGrant, RenewResponse};
use tokio::time::{Instant, sleep};

use crate::backends::postgres::helpers::*;

/// Long enough for some runs of `psql` on a busy machine.
const TTL: Duration = Duration::from_secs(5);

type Hold = (AcquireRequest, HoldGrant);

/// Acquires keys, and renews them once, which puts them on a heartbeat.
async fn on_a_heartbeat(sidecar: &Sidecar, keys: impl Iterator<Item = String>) -> Vec<Hold> {
    let held = keys.map(async |key| {
        let hold = AcquireRequest {
            ttl: ttl(TTL),
            ..attempt(&key)
        };
        let granted = sidecar.take(&hold).await;
        (hold, granted)
    });
    let held = join_all(held).await;
    renew_for(sidecar, &held, Duration::ZERO).await;
    held
}

fn keys(count: usize) -> impl Iterator<Item = String> {
    (0..count).map(|number| format!("k{number}"))
}

/// Renews the holds at least once, and until the time has passed.
async fn renew_for(sidecar: &Sidecar, held: &[Hold], time: Duration) {
    let start = Instant::now();
    loop {
        let renewals = held
            .iter()
            .map(|(hold, granted)| sidecar.renew(hold, *granted));
        assert!(
            join_all(renewals)
                .await
                .iter()
                .all(|renewed| *renewed == EXTENDED)
        );
        if start.elapsed() >= time {
            return;
        }
        sleep(TTL / 8).await;
    }
}

#[tokio::test]
async fn renewals_write_no_row_of_a_hold_and_end_with_their_sidecar() {
    for mode in MODES {
        let server = PostgresServer::start(PostgresOptions::default());
        let [a, b] = [(); 2].map(|()| Sidecar::at(&server, mode));
        let held = on_a_heartbeat(&a, keys(300)).await;
        let versions = "SELECT xmin FROM pawl.locks ORDER BY id";
        let before = server.sql(versions);
        renew_for(&a, &held, TTL + TTL / 4).await;
        assert_eq!(server.sql(versions), before, "{mode:?}");
        // The rows alone would be old enough.
        server.sql("UPDATE pawl.locks SET used_on = '2020-01-01', expires_at = '2020-01-01'");
        assert_eq!(server.sql("SELECT pawl.purge(1000)"), ["0"]);
        let renewed = Instant::now();
        renew_for(&a, &held, Duration::ZERO).await;
        assert_eq!(server.sql("SELECT count(*) FROM pawl.holds"), ["300"]);
        let next = b.take(&attempt("k7")).await;
        assert!(
            renewed.elapsed() >= TTL,
            "{mode:?}: {:?}",
            renewed.elapsed()
        );
        assert!(next.token > held[7].1.token);
        assert_eq!(
            a.renew(&held[8].0, held[8].1).await,
            RenewResponse::NotOwner
        );
    }
}

#[tokio::test]
async fn a_heartbeat_whose_row_stays_locked_costs_no_hold() {
    let server = Arc::new(PostgresServer::start(PostgresOptions::default()));
    let [a, b] = [(); 2].map(|()| Sidecar::at(&server, PostgresMode::Row));
    let held = on_a_heartbeat(&a, keys(20)).await;
    let locker = Arc::clone(&server);
    let locked = "BEGIN; SELECT FROM pawl.heartbeats FOR UPDATE; SELECT pg_sleep(6); COMMIT";
    let locker = thread::spawn(move || locker.sql(locked));
    while !locker.is_finished() {
        renew_for(&a, &held, TTL / 8).await;
        assert!(b.is_busy(&attempt("k3")).await);
    }
    let heartbeats = "SELECT count(*) > 1 FROM pawl.heartbeats";
    assert_eq!(server.sql(heartbeats), ["t"], "no beat met the locked row");
}

/// The slot gives up a hold without a release if its deadline passes, for example because its row was locked.
#[tokio::test]
async fn a_hold_that_is_not_renewed_ends_although_others_are() {
    let server = PostgresServer::start(PostgresOptions::default());
    let [a, b] = [(); 2].map(|()| Sidecar::at(&server, PostgresMode::Advisory));
    let held = on_a_heartbeat(&a, keys(3)).await;
    renew_for(&a, &held[1..], TTL * 2 + TTL / 4).await;
    take(&b.backend, &attempt("k0")).await;
    assert!(b.is_busy(&attempt("k1")).await);
}

/// A beat does not read the rows of its holds, and still the next renewal notices a hold that is gone.
#[tokio::test]
async fn a_hold_that_is_gone_is_lost_at_its_next_renewal() {
    let server = PostgresServer::start(PostgresOptions::default());
    let [a, b] = [(); 2].map(|()| Sidecar::at(&server, PostgresMode::Row));
    for (name, change, others_stay) in [
        (
            "deleted",
            "DELETE FROM pawl.locks WHERE key = 'deleted'",
            true,
        ),
        (
            "taken",
            "UPDATE pawl.locks SET hold = NULL WHERE key = 'taken'",
            true,
        ),
        ("truncated", "TRUNCATE pawl.locks", false),
        // As after a crash that lost the hold.
        (
            "lost",
            "UPDATE pawl.locks SET hold = NULL, heartbeat = NULL WHERE key = 'lost'; DELETE FROM pawl.canaries",
            true,
        ),
    ] {
        let held = on_a_heartbeat(&a, [name.to_owned(), format!("{name}/other")].into_iter()).await;
        server.sql(change);
        if name == "taken" {
            b.take(&attempt(name)).await;
        }
        assert_eq!(
            a.renew(&held[0].0, held[0].1).await,
            RenewResponse::NotOwner,
            "{name}"
        );
        assert_eq!(
            a.renew(&held[1].0, held[1].1).await == EXTENDED,
            others_stay,
            "{name}"
        );
        // A hold that is left here would end the next heartbeat.
        drop(pawl_lock::Backend::release(&*a.backend, &release(&held[1].0, held[1].1)).await);
    }
}

/// The renewal before a confirmed release reads the row, because a beat alone does not notice this change.
#[tokio::test]
async fn a_confirmation_does_not_rely_on_the_heartbeat() {
    let server = PostgresServer::start(PostgresOptions::default());
    let a = Sidecar::at(&server, PostgresMode::Row);
    let held = on_a_heartbeat(&a, keys(1)).await;
    server.sql("UPDATE pawl.locks SET hold = NULL");
    let mut confirming = renewal(&held[0].0, held[0].1);
    confirming.is_confirming = true;
    let renewed = pawl_lock::Backend::renew(&*a.backend, &confirming).await;
    assert_eq!(renewed.unwrap(), RenewResponse::NotOwner);
}

const HOLD: &str = "00000000-0000-0000-0000-00000000000";

fn renewal_sql(from: &str, to: u32) -> String {
    format!(
        r#"SELECT pawl.renew_locks('s', '[{{"key":"k","hold":"{HOLD}1","shared":false,"ttl_ms":1,"owner":"me","heartbeat":{from},"next_heartbeat":{to}}}]', 1)::json -> 0 ->> 'heartbeat'"#
    )
}

/// A server with one hold, on the heartbeat 1.
fn with_a_hold() -> PostgresServer {
    let server = PostgresServer::start(PostgresOptions::default());
    server.sql(&schema_sql(&SchemaName::default()));
    server.sql("SELECT pawl.beat(NULL, 1, 60000), pawl.beat(NULL, 2, 60000)");
    assert_eq!(server.sql(&acquire_sql("k", 1, "NULL")), ["granted"]);
    assert_eq!(server.sql(&renewal_sql("null", 1)), ["1"]);
    server
}

#[test]
fn a_late_renewal_moves_no_hold_to_an_earlier_heartbeat() {
    let server = with_a_hold();
    assert_eq!(server.sql(&renewal_sql("1", 2)), ["2"]);
    assert_eq!(server.sql(&renewal_sql("null", 1)), ["2"]);
}

/// The beat is made in time, and committed after the heartbeat seems to have expired. Its sidecar relies on it.
#[test]
fn a_taker_waits_for_a_beat_in_flight_and_then_stops_the_heartbeat() {
    let server = with_a_hold();
    server.sql("UPDATE pawl.locks SET expires_at = clock_timestamp()");
    let beat = "UPDATE pawl.heartbeats SET expires_at = clock_timestamp() + interval '1 s'; COMMIT; BEGIN; \
                SELECT pawl.beat(1, 3, 60000); SELECT pg_sleep(1.1);";
    let taken = during(&server, beat, &acquire_sql("k", 2, "NULL"));
    assert_eq!(taken, ["busy"]);

    server.sql("UPDATE pawl.heartbeats SET expires_at = clock_timestamp()");
    assert_eq!(server.sql(&acquire_sql("k", 2, "NULL")), ["granted"]);
    // As if the server's clock was set back.
    server.sql("UPDATE pawl.heartbeats SET expires_at = clock_timestamp() + interval '1 min'");
    assert_eq!(
        server.sql("SELECT pawl.beat(1, 4, 60000)::json -> 0"),
        ["4"]
    );
}
