//! An etcd cluster with several members.

use std::time::Duration;

use pawl_fixtures::wait::wait_for;
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use super::{EtcdOptions, EtcdServer, SERVER_TIMEOUT, SERVING_MESSAGE};
use crate::server::{
    background, free_port,
    proxy::{ProxyFault, TcpProxy},
};

/// The members of an etcd cluster. The other members reach the first one through a proxy, so that a
/// test can isolate it.
pub struct EtcdCluster {
    members: Vec<EtcdServer>,
    proxy: TcpProxy,
}

impl EtcdCluster {
    /// Starts `size` members, and blocks until they serve requests. May be called within a runtime.
    ///
    /// # Panics
    /// If etcd is missing or a member fails to start.
    pub fn start(size: usize) -> Self {
        let first_peer_port = free_port();
        let proxy = background::start_proxy(first_peer_port);

        let others = (1..size).map(|_| free_port());
        let peers: Vec<u16> = std::iter::once(proxy.port()).chain(others).collect();
        let start_member = |member| {
            EtcdServer::start_with(EtcdOptions {
                member_ports: peers.clone(),
                member_index: member,
                peer_port: (member == 0).then_some(first_peer_port),
                ..EtcdOptions::default()
            })
        };
        let members: Vec<_> = (0..size).map(start_member).collect();

        let is_serving = |member: &EtcdServer| member.log().contains(SERVING_MESSAGE);
        wait_for("a leader")
            .within(SERVER_TIMEOUT)
            .block_until(|| members.iter().all(is_serving));

        Self { members, proxy }
    }

    /// All members. Only the first one can be isolated.
    pub fn members(&self) -> &[EtcdServer] {
        &self.members
    }

    /// Starts or stops delaying everything that the first member sends to the others, which etcd
    /// streams over the connections that they open to it. While isolated, the member cannot lead,
    /// vote or acknowledge anything.
    pub fn set_first_isolated(&self, is_isolated: bool) {
        self.proxy.set_fault(if is_isolated {
            ProxyFault::DelayAll
        } else {
            ProxyFault::None
        });
    }

    /// Returns the leader, waiting for an election if necessary.
    ///
    /// # Panics
    /// If no leader is elected in time.
    pub async fn leader(&self) -> &EtcdServer {
        let start = Instant::now();
        let empty_body = json!({});
        loop {
            for member in &self.members {
                let status = member.try_call("maintenance/status", &empty_body);
                if let Ok((200, status)) = timeout(Duration::from_secs(1), status).await
                    && status["leader"].is_string()
                    && status["leader"] == status["header"]["member_id"]
                {
                    return member;
                }
            }

            assert!(start.elapsed() < SERVER_TIMEOUT, "there is no leader");
            sleep(Duration::from_millis(30)).await;
        }
    }

    /// Kills all members and restarts them with their data.
    ///
    /// # Panics
    /// If a server fails to start.
    pub fn crash_and_restart_all(&self) {
        self.members.iter().for_each(EtcdServer::kill);
        for member in &self.members {
            assert!(member.launch(), "etcd exited: {}", member.log());
        }
    }
}
