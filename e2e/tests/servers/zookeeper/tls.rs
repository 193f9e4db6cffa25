//! Tests of mutual TLS between the backend and the servers.

use std::{sync::Arc, time::Duration};

use pawl_backends::zookeeper::ZookeeperConfig;
use pawl_e2e::{
    harness::wait_for,
    server::{certs::CertificateAuthority, zookeeper::ZookeeperServer},
};

use super::fixture::{TICK, attempt, config, spawn_backend, unique_scope};
use crate::scenarios::slow_handshakes;

fn tls_config(port: u16, tls: Arc<rustls::ClientConfig>) -> ZookeeperConfig {
    ZookeeperConfig {
        tls: Some(Arc::new(move || Ok(Arc::clone(&tls)))),
        ..config(&[port], &unique_scope())
    }
}

#[tokio::test]
async fn mutual_tls_works_and_mismatches_are_explained() {
    let authority = CertificateAuthority::new("Test");
    let identity = authority.issue(&["127.0.0.1"]);
    let (server, port) = ZookeeperServer::start_with_tls(TICK, &identity, &authority.certificate());
    let client = authority.issue(&["sidecar"]);
    let trusted = authority.client_config(Some(&client));

    let sidecar = spawn_backend(tls_config(port, Arc::clone(&trusted)));
    sidecar.acquire_until_granted(&attempt()).await;

    let plain = config(&[port], &unique_scope());
    for (config, expected) in [
        (
            tls_config(port, authority.client_config(None)),
            "client certificate",
        ),
        (tls_config(server.port(), trusted), "does not use TLS"),
        (plain, "expects TLS on this port"),
    ] {
        let sidecar = spawn_backend(config);
        // The server may be too slow for the first connection, which causes a different error.
        wait_for(&format!("an error with {expected:?}"))
            .every(Duration::from_millis(50))
            .until_ok(async || {
                let error = sidecar.expect_error(&attempt()).await.to_string();
                if error.contains(expected) {
                    Ok(())
                } else {
                    Err(error)
                }
            })
            .await;
    }
}

#[tokio::test]
async fn a_slow_handshake_gets_more_time() {
    let authority = CertificateAuthority::new("Test");
    let identity = authority.issue(&["127.0.0.1"]);
    let (_server, port) =
        ZookeeperServer::start_with_tls(TICK, &identity, &authority.certificate());
    let tls = authority.client_config(Some(&authority.issue(&["sidecar"])));
    let open = |port| spawn_backend(tls_config(port, Arc::clone(&tls)));
    // The first handshakes of a JVM are slow by themselves.
    open(port).acquire_until_granted(&attempt()).await;

    let delay = Duration::from_millis(3_200);
    let connections = slow_handshakes::count_connections(port, delay, open).await;
    assert!((2..=3).contains(&connections), "{connections} connections");
}
