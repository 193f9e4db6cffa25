//! Runs all interleavings of a late holder and a new one. Each increments a counter, by reading it
//! in one transaction and writing it in another.
//!
//! The late holder has read the counter while it had the lock. Its remaining three steps are to
//! begin its transaction, to write and to commit. The new holder first reads, and then takes the
//! same three steps. These seven steps have 35 interleavings.

use std::cell::Cell;

use pawl_e2e::server::postgres::PostgresServer;
use tokio::sync::Semaphore;

use super::{STALE, Session, start_server};

const LATE_TOKEN: u64 = 1;
const NEW_TOKEN: u64 = 2;
const SERIALIZATION_FAILURE: &str = "40001";

/// Two guards that look right. `unlocked` takes no row lock unless the token is new, and
/// `unwritten` always locks the row but writes it only for a new token.
const WRONG_GUARDS: &str = "
    CREATE FUNCTION unlocked(p_key text, p_token bigint) RETURNS void LANGUAGE plpgsql AS $$
    BEGIN
      UPDATE pawl_guard_tokens SET highest = p_token WHERE key = p_key AND highest < p_token;
      IF (SELECT highest FROM pawl_guard_tokens WHERE key = p_key) > p_token THEN
        RAISE SQLSTATE 'PW001';
      END IF;
    END $$;
    CREATE FUNCTION unwritten(p_key text, p_token bigint) RETURNS void LANGUAGE plpgsql AS $$
    BEGIN
      PERFORM FROM pawl_guard_tokens WHERE key = p_key FOR UPDATE;
      PERFORM unlocked(p_key, p_token);
    END $$";

/// How the holders protect their transactions.
#[derive(Clone, Copy, Debug)]
struct Protection {
    function: &'static str,
    guards_reads: bool,
    isolation: &'static str,
}

/// A holder, which takes each step when the schedule allows it.
struct Holder {
    session: Session,
    backend_pid: i32,
    token: u64,
    allowed_steps: Semaphore,
    /// Whether it is executing a step, as opposed to waiting for its turn or being finished.
    is_busy: Cell<bool>,
}

impl Holder {
    async fn connect(server: &PostgresServer, token: u64) -> Self {
        let session = Session::open(server).await;
        let row = session
            .client
            .query_one("SELECT pg_backend_pid()", &[])
            .await;
        Self {
            backend_pid: row.unwrap().get(0),
            session,
            token,
            allowed_steps: Semaphore::new(0),
            is_busy: Cell::new(false),
        }
    }

    async fn wait_for_turn(&self) {
        self.is_busy.set(false);
        self.allowed_steps.acquire().await.unwrap().forget();
        self.is_busy.set(true);
    }

    /// Begins a transaction and presents the token. Retries after a serialization failure, as the
    /// documentation demands.
    async fn begin(&self, protection: Protection) -> Result<(), String> {
        let (isolation, function) = (protection.isolation, protection.function);
        let sql = format!(
            "BEGIN ISOLATION LEVEL {isolation}; SELECT {function}('k', {})",
            self.token
        );
        loop {
            match self.session.run(&sql).await {
                Err(state) if state == SERIALIZATION_FAILURE => {
                    self.session.run("ROLLBACK").await?;
                }
                result => return result,
            }
        }
    }

    async fn read(&self, protection: Protection) -> i32 {
        if protection.guards_reads {
            self.begin(protection).await.unwrap();
        }
        let value = read_counter(&self.session).await;
        self.session.run("COMMIT").await.unwrap();
        value
    }

    /// Takes the three steps of a write. Returns whether it was committed.
    async fn write(&self, protection: Protection, value: i32) -> bool {
        self.wait_for_turn().await;
        let mut result = self.begin(protection).await;

        for sql in [&format!("UPDATE counter SET value = {value}"), "COMMIT"] {
            self.wait_for_turn().await;
            result = result.and(self.session.run(sql).await);
        }
        self.is_busy.set(false);

        if let Err(state) = &result {
            assert!([STALE, SERIALIZATION_FAILURE].contains(&state.as_str()));
        }
        result.is_ok()
    }

    /// Returns whether it can do nothing until the schedule or the other holder moves on.
    async fn is_stalled(&self, monitor: &Session) -> bool {
        let sql = "SELECT cardinality(pg_blocking_pids($1)) > 0";
        let row = monitor.client.query_one(sql, &[&self.backend_pid]).await;
        if self.is_busy.get() {
            row.unwrap().get(0)
        } else {
            self.allowed_steps.available_permits() == 0
        }
    }
}

async fn read_counter(session: &Session) -> i32 {
    let row = session.client.query_one("SELECT value FROM counter", &[]);
    row.await.unwrap().get(0)
}

/// Runs one interleaving, in which the set bits of `schedule` are the late holder's steps. Returns
/// whether an update was lost.
async fn loses_update(
    monitor: &Session,
    [late, new]: &[Holder; 2],
    protection: Protection,
    schedule: u8,
) -> bool {
    let reset = format!(
        "UPDATE counter SET value = 0; DELETE FROM pawl_guard_tokens; \
         SELECT pawl_guard('k', {LATE_TOKEN})"
    );
    monitor.run(&reset).await.unwrap();
    let stale_value = late.read(protection).await;

    let run_new = async {
        new.wait_for_turn().await;
        let value = new.read(protection).await;
        new.write(protection, value + 1).await
    };
    let run_schedule = async {
        for step in 0..7 {
            let holder = if schedule >> step & 1 == 1 { late } else { new };
            holder.allowed_steps.add_permits(1);
            while !(late.is_stalled(monitor).await && new.is_stalled(monitor).await) {}
        }
    };
    let (has_late_written, has_new_written, ()) = tokio::join!(
        late.write(protection, stale_value + 1),
        run_new,
        run_schedule
    );

    let is_ours = protection.function == "pawl_guard";
    assert!(has_new_written || !is_ours, "the new holder was refused");
    read_counter(monitor).await < i32::from(has_late_written) + i32::from(has_new_written)
}

#[tokio::test]
#[ignore = "tries every interleaving"]
async fn no_interleaving_loses_an_update_unless_the_guard_is_wrong() {
    let server = start_server();
    server.sql(WRONG_GUARDS);
    let monitor = Session::open(&server).await;
    let holders = [
        Holder::connect(&server, LATE_TOKEN).await,
        Holder::connect(&server, NEW_TOKEN).await,
    ];
    let schedules: Vec<u8> = (0..128_u8).filter(|bits| bits.count_ones() == 3).collect();
    assert_eq!(schedules.len(), 35);

    // These are the figures in docs/development/testing.md.
    for (function, guards_reads, isolation, expected_losses) in [
        ("pawl_guard", false, "read committed", 24),
        ("unlocked", true, "read committed", 14),
        ("unwritten", true, "repeatable read", 14),
        ("pawl_guard", true, "read committed", 0),
        ("pawl_guard", true, "repeatable read", 0),
        ("pawl_guard", true, "serializable", 0),
    ] {
        let protection = Protection {
            function,
            guards_reads,
            isolation,
        };
        let mut losses = 0;
        for schedule in &schedules {
            losses += u32::from(loses_update(&monitor, &holders, protection, *schedule).await);
        }

        assert_eq!(losses, expected_losses, "{protection:?}");
    }
}
