//! Tests of `docs/postgres-failover.md`, with its own statements and settings.

use pawl_e2e::{
    harness::wait_for,
    pages::code_block,
    server::postgres::{PostgresOptions, PostgresServer, multi_host_url},
    sidecar::{
        SidecarProcess,
        requests::{acquire, call},
    },
};
use serde_json::{Value, json};

mod outages;

const PAGE: &str = "docs/postgres-failover.md";

fn start_primary() -> PostgresServer {
    PostgresServer::start(PostgresOptions {
        settings: vec![("fsync", "on".into()), ("full_page_writes", "on".into())],
        ..PostgresOptions::default()
    })
}

fn url(servers: &[&PostgresServer]) -> String {
    multi_host_url(servers.iter().map(|server| server.port()))
}

fn default_spec(url: &str) -> Value {
    json!({"purpose": "Correctness", "backend": {"postgres": {"url": url}}})
}

/// Returns a policy with the settings that the page recommends.
fn short_pause_spec(url: &str) -> Value {
    let documented: Value = serde_saphyr::from_str(&code_block(PAGE, "maxTtl")).unwrap();
    let mut spec = default_spec(url);
    spec["lease"] = documented["spec"]["lease"].clone();
    spec
}

fn end_pause(server: &PostgresServer) {
    server.sql(&code_block(PAGE, "UPDATE pawl.epochs"));
}

/// Waits until a sidecar refuses the key `k` because of the pause. Returns its remaining seconds.
async fn wait_for_pause(sidecar: &SidecarProcess) -> u64 {
    let path = SidecarProcess::lock_path("k");
    let try_lock = async || {
        let response = call(sidecar, "POST", &path, "{}").await;
        assert_ne!(response.status, 200, "there is no pause");
        if response.body["code"] != "backend_recovering" {
            return Err(response);
        }
        Ok(response.body["retryAfterMs"].as_u64().unwrap() / 1000)
    };
    wait_for("the recovery pause").until_ok(try_lock).await
}

/// This is why the page has conditions for ending the pause.
#[tokio::test]
#[ignore = "starts a standby"]
async fn ending_the_pause_too_early_gives_two_holders_despite_a_synchronous_standby() {
    const REQUEST: &str = r#"{"ttl":"1m","wait":"20s"}"#;

    for is_shut_off in [false, true] {
        let primary = start_primary();
        let standby = primary.start_streaming_standby();
        primary.require_synchronous_standby();
        let old = SidecarProcess::start(&default_spec(&url(&[&primary]))).await;
        acquire(&old, "earlier", REQUEST).await;

        // The former primary grants a lock that its standby never sees.
        standby.promote();
        let (lease, old_token) = acquire(&old, "k", REQUEST).await;
        if is_shut_off {
            primary.crash();
        }

        let new = SidecarProcess::start(&default_spec(&url(&[&standby]))).await;
        wait_for_pause(&new).await;
        end_pause(&standby);
        let (_, new_token) = acquire(&new, "k", REQUEST).await;

        assert_eq!(call(&old, "GET", &lease, "").await.status, 200);
        assert!(new_token > old_token);
    }
}

#[tokio::test]
#[ignore = "promotes three standbys"]
async fn a_lower_max_ttl_shortens_the_pause_after_two_daily_rotations() {
    let primary = start_primary();
    let use_policy = async |spec: fn(&str) -> Value, key: &str| {
        let sidecar = SidecarProcess::start(&spec(&url(&[&primary]))).await;
        acquire(&sidecar, key, r#"{"wait":"20s"}"#).await;
    };
    use_policy(default_spec, "before").await;

    for (day, expected) in [105, 105, 55].into_iter().enumerate() {
        use_policy(short_pause_spec, &format!("day-{day}")).await;
        let predicted = primary.sql(&code_block(PAGE, "AS pause_seconds"));
        assert_eq!(predicted, [expected.to_string()], "day {day}");

        let standby = primary.start_lagging_standby();
        standby.promote();
        let sidecar = SidecarProcess::start(&short_pause_spec(&url(&[&standby]))).await;
        let pause = wait_for_pause(&sidecar).await;
        assert!(
            (expected - 9..=expected).contains(&pause),
            "day {day}: {pause} s"
        );

        // Let a day pass, and run the purge that each connected sidecar runs every minute.
        primary.sql("UPDATE pawl.epochs SET rotated_at = rotated_at - interval '1 day'");
        primary.sql("SELECT pawl.purge(1)");
    }
}
