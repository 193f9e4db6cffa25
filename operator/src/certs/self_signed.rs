//! Certificates that the operator issues, and their rotation.

use std::time::Duration;

use pawl_kit::{
    admin::{Concern, Latch},
    clock::{Clock, WallTime},
};

use super::{
    SelfSignedConfig, Timing,
    authority::Authority,
    publish::{Publication, Publisher},
    report_expiry,
    serving::Serving,
};

/// Pause after a certificate could not be created, which only a failing random source can cause.
const RETRY_PAUSE: Duration = Duration::from_secs(10);

/// Publishes, rotates and monitors the certificates for ever.
pub(super) async fn run(
    config: SelfSignedConfig,
    clock: Clock,
    serving: &Serving,
    latch: Latch,
    [concern, end]: [&Concern; 2],
) {
    let (publisher, publication) = Publisher::new(config.clone(), clock.clone());
    tokio::select! {
        () = publisher.run(concern) => {}
        () = monitor_expiry(&config.timing, &clock, serving, end) => {}
        () = rotate(&config, &clock, serving, latch, publication) => {}
    }
}

async fn rotate(
    config: &SelfSignedConfig,
    clock: &Clock,
    serving: &Serving,
    latch: Latch,
    mut publication: Publication,
) {
    let timing = config.timing;
    let mut current = make(config, clock).await;
    publication.publish(vec![current.certificate.clone()]).await;
    clock.sleep(timing.start).await;
    serving.switch(&current.pair);
    latch.release();
    tracing::info!("published the webhook's CA; serving its certificate");
    loop {
        wait_until_due(clock, &timing, current.pair.not_after).await;
        let next = loop {
            let next = make(config, clock).await;
            let both = vec![current.certificate.clone(), next.certificate.clone()];
            publication.publish(both).await;
            clock.sleep(timing.settle).await;
            // Publishing waits for the API server. After a long outage the new certificate may be due for renewal
            // itself.
            if !is_due(clock.wall(), &timing, next.pair.not_after) {
                break next;
            }
        };
        serving.switch(&next.pair);
        tracing::info!("renewed the webhook's certificate");
        // A handshake that began before the switch may still be verified against the old CA.
        clock.sleep(timing.settle).await;
        current = next;
        publication.publish(vec![current.certificate.clone()]).await;
    }
}

/// Reports when the certificate expires soon. Renewal begins a third of the lifetime earlier, so it has failed since
/// then.
async fn monitor_expiry(timing: &Timing, clock: &Clock, serving: &Serving, concern: &Concern) {
    loop {
        if let Some(not_after) = serving.not_after() {
            report_expiry(not_after, clock.wall(), concern);
        }
        clock.sleep(timing.lifetime / 50).await;
    }
}

async fn make(config: &SelfSignedConfig, clock: &Clock) -> Authority {
    loop {
        match Authority::make(config, clock.wall()) {
            Ok(authority) => return authority,
            Err(error) => tracing::error!(%error, "no certificate could be created, will retry"),
        }
        clock.sleep(RETRY_PAUSE).await;
    }
}

/// Waits until the certificate has to be renewed. Polls the wall clock, because it may be set, and API servers judge
/// the expiry by theirs.
async fn wait_until_due(clock: &Clock, timing: &Timing, not_after: i64) {
    while !is_due(clock.wall(), timing, not_after) {
        clock.sleep(timing.lifetime / 50).await;
    }
}

/// Whether two thirds of the lifetime have passed.
fn is_due(now: WallTime, timing: &Timing, not_after: i64) -> bool {
    now.plus(timing.lifetime / 3).unix_seconds() >= not_after
}

#[cfg(test)]
mod tests;
