//! An ensemble of three ZooKeeper servers.

use std::time::Duration;

use pawl_fixtures::wait::wait_for;

use super::{SERVER_TIMEOUT, ZookeeperServer};
use crate::server::{
    background, free_port,
    proxy::{ProxyFault, TcpProxy},
};

const MEMBER_COUNT: usize = 3;

/// Three servers, one of which is the leader. The first one reaches the others through proxies, so
/// that a test can isolate it.
pub struct ZookeeperEnsemble {
    members: Vec<ZookeeperServer>,
    proxies: Vec<TcpProxy>,
}

impl ZookeeperEnsemble {
    /// Starts the members with `tick` as their `tickTime`. A member that hears nothing from the
    /// others for `sync_limit` ticks stops serving clients.
    ///
    /// # Panics
    /// If a server fails to start.
    pub fn start(tick: Duration, sync_limit: u32) -> Self {
        // Each member has a quorum port, which followers connect to, and an election port.
        let ports: Vec<_> = (0..MEMBER_COUNT)
            .map(|_| (free_port(), free_port()))
            .collect();
        let proxies: Vec<_> = ports[1..]
            .iter()
            .map(|(port, _)| background::start_proxy(*port))
            .collect();

        let mut members = Vec::new();
        for member in 0..MEMBER_COUNT {
            let mut lines = vec![
                format!("initLimit={sync_limit}"),
                format!("syncLimit={sync_limit}"),
            ];
            for (peer, (port, election)) in ports.iter().enumerate() {
                // The first member uses proxies. There is none for that member itself, so the proxy
                // of a peer is at the index before the peer's.
                let port = match peer.checked_sub(1) {
                    Some(index) if member == 0 => proxies[index].port(),
                    _ => *port,
                };
                lines.push(format!("server.{}=127.0.0.1:{port}:{election}", peer + 1));
            }

            let server = ZookeeperServer::new(tick, &lines);
            let data = server.dir.path().join("data");
            std::fs::create_dir(&data).expect("the directory can be created");
            std::fs::write(data.join("myid"), (member + 1).to_string())
                .expect("the directory is writable");
            members.push(server);
        }

        // Start the first member last, so that it becomes a follower.
        for member in members.iter().rev() {
            member.launch();
        }

        let ensemble = Self { members, proxies };
        ensemble.wait_until_serving();
        ensemble
    }

    /// The members' client ports on 127.0.0.1.
    pub fn ports(&self) -> Vec<u16> {
        self.members.iter().map(ZookeeperServer::port).collect()
    }

    /// All members. Only the first one can be isolated.
    pub fn members(&self) -> &[ZookeeperServer] {
        &self.members
    }

    /// Returns the index of the leader, waiting for an election if necessary.
    ///
    /// # Panics
    /// If no leader is elected in time.
    pub fn leader(&self) -> usize {
        let is_leader = |member: &ZookeeperServer| member.mode().as_deref() == Some("leader");
        wait_for("a leader")
            .within(SERVER_TIMEOUT)
            .every(Duration::from_millis(30))
            .block_until_ok(|| self.members.iter().position(is_leader).ok_or("none"))
    }

    /// Isolates the first member from the others, or reconnects it.
    pub fn set_first_isolated(&self, is_isolated: bool) {
        for proxy in &self.proxies {
            proxy.set_fault(if is_isolated {
                ProxyFault::DelayAll
            } else {
                ProxyFault::None
            });
        }
    }

    /// Kills a member and restarts it with its data.
    ///
    /// # Panics
    /// If the server fails to start.
    pub fn crash_and_restart(&self, member: usize) {
        self.members[member].crash_and_restart();
    }

    /// Kills all members and restarts them with their data.
    ///
    /// # Panics
    /// If a server fails to start.
    pub fn crash_and_restart_all(&self) {
        for member in &self.members {
            member.kill();
        }
        for member in self.members.iter().rev() {
            member.launch();
        }
        self.wait_until_serving();
    }

    fn wait_until_serving(&self) {
        for member in &self.members {
            assert!(
                member.wait_until_serving(),
                "a member failed to start: {}",
                member.log()
            );
        }
    }
}
