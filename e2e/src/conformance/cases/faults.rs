//! Faults of the server: it is paused, killed or disconnected. Each case has its own server.

use std::{cell::Cell, time::Duration};

use pawl_lock::{
    Key,
    backend::{
        AbandonRequest, AbandonResponse, AcquireRequest, AcquireResponse, BackendEvent,
        CallOutcome, HoldGrant, RenewResponse,
    },
    lease::LockMode,
};
use tokio::time::{Instant, sleep, timeout};

use crate::conformance::{
    Bed, Sidecar,
    bed::{PATIENCE, does_not_apply, renewal},
    history::{Belief, check},
};

/// Repeats an acquire until it is answered, because the connection may be re-established.
async fn acquire_in_the_end(sidecar: &Sidecar, request: &AcquireRequest) -> AcquireResponse {
    let start = Instant::now();
    loop {
        match timeout(Duration::from_secs(1), sidecar.backend.acquire(request)).await {
            Ok(Ok(acquired)) => return acquired,
            Ok(Err(error)) => assert!(start.elapsed() < PATIENCE, "still: {error} ({error:?})"),
            Err(_) => assert!(start.elapsed() < PATIENCE, "it does not answer"),
        }
        sleep(Duration::from_millis(10)).await;
    }
}

/// Repeats an acquire until it is granted. A server that lost holds in a restart may delay grants for a moment.
async fn granted_in_the_end(sidecar: &Sidecar, request: &AcquireRequest) -> HoldGrant {
    let start = Instant::now();
    loop {
        match acquire_in_the_end(sidecar, request).await {
            AcquireResponse::Granted(granted) => return granted,
            AcquireResponse::Busy(busy) => assert!(start.elapsed() < PATIENCE, "still: {busy:?}"),
        }
        sleep(Duration::from_millis(10)).await;
    }
}

/// Tokens increase whatever the server has lost.
pub async fn tokens_climb_across_a_restart(bed: &Bed) {
    if !bed.traits().can_restart {
        does_not_apply("its server cannot be restarted");
    }
    let a = bed.sidecar().await;
    let key = bed.key();
    let mut last = None;
    for round in 0..2 {
        // Fast cycles, so that tokens run ahead of a clock that they may be derived from.
        for _ in 0..20 {
            let hold = bed.attempt(&key, &a.profile());
            let granted = granted_in_the_end(&a, &hold).await;
            assert!(
                Some(granted.token) > last,
                "{} after {last:?} in round {round}",
                granted.token
            );
            last = Some(granted.token);
            a.release(&hold, granted.token).await;
        }
        bed.server().restart().await;
    }
    let b = bed.sidecar().await;
    let granted = granted_in_the_end(&b, &bed.attempt(&key, &b.profile())).await;
    assert!(
        Some(granted.token) > last,
        "{} after {last:?}",
        granted.token
    );
}

/// A server that keeps its state keeps the hold and its token. Otherwise the next renewal reports the loss.
pub async fn holds_and_a_restart(bed: &Bed) {
    if !bed.traits().can_restart {
        does_not_apply("its server cannot be restarted");
    }
    let [a, b] = bed.sidecars().await;
    let (key, hold, token) = bed.held_by(&a).await;
    bed.server().restart().await;
    let renew = renewal(&hold, token);
    let start = Instant::now();
    let renewed = loop {
        match timeout(Duration::from_secs(1), a.backend.renew(&renew)).await {
            Ok(Ok(renewed)) => break renewed,
            _ => assert!(start.elapsed() < PATIENCE, "renewal never works again"),
        }
        sleep(Duration::from_millis(10)).await;
    };
    if bed.traits().survives_restart {
        assert!(
            matches!(renewed, RenewResponse::Extended { .. }),
            "{renewed:?}"
        );
        let busy = acquire_in_the_end(&b, &bed.attempt(&key, &b.profile())).await;
        assert!(matches!(busy, AcquireResponse::Busy(_)), "{busy:?}");
        assert_eq!(a.take(&hold).await.token, token);
    } else {
        assert_eq!(renewed, RenewResponse::NotOwner);
        let next = granted_in_the_end(&b, &bed.attempt(&key, &b.profile())).await;
        assert!(next.token > token, "{next:?}");
    }
}

