//! What every backend promises about a grant, by whichever path it is reached: at least half of the
//! ttl is left, and the key stays closed for the whole `minHold`. The nemesis checks the first
//! promise for every grant, also on Kubernetes and buckets.

use std::time::Duration;

use pawl_e2e::{sidecar::SidecarProcess, sidecar::requests::call};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::shared_keys::{acquire_with_wait, lock_path, start_two_sidecars};

/// The ttl of the policies in [`super::shared_servers`].
const TTL: Duration = Duration::from_secs(2);

/// Sends an acquire to `waiter` while `holder` has the key `busy`, and releases that key a little
/// later. Checks the grant, and returns it with the instant of the release.
async fn acquire_after_release(
    [holder, waiter]: &[SidecarProcess; 2],
    busy: &str,
    path: &str,
    mut body: Value,
) -> (Value, Instant) {
    let lease = acquire_with_wait(holder, busy).await;
    let release = async {
        sleep(TTL * 9 / 10).await;
        let mut connection = holder.connect().await.unwrap();
        let released_at = Instant::now();
        connection.release(&lease.id).await.unwrap();
        released_at
    };

    body["wait"] = "20s".into();
    let body = body.to_string();
    let acquire = async { (call(waiter, "POST", path, &body).await, Instant::now()) };
    let ((grant, granted_at), released_at) = tokio::join!(acquire, release);

    assert_eq!(grant.status, 200, "{grant:?}");
    assert!(granted_at >= released_at, "{busy} had two holders");

    let remaining = Duration::from_millis(grant.body["expiresInMs"].as_u64().unwrap());
    assert!(remaining >= TTL * 9 / 20, "{path} {body}: {remaining:?}");
    (grant.body, released_at)
}

pub(crate) async fn a_caller_that_waited_gets_at_least_half_of_the_ttl(backend: &str) {
    let sidecars = start_two_sidecars(backend).await;
    let [plain, job, second] = ["plain", "job", "several/2"].map(|key| lock_path(backend, key));
    let once = job.replace("/locks/", "/once/");
    let keys = [1, 2].map(|number| format!("{backend}/several/{number}"));

    tokio::join!(
        acquire_after_release(&sidecars, &plain, &plain, json!({})),
        acquire_after_release(&sidecars, &job, &once, json!({ "keep": "1m" })),
        acquire_after_release(
            &sidecars,
            &second,
            "/v1/locks/-",
            json!({ "keys": keys, "renew": "manual" })
        ),
    );
}

pub(crate) async fn the_min_hold_of_several_keys_counts_from_the_grant(backend: &str) {
    for (name, is_killed) in [("released", false), ("killed", true)] {
        let sidecars = start_two_sidecars(backend).await;
        let keys = [1, 2].map(|number| format!("{backend}/min-hold/{name}/{number}"));
        let [first, second] = keys.clone().map(|key| SidecarProcess::lock_path(&key));

        let body = json!({ "keys": keys, "minHold": "2s" });
        let (grant, before_grant) =
            acquire_after_release(&sidecars, &second, "/v1/locks/-", body).await;
        if is_killed {
            sidecars[1].kill();
        } else {
            let mut owner = sidecars[1].connect().await.unwrap();
            let lease = grant["leaseId"].as_str().unwrap();
            owner.release(lease).await.unwrap();
        }

        acquire_with_wait(&sidecars[0], &first).await;
        let closed_for = before_grant.elapsed();
        assert!(closed_for >= TTL, "{backend}, {name}: {closed_for:?}");
    }
}
