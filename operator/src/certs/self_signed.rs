//! Issues and rotates the operator's self-signed certificates.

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

/// The delay before retrying to generate a certificate. Only a failing random source can make that
/// necessary.
const RETRY_PAUSE: Duration = Duration::from_secs(10);

/// Publishes, rotates and monitors the certificates forever.
pub(super) async fn run(
    config: SelfSignedConfig,
    clock: Clock,
    serving: &Serving,
    latch: Latch,
    publish_concern: &Concern,
    expiry_concern: &Concern,
) {
    let (publisher, publication) = Publisher::new(config.clone(), clock.clone());

    tokio::select! {
        () = publisher.run(publish_concern) => {}
        () = monitor_expiry(&config.timing, &clock, serving, expiry_concern) => {}
        () = rotate(&config, &clock, serving, latch, publication) => {}
    }
}

/// Serves the first certificate and marks the replica as ready, then replaces the certificate
/// whenever it is due.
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
            // Publishing blocks while the API server is unavailable. After a long outage, the new
            // certificate may already be due for rotation itself.
            if !is_due(clock.wall(), &timing, next.pair.not_after) {
                break next;
            }
        };

        serving.switch(&next.pair);
        tracing::info!("rotated the webhook's certificate");

        // A handshake that began before the switch may still be verified against the old CA.
        clock.sleep(timing.settle).await;
        current = next;
        publication.publish(vec![current.certificate.clone()]).await;
    }
}

/// Reports a concern while the certificate is about to expire. Rotation starts a third of the
/// lifetime before the expiry, so this means that it has been failing since then.
async fn monitor_expiry(timing: &Timing, clock: &Clock, serving: &Serving, concern: &Concern) {
    loop {
        if let Some(not_after) = serving.not_after() {
            report_expiry(not_after, clock.wall(), concern);
        }
        clock.sleep(timing.lifetime / 50).await;
    }
}

/// Generates a CA and a serving certificate, retrying until that succeeds.
async fn make(config: &SelfSignedConfig, clock: &Clock) -> Authority {
    loop {
        match Authority::make(config, clock.wall()) {
            Ok(authority) => return authority,
            Err(error) => tracing::error!(%error, "failed to generate a certificate, will retry"),
        }
        clock.sleep(RETRY_PAUSE).await;
    }
}

/// Waits until the certificate is due for rotation. This polls the wall clock instead of sleeping
/// once, because that clock can jump, and API servers check the expiry against their own wall
/// clocks.
async fn wait_until_due(clock: &Clock, timing: &Timing, not_after: i64) {
    while !is_due(clock.wall(), timing, not_after) {
        clock.sleep(timing.lifetime / 50).await;
    }
}

/// Returns whether two thirds of the certificate's lifetime have passed.
fn is_due(now: WallTime, timing: &Timing, not_after: i64) -> bool {
    now.plus(timing.lifetime / 3).unix_seconds() >= not_after
}

#[cfg(test)]
mod tests;
