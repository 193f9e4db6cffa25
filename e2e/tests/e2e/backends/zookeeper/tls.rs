//! TLS to the servers, with certificates on both sides.

use std::{sync::Arc, time::Duration};

use pawl_backends::zookeeper::ZookeeperConfig;
use pawl_e2e::server::{certs::Authority, zookeeper::ZookeeperServer};
use tokio::time::{Instant, sleep};

use crate::backends::zookeeper::{
    bench::{PATIENCE, Sidecar, TICK, attempt, scope},
    fixture::config,
};

fn with_tls(port: u16, tls: Arc<rustls::ClientConfig>) -> ZookeeperConfig {
    ZookeeperConfig {
        tls: Some(Arc::new(move || Ok(Arc::clone(&tls)))),
        ..config(&[port], &scope())
    }
}

#[tokio::test]
async fn both_sides_prove_who_they_are() {
    let authority = Authority::new("Test");
    let identity = authority.issue(&["127.0.0.1"], false);
    let (server, port) = ZookeeperServer::start_with_tls(TICK, &identity, &authority.certificate());
    let client = authority.issue(&["sidecar"], false);
    let trusted = authority.client(Some(&client));
    let sidecar = Sidecar::with(with_tls(port, Arc::clone(&trusted)));
    sidecar.take_in_the_end(&attempt()).await;
    let plain = config(&[port], &scope());
    for (config, says) in [
        (with_tls(port, authority.client(None)), "client certificate"),
        (with_tls(server.port(), trusted), "does not speak TLS"),
        (plain, "expects TLS at this port"),
    ] {
        let sidecar = Sidecar::with(config);
        let start = Instant::now();
        loop {
            let error = sidecar.fails(&attempt()).await;
            if error.to_string().contains(says) {
                break;
            }
            // The server may be too slow for a first connection.
            assert!(start.elapsed() < PATIENCE, "{error}");
            sleep(Duration::from_millis(50)).await;
        }
    }
}
