//! Scenarios with two sidecars that share keys.

use std::{ffi::OsString, time::Duration};

use hyper::{Method, body::Bytes};
use pawl_e2e::{
    harness::wait_for,
    http::GrantedLease,
    sidecar::{SidecarProcess, requests::call},
    stalls::StallMeter,
};
use pawl_kit::clock::Clock;
use pawl_lock::BackendToken;
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

use super::shared_servers::{environment, spec};

/// Starts two sidecars on the same backend, and waits until both can grant locks.
pub(super) async fn start_two_sidecars(backend: &str) -> [SidecarProcess; 2] {
    let spec = spec(backend);
    let environment = environment(backend).await;
    let (one, other) = tokio::join!(
        SidecarProcess::start_with_env(&environment, "one", &spec),
        SidecarProcess::start_with_env(&environment, "other", &spec)
    );

    // The first acquire takes longer, because Postgres has to create its tables, and Redlock nodes
    // count towards the quorum only after `maxTtl`.
    warm_up(&one, &format!("{backend}/one")).await;
    warm_up(&other, &format!("{backend}/other")).await;
    [one, other]
}

/// Returns the lock path of a key, prefixed with the backend's name. The prefix is needed because
/// both Postgres modes share one server.
pub(super) fn lock_path(backend: &str, key: &str) -> String {
    SidecarProcess::lock_path(&format!("{backend}/{key}"))
}

/// Retries until the sidecar can acquire and release the key.
async fn warm_up(sidecar: &SidecarProcess, key: &str) {
    let mut connection = sidecar.connect().await.unwrap();
    for _ in 0..200 {
        if connection
            .acquire_and_release(&SidecarProcess::lock_path(key), "")
            .await
            .is_ok()
        {
            return;
        }
        sleep(Duration::from_millis(50)).await;
    }
    panic!("no lock within 10 s: {}", sidecar.log());
}

/// Once a release has returned, a try-lock succeeds at any sidecar, even if the first sidecar
/// retains the hold (invariant: Prompt release).
pub(crate) async fn a_try_lock_succeeds_after_a_release(backend: &str) {
    const SLOW_TRY_THRESHOLD: Duration = Duration::from_millis(105);

    let sidecars = start_two_sidecars(backend).await;
    let mut callers = [
        sidecars[0].connect().await.unwrap(),
        sidecars[1].connect().await.unwrap(),
    ];
    let path = lock_path(backend, "released");

    let mut refused = Vec::new();
    let mut excused = 0;
    let mut stalls_since_release = StallMeter::start();
    for round in 0..50 {
        let caller = &mut callers[round % 2];
        // Acquire twice, so that the sidecar retains the second hold.
        for _ in 0..2 {
            let requested_at = Instant::now();
            match caller.acquire(&path, "").await {
                Ok(lease) => {
                    stalls_since_release = StallMeter::start();
                    caller.release(&lease.id).await.unwrap();
                }
                // A try-lock waits 100 ms for another sidecar to give up an idle hold. If this
                // one took longer, or the machine stalled, the other sidecar may have been late
                // too.
                Err(error)
                    if requested_at.elapsed() > SLOW_TRY_THRESHOLD
                        || !stalls_since_release.total().is_zero() =>
                {
                    println!("{backend}: {error}");
                    excused += 1;
                }
                Err(error) => refused.push(format!("{round}: {error}")),
            }
        }
    }

    // A try-lock waits only about 10 ms for a release that is in flight. A busy machine delays a
    // few releases for longer than that, which the invariant allows.
    assert!(refused.len() <= 3, "{backend}: {refused:#?}");
    // A sidecar that keeps a released key causes 50 refusals, which stalls must not excuse.
    assert!(excused < 25, "{backend}: {excused} try-locks were refused");
}

