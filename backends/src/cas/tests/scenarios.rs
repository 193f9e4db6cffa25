//! Scripted scenarios for orderings of events that the random worlds reach too rarely.

use pawl_lock::{
    Backend as _, BackendToken, Deadline, HoldId,
    backend::{
        AcquireRequest, AcquireResponse, BackendEvent, EventHandler, NewMark, QueueEntry,
        ReleaseRequest, RenewRequest, RenewResponse,
    },
    record::{LockRecord, RecordCodec as _},
};

use super::{costs::fault_free_world, world::SimulatedStore, *};
use crate::cas::store::StoreWatcher as _;
use crate::cas::{
    CasBackend,
    store::{DEFAULT_QUEUE_WRITE_INTERVAL, RecordName, Store as _},
};

#[derive(Default)]
struct EventRecorder(Mutex<Vec<BackendEvent>>);

impl EventHandler for EventRecorder {
    fn notify(&self, event: BackendEvent) {
        self.0.lock().push(event);
    }
}

/// Creates `N` backends that share a store without faults.
fn backends<const N: usize>() -> [Arc<CasBackend<SimulatedStore>>; N] {
    let world = fault_free_world(DEFAULT_QUEUE_WRITE_INTERVAL);
    std::array::from_fn(|number| {
        let world = Arc::clone(&world);
        let process = SimulatedProcess::new(&world, number + 1);
        let clock = process.clock();
        Arc::new(CasBackend::new(SimulatedStore { world, process }, clock))
    })
}

/// Runs a backend's background work until the returned set is dropped.
fn run_in_background(
    backend: &Arc<CasBackend<SimulatedStore>>,
    recorder: Arc<EventRecorder>,
) -> JoinSet<()> {
    JoinSet::from_iter([Arc::clone(backend).run(recorder)])
}

/// Builds a request for the key `a` that waits in the queue.
pub(super) fn queued_request(ttl: Duration, entry_ttl: Duration) -> AcquireRequest {
    AcquireRequest {
        key: Key::try_new("a").unwrap(),
        hold: HoldId::from_bits(rand::random()),
        mode: LockMode::Exclusive,
        ttl: Ttl::try_new(ttl).unwrap(),
        order: QueueOrder::Fifo,
        queue_entry: Some(QueueEntry {
            age: Duration::ZERO,
            ttl: entry_ttl,
            sequence: 0,
        }),
        lock_delay: Duration::ZERO,
        owner: Owner::try_new("app").unwrap(),
        may_idle: false,
    }
}

fn short_ttl_request() -> AcquireRequest {
    queued_request(millis(1_000), Duration::from_mins(4))
}

fn renewal_for(request: &AcquireRequest) -> RenewRequest {
    RenewRequest {
        key: request.key.clone(),
        hold: request.hold,
        mode: request.mode,
        ttl: request.ttl,
        owner: request.owner.clone(),
        token: BackendToken::MAX,
        needs_new_token: false,
        is_confirming: false,
    }
}

impl CasBackend<SimulatedStore> {
    /// Makes one acquire call, and returns whether the key was granted.
    async fn try_acquire(&self, request: &AcquireRequest) -> bool {
        matches!(
            self.acquire(request).await.unwrap(),
            AcquireResponse::Granted(_)
        )
    }

    /// Retries an acquire until it is granted, for up to a minute. Returns how long that took.
    async fn time_to_acquire(&self, request: &AcquireRequest) -> Duration {
        let start = Instant::now();
        while !self.try_acquire(request).await && start.elapsed() < Duration::from_mins(1) {
            sleep(millis(100)).await;
        }
        start.elapsed()
    }

    /// Renews a hold, and asserts that it was still held.
    async fn extend(&self, request: &AcquireRequest) {
        self.assert_renews(renewal_for(request)).await;
    }

    async fn assert_renews(&self, request: RenewRequest) {
        let renewed = self.renew(&request).await.unwrap();
        assert_ne!(renewed, RenewResponse::NotOwner);
    }

    /// Renews a hold for three ttls, so that only its heartbeat keeps it alive. Returns the expiry
    /// that the last renewal reported.
    async fn hold_for_three_ttls(&self, request: &AcquireRequest) -> Instant {
        let ttl = request.ttl.as_duration();
        let mut renewed_at = Instant::now();
        for _ in 0..9 {
            sleep(ttl / 3).await;
            renewed_at = Instant::now();
            self.extend(request).await;
        }
        renewed_at + Deadline::validity(request.ttl)
    }

    async fn read_record(&self, key: &Key) -> Option<LockRecord> {
        let stored = self
            .store
            .read(&RecordName::Lock(key.clone()))
            .await
            .unwrap()?;
        Some(LockRecord::parse(&stored.value).unwrap())
    }

