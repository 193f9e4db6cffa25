//! An ensemble of three ZooKeeper servers.

use std::{sync::mpsc, thread::sleep, time::Duration};

use tokio::{runtime, time::Instant};

use super::{PATIENCE, ZookeeperServer};
use crate::server::{
    free_port,
    proxy::{Fault, Proxy},
};

const MEMBERS: usize = 3;

/// Three servers, one of which is the leader. The first one reaches the others through proxies, so
/// that a test can isolate it.
pub struct ZookeeperEnsemble {
    members: Vec<ZookeeperServer>,
    links: Vec<Proxy>,
    /// Runs the proxies.
    runtime: Option<runtime::Runtime>,
}

impl ZookeeperEnsemble {
    /// Starts the members with `tick` as their `tickTime`. A member that hears nothing from the
    /// others for `sync_limit` ticks stops serving clients.
    ///
    /// # Panics
    /// If a server fails to start.
    pub fn start(tick: Duration, patience: u32) -> Self {
        let runtime = runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .expect("a runtime can be created");

        // Each member has a quorum port, which followers connect to, and an election port.
        let ports: Vec<_> = (0..MEMBERS).map(|_| (free_port(), free_port())).collect();
        let mut links = Vec::new();
        for (port, _) in &ports[1..] {
            let (sender, started) = mpsc::channel();
            let port = *port;
            // The caller may be inside another runtime, where `block_on` would panic.
            runtime.spawn(async move { sender.send(Proxy::start(port).await) });
            links.push(started.recv().expect("the proxy starts"));
        }

        let mut members = Vec::new();
        for member in 0..MEMBERS {
            let mut lines = vec![
                format!("initLimit={patience}"),
                format!("syncLimit={patience}"),
            ];
            for (peer, (port, election)) in ports.iter().enumerate() {
                let port = match peer.checked_sub(1) {
                    Some(link) if member == 0 => links[link].port(),
                    _ => *port,
                };
                lines.push(format!("server.{}=127.0.0.1:{port}:{election}", peer + 1));
            }

            let server = ZookeeperServer::new(tick, &lines);
            let data = server.folder.path().join("data");
            std::fs::create_dir(&data).expect("the directory can be created");
            std::fs::write(data.join("myid"), (member + 1).to_string())
                .expect("the directory is writable");
            members.push(server);
        }

        // Start the first member last, so that it becomes a follower.
        for member in members.iter().rev() {
            member.launch();
        }

        let ensemble = Self {
            members,
            links,
            runtime: Some(runtime),
        };
        ensemble.wait();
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
        let start = Instant::now();
        loop {
            let leads = |member: &ZookeeperServer| member.mode().as_deref() == Some("leader");
            if let Some(leader) = self.members.iter().position(leads) {
                return leader;
            }

            assert!(start.elapsed() < PATIENCE, "there is no leader");
            sleep(Duration::from_millis(30));
        }
    }

    /// Isolates the first member from the others, or reconnects it.
    pub fn isolate_first(&self, is_isolated: bool) {
        for link in &self.links {
            link.set(if is_isolated {
                Fault::HoldAll
            } else {
                Fault::None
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
        self.wait();
    }

    fn wait(&self) {
        for member in &self.members {
            assert!(member.wait(), "a member failed to start: {}", member.log());
        }
    }
}

impl Drop for ZookeeperEnsemble {
    fn drop(&mut self) {
        self.links.clear();
        // The ensemble may be dropped inside another runtime, where blocking on the shutdown would
        // panic.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}
