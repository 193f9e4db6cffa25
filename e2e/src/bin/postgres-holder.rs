//! A minimal stand-in for a sidecar with a single hold, for tests that kill, pause or disconnect a
//! whole process.
//!
//! `postgres-holder URL Advisory|Row SCOPE KEY TTL_MS` acquires the key and renews it every third
//! of the ttl. Like a slot, it renews immediately when its session is lost, and retries soon after
//! a failed renewal.
//!
//! It reports its state on stdout. Times are nanoseconds on the boot clock.
//!
//! * `granted TOKEN DEADLINE` once it has the key.
//! * `renewed DEADLINE` after each renewal.
//! * `lost REASON NOW` before it exits.

#![allow(clippy::panic, reason = "part of a test")]

use std::{io::Write as _, sync::Arc, time::Duration};

use pawl_backends::{
    Scope,
    postgres::{PostgresBackend, PostgresMode},
};
use pawl_e2e::server::postgres::{boot_clock_now, config};
use pawl_lock::{
    Backend, Deadline, HoldId, Key, Owner, Ttl,
    backend::{
        AcquireRequest, AcquireResponse, BackendEvent, EventHandler, HoldGrant, RenewRequest,
        RenewResponse,
    },
    lease::{LockMode, QueueOrder},
};
use tokio::{
    sync::Notify,
    task::JoinSet,
    time::{sleep, timeout},
};

/// The delay before a failed renewal is retried.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Wakes the renewal loop when the backend loses its session.
#[derive(Default)]
struct SessionLossSignal(Notify);

impl EventHandler for SessionLossSignal {
    fn notify(&self, event: BackendEvent) {
        if let BackendEvent::SessionLost { .. } = event {
            self.0.notify_one();
        }
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [url, mode, scope, key, ttl] = arguments.as_slice() else {
        panic!("usage: postgres-holder URL Advisory|Row SCOPE KEY TTL_MS");
    };
    let mode = match mode.as_str() {
        "Advisory" => PostgresMode::Advisory,
        "Row" => PostgresMode::Row,
        other => panic!("{other} is not a mode"),
    };
    let ttl = Duration::from_millis(ttl.parse().expect("the ttl is a number"));
    let ttl = Ttl::try_new(ttl).expect("a valid ttl");

    let mut config = config(
        url,
        mode,
        &Scope::with_prefix(scope).expect("a valid prefix"),
    );
    config.ttl = ttl;
    let backend = Arc::new(PostgresBackend::new(config));
    let session_lost = Arc::new(SessionLossSignal::default());
    let mut tasks = JoinSet::new();
    tasks.spawn(backend.clone().run(session_lost.clone()));

    let request = AcquireRequest {
        key: Key::try_new(key).expect("a valid key"),
        hold: HoldId::from_bits(rand::random()),
        mode: LockMode::Exclusive,
        ttl,
        order: QueueOrder::Fifo,
        queue_entry: None,
        lock_delay: Duration::ZERO,
        may_idle: false,
        may_reuse: false,
        owner: Owner::try_new("holder").expect("a valid owner"),
    };

    let (granted, deadline) = acquire(&*backend, &request).await;
    let reason = renew_until_lost(&*backend, &request, granted, deadline, &session_lost).await;
    report(&format!("lost {reason} {}", boot_clock_now().as_nanos()));
}

/// Retries the acquire until it is granted, and returns the grant with its deadline.
async fn acquire(backend: &dyn Backend, request: &AcquireRequest) -> (HoldGrant, Deadline) {
    loop {
        let start = boot_clock_now();
        if let Ok(AcquireResponse::Granted(granted)) = backend.acquire(request).await {
            let deadline = Deadline::after(start, request.ttl);
            report(&format!(
                "granted {} {}",
                granted.token.millis(),
                deadline.instant().as_nanos()
            ));
            return (granted, deadline);
        }
        sleep(Duration::from_millis(10)).await;
    }
}

/// Renews until the hold is lost, and returns the reason.
async fn renew_until_lost(
    backend: &dyn Backend,
    request: &AcquireRequest,
    granted: HoldGrant,
    mut deadline: Deadline,
    session_lost: &SessionLossSignal,
) -> &'static str {
    let renew = RenewRequest {
        needs_new_token: false,
        bypasses_heartbeat: false,
        ends_retention: false,
        vacancy: None,
        key: request.key.clone(),
        hold: request.hold,
        mode: request.mode,
        token: granted.token,
        ttl: request.ttl,
        owner: request.owner.clone(),
    };

    let renew_interval = request.ttl.as_duration() / 3;
    let mut delay = renew_interval;
    loop {
        // Wait until the next renewal is due, the deadline passes or the session is lost.
        drop(
            timeout(
                delay.min(deadline.remaining(boot_clock_now())),
                session_lost.0.notified(),
            )
            .await,
        );

        // Like a slot, check the deadline first. Once it has passed, the hold is lost regardless of
        // anything else.
        let start = boot_clock_now();
        if deadline.has_passed(start) {
            return "expired";
        }

        match timeout(
            renew_interval.min(deadline.remaining(start)),
            backend.renew(&renew),
        )
        .await
        {
            Ok(Ok(RenewResponse::Extended { .. })) if !deadline.has_passed(boot_clock_now()) => {
                delay = renew_interval;
                deadline = Deadline::after(start, request.ttl);
                report(&format!("renewed {}", deadline.instant().as_nanos()));
            }
            Ok(Ok(RenewResponse::NotOwner)) => return "not_owner",
            _ => delay = RETRY_DELAY,
        }
    }
}

fn report(line: &str) {
    let mut output = std::io::stdout().lock();
    // Writing fails if the test has already exited.
    drop(writeln!(output, "{line}").and_then(|()| output.flush()));
}
