//! Marks and `minHold` when the clock of one server is wrong, and those of all sidecars are right.

use pawl_lock::{Occurrence, backend::ReleaseRequest};

use super::{
    scenarios::{DAY_MS, polling_request, run_in_background},
    world::{SimulatedProcess, SimulatedStore},
    *,
};
use crate::cas::CasBackend;

const STORE: StorePlan = StorePlan {
    has_server_clock: true,
    unused_after: Duration::from_mins(2),
    ..StorePlan::PLAIN
};
const KEEP: Duration = Duration::from_secs(40);

/// Starts a backend whose server has a clock that is `ahead_ms` ahead.
fn connect(world: &Arc<World>, ahead_ms: i64) -> Arc<CasBackend<SimulatedStore>> {
    let process = SimulatedProcess::with_correct_clock(world);
    let mut store = SimulatedStore::new(world, &process);
    store.server_skew_ms = ahead_ms;
    Arc::new(CasBackend::new(
        store,
        process.clock(),
        crate::Participant::default(),
    ))
}

/// Leaves a `minHold` of [`KEEP`] on the key of a polling request.
async fn leave_min_hold(backend: &CasBackend<SimulatedStore>) {
    let request = polling_request();
    assert!(backend.try_acquire(&request).await);

    let release = ReleaseRequest {
        key: request.key.clone(),
        hold: request.hold,
        mode: request.mode,
        token: backend.token_of(&request),
        next: None,
        remaining_min_hold: KEEP,
    };
    backend.release(&release).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_small_error_ends_nothing_early_and_extends_by_no_more_than_itself() {
    for (writer_ms, reader_ms) in [(0, 50_000), (0, -50_000), (50_000, 0), (-50_000, 0)] {
        let world = World::new(STORE, Flaw::None);
        let writer = connect(&world, writer_ms);
        let job = Key::try_new("job").unwrap();
        writer.mark(job.clone(), KEEP).await;
        leave_min_hold(&writer).await;

        for (seconds, is_valid) in [(38, true), (55, false)] {
            sleep(Duration::from_secs(seconds)).await;
            let reader = connect(&world, reader_ms);
            let mark = reader.read_mark(&job, Some(&Occurrence::default())).await;
            let is_closed = !reader.try_acquire(&polling_request()).await;

            let actual = (mark.unwrap().is_some(), is_closed);
            assert_eq!(actual, (is_valid, is_valid), "{writer_ms}, {reader_ms}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_large_error_refuses_runs_deletes_no_mark_and_lets_plain_locks_go_on() {
    for ahead_ms in [40 * DAY_MS, -40 * DAY_MS] {
        let world = World::new(STORE, Flaw::None);
        let correct = connect(&world, 0);
        let job = Key::try_new("job").unwrap();
        correct
            .mark(job.clone(), Duration::from_hours(30 * 24))
            .await;
        leave_min_hold(&correct).await;

        let wrong = connect(&world, ahead_ms);
        let _sweeps = run_in_background(&wrong, Arc::default());
        assert!(!wrong.try_acquire(&polling_request()).await);
        let run = Occurrence::default();
        let refusal = wrong.read_mark(&job, Some(&run)).await.unwrap_err();
        assert_eq!(refusal.reason(), Some("ClockImplausible"));

        sleep(KEEP * 2).await;
        let newcomer = connect(&world, ahead_ms);
        assert!(newcomer.try_acquire(&polling_request()).await);

        sleep(STORE.unused_after * 3).await;
        assert!(correct.read_mark(&job, Some(&run)).await.unwrap().is_some());
    }
}
