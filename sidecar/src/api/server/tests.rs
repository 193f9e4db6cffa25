use pawl_kit::{admin::Readiness, clock::Clock};
use pawl_lock::Owner;
use prometheus::Registry;
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    net::UnixStream,
    task::LocalSet,
};

use super::*;
use crate::{
    engine::{EngineConfig, EngineLimits},
    metrics::Metrics,
    policy::BuiltinBackends,
};

/// Creates an engine without policies, whose clock follows tokio's paused time.
fn paused_engine() -> Engine {
    let start = Instant::now();
    let clock =
        Clock::simulated(move || pawl_lock::Instant::default().saturating_add(start.elapsed()));
    let identity = Owner::try_new("this-pod").unwrap();
    let backends = BuiltinBackends::new(&clock, identity.clone(), None);

    Engine::new(EngineConfig {
        clock,
        identity,
        limits: EngineLimits::default(),
        opener: Box::new(backends),
        metrics: Metrics::register(&Registry::new()).unwrap(),
        readiness: Readiness::new(),
    })
}

/// A caller whose event loop was blocked has not seen a close, and sends its release regardless.
#[tokio::test(start_paused = true)]
async fn a_connection_serves_a_request_however_long_it_was_idle() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("pawl.sock");
    let server = ApiServer::bind(ApiConfig {
        engine: paused_engine(),
        token: None,
        listen: None,
        socket: Some(path.clone()),
        file_access: FileAccess::Group,
        dev_policy: None,
    });

    let caller = async {
        let mut socket = BufReader::new(UnixStream::connect(&path).await.unwrap());
        for seconds in [0, 83, 86_400] {
            sleep(Duration::from_secs(seconds)).await;

            let request = b"GET /v1/version HTTP/1.1\r\nHost: localhost\r\n\r\n";
            socket.write_all(request).await.unwrap();
            let mut response = Vec::new();
            socket.read_until(b'}', &mut response).await.unwrap();
            assert!(response.starts_with(b"HTTP/1.1 200"), "after {seconds} s");
        }
    };
    let serve = server.unwrap().run(caller);
    LocalSet::new().run_until(serve).await.unwrap();
}