/// Calls that were cancelled during a pause do not affect later ones.
pub async fn calls_work_again_after_a_pause(bed: &Bed) {
    if !bed.traits().can_pause {
        does_not_apply("its server cannot be paused");
    }
    let [a, b] = bed.sidecars().await;
    let (key, hold, token) = bed.held_by(&a).await;
    bed.server().pause();
    let (paused, patience) = (Instant::now(), Duration::from_millis(20));
    let mut given_up = 0;
    while given_up < 20 && paused.elapsed() < Duration::from_secs(2) {
        let renew = renewal(&hold, token);
        match timeout(patience, a.backend.renew(&renew)).await {
            Err(_) => given_up += 1,
            // A renewal may rely on what the server confirmed a moment before.
            Ok(_) => sleep(patience).await,
        }
    }
    bed.server().resume();
    assert!(given_up > 0, "the pause was not felt");
    let renewed = a.renew(&hold, token).await;
    assert!(
        matches!(renewed, RenewResponse::Extended { .. }),
        "{renewed:?}"
    );
    b.refused(&bed.attempt(&key, &b.profile())).await;
    a.release(&hold, token).await;
    b.take(&bed.attempt(&key, &b.profile())).await;
}

/// The caller gives up during the pause. After it the abandonment is settled quickly, and another attempt gets the key
/// at once.
pub async fn a_call_that_was_given_up_in_a_pause_never_holds(bed: &Bed) {
    if !bed.traits().can_pause {
        does_not_apply("its server cannot be paused");
    }
    let [a, b] = bed.sidecars().await;
    // Both sidecars connect before the pause, because the first call opens the connection.
    for sidecar in [&a, &b] {
        let hold = bed.attempt(&bed.key(), &a.profile());
        sidecar.take(&hold).await;
    }
    let key = bed.key();
    let given_up = bed.attempt(&key, &a.profile());
    bed.server().pause();
    let call = timeout(Duration::from_millis(300), a.backend.acquire(&given_up)).await;
    match call {
        Err(_) => {}
        Ok(Err(error)) => assert_eq!(error.outcome(), CallOutcome::Unknown, "{error}"),
        Ok(Ok(acquired)) => panic!("the pause was not felt: {acquired:?}"),
    }
    bed.server().resume();
    let healed = Instant::now();
    a.abandon(&given_up).await;
    b.take(&bed.attempt(&key, &b.profile())).await;
    assert!(
        healed.elapsed() < Duration::from_secs(5),
        "it took {:?}",
        healed.elapsed()
    );
}

/// Connections are closed repeatedly while two sidecars alternate. Outcomes are read back and always correct.
pub async fn connections_cut_under_fire(bed: &Bed) {
    if !bed.traits().can_cut {
        does_not_apply("connections to its server cannot be cut");
    }
    let sidecars = bed.sidecars::<2>().await;
    let key = bed.key();
    let (granted, cuts) = (Cell::new(0), Cell::new(0));
    let answered = Cell::new(0);
    let start = Instant::now();
    // A backend may repeat a call on another connection, so an effective cut may not be visible. On a busy machine both
    // cuts and grants take longer.
    let is_over = || {
        let is_enough = granted.get() >= 4 && cuts.get() >= 10;
        (is_enough || start.elapsed() > PATIENCE * 4) && start.elapsed() > Duration::from_secs(2)
    };
    let cutting = async {
        while !is_over() {
            // At growing intervals, so that a busy machine has time to reconnect.
            sleep(Duration::from_millis(50) * (1 + cuts.get() / 5)).await;
            bed.server().cut().await;
            cuts.set(cuts.get() + 1);
            // Nobody gets through if connections are cut sooner than they can be made.
            let (before, cut) = (answered.get(), Instant::now());
            while answered.get() == before && cut.elapsed() < Duration::from_secs(2) {
                sleep(Duration::from_millis(5)).await;
            }
        }
    };
    let counts = Counts {
        granted: &granted,
        answered: &answered,
    };
    let (a, b, ()) = futures::join!(
        cycles(bed, &sidecars[0], &key, counts, is_over),
        cycles(bed, &sidecars[1], &key, counts, is_over),
        cutting
    );
    let beliefs = [a, b].concat();
    let (granted, cuts) = (granted.get(), cuts.get());
    assert!(granted >= 4 && cuts >= 10, "{granted} grants, {cuts} cuts");
    check(&beliefs).expect("the history is a lock's");
}

