//! Drops packets on the loopback interface, inside a network namespace created for the test.
//!
//! A [`proxy`](super::proxy) that delays data still acknowledges it, and still accepts new
//! connections. With dropped packets nothing is acknowledged, and connection attempts get no
//! response.

#![expect(
    clippy::panic,
    reason = "a test must fail, with the reason, if its network cannot be set up"
)]

use std::process::Command;

/// The environment variable that marks the child process inside the network namespace.
const IN_NAMESPACE_ENV: &str = "PAWL_OWN_NETWORK";

/// Which of a connection's packets are dropped.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PacketDirection {
    /// Packets to the server.
    Requests,
    /// Packets from the server.
    Responses,
    /// All packets.
    Both,
}

/// The capability to drop packets. Only tests in their own network namespace receive one.
#[derive(Clone, Copy, Debug)]
pub struct PacketFilter(());

/// A guard for the `iptables` rules that drop packets. Dropping it removes the rules.
#[derive(Debug)]
pub struct PacketLoss(Vec<String>);

/// Runs a test in its own network namespace.
///
/// This re-executes the test binary in a new namespace, where it calls `test`, and returns once
/// that child process has passed. `name` is the name of the test, prefixed with `module_path!()`.
///
/// If the machine permits no network namespace, `test` runs in this process and receives `None`.
/// With `CI` set, that is a failure.
///
/// # Panics
/// If the test fails, or `unshare`, `ip` or `iptables` (Debian's util-linux, iproute2 and iptables)
/// is missing.
pub fn in_network_namespace(name: &str, test: impl FnOnce(Option<PacketFilter>)) {
    if std::env::var_os(IN_NAMESPACE_ENV).is_some() {
        // A Kubernetes API server only starts if there is a default route.
        for arguments in [
            "link set lo up",
            "link add out type veth peer name nowhere",
            "addr add 198.18.0.1/24 dev out",
            "link set out up",
            "link set nowhere up",
            "route add default dev out",
        ] {
            run("ip", arguments);
        }
        return test(Some(PacketFilter(())));
    }

    if let Err(refusal) = probe_network_namespaces() {
        let is_ci = std::env::var_os("CI").is_some_and(|value| !value.is_empty());
        assert!(!is_ci, "CI must be able to drop packets: {refusal}");
        eprintln!("{name}: data is delayed, because packets cannot be dropped: {refusal}");
        return test(None);
    }

    // A filter that matches no test would pass, so check first that the test exists.
    let (_, name) = name
        .split_once("::")
        .expect("the name starts with the crate");
    let program = std::env::current_exe().expect("the test binary has a path");
    let listing = Command::new(&program)
        .args([name, "--exact", "--list"])
        .output();
    let listing = listing.expect("the test binary starts").stdout;
    assert!(
        listing.starts_with(name.as_bytes()),
        "there is no test {name}"
    );

    // The parent-death signal survives each exec, so the child never outlives this process.
    let status = Command::new("setpriv")
        .args(["--pdeathsig", "KILL", "--", "unshare", "--net", "--"])
        .arg(program)
        .args([name, "--exact", "--nocapture", "--include-ignored"])
        .env(IN_NAMESPACE_ENV, "1")
        .status()
        .unwrap_or_else(|error| panic!("setpriv of util-linux cannot be run: {error}"));
    assert!(
        status.success(),
        "{name} failed in its own network: {status}"
    );
}

/// Checks that this process may create and configure a network namespace, which root in a container
/// may not. `scripts/test` announces the result of the same probe.
fn probe_network_namespaces() -> Result<(), String> {
    let output = Command::new("unshare")
        .args(["--net", "setpriv", "--inh-caps", "+net_admin", "true"])
        .output()
        .unwrap_or_else(|error| panic!("unshare of util-linux cannot be run: {error}"));

    if output.status.success() {
        Ok(())
    } else {
        Err(String::from_utf8_lossy(&output.stderr).trim().to_owned())
    }
}

impl PacketFilter {
    /// Drops the packets of connections to these loopback ports, until the guard is dropped.
    ///
    /// # Panics
    /// If `iptables` fails.
    pub fn drop_packets(
        self,
        ports: impl IntoIterator<Item = u16>,
        direction: PacketDirection,
    ) -> PacketLoss {
        let mut rules = Vec::new();
        for port in ports {
            if direction != PacketDirection::Responses {
                rules.push(format!("INPUT -p tcp --dport {port} -j DROP"));
            }
            if direction != PacketDirection::Requests {
                rules.push(format!("INPUT -p tcp --sport {port} -j DROP"));
            }
        }

        for rule in &rules {
            run("iptables", &format!("-w -A {rule}"));
        }

        PacketLoss(rules)
    }
}

impl Drop for PacketLoss {
    fn drop(&mut self) {
        for rule in &self.0 {
            run("iptables", &format!("-w -D {rule}"));
        }
    }
}

fn run(program: &str, arguments: &str) {
    let output = Command::new(program)
        .args(arguments.split(' '))
        .output()
        .unwrap_or_else(|error| panic!("{program} cannot be run: {error}"));
    assert!(
        output.status.success(),
        "{program} {arguments}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
}
