//! Whatever its callers do, a sidecar keeps its leases on a server that could carry their renewals
//! alone (invariant: Bounded resources).

use std::{cell::Cell, time::Duration};

use futures::{StreamExt as _, future::join_all, stream};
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
/// After how long an impatient caller disconnects.
const CALLER_TIMEOUT: Duration = Duration::from_millis(50);
/// How many sidecars are flooded at a time.
const CONCURRENT_FLOODS: usize = 3;

/// Every endpoint that reaches a server. `KEY` stands for a new key, `HELD` for one of the leases
/// that must survive, and `NEW` for a new lease.
const ENDPOINTS: [Endpoint; 13] = [
    ("GET", "/v1/status", ""),
    ("GET", "/v1/status/-", ""),
    ("GET", "/v1/keys/-", ""),
    ("GET", "/v1/marks/-", ""),
    ("GET", "/v1/locks/-/KEY", ""),
    ("POST", "/v1/locks/-/KEY", r#"{"maxHold": "1s"}"#),
    (
        "POST",
        "/v1/locks/-",
        r#"{"keys": ["KEY/a", "KEY/b"], "maxHold": "1s"}"#,
    ),
    ("GET", "/v1/once/-/KEY", ""),
    ("POST", "/v1/once/-/KEY", r#"{"keep": "1s"}"#),
    ("DELETE", "/v1/once/-/KEY", ""),
    (
        "POST",
        "/v1/breaks/-/KEY",
        r#"{"fencingToken": 1, "reason": "test"}"#,
    ),
    ("POST", "HELD/renew", ""),
    ("DELETE", "NEW", ""),
];

/// A method, a path and a body.
type Endpoint = (&'static str, &'static str, &'static str);

#[derive(Clone, Copy, Debug)]
pub(super) enum Request {
    Inspect,
    Cycle,
    /// A request whose caller disconnects after [`CALLER_TIMEOUT`].
    Impatient(Endpoint),
}

pub(crate) async fn a_flood_on_a_slow_server_costs_no_lease(backend: &str) {
    flood_sidecars(backend, slow_server, [Request::Inspect, Request::Cycle]).await;
}

pub(crate) async fn a_flood_of_callers_who_leave_costs_no_lease(backend: &str) {
    flood_sidecars(backend, slow_server, ENDPOINTS.map(Request::Impatient)).await;
}

pub(crate) async fn a_flood_on_a_narrow_link_costs_no_lease(backend: &str) {
    let narrow_link = |proxy: &TcpProxy| {
        proxy.limit_requests(Some(32_000));
        proxy.limit_responses(Some(6_000));
    };
    let impatient = Request::Impatient(("GET", "/v1/locks/-/KEY", ""));
    let requests = [Request::Inspect, impatient, Request::Cycle];
    flood_sidecars(backend, narrow_link, requests).await;
}

/// Makes the server take a few dozen requests a second.
fn slow_server(proxy: &TcpProxy) {
    proxy.limit_requests(Some(12_000));
}

/// Floods one sidecar for each kind of request. Each has its own proxies.
async fn flood_sidecars(
    backend: &str,
    slow_down: fn(&TcpProxy),
    requests: impl IntoIterator<Item = Request>,
) {
    stream::iter(requests)
        .for_each_concurrent(CONCURRENT_FLOODS, |request| {
            flood_sidecar(backend, slow_down, request)
        })
        .await;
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

        let holder = Self {
            sidecar,
            proxies,
            leases,
        };

        // A limited rate would make Redis take seconds for the first call of each script.
        for request in [Request::Inspect, Request::Cycle] {
            holder.send(request).await.unwrap();
        }
        if matches!(backend, "redis" | "redlock") {
            for port in shared_servers::ports(backend) {
                upload_background_scripts(port).await;
            }
        }
        holder
    }

    pub(super) async fn send(&self, request: Request) -> Result<StatusCode, HttpError> {
        let path = SidecarProcess::lock_path(&fresh_key());
        let connect = || self.sidecar.connect();

        match request {
            Request::Inspect => Ok(connect().await?.send(Method::GET, &path, "").await?.0),
            Request::Cycle => {
                let mut connection = connect().await?;
                let (status, body) = connection.send(Method::POST, &path, "").await?;
                let lease = GrantedLease::parse(&body).filter(|_| status == StatusCode::OK);
                if let Some(lease) = lease {
                    connection.release(&lease.id).await?;
                }
                Ok(status)
            }
            Request::Impatient(endpoint) => self.call(endpoint, CALLER_TIMEOUT).await,
        }
    }

    /// Sends a request, and disconnects after `wait`.
    async fn call(&self, endpoint: Endpoint, wait: Duration) -> Result<StatusCode, HttpError> {
        let (method, path, body) = endpoint;
        let key = fresh_key();
        let mut connection = self.sidecar.connect().await?;

        let path = if path == "NEW" {
            let lock_path = SidecarProcess::lock_path(&key);
            let (status, body) = connection.send(Method::POST, &lock_path, "").await?;
            match GrantedLease::parse(&body) {
                Some(lease) => format!("/v1/leases/{}", lease.id),
                None => return Ok(status),
            }
        } else {
            let held = &self.leases[rand::random_range(..LEASES)];
            path.replace("KEY", &key).replace("HELD", held)
        };

        let response = connection.send(method.parse()?, &path, body.replace("KEY", &key));
        let response = timeout(wait, response).await;
        response.map_or(Ok(StatusCode::REQUEST_TIMEOUT), |response| Ok(response?.0))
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
    if let Request::Impatient(endpoint) = request {
        // This uploads the endpoint's scripts, and shows that the flood is not refused as invalid.
        let status = holder.call(endpoint, FLOOD_TIME).await.unwrap();
        let is_valid = status.is_success() || status == StatusCode::NOT_FOUND;
        assert!(is_valid, "{request:?}: {status}");
    }

    holder.proxies.iter().for_each(slow_down);
    let served = Cell::new(0);
    let callers = (0..CALLERS).map(async |_| {
        let mut seconds = interval(Duration::from_secs(1));
        seconds.set_missed_tick_behavior(MissedTickBehavior::Skip);
        loop {
            seconds.tick().await;
            let is_served = holder.send(request).await.unwrap() == StatusCode::OK;
            served.update(|count| count + usize::from(is_served));
        }
    });
    drop(timeout(FLOOD_TIME, join_all(callers)).await);

    let lost = holder.count_lost_leases().await;
    let served = served.get();
    eprintln!("{backend}, {request:?}: {served} requests served, {lost} leases lost");
    assert_eq!(lost, 0, "{request:?}\n{}", holder.sidecar.log());
    assert!(served >= 30 || matches!(request, Request::Impatient(_)));
}

fn fresh_key() -> String {
    format!("floods/{}", rand::random::<u64>())
}