/// A sidecar does not retain a key if another sidecar has held it since this one last did. Postgres
/// is left out, because it does not report whether that happened.
pub(crate) async fn sidecars_that_take_turns_retain_nothing(backend: &str) {
    let [one, other] = start_two_sidecars(backend).await;
    let path = lock_path(backend, "in-turns");

    let reuses_retained_hold = async |sidecar: &SidecarProcess| {
        let lease = acquire_with_wait(sidecar, &path).await;
        let mut caller = sidecar.connect().await.unwrap();
        caller.release(&lease.id).await.unwrap();
        // Give the release time to reach the server, so that the next acquire does not find the
        // key busy.
        sleep(Duration::from_millis(30)).await;
        BackendToken::starting_at(lease.token).is_err()
    };

    for sidecar in [&one, &other, &one, &other, &one, &one] {
        assert!(!reuses_retained_hold(sidecar).await, "{backend}");
    }

    let mut leases = 0;
    while !reuses_retained_hold(&one).await {
        leases += 1;
        assert!(leases < 10, "{backend}: an uncontended key is not retained");
    }
}

/// A try-lock with an event stream behaves like any other try-lock. It gets an ordinary refusal
/// while another pod holds the key, and otherwise a grant as its first event.
pub(crate) async fn a_stream_without_a_wait_is_a_try_lock(backend: &str) {
    let [one, other] = start_two_sidecars(backend).await;
    let path = lock_path(backend, "streamed");
    let mut owner = one.connect().await.unwrap();
    let lease = owner.acquire(&path, "").await.unwrap();

    let refused = other
        .connect()
        .await
        .unwrap()
        .acquire_stream(&path, "")
        .await;
    let Err(error) = refused else {
        panic!("{backend}: a held key was granted");
    };
    assert!(error.to_string().contains("423"), "{backend}: {error}");

    // A release returns before it reaches the server, and a try-lock waits only about 10 ms for it.
    owner.release(&lease.id).await.unwrap();
    wait_for("the release to reach the server")
        .until(async || {
            let state = call(&other, "GET", &path, "").await.body;
            state["held"] == false && state["reason"].is_null()
        })
        .await;

    let stream = other
        .connect()
        .await
        .unwrap()
        .acquire_stream(&path, "")
        .await;
    let first = stream.unwrap().next().await.unwrap();
    let (event, _) = first.expect("the stream is open");
    assert_eq!(event, "granted", "{backend}");
}

/// Two pods each try the key every 250 ms, offset by half an interval, and hold it for 10 ms.
/// Nearly every try-lock must be granted.
pub(crate) async fn pollers_share_a_key(backend: &str) {
    const TRIES_PER_POD: usize = 24;

    let sidecars = start_two_sidecars(backend).await;

    let poll = async |sidecar: &SidecarProcess, offset_ms| {
        let mut caller = sidecar.connect().await.unwrap();
        sleep(Duration::from_millis(offset_ms)).await;
        let mut ticks = interval(Duration::from_millis(250));
        // Skip missed ticks, to keep the offset.
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let mut tries = Vec::new();

        for _ in 0..TRIES_PER_POD {
            ticks.tick().await;
            let started_at = Instant::now();
            let stalls = StallMeter::start();
            let lease = caller.acquire(&lock_path(backend, "polled"), "").await;
            let is_granted = lease.is_ok();
            let is_excused = !is_granted && !stalls.total().is_zero();
            if let Ok(lease) = lease {
                sleep(Duration::from_millis(10)).await;
                caller.release(&lease.id).await.unwrap();
            }

            tries.push(TryLockSample {
                started_at,
                finished_at: Instant::now(),
                is_granted,
                is_excused,
            });
        }
        tries
    };
    let (one, other) = tokio::join!(poll(&sidecars[0], 0), poll(&sidecars[1], 125));

    // On a busy machine, two try-locks can still overlap, and one of them is then rightly refused.
    // Count only those that overlap no other.
    let assert_mostly_granted = |own: &[TryLockSample], others: &[TryLockSample]| {
        let overlaps = |one: &&TryLockSample| {
            others.iter().any(|other| {
                other.started_at < one.finished_at && one.started_at < other.finished_at
            })
        };
        let alone: Vec<_> = own.iter().filter(|one| !overlaps(one)).collect();
        let granted = alone.iter().filter(|one| one.is_granted).count();
        let excused = alone.iter().filter(|one| one.is_excused).count();
        // On an idle machine, 95 % of them are granted, so one refusal is expected. Allow a second
        // one for a busy machine. Whatever the stalls excuse, most must be granted.
        assert!(
            granted + excused + 2 >= alone.len() && granted > alone.len() / 2,
            "{backend}: {granted} of {} non-overlapping try-locks were granted",
            alone.len()
        );
    };

    assert_mostly_granted(&one, &other);
    assert_mostly_granted(&other, &one);
}

