//! A backend on a server of the test.

use std::{sync::Arc, time::Duration};

use pawl_backends::{Scope, zookeeper::ZookeeperConfig};
use pawl_kit::clock::Clock;

/// The configuration of a sidecar that reaches the servers at these ports.
pub(crate) fn config(ports: &[u16], scope: &Scope) -> ZookeeperConfig {
    ZookeeperConfig {
        servers: ports
            .iter()
            .map(|port| format!("127.0.0.1:{port}"))
            .collect(),
        chroot: "/pawl/tests".to_owned(),
        login: Arc::new(|| Ok(None)),
        tls: None,
        files: Arc::new(|| None),
        scope: scope.clone(),
        unused_after: Duration::from_mins(2),
        clock: Clock::system(),
    }
}
