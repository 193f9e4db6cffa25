//! Scripted scenarios for orderings of events that the random worlds reach too rarely.

use pawl_lock::{
    BackendToken, Deadline, HoldId, Occurrence,
    backend::{
        AcquireRequest, AcquireResponse, BackendEvent, EventHandler, QueueEntry, ReleaseRequest,
        RenewRequest, RenewResponse,
    },
    mark::{MarkChange, MarkRequest, MarkResponse},
    record::{LockRecord, RecordCodec as _},
};

use super::{costs::fault_free_world, world::SimulatedStore, *};
use crate::cas::store::StoreWatcher as _;
use crate::cas::{
    CasBackend,
    store::{DEFAULT_QUEUE_WRITE_INTERVAL, RecordName, Store as _, bucket},
};

#[derive(Default)]
pub(super) struct EventRecorder(Mutex<Vec<BackendEvent>>);

impl EventHandler for EventRecorder {
    fn notify(&self, event: BackendEvent) {
        self.0.lock().push(event);
    }
}

/// Creates `N` backends that share a store without faults.
fn backends<const N: usize>() -> [Arc<CasBackend<SimulatedStore>>; N] {
    let world = fault_free_world(DEFAULT_QUEUE_WRITE_INTERVAL);
    std::array::from_fn(|_| new_backend(&world))
}

/// Creates a backend in a new process.
pub(super) fn new_backend(world: &Arc<World>) -> Arc<CasBackend<SimulatedStore>> {
    let process = SimulatedProcess::new(world, 1);
    let store = SimulatedStore::new(world, &process);
    Arc::new(CasBackend::new(
        store,
        process.clock(),
        crate::Participant::default(),
    ))
}

/// Runs a backend's background work until the returned set is dropped.
pub(super) fn run_in_background(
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
            accepts_handover: true,
        }),
        lock_delay: Duration::ZERO,
        owner: Owner::try_new("app").unwrap(),
        may_idle: false,
        may_reuse: false,
    }
}

fn short_ttl_request() -> AcquireRequest {
    queued_request(millis(1_000), Duration::from_mins(4))
}

impl CasBackend<SimulatedStore> {
    /// Returns the token that the store has for the attempt, or any token if it has none.
    pub(super) fn token_of(&self, request: &AcquireRequest) -> BackendToken {
        let stored = self.store.world.describe_record(&request.key);
        let record = LockRecord::parse(stored.as_bytes()).unwrap_or_default();
        let token = record.claim(request.hold).map_or(0, |claim| claim.token);
        BackendToken::try_new(token).unwrap_or(BackendToken::MAX)
    }

    fn renewal_for(&self, request: &AcquireRequest) -> RenewRequest {
        RenewRequest {
            key: request.key.clone(),
            hold: request.hold,
            mode: request.mode,
            ttl: request.ttl,
            owner: request.owner.clone(),
            token: self.token_of(request),
            needs_new_token: false,
            bypasses_heartbeat: false,
            ends_retention: false,
            vacancy: None,
        }
    }