/// Counters of all sidecars together.
#[derive(Clone, Copy)]
struct Counts<'a> {
    granted: &'a Cell<u32>,
    answered: &'a Cell<u32>,
}

/// Acquires and abandons until the end, and counts the grants and the answers.
async fn cycles(
    bed: &Bed,
    sidecar: &Sidecar,
    key: &Key,
    counts: Counts<'_>,
    is_over: impl Fn() -> bool,
) -> Vec<Belief> {
    let mut beliefs = Vec::new();
    while !is_over() {
        let request = bed.attempt(key, &sidecar.profile());
        let asked = Instant::now();
        let granted = loop {
            match timeout(Duration::from_secs(1), sidecar.backend.acquire(&request)).await {
                Ok(Ok(AcquireResponse::Granted(granted))) => break Some(granted),
                Ok(Ok(AcquireResponse::Busy(_))) => break None,
                Ok(Err(_)) | Err(_) => {}
            }
            assert!(asked.elapsed() < PATIENCE, "it never answers again");
            sleep(Duration::from_millis(2)).await;
        };
        counts.answered.set(counts.answered.get() + 1);
        if let Some(granted) = granted {
            let since = Instant::now();
            sleep(Duration::from_millis(2)).await;
            counts.granted.set(counts.granted.get() + 1);
            beliefs.push(Belief {
                key: 0,
                mode: LockMode::Exclusive,
                token: granted.token,
                asked,
                granted: since,
                ended: Instant::now(),
            });
        }
        abandon_in_the_end(sidecar, &request).await;
    }
    beliefs
}

async fn abandon_in_the_end(sidecar: &Sidecar, request: &AcquireRequest) {
    let abandon = AbandonRequest {
        key: request.key.clone(),
        hold: request.hold,
        mode: request.mode,
        ttl: request.ttl,
    };
    let start = Instant::now();
    while !matches!(
        timeout(Duration::from_secs(1), sidecar.backend.abandon(&abandon)).await,
        Ok(Ok(AbandonResponse::Settled))
    ) {
        assert!(
            start.elapsed() < PATIENCE,
            "an abandonment is never settled"
        );
        sleep(Duration::from_millis(2)).await;
    }
}

/// After a cut, slots are notified to ask again, and hints resume.
pub async fn hints_come_again_after_a_cut(bed: &Bed) {
    if !bed.traits().can_cut {
        does_not_apply("connections to its server cannot be cut");
    }
    let [a] = bed.hearing_sidecars().await;
    a.forget();
    bed.server().cut().await;
    assert!(
        a.hears(PATIENCE, |event| *event == BackendEvent::Resync)
            .await,
        "it was not told that hints may have been lost"
    );
    a.until_it_answers().await;
    let other = bed.sidecar().await;
    bed.until_it_hears(&a, &other).await;
    let key = bed.key();
    let waiting = bed.waiter(&key, &a.profile(), Duration::ZERO);
    a.take(&waiting).await;
}
