//! Several servers are behind one address.
//!
//! Most of these tests skip the time between two health checks on Tokio's clock, which needs a
//! runtime with one thread.

use std::time::Duration;

use pawl_e2e::{
    harness::{
        BackendHandle, acquire_request, assert_busy, assert_extended, release_request, wait_for,
    },
    server::proxy::TcpProxy,
    sidecar::{
        SidecarProcess,
        requests::{acquire, call, send_request},
    },
};
use pawl_lock::backend::{CallOutcome, ErrorCategory, Finding, ReleaseRequest};
use serde_json::{Value, json};
use tokio::time;

const REASON: &str = "IndependentServers";

/// The interval between the health checks of a sidecar that is in use.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// After this time, a check always opens a new connection.
pub(crate) const VISIT_INTERVAL: Duration = Duration::from_secs(90);

/// Lets `duration` pass at once, for everything that measures time with Tokio.
pub(crate) async fn skip_time(duration: Duration) {
    time::pause();
    time::advance(duration).await;
    time::resume();
}

/// Runs a health check after `delay`, and returns its finding about independent servers. Like the
/// supervisor, this repeats a check that fails.
pub(crate) async fn check_after(sidecar: &BackendHandle, delay: Duration) -> Option<Finding> {
    skip_time(delay).await;
    let findings = wait_for("a health check to succeed")
        .until_ok(async || sidecar.backend.check().await)
        .await;
    findings.into_iter().find(|it| it.reason == REASON)
}

/// A backend that reaches its servers through one address.
pub(crate) struct SharedAddress {
    pub(crate) proxy: TcpProxy,
    pub(crate) sidecar: BackendHandle,
}

impl SharedAddress {
    /// Connects to the server at `port`. `open` creates a backend for a port.
    pub(crate) async fn start(port: u16, open: impl Fn(u16) -> BackendHandle) -> Self {
        let proxy = TcpProxy::start(port).await;
        let sidecar = open(proxy.port());
        assert_eq!(check_after(&sidecar, Duration::ZERO).await, None);
        Self { proxy, sidecar }
    }

    /// Runs a check after `delay`, whose new connections go to `ports` in turn.
    async fn visit_after(&self, delay: Duration, ports: &[u16]) -> Option<Finding> {
        self.proxy.route_to(ports);
        let connections = self.proxy.accepted_count();
        let finding = check_after(&self.sidecar, delay).await;
        assert!(
            self.proxy.accepted_count() > connections,
            "no new connection"
        );
        finding
    }

    /// Lets one check reach each of `ports`, and asserts that no lock is refused because of that.
    pub(crate) async fn assert_no_alarm(&self, ports: &[u16]) {
        for (index, port) in ports.iter().enumerate() {
            let finding = self.visit_after(VISIT_INTERVAL, &[*port]).await;
            assert_eq!(finding, None, "at check {index}");
        }
    }

    /// Like [`Self::assert_no_alarm`], but the sidecar is idle, and disconnects between its checks.
    pub(crate) async fn assert_no_alarm_while_idle(&self, port: u16) {
        for _ in 0..3 {
            assert!(self.sidecar.backend.disconnect());
            let finding = self.visit_after(Duration::from_mins(10), &[port]).await;
            assert_eq!(finding, None);
        }
    }
}

/// The servers at the two ports are independent. `open` creates a backend for a port.
pub(crate) async fn assert_refused_until_clean(
    [a, b]: [u16; 2],
    open: impl Fn(u16) -> BackendHandle,
) {
    let address = SharedAddress::start(a, &open).await;
    let sidecar = &address.sidecar;
    let [held, released] = ["held", "released"].map(acquire_request);
    let held_token = sidecar.acquire_until_granted(&held).await.token;
    let released_token = sidecar.acquire_until_granted(&released).await.token;
    open(b)
        .acquire_until_granted(&acquire_request("at b"))
        .await;

    // So far, this could be a failover. If the sidecar reconnects for that, it gets A again.
    assert_eq!(address.visit_after(VISIT_INTERVAL, &[a]).await, None);
    assert_eq!(address.visit_after(VISIT_INTERVAL, &[b, a]).await, None);

    let finding = address.visit_after(CHECK_INTERVAL, &[a]).await;
    let finding = finding.expect("the return to A is detected");
    assert!(finding.is_fatal);
    assert!(
        finding
            .message
            .contains(&format!("127.0.0.1:{}", address.proxy.port()))
    );

    let error = sidecar.expect_error(&acquire_request("at b")).await;
    assert_eq!(
        (error.category(), error.outcome(), error.reason()),
        (ErrorCategory::Unsafe, CallOutcome::NotApplied, Some(REASON))
    );
    let release = ReleaseRequest {
        next: Some(acquire_request("released")),
        ..release_request(&released, released_token)
    };
    let response = sidecar.backend.release(&release).await.unwrap();
    assert!(
        response.was_owner && response.next.is_none(),
        "{response:?}"
    );

    // The fault lasts for more than three minutes. Then A leaves the address, but keeps running.
    for port in [b, a, b, a, b, a, b].into_iter().chain([b; 5]) {
        assert!(address.visit_after(CHECK_INTERVAL, &[port]).await.is_some());
        assert_extended(sidecar.renew(&held, held_token).await);
    }

    // After three clean minutes, the sidecar competes with the others at B.
    assert_eq!(address.visit_after(CHECK_INTERVAL, &[b]).await, None);
    assert_busy(sidecar.acquire(&acquire_request("at b")).await);
}

/// Runs a sidecar process in real time. `spec` returns its policy for a port.
pub(crate) async fn assert_policy_is_not_ready(ports: [u16; 2], spec: impl Fn(u16) -> Value) {
    let proxy = TcpProxy::start(ports[0]).await;
    proxy.route_to(&ports);
    let mut spec = spec(proxy.port());
    spec["lease"] = json!({"idle": "1h"});
    let sidecar = SidecarProcess::start(&spec).await;
    let (lease, _) = acquire(&sidecar, "held", r#"{"wait":"20s","mode":"shared"}"#).await;

    let condition = wait_for("the policy not to be ready")
        .within(Duration::from_mins(5))
        .every(Duration::from_secs(1))
        .until_ok(async || {
            let status = send_request(sidecar.admin, "GET", "/status", "");
            let condition = status.response().await.body["policies"][0]["conditions"][1].take();
            if condition["reason"] == REASON {
                Ok(condition)
            } else {
                Err(condition)
            }
        })
        .await;
    assert_eq!(condition["status"], "False");

    // The hold of the first key could serve this request without a call.
    for key in ["held", "new"] {
        let path = SidecarProcess::lock_path(key);
        let response = call(&sidecar, "POST", &path, r#"{"mode":"shared"}"#).await;
        assert_eq!(response.status, 503, "{response:?}");
        assert_eq!(response.body["code"], "backend_unsafe");
    }

    // The lease outlives its ttl of 10 s.
    time::sleep(Duration::from_secs(12)).await;
    assert_eq!(call(&sidecar, "GET", &lease, "").await.status, 200);
}