/// The timing and the result of one try-lock.
struct TryLockSample {
    started_at: Instant,
    /// When the try-lock was refused, or its lease was released.
    finished_at: Instant,
    is_granted: bool,
    /// Whether the try-lock was refused during a stall of the machine.
    is_excused: bool,
}

/// An application may rely on its lease until the reported expiry, even if its sidecar is
/// terminated or killed (invariant: Reported expiries are binding).
pub(crate) async fn reported_expiries_outlive_the_sidecar(backend: &str) {
    let clock = Clock::system();
    for signal in [Signal::TERM, Signal::KILL] {
        let [one, other] = start_two_sidecars(backend).await;
        let path = lock_path(
            backend,
            if signal == Signal::TERM {
                "term"
            } else {
                "kill"
            },
        );

        let mut owner = one.connect().await.unwrap();
        let requested_at = clock.now();
        let lease = owner.acquire(&path, "").await.unwrap();
        let reported_expiry =
            requested_at.saturating_add(Duration::from_millis(lease.expires_in_ms));

        one.signal(signal);
        let next = acquire_with_wait(&other, &path).await;

        let late = clock.now().saturating_since(reported_expiry);
        assert!(
            clock.now() >= reported_expiry,
            "{backend}, {signal:?}: granted before the reported expiry"
        );
        // An etcd lease outlasts the hold, and etcd expires leases only twice a second.
        let max_delay = Duration::from_secs(if backend == "etcd" { 5 } else { 3 });
        assert!(late < max_delay, "{backend}, {signal:?}: {late:?} late");
        assert!(next.token > lease.token);
    }
}

