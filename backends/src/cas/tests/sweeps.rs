//! Scripted scenarios for the deletion of records (invariant: Bounded resources), and for the
//! tokens that follow it (invariant: Increasing tokens).

use pawl_lock::{
    BackendToken,
    backend::{AcquireRequest, AcquireResponse, CallOutcome, ReleaseRequest},
};

use super::{
    scenarios::{DAY_MS, new_backend, polling_request, run_in_background},
    world::{RequestCounts, SimulatedStore},
    *,
};
use crate::cas::{
    CasBackend,
    store::{RecordName, Store as _},
};

/// A store like Kubernetes.
const KUBERNETES: StorePlan = StorePlan {
    compares_floor: false,
    unused_after: Duration::from_mins(10),
    ..StorePlan::PLAIN
};

/// Returns a request with a ttl of 5 s.
fn request_for(key: &str) -> AcquireRequest {
    AcquireRequest {
        key: Key::try_new(key).unwrap(),
        ..polling_request()
    }
}

fn shared_request() -> AcquireRequest {
    AcquireRequest {
        mode: LockMode::Shared,
        ..polling_request()
    }
}

fn granted_token(response: AcquireResponse) -> BackendToken {
    match response {
        AcquireResponse::Granted(granted) => granted.token,
        AcquireResponse::Busy(busy) => panic!("expected a grant, got {busy:?}"),
    }
}

impl CasBackend<SimulatedStore> {
    /// Acquires a key, and keeps it for about `seconds`.
    async fn hold_for(&self, request: &AcquireRequest, seconds: u64) {
        assert!(self.try_acquire(request).await);
        for _ in 0..seconds {
            sleep(millis(950)).await;
            self.extend(request).await;
        }
    }

