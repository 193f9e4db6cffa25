use std::time::Duration;

use tokio::sync::oneshot::error::TryRecvError;

use futures::FutureExt as _;

use super::*;

const LONG_GRACE: Duration = Duration::from_mins(1);

/// Runs the tasks to completion. Panics if that takes too long, so that the test does not hang.
async fn run_to_completion(
    tasks: TaskSet,
    drain: &Drain,
    grace: Duration,
) -> Result<(), TaskError> {
    tokio::time::timeout(LONG_GRACE / 2, tasks.run(drain, grace))
        .await
        .expect("the tasks finish within half a minute")
}

#[tokio::test(start_paused = true)]
async fn every_clone_of_a_signal_is_notified_even_a_later_one() {
    let drain = Drain::new();
    let signal = drain.signal();
    let early = signal.draining();
    assert!(signal.draining().now_or_never().is_none());

    drain.clone().start();
    drain.start();
    early.await;
    signal.clone().await;
    assert!(drain.signal().draining().now_or_never().is_some());
    assert!(signal.forced().now_or_never().is_none());

    drain.force();
    drain.start();
    signal.forced().await;
}

#[tokio::test(start_paused = true)]
async fn a_drain_that_was_dropped_counts_as_begun_but_not_as_forced() {
    let signal = Drain::new().signal();
    signal.draining().await;
    let forced = tokio::time::timeout(Duration::from_millis(20), signal.forced()).await;
    assert!(forced.is_err());
}

#[tokio::test(start_paused = true)]
async fn a_clean_drain_returns_ok() {
    let drain = Drain::new();
    let mut tasks = TaskSet::new();
    tasks.spawn_background("once", async {});
    tasks.spawn_essential("api", drain.signal().into_future());
    tasks.spawn_essential("stop", {
        let drain = drain.clone();
        async move {
            tokio::time::sleep(Duration::from_millis(10)).await;
            drain.start();
            drain.signal().await;
        }
    });

    run_to_completion(tasks, &drain, LONG_GRACE).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_essential_task_that_exits_drains_the_others_and_fails() {
    let drain = Drain::new();
    let signal = drain.signal();
    let mut tasks = TaskSet::new();
    let (drained, mut was_drained) = tokio::sync::oneshot::channel();
    tasks.spawn_essential("api", async move {
        signal.await;
        let _ = drained.send(());
    });
    tasks.spawn_essential("renewer", async {});

    let failure = run_to_completion(tasks, &drain, LONG_GRACE)
        .await
        .unwrap_err();
    assert!(
        matches!(failure, TaskError::Exited { name: "renewer" }),
        "{failure}"
    );
    was_drained
        .try_recv()
        .expect("the other task was drained before run returned");
}

#[tokio::test(start_paused = true)]
async fn errors_and_panics_are_reported_with_the_name_of_the_task() {
    let drain = Drain::new();
    let mut tasks = TaskSet::new();
    tasks.spawn_background("reload", async { Err::<(), _>("no such file") });
    let failure = run_to_completion(tasks, &drain, LONG_GRACE)
        .await
        .unwrap_err();
    assert_eq!(
        failure.to_string(),
        "the task `reload` failed: no such file"
    );

    let drain = Drain::new();
    let mut tasks = TaskSet::new();
    tasks.spawn_background("broken", async { assert!(always_false(), "on purpose") });
    let failure = run_to_completion(tasks, &drain, LONG_GRACE)
        .await
        .unwrap_err();
    assert!(
        matches!(failure, TaskError::Panicked { name: "broken" }),
        "{failure}"
    );
}

/// Makes an assertion fail at run time, so that a task panics.
const fn always_false() -> bool {
    false
}

#[tokio::test(start_paused = true)]
async fn tasks_that_exceed_the_grace_period_are_aborted_and_named() {
    let drain = Drain::new();
    drain.start();
    let mut tasks = TaskSet::new();
    let (held, mut dropped) = tokio::sync::oneshot::channel::<()>();
    tasks.spawn_essential("stuck", async move {
        std::future::pending::<()>().await;
        drop(held);
    });
    tasks.spawn_essential("quick", async {});

    let failure = run_to_completion(tasks, &drain, Duration::from_millis(30))
        .await
        .unwrap_err();
    assert_eq!(
        failure.to_string(),
        "tasks still running after the 0.03s drain timeout: stuck"
    );
    assert_eq!(
        dropped.try_recv(),
        Err(TryRecvError::Closed),
        "the task is gone when run returns"
    );
}

#[test]
fn the_second_signal_does_not_wait() {
    // The test runs in a child process, because signal handlers cannot be removed and Ctrl-C must
    // still stop the test run.
    let child = std::process::Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "drain::tests::two_signals", "--ignored"])
        .output()
        .unwrap();
    assert!(
        child.status.success(),
        "{}",
        String::from_utf8_lossy(&child.stdout)
    );
}

#[tokio::test]
#[ignore = "the test above runs it in a child process"]
async fn two_signals() {
    let drain = Drain::new();
    let signals = ShutdownSignals::install().unwrap();
    let mut tasks = TaskSet::new();
    tasks.spawn_auxiliary("signals", signals.run(drain.clone()));
    tasks.spawn_essential("stuck", std::future::pending::<()>());
    let drain_signal = drain.signal();
    tasks.spawn_background("sender", async move {
        send_signal("TERM");
        drain_signal.clone().await;
        assert!(drain_signal.forced().now_or_never().is_none());
        send_signal("INT");
    });

    let failure = run_to_completion(tasks, &drain, LONG_GRACE)
        .await
        .unwrap_err();
    assert!(
        matches!(&failure, TaskError::Forced { names } if names.contains(&"stuck")),
        "{failure}"
    );
}

#[tokio::test(start_paused = true)]
async fn the_drain_does_not_wait_for_auxiliary_tasks() {
    let drain = Drain::new();
    let stop = drain.signal();
    let mut tasks = TaskSet::new();
    tasks.spawn_auxiliary("signals", std::future::pending::<()>());

    let local = tokio::task::LocalSet::new();
    let result = local.run_until(async {
        let not_send = std::rc::Rc::new(());
        tasks.spawn_essential_local("work", async move {
            stop.await;
            drop(not_send);
        });
        drain.start();
        tokio::time::timeout(LONG_GRACE, tasks.run(&drain, LONG_GRACE)).await
    });

    assert!(result.await.unwrap().is_ok());
}

/// Sends a signal to this process. [`ShutdownSignals`] must already be installed.
fn send_signal(name: &str) {
    // Use the shell's own `kill`, because the program is not on every machine.
    let script = format!("kill -s {name} {}", std::process::id());
    let sent = std::process::Command::new("sh")
        .args(["-c", &script])
        .status()
        .unwrap();
    assert!(sent.success());
}