    async fn release_hold(&self, request: &AcquireRequest) {
        let AcquireRequest {
            key, hold, mode, ..
        } = request.clone();
        self.release(&ReleaseRequest {
            remaining_min_hold: Duration::ZERO,
            key,
            hold,
            mode,
            token: BackendToken::MAX,
            next: None,
        })
        .await
        .unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_late_event_grants_nothing_that_has_expired() {
    let [a, b] = backends();
    let first = short_ttl_request();
    let waiting = short_ttl_request();
    let recorder = Arc::<EventRecorder>::default();
    let name = RecordName::Lock(first.key.clone());

    // The key is handed over to `b`, which does not learn of it.
    assert!(a.try_acquire(&first).await && !b.try_acquire(&waiting).await);
    a.release_hold(&first).await;
    let handed_over = a.store.read(&name).await.unwrap();

    // The handover expires, and another attempt takes the key.
    a.time_to_acquire(&short_ttl_request()).await;
    assert!(!b.try_acquire(&waiting).await);

    // Only now does the watch report the handover.
    let _running = run_in_background(&b, Arc::clone(&recorder));
    b.cache.on_watches_lost();
    b.cache
        .on_change(&name, handed_over, b.store.wall_clock_ms());

    let events = recorder.0.lock();
    assert!(
        !events
            .iter()
            .any(|event| matches!(event, BackendEvent::Granted { .. })),
        "{events:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn each_dead_waiter_delays_the_others_for_a_ttl() {
    let [a, dead] = backends();
    let first = short_ttl_request();
    assert!(a.try_acquire(&first).await);
    for _ in 0..3 {
        assert!(!dead.try_acquire(&short_ttl_request()).await);
    }

    a.release_hold(&first).await;
    assert!(a.time_to_acquire(&short_ttl_request()).await < millis(4_000));
}

/// The heartbeat keeps beating, because another hold is still being renewed.
#[tokio::test(start_paused = true)]
async fn a_hold_whose_release_is_lost_ends_after_its_ttl_and_its_lock_delay() {
    let [a, b] = backends();
    let _running = run_in_background(&a, Arc::default());
    let request_with_lock_delay = || AcquireRequest {
        lock_delay: millis(5_000),
        ..short_ttl_request()
    };
    let lost = request_with_lock_delay();
    let kept = AcquireRequest {
        key: Key::try_new("b").unwrap(),
        ..short_ttl_request()
    };
    assert!(a.try_acquire(&lost).await && a.try_acquire(&kept).await);
    a.extend(&lost).await;

    a.store.process.partition(millis(50));
    timeout(millis(100), a.release_hold(&lost))
        .await
        .unwrap_err();
    let _renewing: JoinSet<()> = JoinSet::from_iter([async move {
        loop {
            a.extend(&kept).await;
            sleep(millis(300)).await;
        }
    }]);

    let waited = b.time_to_acquire(&request_with_lock_delay()).await;
    assert!(
        (millis(5_800)..millis(7_000)).contains(&waited),
        "{waited:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn an_attempt_without_a_response_is_forgotten() {
    let [a] = backends();
    a.store.process.partition(millis(50));
    timeout(millis(100), a.try_acquire(&short_ttl_request()))
        .await
        .unwrap_err();

    sleep(Duration::from_mins(5)).await;
    assert_eq!(a.cache.overdue_claims().len(), 1);

    let _running = run_in_background(&a, Arc::default());
    sleep(millis(1_000)).await;
    assert_eq!(a.cache.overdue_claims(), []);
}

#[tokio::test(start_paused = true)]
async fn a_record_is_kept_until_its_mark_expires_and_the_next_job_sweeps_it() {
    let [a, b] = backends();
    let job = short_ttl_request();
    let name = RecordName::Lock(job.key.clone());

    assert!(a.try_acquire(&job).await);
    let mark = NewMark {
        hold: job.hold,
        token: pawl_lock::FencingToken::MIN,
        keep_for: Duration::from_hours(24),
    };
    a.mark(&job.key, Some(mark)).await.unwrap();
    a.release_hold(&job).await;

    let running = run_in_background(&a, Arc::default());
    sleep(Duration::from_hours(23)).await;
    assert!(a.mark(&job.key, None).await.unwrap().is_some());
    drop(running);

    // The mark expires. The first call of `mark` on another sidecar then triggers a sweep.
    sleep(Duration::from_hours(2)).await;
    let _running = run_in_background(&b, Arc::default());
    sleep(millis(1_000)).await;
    assert!(b.store.read(&name).await.unwrap().is_some());
    b.mark(&Key::try_new("next").unwrap(), None).await.unwrap();
    sleep(millis(1_000)).await;
    assert!(b.store.read(&name).await.unwrap().is_none());
}

const DAY_MS: i64 = 24 * 3_600 * 1_000;

#[tokio::test(start_paused = true)]
async fn a_confirming_renewal_attaches_no_claim_to_a_silent_heartbeat() {
    let [a] = backends();
    let earlier = short_ttl_request();
    assert!(a.try_acquire(&earlier).await);
    a.extend(&earlier).await;
    a.release_hold(&earlier).await;
    sleep(Duration::from_hours(1)).await;

    let hold = short_ttl_request();
    assert!(a.try_acquire(&hold).await);
    a.assert_renews(RenewRequest {
        is_confirming: true,
        ..renewal_for(&hold)
    })
    .await;

    let record = a.read_record(&hold.key).await.unwrap();
    assert_eq!(record.claim(hold.hold).unwrap().heartbeat, None);
}

/// The holder dies right after a beat, and its heartbeat is deleted.
#[tokio::test(start_paused = true)]
async fn a_missing_heartbeat_frees_a_key_after_one_ttl() {
    for has_seen_heartbeat in [false, true] {
        let [a, b] = backends();
        let hold = short_ttl_request();
        assert!(a.try_acquire(&hold).await);
        a.extend(&hold).await;
        if has_seen_heartbeat {
            b.inspect(&hold.key).await.unwrap();
        }
        let expiry = a.hold_for_three_ttls(&hold).await;

        a.store.world.delete_heartbeats();
        let waited = b.time_to_acquire(&short_ttl_request()).await;

        assert!(Instant::now() >= expiry, "granted after {waited:?}");
        assert!(waited < millis(1_500), "granted after {waited:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_hold_survives_the_deletion_of_its_heartbeat() {
    let [a, b] = backends();
    let hold = short_ttl_request();
    assert!(a.try_acquire(&hold).await);
    a.hold_for_three_ttls(&hold).await;

    a.store.world.delete_heartbeats();

    assert!(!b.try_acquire(&short_ttl_request()).await);
    a.hold_for_three_ttls(&hold).await;
    assert!(!b.try_acquire(&short_ttl_request()).await);
}

#[tokio::test(start_paused = true)]
async fn a_sweeper_whose_clock_is_ahead_does_not_stop_the_others() {
    let [ahead, b] = backends();
    ahead.store.process.set_wall_clock_skew(400 * DAY_MS);
    let sweeping = run_in_background(&ahead, Arc::default());
    sleep(Duration::from_hours(1)).await;
    drop(sweeping);

    let hold = short_ttl_request();
    assert!(b.try_acquire(&hold).await);
    b.release_hold(&hold).await;
    let _sweeping = run_in_background(&b, Arc::default());
    sleep(Duration::from_hours(3)).await;

    assert_eq!(b.read_record(&hold.key).await, None);
}

/// Watch events are ordered by revision. If revisions could decrease, a late event from before the
/// deletion could pass for a new grant.
#[tokio::test(start_paused = true)]
async fn revisions_increase_across_a_deletion_whatever_the_clocks_say() {
    let [a, behind] = backends();
    behind.store.process.set_wall_clock_skew(-DAY_MS);
    let key = short_ttl_request().key;
    // Raise the revision. Abandoning an attempt writes the record even if it has no claim.
    for _ in 0..100 {
        a.remove_claim(&key, short_ttl_request().hold)
            .await
            .unwrap();
    }
    let deleted = a.read_record(&key).await.unwrap();
    let _sweeping = run_in_background(&a, Arc::default());
    sleep(Duration::from_hours(3)).await;
    assert_eq!(a.read_record(&key).await, None);

    assert!(behind.try_acquire(&short_ttl_request()).await);

    assert!(a.read_record(&key).await.unwrap().revision > deleted.revision);
}

/// Kubernetes reuses the `resourceVersion` of a Lease after a restore.
#[tokio::test(start_paused = true)]
async fn no_cached_version_survives_an_idle_disconnect() {
    let [a] = backends();
    let hold = short_ttl_request();
    assert!(a.try_acquire(&hold).await);
    a.release_hold(&hold).await;
    assert!(a.cache.latest(&hold.key).is_some());

    while !a.disconnect() {
        let _ = timeout(millis(1_000), a.cache.next_command()).await;
    }

    assert!(a.cache.latest(&hold.key).is_none());
}

#[tokio::test(start_paused = true)]
async fn a_second_handover_after_a_restore_does_not_revive_the_first_grant() {
    let [a, b] = backends();
    let first = short_ttl_request();
    let waiting = short_ttl_request();
    assert!(a.try_acquire(&first).await && !b.try_acquire(&waiting).await);

    // The key is handed over to `b` after a backup is taken, and the restore undoes that.
    let handover = async {
        a.release_hold(&first).await;
        b.acquire(&waiting).await.unwrap()
    };
    let ((), granted) = tokio::join!(a.store.world.back_up_and_restore(millis(200)), handover);
    let AcquireResponse::Granted(granted) = granted else {
        panic!("{granted:?}");
    };

    // The restored record shows `a` as the holder, so this hands the key over a second time.
    a.release_hold(&first).await;

    let renewal = RenewRequest {
        token: granted.token,
        ..renewal_for(&waiting)
    };
    assert_eq!(b.renew(&renewal).await.unwrap(), RenewResponse::NotOwner);
}
