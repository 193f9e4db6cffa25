//! Tests of what is specific to Rust, with the test double: drops, clones, panics and paused time.
//! The conformance suite tests the contract that all clients share.

use std::future::pending;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use pawl_client::testing::MemorySidecar;
use pawl_client::{Error, OnceOutcome, RunError};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

const HOUR: Duration = Duration::from_hours(1);

#[tokio::test]
async fn the_last_clone_that_is_dropped_frees_the_key() {
    let locks = MemorySidecar::new().client();
    let lease = locks.lock("k").await.unwrap();
    let clone = lease.clone();

    drop(lease);
    assert!(locks.try_lock("k").await.unwrap().is_none());
    clone.check().unwrap();

    drop(clone);
    assert!(locks.try_lock("k").await.unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn a_release_stops_the_work_of_other_clones() {
    let lease = MemorySidecar::new().client().lock("k").await.unwrap();

    let started_at = Instant::now();
    let (lost, released) = tokio::join!(biased; lease.lost(), lease.clone().release());
    assert_eq!((lost.reason.as_str(), released), ("released", Ok(())));
    assert_eq!(started_at.elapsed(), Duration::ZERO);
}

#[tokio::test]
async fn a_cancelled_leader_tells_its_thread_and_keeps_its_key_until_that_has_ended() {
    let locks = MemorySidecar::new().client();
    let (stop, stopped) = mpsc::channel::<()>();
    let (started, has_started) = oneshot::channel();

    let mut channels = Some((started, stopped));
    let leader = locks.lead("k").run(|lease| {
        let (started, stopped) = channels.take().unwrap();
        let thread = std::thread::spawn(move || stopped.recv().map(|()| lease.check()));
        started.send(thread).unwrap();
        pending::<Result<(), String>>()
    });
    let thread = tokio::select! {
        result = leader => panic!("the work never ends: {result:?}"),
        thread = has_started => thread.unwrap(),
    };
    assert!(locks.try_lock("k").await.unwrap().is_none());

    stop.send(()).unwrap();
    let check = thread.join().unwrap().unwrap();
    assert_eq!(check.unwrap_err().reason, "cancelled");
    assert!(locks.try_lock("k").await.unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_job_wakes_the_task_that_it_has_spawned() {
    let job = MemorySidecar::new().client().once("k").keep(HOUR);
    let mut tasks = JoinSet::new();

    let run = job.ttl(10 * HOUR).run(|lease| {
        tasks.spawn(async move { lease.lost().await });
        pending::<Result<(), ()>>()
    });
    timeout(HOUR, run).await.unwrap_err();

    let lost = timeout(HOUR, tasks.join_next()).await.unwrap();
    assert_eq!(lost.unwrap().unwrap().reason, "cancelled");
}

#[tokio::test(start_paused = true)]
async fn a_job_that_panics_is_cancelled_or_releases_its_lease_is_not_done() {
    let job = MemorySidecar::new().client().once("k").keep(24 * HOUR);
    let job = job.wait(Duration::ZERO);

    let mut tasks = JoinSet::new();
    tasks.spawn(job.clone().run::<(), (), _>(|_| async { panic!("boom") }));
    assert!(tasks.join_next().await.unwrap().unwrap_err().is_panic());

    let endless = job.clone().run(|_| pending::<Result<(), ()>>());
    timeout(HOUR, endless).await.unwrap_err();

    let released = job.clone().run(pawl_client::Lease::release).await;
    assert!(matches!(released, Err(RunError::Lost { lost, .. }) if lost.reason == "released"));

    for expected in [OnceOutcome::Ran(7), OnceOutcome::AlreadyDone] {
        let outcome = job.clone().run(|_| async { Ok::<_, ()>(7) }).await;
        assert_eq!(outcome, Ok(expected));
    }
}

#[tokio::test(start_paused = true)]
async fn the_double_follows_paused_time() {
    let locks = MemorySidecar::new().client();
    let started_at = Instant::now();
    let lease = locks.lock("k").ttl(HOUR).max_hold(10 * HOUR).await.unwrap();

    let refusal = locks.lock("k").wait(HOUR).await.unwrap_err();
    assert_eq!((refusal.code(), started_at.elapsed()), ("held", HOUR));

    lease.lost().await;
    assert_eq!(started_at.elapsed(), 9 * HOUR + 9 * HOUR / 10);

    let _next = locks.lock("k").await.unwrap();
    assert_eq!(started_at.elapsed(), 10 * HOUR);
}

#[tokio::test]
async fn the_longest_duration_is_an_unlimited_wait_but_no_ttl() {
    let sidecar = MemorySidecar::new();
    let builder = pawl_client::Client::builder().memory(&sidecar);
    let locks = builder.retry_for(Duration::MAX).build().unwrap();

    let error = locks.lock("k").ttl(Duration::MAX).await.unwrap_err();
    assert!(matches!(&error, Error::Invalid { detail, .. } if detail.starts_with("ttl")));

    sidecar.fail();
    let lock = locks.lock("k").wait(Duration::MAX).into_future();
    let (lease, ()) = tokio::join!(biased; lock, async { sidecar.recover() });
    lease.unwrap().release().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_waiter_learns_its_position() {
    let sidecar = MemorySidecar::new();
    let locks = sidecar.client();
    sidecar.hold("k").unwrap();

    let positions = Arc::new(parking_lot::Mutex::new(Vec::new()));
    let seen = Arc::clone(&positions);
    let first = locks.lock("k").wait(HOUR).into_future();
    let second = locks.lock("k").wait(2 * HOUR);
    let second = second.on_queued(move |position| seen.lock().push(position));

    let _ = tokio::join!(biased; first, second.into_future());
    assert_eq!(*positions.lock(), [2, 1]);
}

#[tokio::test]
async fn reset_forgets_leases_holds_marks_and_failures() {
    let sidecar = MemorySidecar::new();
    let locks = sidecar.client();
    let job = locks.once("job").occurrence("today");
    let run = || job.clone().run(|_| async { Ok::<_, ()>(()) });

    run().await.unwrap();
    let lease = locks.lock("leased").min_hold(HOUR).await.unwrap();
    sidecar.hold("held").unwrap();
    sidecar.fail();
    sidecar.reset();

    assert_eq!(lease.check().unwrap_err().reason, "not_owner");
    assert_eq!(run().await, Ok(OnceOutcome::Ran(())));
    let both = locks.try_lock_all(["leased", "held", "leased"]).await;
    assert_eq!(both.unwrap().unwrap().keys(), ["leased", "held"]);
}

#[tokio::test]
async fn dropping_the_last_of_nested_leases_frees_the_key() {
    let locks = MemorySidecar::new().client();

    let outer = locks.lock("k").await.unwrap();
    let first = locks.lock("k").reentrant(&outer).await.unwrap();
    drop(first);
    let second = locks
        .try_lock("k")
        .reentrant(&outer)
        .await
        .unwrap()
        .unwrap();

    // A clone of a released lease keeps nothing locked.
    outer.clone().release().await.unwrap();
    assert!(locks.try_lock("k").await.unwrap().is_none());
    drop(second);
    let next = locks.try_lock("k").await.unwrap().unwrap();
    assert!(next.token() > outer.token());

    let inner = locks.lock("k").reentrant(&next).await.unwrap();
    drop(next);
    assert!(locks.try_lock("k").await.unwrap().is_none());
    inner.release().await.unwrap();
    assert!(locks.try_lock("k").await.unwrap().is_some());
}

#[tokio::test]
async fn a_cancelled_job_stops_its_inner_lease_which_keeps_the_key() {
    let locks = MemorySidecar::new().client();
    let (sender, receiver) = oneshot::channel();

    let job = locks.once("k").occurrence("today").run(async |outer| {
        let inner = locks.lock("k").reentrant(&outer).await?;
        sender.send(inner).unwrap();
        Ok::<_, Error>(())
    });
    let inner = tokio::select! {
        result = job => panic!("the job has not waited for its inner lease: {result:?}"),
        inner = receiver => inner.unwrap(),
    };

    assert_eq!(inner.lost().await.reason, "cancelled");
    assert!(locks.try_lock("k").await.unwrap().is_none());
}

#[tokio::test(start_paused = true)]
async fn a_burst_of_occurrences_is_refused_only_until_its_oldest_run_is_a_day_old() {
    let locks = MemorySidecar::new().client();
    let run = async |number: u32| {
        let job = locks.once("k").occurrence(number.to_string());
        job.run(async |_| Ok::<_, Error>(())).await
    };
    for number in 0..256 {
        run(number).await.unwrap();
    }

    tokio::time::sleep(Duration::from_hours(23)).await;
    let Err(RunError::Lock(refusal)) = run(256).await else {
        panic!("the mark is full of recent runs");
    };
    assert_eq!(refusal.retry_after(), Some(Duration::from_hours(1)));

    tokio::time::sleep(Duration::from_hours(1)).await;
    assert_eq!(run(256).await, Ok(OnceOutcome::Ran(())));

    // The runs now span a day, so they are no burst.
    assert_eq!(run(257).await, Ok(OnceOutcome::Ran(())));
}
