//! Limits on what the server does for an operation. Its cost must depend on its own key, and not on
//! the number of sidecars or on history.

use std::{
    cell::{Cell, RefCell},
    fs,
    time::Duration,
};

use futures::future::join_all;
use pawl_backends::postgres::PostgresMode;
use pawl_e2e::{
    server::{
        pgbouncer::PgBouncer,
        postgres::{PostgresOptions, PostgresServer},
    },
    sidecar::{
        SidecarProcess,
        requests::{acquire, call, metric, send_request},
    },
    stalls::StallMeter,
};
use rustix::process::Signal;
use tokio::time::{Instant, sleep};
use tokio_postgres::NoTls;

use crate::postgres::fixture::{FROM_SIDECAR_SESSIONS, start_sidecar, wait_for_waiters};

/// Starts a server that does no work of its own, and lets a sidecar create the schema.
async fn start_quiet_server() -> PostgresServer {
    let server = PostgresServer::start(PostgresOptions {
        settings: vec![("autovacuum", "off".to_owned())],
        ..PostgresOptions::default()
    });
    start_sidecar(&server.url(), PostgresMode::Advisory).await;
    server
}

async fn start_sidecars(url: &str, mode: PostgresMode, count: usize) -> Vec<SidecarProcess> {
    let mut sidecars = Vec::new();
    for _ in 0..count {
        sidecars.push(start_sidecar(url, mode).await);
    }
    sidecars
}

/// Lets one caller at each sidecar hold the same key for `hold_ms`, `turns` times. Returns the
/// process ids of the sidecars in the order of their grants.
async fn take_turns(sidecars: &[SidecarProcess], hold_ms: u64, turns: usize) -> Vec<i32> {
    let path = SidecarProcess::lock_path("hot");
    let grants = RefCell::new(Vec::new());
    let is_held = Cell::new(false);

    join_all(sidecars.iter().map(async |sidecar| {
        let mut caller = sidecar.connect().await.unwrap();
        for _ in 0..turns {
            let lease = caller.acquire(&path, "").await.unwrap();
            assert!(!is_held.replace(true), "the key has two holders");
            grants.borrow_mut().push(sidecar.pid());
            sleep(Duration::from_millis(hold_ms)).await;
            is_held.set(false);
            caller.release(&lease.id).await.unwrap();
        }
    }))
    .await;
    grants.into_inner()
}

/// Returns how many pages of Pawl's tables and indexes the statements read.
fn count_pages(server: &PostgresServer, statements: &str) -> u64 {
    let sql = format!(
        "{statements}; SELECT sum(pg_stat_get_xact_blocks_fetched(oid)) FROM pg_class \
         WHERE relnamespace = 'pawl'::regnamespace"
    );
    server.select_number(&sql)
}

/// Returns the SQL expression that acquires a key or queues for it. Both arguments are expressions.
fn wait_sql(key: &str, hold_number: &str) -> String {
    format!(
        "pawl.acquire_any('s', {key}, md5(({hold_number})::text)::uuid, 600000, false, 'me', \
         '-' || ({hold_number}), 9000000000000000, false, true, 0, 600000, 0)"
    )
}

#[tokio::test]
async fn a_hot_key_behind_a_pooler_moves_quickly_and_in_order() {
    const PODS: usize = 10;
    const TURNS: usize = 20;
    let server = start_quiet_server().await;
    let pooler = PgBouncer::start(&server, "transaction", 10);
    let sidecars = start_sidecars(&pooler.url(), PostgresMode::Row, PODS).await;

    let writes_before = server.count_writes();
    let stalls = StallMeter::start();
    let start = Instant::now();
    let grants = take_turns(&sidecars, 2, TURNS).await;
    let took = start.elapsed();
    let writes = server.count_writes() - writes_before;
    println!("{} grants: {took:?}, {writes} writes", grants.len());

    // A pod that is slow to ask again loses its place, and the pods start and finish one by one.
    let rounds = grants.windows(PODS + 1);
    let in_order = rounds.filter(|round| round[0] == round[PODS]).count();
    assert!(in_order >= grants.len() * 3 / 4, "{in_order}: {grants:?}");

    // Each grant writes to queue, to acquire and to release. A waiter may also correct its age,
    // and refreshes its entry twice a second.
    let grant_count = u32::try_from(grants.len()).unwrap();
    let refreshes = 2 * u64::try_from(PODS).unwrap() * (took.as_secs() + 1);
    assert!(
        writes <= u64::from(grant_count) * 4 + refreshes,
        "{writes} writes"
    );

    // Each handover waits for several processes on any core, while the meter sees the stalls of
    // one thread. A delayed waiter also polls later, as it would for a slow server.
    let limit = Duration::from_secs(1) * grant_count / 50 + stalls.total() * 2;
    assert!(took <= limit, "{took:?}");
}