/// Acquires a key, waiting up to 20 s for it.
pub(super) async fn acquire_with_wait(sidecar: &SidecarProcess, path: &str) -> GrantedLease {
    let mut caller = sidecar.connect().await.unwrap();
    caller.acquire(path, r#"{"wait":"20s"}"#).await.unwrap()
}

/// A sidecar that is configured like an injected one receives SIGTERM, while its application keeps
/// running. The application keeps the key until the reported expiry.
pub(crate) async fn an_application_that_outlives_sigterm_keeps_its_key(backend: &str) {
    let clock = Clock::system();
    let spec = spec(backend);
    let environment = [("PAWL_DRAIN_TIMEOUT", OsString::from("3s"))];
    let one = SidecarProcess::start_with_env(&environment, "one", &spec).await;
    let other = SidecarProcess::start_with_identity("other", &spec).await;
    warm_up(&one, &format!("{backend}/warm")).await;

    let path = lock_path(backend, "outlives");
    let requested_at = clock.now();
    // The connection is dropped, so the sidecar cannot tell whether the application is alive.
    let lease = one
        .connect()
        .await
        .unwrap()
        .acquire(&path, "")
        .await
        .unwrap();

    let terminated_at = clock.now();
    one.signal(Signal::TERM);
    let application = async {
        let mut reported_expiry =
            requested_at.saturating_add(Duration::from_millis(lease.expires_in_ms));
        let mut responses = 0;
        while let Some(expires_at) = query_expiry(&clock, &one, &lease.id).await {
            reported_expiry = reported_expiry.max(expires_at);
            responses += 1;
            sleep(Duration::from_millis(20)).await;
        }
        assert!(
            responses > 0,
            "{backend}: the sidecar never responded after SIGTERM"
        );
        reported_expiry
    };
    let next = async {
        let next = acquire_with_wait(&other, &path).await;
        (clock.now(), next.token)
    };
    let (reported_expiry, (granted_at, token)) = tokio::join!(application, next);

    let waited = granted_at.saturating_since(terminated_at);
    assert!(
        granted_at >= reported_expiry,
        "{backend}: granted to a second holder after {waited:?}"
    );
    assert!(token > lease.token);
}

/// Queries the sidecar for a lease's expiry. Returns `None` if the sidecar does not respond or the
/// lease is lost.
async fn query_expiry(
    clock: &Clock,
    sidecar: &SidecarProcess,
    lease: &str,
) -> Option<pawl_lock::Instant> {
    let requested_at = clock.now();
    let mut caller = sidecar.connect().await.ok()?;
    let path = format!("/v1/leases/{lease}");
    let (status, body) = caller.send(Method::GET, &path, Bytes::new()).await.ok()?;

    let lease: Value = serde_json::from_slice(&body).unwrap();
    let remaining_ms = lease["expiresInMs"]
        .as_u64()
        .filter(|_| status.is_success());
    remaining_ms
        .map(|remaining_ms| requested_at.saturating_add(Duration::from_millis(remaining_ms)))
}

/// Counts the sidecar's sockets, both listeners and connections.
fn socket_count(sidecar: &SidecarProcess) -> usize {
    let files = std::fs::read_dir(format!("/proc/{}/fd", sidecar.pid())).unwrap();
    let targets = files.filter_map(|file| std::fs::read_link(file.ok()?.path()).ok());
    targets
        .filter(|target| target.to_string_lossy().starts_with("socket:"))
        .count()
}

/// A sidecar closes its backend connections a minute after their last use, unless it has a lease.
/// The first try-lock after that is granted, and the sidecar receives notifications again.
pub(crate) async fn idle_sidecars_disconnect(backend: &str) {
    // A sidecar on the memory backend has no backend connections, so it is the baseline.
    let local =
        SidecarProcess::start_with_identity("local", &json!({"backend": {"memory": {}}})).await;
    let [idle, holder] = start_two_sidecars(backend).await;
    let path = lock_path(backend, "idle");
    let held = lock_path(backend, "not-idle");

    let mut owner = holder.connect().await.unwrap();
    let lease = owner.acquire(&held, "").await.unwrap();

    let start = Instant::now();
    let before = idle
        .connect()
        .await
        .unwrap()
        .acquire(&path, "")
        .await
        .unwrap();
    idle.connect()
        .await
        .unwrap()
        .release(&before.id)
        .await
        .unwrap();

    while socket_count(&idle) > socket_count(&local) {
        assert!(
            start.elapsed() < Duration::from_secs(100),
            "{backend}: the idle sidecar stays connected"
        );
        sleep(Duration::from_millis(200)).await;
    }
    assert!(
        start.elapsed() > Duration::from_mins(1),
        "{backend}: {:?}",
        start.elapsed()
    );

    let after = idle
        .connect()
        .await
        .unwrap()
        .acquire(&path, "")
        .await
        .unwrap();
    assert!(after.token > before.token, "{backend}");

    let release_later = async {
        sleep(Duration::from_millis(200)).await;
        // This release fails if the holder lost its lease in the meantime.
        holder
            .connect()
            .await
            .unwrap()
            .release(&lease.id)
            .await
            .unwrap();
    };
    tokio::join!(acquire_with_wait(&idle, &held), release_later);
}
