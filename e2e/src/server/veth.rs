//! A virtual Ethernet link between this machine and a network namespace. A test can cut the link
//! without either end being notified.

#![expect(
    clippy::panic,
    reason = "a test must fail, with the reason, if its network cannot be set up"
)]

use std::{
    net::{IpAddr, Ipv4Addr},
    process::Command,
};

/// The command that installs missing programs.
const INSTALL_COMMAND: &str = "apt-get install iproute2";

/// A veth pair with one end on this machine and the other in a new network namespace. Both are
/// removed on drop.
pub struct VethLink {
    name: String,
    host_address: Ipv4Addr,
    namespace_address: Ipv4Addr,
}

impl VethLink {
    /// Creates the namespace and the link.
    ///
    /// # Panics
    /// If this process may not create them, or `ip` is missing.
    pub fn create() -> Self {
        let id: u16 = rand::random();
        let [high, low] = id.to_be_bytes();
        let link = Self {
            name: format!("pawl{id:x}"),
            // A /30 in 198.18.0.0/15, which is reserved for benchmarks, so no real host uses it.
            host_address: Ipv4Addr::new(198, 18 + (high & 1), low, 4 * (high >> 2) + 1),
            namespace_address: Ipv4Addr::new(198, 18 + (high & 1), low, 4 * (high >> 2) + 2),
        };

        let Self {
            name,
            host_address,
            namespace_address,
        } = &link;
        ip(&format!("netns add {name}"));
        ip(&format!(
            "link add {name} type veth peer name far netns {name}"
        ));
        ip(&format!("addr add {host_address}/30 dev {name}"));
        ip(&format!("link set {name} up"));
        ip(&format!(
            "-n {name} addr add {namespace_address}/30 dev far"
        ));
        ip(&format!("-n {name} link set far up"));

        link
    }

    /// The address of this machine's end of the link.
    pub fn host_address(&self) -> IpAddr {
        IpAddr::V4(self.host_address)
    }

    /// The arguments that make `ip` run `program` in the network namespace.
    pub fn exec_args<'a>(&'a self, program: &'a str) -> [&'a str; 4] {
        ["netns", "exec", &self.name, program]
    }

    /// Cuts the link by sending all packets, in both directions, to a MAC address that does not
    /// exist.
    pub fn cut(&self) {
        let unreachable_mac = "lladdr 02:00:00:00:00:99 nud permanent";
        let Self {
            name,
            host_address,
            namespace_address,
        } = self;
        ip(&format!(
            "neigh replace {namespace_address} {unreachable_mac} dev {name}"
        ));
        ip(&format!(
            "-n {name} neigh replace {host_address} {unreachable_mac} dev far"
        ));
    }
}

impl Drop for VethLink {
    fn drop(&mut self) {
        let Self { name, .. } = self;
        // Ignore errors: after a failed test, the link or the namespace may already be gone.
        for command in [format!("link del {name}"), format!("netns del {name}")] {
            drop(Command::new("ip").args(command.split(' ')).output());
        }
    }
}

fn ip(arguments: &str) {
    let output = Command::new("ip")
        .args(arguments.split(' '))
        .output()
        .unwrap_or_else(|error| {
            panic!("ip cannot be run ({error}): install it with `{INSTALL_COMMAND}`")
        });
    assert!(
        output.status.success(),
        "ip {arguments}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
}