#[tokio::test]
async fn waiters_behind_a_pooler_poll_at_the_pace_of_their_queue() {
    let server = start_quiet_server().await;
    let pooler = PgBouncer::start(&server, "transaction", 10);
    let sidecars = start_sidecars(&pooler.url(), PostgresMode::Row, 10).await;
    let count_calls = async || {
        let calls = sidecars
            .iter()
            .map(|it| metric(it, "pawl_backend_request_seconds_count"));
        join_all(calls).await.into_iter().sum::<u64>()
    };

    for (hold_ms, turns) in [(2, 40), (20, 15), (100, 8)] {
        let before = count_calls().await;
        let start = Instant::now();
        let grants = take_turns(&sidecars, hold_ms, turns).await;
        let took = start.elapsed();

        let grants = u64::try_from(grants.len()).unwrap();
        let calls = count_calls().await - before;
        println!("holds of {hold_ms} ms: {grants} grants in {took:?}, with {calls} calls");
        assert!(calls <= 15 * grants, "{hold_ms} ms: {calls} calls");
    }
}

#[tokio::test]
async fn a_beat_does_not_read_the_waiters_of_other_sidecars() {
    let server = start_quiet_server().await;
    server.sql("SELECT pawl.beat(NULL, 1, 600000), pawl.beat(NULL, 2, 600000)");
    let beat = "SET plan_cache_mode = force_generic_plan; SELECT pawl.beat(1, 3, 600000)";
    let alone = count_pages(&server, beat);

    let [holder, waiter] = ["n", "-n"].map(|hold| wait_sql("'k' || n", hold));
    server.sql(&format!(
        "SELECT count({holder}) FROM generate_series(1, 1000) n; \
         UPDATE pawl.locks SET heartbeat = 2 WHERE scope = 's'; \
         SELECT count({waiter}) FROM generate_series(1, 1000) n; ANALYZE pawl.waiters, pawl.locks"
    ));
    wait_for_waiters(&server, 1_000).await;

    let in_company = count_pages(&server, beat);
    println!("pages for a beat: {alone} alone, {in_company} beside 1,000 waiters");
    assert!(in_company <= alone + 2);
}

#[tokio::test]
async fn a_handover_reads_no_more_after_thousands_of_them() {
    let server = start_quiet_server().await;
    let [joins, next, newcomer] = ["n", "n + 1", "n + 10"].map(|hold| wait_sql("'k'", hold));
    server.sql(&format!("SELECT {joins} FROM generate_series(0, 9) n"));

    let handovers = |range: &str, commit: &str| {
        format!(
            "DO $$ BEGIN FOR n IN {range} LOOP \
             PERFORM pawl.release_lock('s', 'k', hold, token) FROM pawl.locks WHERE id = pawl.hash_key('s', 'k'); \
             ASSERT {next} LIKE '{{\"token%'; PERFORM {newcomer}; {commit} END LOOP; END $$"
        )
    };
    server.sql(&handovers("0..99", "COMMIT;"));
    let early = count_pages(&server, &handovers("100..100", ""));
    server.sql(&handovers("101..2999", "COMMIT;"));
    let late = count_pages(&server, &handovers("3000..3000", ""));

    println!("pages for a handover: {early} after 100, {late} after 3,000");
    assert!(late <= early + early / 10);
}

/// Returns how often the server's processes for sidecars have slept and been woken.
fn count_wakeups(server: &PostgresServer) -> u64 {
    let sessions = format!("SELECT pid {FROM_SIDECAR_SESSIONS}");
    let wakeups = |pid: &String| {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
        let mut lines = status.lines();
        let count = lines.find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"))?;
        count.trim().parse::<u64>().ok()
    };
    server.sql(&sessions).iter().filter_map(wakeups).sum()
}

#[tokio::test]
#[ignore = "starts 100 sidecars"]
async fn a_handover_wakes_no_holder_of_another_key() {
    let server = start_quiet_server().await;
    let contenders = start_sidecars(&server.url(), PostgresMode::Advisory, 3).await;
    let wakeups_per_handover = async || {
        let before = count_wakeups(&server);
        let grants = take_turns(&contenders, 2, 100).await;
        (count_wakeups(&server) - before) / u64::try_from(grants.len()).unwrap()
    };
    let alone = wakeups_per_handover().await;

    let bystanders = start_sidecars(&server.url(), PostgresMode::Advisory, 100).await;
    for sidecar in &bystanders {
        acquire(
            sidecar,
            &format!("own/{}", sidecar.pid()),
            r#"{"ttl":"1m"}"#,
        )
        .await;
        // Its session stays, but its own renewals and probes are not counted.
        sidecar.signal(Signal::STOP);
    }
    let in_company = wakeups_per_handover().await;

    println!("wake-ups for a handover: {alone} alone, {in_company} beside 100 sidecars");
    assert!(in_company <= alone + 3);
}

