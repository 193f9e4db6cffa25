//! Whatever its callers do, a sidecar keeps its leases on a server that could carry their renewals
//! alone (invariant: Bounded resources).

use std::{cell::Cell, time::Duration};

use futures::future::join_all;
use hyper::{Method, StatusCode};
use pawl_e2e::{
    harness::{acquire_request, assert_extended},
    http::{GrantedLease, HttpError},
    server::proxy::TcpProxy,
    sidecar::{
        SidecarProcess,
        requests::{acquire, call},
    },
};
use serde_json::json;
use tokio::time::{MissedTickBehavior, interval, timeout};

use super::shared_servers;
use crate::redis::fixture::open_backend_at;

const LEASES: usize = 20;
/// Each sends one request a second.
const CALLERS: usize = 200;
/// One and a half default ttls.
const FLOOD_TIME: Duration = Duration::from_secs(15);

#[derive(Clone, Copy, Debug)]
pub(super) enum Request {
    Inspect,
    /// An inspection whose caller disconnects after 50 ms.
    ImpatientInspect,
    Cycle,
}

/// The server takes a few dozen requests a second.
pub(crate) async fn a_flood_on_a_slow_server_costs_no_lease(backend: &str) {
    flood_sidecars(backend, |proxy| proxy.limit_requests(Some(12_000))).await;
}

pub(crate) async fn a_flood_on_a_narrow_link_costs_no_lease(backend: &str) {
    flood_sidecars(backend, |proxy| {
        proxy.limit_requests(Some(32_000));
        proxy.limit_responses(Some(6_000));
    })
    .await;
}

/// Floods one sidecar for each kind of request. Each has its own proxies.
async fn flood_sidecars(backend: &str, slow_down: fn(&TcpProxy)) {
    let requests = [Request::Inspect, Request::ImpatientInspect, Request::Cycle];
    join_all(requests.map(|request| flood_sidecar(backend, slow_down, request))).await;
}

/// A sidecar that holds leases, and reaches its servers through proxies.
pub(super) struct Holder {
    pub(super) sidecar: SidecarProcess,
    proxies: Vec<TcpProxy>,
    leases: Vec<String>,
}

impl Holder {
    pub(super) async fn start(backend: &str, start_proxy: impl AsyncFn(u16) -> TcpProxy) -> Self {
        let mut spec = shared_servers::spec(backend);
        spec["lease"] = json!({ "ttl": "10s" });
        let mut spec = spec.to_string();
        let mut proxies = Vec::new();
        for port in shared_servers::ports(backend) {
            let proxy = start_proxy(port).await;
            spec = spec.replace(&format!(":{port}"), &format!(":{}", proxy.port()));
            proxies.push(proxy);
        }
        let sidecar = SidecarProcess::start(&spec.parse().unwrap()).await;

        let mut leases = Vec::new();
        for _ in 0..LEASES {
            let body = r#"{"wait": "30s", "maxHold": "1m"}"#;
            leases.push(acquire(&sidecar, &fresh_key(), body).await.0);
        }

        // A limited rate would make Redis take seconds for the first call of each script.
        for request in [Request::Inspect, Request::Cycle] {
            send(&sidecar, request).await.unwrap();
        }
        if matches!(backend, "redis" | "redlock") {
            for port in shared_servers::ports(backend) {
                upload_background_scripts(port).await;
            }
        }

        Self {
            sidecar,
            proxies,
            leases,
        }
    }

    pub(super) async fn count_lost_leases(&self) -> usize {
        let mut lost = 0;
        for lease in &self.leases {
            lost += usize::from(call(&self.sidecar, "GET", lease, "").await.status != 200);
        }
        lost
    }
}

/// Makes a Redis server cache the scripts that no request to a sidecar is sure to run.
async fn upload_background_scripts(port: u16) {
    let backend = open_backend_at(format!("redis://127.0.0.1:{port}"));
    let hold = acquire_request(&fresh_key());
    let token = backend.expect_granted(&hold).await.token;
    assert_extended(backend.renew(&hold, token).await);
    backend.abandon_until_settled(&hold).await;
}

async fn flood_sidecar(backend: &str, slow_down: fn(&TcpProxy), request: Request) {
    let holder = Holder::start(backend, TcpProxy::start).await;
    let sidecar = &holder.sidecar;

    holder.proxies.iter().for_each(slow_down);
    let served = Cell::new(0);
    let callers = (0..CALLERS).map(async |_| {
        let mut seconds = interval(Duration::from_secs(1));
        seconds.set_missed_tick_behavior(MissedTickBehavior::Skip);
        loop {
            seconds.tick().await;
            let is_served = send(sidecar, request).await.unwrap() == StatusCode::OK;
            served.update(|count| count + usize::from(is_served));
        }
    });
    drop(timeout(FLOOD_TIME, join_all(callers)).await);

    let lost = holder.count_lost_leases().await;
    let served = served.get();
    eprintln!("{backend}, {request:?}: {served} requests served, {lost} leases lost");
    assert_eq!(lost, 0, "{request:?}\n{}", sidecar.log());
    assert!(served >= 30 || matches!(request, Request::ImpatientInspect));
}

fn fresh_key() -> String {
    format!("floods/{}", rand::random::<u64>())
}

pub(super) async fn send(
    sidecar: &SidecarProcess,
    request: Request,
) -> Result<StatusCode, HttpError> {
    let path = SidecarProcess::lock_path(&fresh_key());
    let mut connection = sidecar.connect().await?;

    match request {
        Request::Inspect => Ok(connection.send(Method::GET, &path, "").await?.0),
        Request::ImpatientInspect => {
            let response = connection.send(Method::GET, &path, "");
            let response = timeout(Duration::from_millis(50), response).await;
            response.map_or(Ok(StatusCode::REQUEST_TIMEOUT), |response| Ok(response?.0))
        }
        Request::Cycle => {
            let (status, body) = connection.send(Method::POST, &path, "").await?;
            if let Some(lease) = GrantedLease::parse(&body).filter(|_| status == StatusCode::OK) {
                connection.release(&lease.id).await?;
            }
            Ok(status)
        }
    }
}