    /// Makes one acquire call, and returns whether the key was granted.
    pub(super) async fn try_acquire(&self, request: &AcquireRequest) -> bool {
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
    pub(super) async fn extend(&self, request: &AcquireRequest) {
        self.assert_renews(self.renewal_for(request)).await;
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

    pub(super) async fn read_record(&self, key: &Key) -> Option<LockRecord> {
        let stored = self
            .store
            .read(&RecordName::Lock(key.clone()))
            .await
            .unwrap()?;
        Some(LockRecord::parse(&stored.value).unwrap())
    }

    /// Runs a job that succeeds, which leaves its key free and marked for `keep`.
    pub(super) async fn mark(&self, key: Key, keep: Duration) {
        let job = AcquireRequest {
            key,
            ..polling_request()
        };
        assert!(self.try_acquire(&job).await);

        let request = MarkRequest {
            key: job.key.clone(),
            hold: job.hold,
            token: self.token_of(&job).fencing_token(0).unwrap(),
            change: MarkChange::Add {
                occurrence: Occurrence::default(),
                owner: job.owner.clone(),
                keep,
            },
        };
        let response = self.change_mark(&request).await.unwrap();
        assert_eq!(response, MarkResponse::Applied);

        self.release_hold(&job).await;
    }

    pub(super) async fn release_hold(&self, request: &AcquireRequest) {
        let AcquireRequest {
            key, hold, mode, ..
        } = request.clone();
        self.release(&ReleaseRequest {
            remaining_min_hold: Duration::ZERO,
            key,
            hold,
            mode,
            token: self.token_of(request),
            next: None,
        })
        .await
        .unwrap();
    }
}

/// Returns a request with a ttl of 5 s and the queue entry of a sidecar that polls every second.
pub(super) fn polling_request() -> AcquireRequest {
    queued_request(millis(5_000), millis(3_000))
}

#[tokio::test(start_paused = true)]
async fn a_waiter_gets_the_full_ttl() {
    let [a, b] = backends();
    let recorder = Arc::<EventRecorder>::default();
    let _running = run_in_background(&b, Arc::clone(&recorder));
    let [first, waiting] = [(); 2].map(|()| queued_request(Duration::from_mins(1), millis(3_000)));
    assert!(a.try_acquire(&first).await && !b.try_acquire(&waiting).await);

    a.release_hold(&first).await;
    sleep(millis(100)).await;

    let key = waiting.key.clone();
    assert_eq!(*recorder.0.lock(), [BackendEvent::MayBeFree { key }]);
    assert!(b.try_acquire(&waiting).await);
    assert!(a.time_to_acquire(&polling_request()).await > millis(59_000));
}

#[tokio::test(start_paused = true)]
async fn a_key_is_free_soon_after_its_holder_and_all_its_waiters_have_died() {
    for waiters in [1, 10, 100] {
        let [dead, newcomer] = backends();
        *dead.store.world.queue_write_interval.lock() = bucket::QUEUE_WRITE_INTERVAL;
        assert!(dead.try_acquire(&polling_request()).await);
        for _ in 0..waiters {
            assert!(!dead.try_acquire(&polling_request()).await);
        }

        // The holder's ttl passes, and then the waiters' turn.
        let request = polling_request();
        let waited = newcomer.time_to_acquire(&request).await;
        assert!(waited < millis(9_300), "{waiters} waiters: {waited:?}");

        newcomer.release_hold(&request).await;
        assert!(newcomer.try_acquire(&polling_request()).await);
    }
}

#[tokio::test(start_paused = true)]
async fn waiters_behind_dead_ones_keep_their_order() {
    let [a, dead, second, third] = backends();
    *a.store.world.queue_write_interval.lock() = bucket::QUEUE_WRITE_INTERVAL;
    let [held, earlier, later] = [(); 3].map(|()| polling_request());
    assert!(a.try_acquire(&held).await);
    for _ in 0..3 {
        assert!(!dead.try_acquire(&polling_request()).await);
    }
    assert!(!second.try_acquire(&earlier).await && !third.try_acquire(&later).await);

    a.release_hold(&held).await;
    for _ in 0..200 {
        assert!(!third.try_acquire(&later).await);
        if second.try_acquire(&earlier).await {
            return;
        }
        sleep(millis(20)).await;
    }
    panic!("the key is still reserved for the dead waiters");
}

/// Neither waiter has a watch, and the later one sees the holder's last beat much earlier.
#[tokio::test(start_paused = true)]
async fn the_first_waiter_follows_a_dead_holder_whoever_stops_its_heartbeat() {
    let [dead, first, second] = backends();
    *dead.store.world.queue_write_interval.lock() = Duration::from_mins(1);
    let [held, earlier, later] =
        [(); 3].map(|()| queued_request(Duration::from_mins(1), millis(3_000)));
    assert!(dead.try_acquire(&held).await);
    dead.extend(&held).await;

    // An entry behind both makes theirs last for minutes, so that they need not be written again.
    let last = AcquireRequest {
        hold: HoldId::from_bits(u128::MAX),
        ..later.clone()
    };
    assert!(!first.try_acquire(&earlier).await && !dead.try_acquire(&last).await);
    assert!(!first.try_acquire(&earlier).await);
    sleep(millis(7_000)).await;
    assert!(!first.try_acquire(&earlier).await);
    dead.extend(&held).await;

    for _ in 0..100 {
        assert!(!second.try_acquire(&later).await);
        if first.try_acquire(&earlier).await {
            return;
        }
        sleep(millis(1_000)).await;
    }
    panic!("the key is still held");
}

#[tokio::test(start_paused = true)]
async fn a_dead_holder_expires_however_many_other_keys_are_used() {
    let [dead, busy] = backends();
    let try_lock = |key: &str| AcquireRequest {
        key: Key::try_new(key).unwrap(),
        queue_entry: None,
        ..short_ttl_request()
    };
    assert!(dead.try_acquire(&try_lock("a")).await);
    assert!(!busy.try_acquire(&try_lock("a")).await);

    for number in 0..10_000 {
        let other = try_lock(&number.to_string());
        assert!(busy.try_acquire(&other).await);
        busy.release_hold(&other).await;
    }

    assert!(busy.try_acquire(&try_lock("a")).await);
}

#[tokio::test(start_paused = true)]
async fn sweeps_remove_more_dead_records_than_the_cache_holds() {
    let [dead, sweeper] = backends();
    let keys: Vec<_> = (0..3_000)
        .map(|key| Key::try_new(&key.to_string()).unwrap())
        .collect();
    for key in &keys {
        let request = AcquireRequest {
            key: key.clone(),
            ..short_ttl_request()
        };
        assert!(dead.try_acquire(&request).await);
    }

    // In this world, a record counts as unused after an hour.
    let _sweeping = run_in_background(&sweeper, Arc::default());
    sleep(Duration::from_hours(6)).await;

    for key in &keys {
        assert_eq!(sweeper.read_record(key).await, None);
    }
}

#[tokio::test(start_paused = true)]
async fn readers_remove_the_claim_of_a_dead_reader() {
    let [dead, reader] = backends();
    let shared = || AcquireRequest {
        mode: LockMode::Shared,
        ..short_ttl_request()
    };
    let lost = shared();
    assert!(dead.try_acquire(&lost).await);
    dead.extend(&lost).await;

    for _ in 0..4 {
        let request = shared();
        assert!(reader.try_acquire(&request).await);
        reader.release_hold(&request).await;
        sleep(millis(1_100)).await;
    }

    assert_eq!(reader.read_record(&lost.key).await.unwrap().claims, []);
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
    assert_eq!(a.local.overdue_claims().len(), 1);

    let _running = run_in_background(&a, Arc::default());
    sleep(millis(1_000)).await;
    assert_eq!(a.local.overdue_claims(), []);
}

#[tokio::test(start_paused = true)]
async fn a_record_is_kept_until_its_mark_expires_and_the_next_job_sweeps_it() {
    let [a, b] = backends();
    let job = short_ttl_request();
    let name = RecordName::Lock(job.key.clone());

    a.mark(job.key.clone(), Duration::from_hours(24)).await;

    let running = run_in_background(&a, Arc::default());
    sleep(Duration::from_hours(23)).await;
    assert!(a.read_mark(&job.key, None).await.unwrap().is_some());
    drop(running);

    // The mark expires, and the next sidecar sweeps as soon as it starts.
    sleep(Duration::from_hours(2)).await;
    assert!(b.store.read(&name).await.unwrap().is_some());
    let _running = run_in_background(&b, Arc::default());
    sleep(millis(1_000)).await;
    assert!(b.store.read(&name).await.unwrap().is_none());
}

pub(super) const DAY_MS: i64 = 24 * 3_600 * 1_000;

#[tokio::test(start_paused = true)]
async fn a_renewal_that_bypasses_a_silent_heartbeat_attaches_no_claim_to_it() {
    let [a] = backends();
    let earlier = short_ttl_request();
    assert!(a.try_acquire(&earlier).await);
    a.extend(&earlier).await;
    a.release_hold(&earlier).await;
    sleep(Duration::from_hours(1)).await;

    let hold = short_ttl_request();
    assert!(a.try_acquire(&hold).await);
    a.assert_renews(RenewRequest {
        bypasses_heartbeat: true,
        ..a.renewal_for(&hold)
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
    assert!(a.local.latest(&hold.key).is_some());

    while !a.disconnect() {
        let _ = timeout(millis(1_000), a.local.next_command()).await;
    }

    assert!(a.local.latest(&hold.key).is_none());
}

#[tokio::test(start_paused = true)]
async fn a_restore_does_not_revive_a_grant_through_its_queue_entry() {
    let [a, b] = backends();
    let first = short_ttl_request();
    let waiting = short_ttl_request();
    assert!(a.try_acquire(&first).await && !b.try_acquire(&waiting).await);

    // `b` gets the key after a backup is taken, and the restore undoes that.
    let takeover = async {
        a.release_hold(&first).await;
        assert!(b.try_acquire(&waiting).await);
    };
    tokio::join!(a.store.world.back_up_and_restore(millis(200)), takeover);

    // The restored record shows `a` as the holder, and `b` as the next in line.
    a.release_hold(&first).await;
    let renewed = b.renew(&b.renewal_for(&waiting)).await.unwrap();
    assert_eq!(renewed, RenewResponse::NotOwner);
}