#[tokio::test]
#[ignore = "counts writes for half a minute"]
async fn an_idle_standby_writes_rarely_and_stays_queued() {
    let server = start_quiet_server().await;
    let pods = start_sidecars(&server.url(), PostgresMode::Advisory, 2).await;
    acquire(&pods[0], "leader", "").await;
    let _standby = send_request(
        pods[1].api,
        "POST",
        &SidecarProcess::lock_path("leader"),
        "",
    );
    wait_for_waiters(&server, 1).await;
    server.sql("SELECT pawl.purge(1)");
    sleep(Duration::from_secs(4)).await;

    let start = Instant::now();
    let before = server.count_writes();
    // The entry must never lapse, and never last longer than 3 s. A stall of the machine can make
    // it lapse, so the check is then repeated, at most twice.
    for repetitions_left in (0..=2).rev() {
        let stalls = StallMeter::start();
        let Err(error) = server.try_sql(
            "DO $$ BEGIN FOR n IN 1..600 LOOP PERFORM pg_sleep(0.05); ASSERT EXISTS (SELECT FROM pawl.waiters \
             WHERE keep_until BETWEEN clock_timestamp() AND clock_timestamp() + interval '3 s'); END LOOP; END $$",
        ) else {
            break;
        };

        let has_stalled = stalls.total() > Duration::from_millis(400);
        assert!(has_stalled && repetitions_left > 0, "{error:?}");
    }
    let writes = server.count_writes() - before;
    let took = start.elapsed();

    println!("{writes} writes in {took:?}");
    // The limit is 0.7 a second. Each pod may also have written at the very start.
    assert!(u128::from(writes) <= took.as_millis() * 7 / 10_000 + 2);
}

/// A snapshot, such as that of `pg_dump`, keeps every version of every row. It stays open for
/// `PAWL_SNAPSHOT_SECONDS`, while each of ten pods holds 30 keys and waits for 30 others.
#[tokio::test]
#[ignore = "keeps a snapshot open for longer than a ttl"]
async fn waiters_and_an_open_snapshot_cost_nobody_a_lease() {
    let seconds = std::env::var("PAWL_SNAPSHOT_SECONDS").map_or(15, |text| text.parse().unwrap());
    let server = PostgresServer::start(PostgresOptions::default());
    let pods = start_sidecars(&server.url(), PostgresMode::Advisory, 10).await;

    let mut keys = Vec::new();
    for number in 0..300 {
        let key = format!("k{number}");
        let [holder, waiter] = [number, number + 1].map(|index| &pods[index % pods.len()]);
        let (lease, _) = acquire(holder, &key, "").await;
        let waiting = send_request(waiter.api, "POST", &SidecarProcess::lock_path(&key), "");
        keys.push((holder, lease, waiting));
    }
    wait_for_waiters(&server, 300).await;

    let url = format!("{}?user=postgres", server.url());
    let (client, connection) = tokio_postgres::connect(&url, NoTls).await.unwrap();
    let scenario = async {
        let snapshot = "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT count(*) FROM pawl.waiters";
        client.batch_execute(snapshot).await.unwrap();
        sleep(Duration::from_secs(seconds)).await;

        let beat = "SELECT pawl.beat((SELECT max(id) FROM pawl.heartbeats), 0, 1)";
        println!(
            "pages for a beat after {seconds} s: {}",
            count_pages(&server, beat)
        );
        for (holder, lease, waiting) in keys {
            let state = call(holder, "GET", &lease, "").await;
            assert_eq!(state.status, 200, "{state:?}");
            assert_eq!(call(holder, "DELETE", &lease, "").await.status, 204);
            assert_eq!(waiting.response().await.status, 200);
        }
    };
    tokio::select! {
        () = scenario => {}
        closed = connection => panic!("the snapshot has ended: {closed:?}"),
    }

    for pod in &pods {
        assert_eq!(metric(pod, "pawl_leases_lost_total").await, 0);
    }
}

/// As under an open snapshot, the server cannot skip the rows that the same transaction has deleted.
#[tokio::test]
async fn a_purge_does_not_read_the_keys_of_its_earlier_batches() {
    let server = start_quiet_server().await;
    server.sql(
        "INSERT INTO pawl.locks (id, scope, key, purge_at) \
         SELECT n, 's', n, to_timestamp(n) FROM generate_series(1, 5000) n ORDER BY random()",
    );

    let batches = "DO $$ DECLARE v_cursor bigint := 0; BEGIN FOR n IN 1..50 LOOP \
                   v_cursor := pawl.purge(100, v_cursor)::json ->> 1; END LOOP; END $$; \
                   SELECT pg_stat_get_xact_tuples_returned('pawl.locks_purge_at'::regclass)";
    let entries_read = server.select_number(batches);

    // Without the cursor, this is about 150,000.
    assert!((5_000..50_000).contains(&entries_read), "{entries_read}");
}