    /// Marks `count` keys, whose records are listed before all others.
    async fn write_marks(&self, count: usize) {
        for number in 0..count {
            let key = Key::try_new(&format!("marked/{number}")).unwrap();
            self.mark(key, Duration::from_hours(24)).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn jobs_that_live_for_seconds_clean_up_after_each_other() {
    // A sidecar that outlives a ttl also cleans up after jobs that were killed.
    for (seconds, is_killed, max_records) in [(1, false, 20), (3, false, 20), (20, true, 40)] {
        let world = World::new(KUBERNETES, Flaw::None);

        for minute in 0..120 {
            let job = new_backend(&world);
            let running = run_in_background(&job, Arc::default());
            let request = request_for(&format!("job/{minute}"));
            job.hold_for(&request, seconds).await;
            if !is_killed {
                job.release_hold(&request).await;
            }
            drop(running);

            let records = world.record_names();
            assert!(records.len() <= max_records, "{seconds} s: {records:?}");
            sleep(Duration::from_secs(60 - seconds)).await;
        }
    }
}

/// The marks are listed first, and no job lives long enough to get past them.
#[tokio::test(start_paused = true)]
async fn the_next_job_continues_an_unfinished_sweep() {
    let page_size = 1;
    let world = World::new(
        StorePlan {
            page_size,
            ..KUBERNETES
        },
        Flaw::None,
    );
    let earlier = new_backend(&world);
    earlier.write_marks(1_000).await;
    let request = polling_request();
    assert!(earlier.try_acquire(&request).await);
    earlier.release_hold(&request).await;
    sleep(Duration::from_hours(1)).await;

    let mut jobs = 0;
    while earlier.read_record(&request.key).await.is_some() {
        jobs += 1;
        assert!(jobs <= 4, "the record is still there");
        let running = run_in_background(&new_backend(&world), Arc::default());
        sleep(millis(3_000)).await;
        drop(running);
        sleep(millis(20_000)).await;
    }
    assert!(jobs > 1, "one job was enough, so nothing was continued");
}

#[tokio::test(start_paused = true)]
async fn a_sidecar_that_runs_many_jobs_leaves_few_heartbeats() {
    let world = World::new(StorePlan::BUCKET, Flaw::None);
    let sidecar = new_backend(&world);
    let _running = run_in_background(&sidecar, Arc::default());

    for _ in 0..200 {
        let request = polling_request();
        sidecar.hold_for(&request, 3).await;
        sidecar.release_hold(&request).await;
        sleep(millis(17_000)).await;

        let records = world.record_names();
        assert!(records.len() <= 12, "{records:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn many_marks_are_read_rarely() {
    const MARKS: usize = 1_800;
    let unused_after = Duration::from_mins(2);
    let world = World::new(
        StorePlan {
            unused_after,
            ..StorePlan::PLAIN
        },
        Flaw::None,
    );
    let sidecar = new_backend(&world);
    sidecar.write_marks(MARKS).await;
    let _running = run_in_background(&sidecar, Arc::default());
    sleep(Duration::from_hours(1)).await;

    *world.requests.lock() = RequestCounts::default();
    sleep(Duration::from_hours(2)).await;

    // That is one sweep every half hour.
    let sweeps = world.requests.lock().reads / MARKS;
    assert!((3..=4).contains(&sweeps), "{sweeps} sweeps");
}

#[tokio::test(start_paused = true)]
async fn a_sweep_keeps_a_dead_hold_for_its_ttl_and_its_lock_delay() {
    let world = World::new(KUBERNETES, Flaw::None);
    let request = AcquireRequest {
        lock_delay: millis(10_000),
        ..polling_request()
    };
    new_backend(&world).hold_for(&request, 3).await;

    // The sweeper's clock makes the record look old at once.
    let sweeper = new_backend(&world);
    sweeper.store.process.set_wall_clock_skew(DAY_MS);
    let _running = run_in_background(&sweeper, Arc::default());
    let observer = new_backend(&world);
    let claim_count = async || {
        observer
            .read_record(&request.key)
            .await
            .unwrap()
            .claims
            .len()
    };

    sleep(millis(14_500)).await;
    assert_eq!(claim_count().await, 1);
    sleep(millis(1_500)).await;
    assert_eq!(claim_count().await, 0);
}

/// The ttl is too long for one sweep to observe the hold, and the tries are rarer than the sweeps.
#[tokio::test(start_paused = true)]
async fn sweeps_do_not_keep_restarting_the_observation_of_a_dead_hold() {
    let world = World::new(StorePlan::BUCKET, Flaw::None);
    let with_long_ttl = || AcquireRequest {
        ttl: pawl_lock::Ttl::nearest(Duration::from_mins(5)),
        ..polling_request()
    };
    new_backend(&world).hold_for(&with_long_ttl(), 3).await;

    let sidecar = new_backend(&world);
    let _running = run_in_background(&sidecar, Arc::default());
    for _ in 0..3 {
        sleep(Duration::from_hours(1)).await;
        let try_lock = AcquireRequest {
            queue_entry: None,
            ..with_long_ttl()
        };
        if sidecar.try_acquire(&try_lock).await {
            return;
        }
    }
    panic!("the key of a dead holder is still refused after three hours");
}

/// Deletes the record of the key `a`, whose token is a day ahead of the clock. Returns that token,
/// and two backends that read the floor before the deletion.
async fn delete_record_behind_caches() -> (BackendToken, [Arc<CasBackend<SimulatedStore>>; 2]) {
    let world = World::new(KUBERNETES, Flaw::None);
    let [ahead, a, b] = [(); 3].map(|()| new_backend(&world));
    for backend in [&a, &b] {
        assert_eq!(backend.store.floor().await.unwrap(), 0);
    }

    let request = polling_request();
    ahead.store.process.set_wall_clock_skew(DAY_MS);
    let token = granted_token(ahead.acquire(&request).await.unwrap());
    ahead.release_hold(&request).await;

    ahead.store.process.set_wall_clock_skew(2 * DAY_MS);
    let _sweeping = run_in_background(&ahead, Arc::default());
    sleep(millis(200)).await;
    assert_eq!(ahead.read_record(&request.key).await, None);
    (token, [a, b])
}

/// Writes a record for the key `a`, as an earlier use has left it.
async fn write_record(backend: &CasBackend<SimulatedStore>, fields: serde_json::Value) {
    let mut record = serde_json::json!({
        "format": 1, "key": "a", "revision": 1 << 20, "writtenMs": 0, "claims": [],
    });
    for (name, value) in fields.as_object().unwrap() {
        record[name] = value.clone();
    }

    let name = RecordName::Lock(polling_request().key);
    let floor = backend.store.floor().await.unwrap();
    let write = crate::ConditionalWrite::new(&name, record.to_string().into(), None, floor);
    backend.store.write(write).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_key_with_many_writes_stays_until_its_floor_is_not_ahead_of_the_clock() {
    let a = new_backend(&World::new(KUBERNETES, Flaw::None));
    let now_ms = a.store.wall_clock_ms();
    let revision = (now_ms + DAY_MS) << 20;
    write_record(
        &a,
        serde_json::json!({"token": now_ms - 1, "revision": revision}),
    )
    .await;
    let key = polling_request().key;

    let _sweeping = run_in_background(&a, Arc::default());
    sleep(millis(200)).await;
    assert!(a.read_record(&key).await.is_some());

    a.store.process.set_wall_clock_skew(2 * DAY_MS);
    sleep(Duration::from_mins(10)).await;
    assert_eq!(a.read_record(&key).await, None);
}

/// An older version keeps the last block when it grants a whole millisecond.
#[tokio::test(start_paused = true)]
async fn a_hold_gets_the_block_after_the_last_one_unless_that_is_stale() {
    const AHEAD: u64 = 4_000_000_000_000;
    for (stored, (millis, block)) in [(AHEAD, (AHEAD, 5)), (AHEAD + 1, (AHEAD + 2, 1))] {
        let a = new_backend(&World::new(StorePlan::PLAIN, Flaw::None));
        write_record(
            &a,
            serde_json::json!({"token": stored, "lastBlock": [AHEAD, 4]}),
        )
        .await;

        let hold = polling_request();
        let token = granted_token(a.acquire(&hold).await.unwrap());
        assert_eq!((token.millis(), token.block()), (millis, block));
        assert_eq!(granted_token(a.acquire(&hold).await.unwrap()), token);

        let other_grant = ReleaseRequest {
            key: hold.key,
            hold: hold.hold,
            mode: hold.mode,
            token: BackendToken::with_block(millis, block - 1).unwrap(),
            next: None,
            remaining_min_hold: Duration::ZERO,
        };
        assert!(!a.release(&other_grant).await.unwrap().was_owner);
    }
}

/// Returns as soon as the record of a key exists, which is before its creator has the response.
async fn wait_for_creation(world: &World, key: &Key) {
    let name = RecordName::Lock(key.clone());
    while !world.record_names().contains(&name) {
        sleep(Duration::from_micros(100)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn tokens_increase_although_the_cached_floor_is_stale() {
    let (deleted, [a, b]) = delete_record_behind_caches().await;
    let request = polling_request();
    let first = granted_token(a.acquire(&request).await.unwrap());
    a.release_hold(&request).await;
    assert!(first > deleted);

    // The release has ended the verifications. `b` only has to fetch the record.
    let request = polling_request();
    assert!(granted_token(b.acquire(&request).await.unwrap()) > first);
    assert_eq!(b.store.floor().await.unwrap(), 0);
}

#[tokio::test(start_paused = true)]
async fn the_acquire_in_a_release_is_verified_too() {
    let (deleted, [a, _]) = delete_record_behind_caches().await;
    let lost = polling_request();
    let release = ReleaseRequest {
        key: lost.key,
        hold: lost.hold,
        mode: lost.mode,
        token: BackendToken::MAX,
        next: Some(polling_request()),
        remaining_min_hold: Duration::ZERO,
    };

    let released = a.release(&release).await.unwrap();

    assert!(granted_token(released.next.unwrap()) > deleted);
}

#[tokio::test(start_paused = true)]
async fn an_unverified_token_stays_unverified_while_others_use_the_key() {
    let (deleted, [a, b]) = delete_record_behind_caches().await;
    let interrupted = shared_request();
    tokio::select! {
        biased;
        () = wait_for_creation(&a.store.world, &interrupted.key) => {}
        response = a.acquire(&interrupted) => panic!("not interrupted: {response:?}"),
    }

    let other = shared_request();
    assert!(granted_token(b.acquire(&other).await.unwrap()) > deleted);
    b.release_hold(&other).await;

    assert!(granted_token(a.acquire(&interrupted).await.unwrap()) > deleted);
}

/// The slot must abandon such an attempt (invariant: No grant on an unknown outcome).
#[tokio::test(start_paused = true)]
async fn a_failed_verification_has_an_unknown_outcome() {
    let world = World::new(KUBERNETES, Flaw::None);
    let a = new_backend(&world);
    let floor = a.store.floor().await.unwrap();
    let write = crate::ConditionalWrite::new(&RecordName::Floor, b"?".into(), None, floor);
    a.store.write(write).await.unwrap();

    let error = a.acquire(&polling_request()).await.unwrap_err();

    assert_eq!(error.outcome(), CallOutcome::Unknown, "{error}");
}

/// No sweep has run, and the new process has not observed the entry.
#[tokio::test(start_paused = true)]
async fn a_waiter_that_died_long_ago_does_not_reserve_a_free_key() {
    let world = World::new(StorePlan::BUCKET, Flaw::None);
    let [holder, waiter, newcomer] = [(); 3].map(|()| new_backend(&world));
    let held = polling_request();
    assert!(holder.try_acquire(&held).await);
    let queued = AcquireRequest {
        queue_entry: Some(pawl_lock::backend::QueueEntry {
            age: Duration::ZERO,
            ttl: Duration::from_secs(3),
            sequence: 0,
            accepts_handover: true,
        }),
        ..polling_request()
    };
    assert!(!waiter.try_acquire(&queued).await);
    holder.release_hold(&held).await;

    let try_lock = || AcquireRequest {
        queue_entry: None,
        ..polling_request()
    };
    assert!(!new_backend(&world).try_acquire(&try_lock()).await);
    sleep(Duration::from_mins(1)).await;
    assert!(newcomer.try_acquire(&try_lock()).await);
}
