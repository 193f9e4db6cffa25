//! The addresses of a cluster, and its interface on the host.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    path::Path,
    time::Duration,
};

use super::{
    error::{ClusterError, Result},
    run::{ip, wait_until},
};

/// Maximum number of clusters on one machine.
const MAX_CLUSTERS: u8 = 16;

// The numbers that distinguish a cluster's address ranges. See the table at `ClusterNetwork`.
const POD_RANGE: u8 = 217;
const SERVICE_RANGE: u8 = 218;
const LINK_RANGE: u8 = 219;

/// The address family of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IpFamily {
    /// IPv4.
    V4,
    /// IPv6.
    V6,
}

/// The network of one cluster. Each cluster on a machine has its own slot number.
///
/// | IPv4 | IPv6 | Purpose |
/// |---|---|---|
/// | `10.217.<slot>.0/24` | `fd00:10:217:<slot>::/64` | pods |
/// | `10.218.<slot>.0/24` | `fd00:10:218:<slot>::/112` | services |
/// | `10.219.<slot>.0/30` | `fd00:10:219:<slot>::/126` | the link between host (1) and node (2) |
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterNetwork {
    slot: u8,
    family: IpFamily,
}

impl ClusterNetwork {
    /// Returns the network for `slot`, or `None` if the slot is 16 or higher.
    pub fn new(slot: u8, family: IpFamily) -> Option<Self> {
        (slot < MAX_CLUSTERS).then_some(Self { slot, family })
    }

    /// Finds a network that no cluster uses, judging by whether its interface exists.
    pub fn find_free(family: IpFamily) -> Result<Self> {
        (0..MAX_CLUSTERS)
            .map(|slot| Self { slot, family })
            .find(|network| !network.interface_exists())
            .ok_or(ClusterError::NoFreeNetwork)
    }

    /// The slot number, from 0 to 15.
    pub fn slot(self) -> u8 {
        self.slot
    }

    /// The address family of pods, services and the node.
    pub fn family(self) -> IpFamily {
        self.family
    }

    /// The name of the interface on the host.
    pub fn interface(self) -> String {
        format!("pawl{}", self.slot)
    }

    /// Returns whether the interface exists on the host.
    pub fn interface_exists(self) -> bool {
        Path::new("/sys/class/net").join(self.interface()).exists()
    }

    /// The address range of pods, in CIDR notation.
    pub fn pod_cidr(self) -> String {
        self.cidr(POD_RANGE, [24, 64])
    }

    /// The address range of services, in CIDR notation.
    pub fn service_cidr(self) -> String {
        self.cidr(SERVICE_RANGE, [24, 112])
    }

    /// The host's address on the link.
    pub fn host_ip(self) -> IpAddr {
        self.address(LINK_RANGE, 1)
    }

    /// The node's address on the link.
    pub fn node_ip(self) -> IpAddr {
        self.address(LINK_RANGE, 2)
    }

    /// The cluster IP of the API server's service.
    pub fn api_service_ip(self) -> IpAddr {
        self.address(SERVICE_RANGE, 1)
    }

    /// The cluster IP of the DNS service.
    pub fn dns_service_ip(self) -> IpAddr {
        self.address(SERVICE_RANGE, 10)
    }

    fn address(self, range: u8, host: u8) -> IpAddr {
        match self.family {
            IpFamily::V4 => Ipv4Addr::new(10, range, self.slot, host).into(),
            IpFamily::V6 => {
                // Use the decimal digits as hex digits, so that a number looks the same in both
                // families.
                let digits = |number: u8| {
                    u16::from(number / 100) << 8
                        | u16::from(number / 10 % 10) << 4
                        | u16::from(number % 10)
                };
                let range = digits(range);
                let slot = digits(self.slot);
                Ipv6Addr::new(0xfd00, 0x10, range, slot, 0, 0, 0, host.into()).into()
            }
        }
    }

    /// Formats a range in CIDR notation. `prefix_lengths` holds the prefix lengths for IPv4 and
    /// IPv6.
    fn cidr(self, range: u8, prefix_lengths: [u8; 2]) -> String {
        let [v4_length, v6_length] = prefix_lengths;
        let length = match self.family {
            IpFamily::V4 => v4_length,
            IpFamily::V6 => v6_length,
        };
        format!("{}/{length}", self.address(range, 0))
    }

    /// Formats an address on the link for `ip address add`. Duplicate address detection is
    /// disabled, so that the address is usable immediately.
    fn link_address(self, address: IpAddr) -> String {
        match self.family {
            IpFamily::V4 => format!("{address}/30"),
            IpFamily::V6 => format!("{address}/126 nodad"),
        }
    }

    /// Creates the link from the host to the node, and the routes to pods and services. `node_pid`
    /// is the id of the node's init process.
    pub fn connect(self, node_pid: i32) -> Result<()> {
        let name = self.interface();
        ip(&format!(
            "link add {name} type veth peer name eth0 netns {node_pid}"
        ))?;
        ip(&format!(
            "address add {} dev {name}",
            self.link_address(self.host_ip())
        ))?;
        ip(&format!("link set {name} up"))?;

        for network in [self.pod_cidr(), self.service_cidr()] {
            ip(&format!(
                "route add {network} via {} dev {name}",
                self.node_ip()
            ))?;
        }

        Ok(())
    }

    /// Runs inside the node: waits for its end of the link to appear, then sets its address and the
    /// default route.
    pub fn configure_node(self) -> Result<()> {
        ip("link set lo up")?;
        wait_until("the link to the machine", Duration::from_secs(20), || {
            ip("link show dev eth0").is_ok()
        })?;

        ip(&format!(
            "address add {} dev eth0",
            self.link_address(self.node_ip())
        ))?;
        ip("link set eth0 up")?;
        ip(&format!("route add default via {}", self.host_ip()))?;
        Ok(())
    }

    /// Removes the host's interface. The kernel would also remove it with the node, but only after
    /// a delay.
    pub fn disconnect(self) -> Result<()> {
        if self.interface_exists() {
            // The kernel may have removed it already.
            drop(ip(&format!("link delete {}", self.interface())));
        }
        wait_until("removing the interface", Duration::from_secs(10), || {
            !self.interface_exists()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_clusters_share_no_address() {
        let networks: Vec<_> = [IpFamily::V4, IpFamily::V6]
            .iter()
            .flat_map(|family| {
                (0..MAX_CLUSTERS).filter_map(|slot| ClusterNetwork::new(slot, *family))
            })
            .collect();
        assert_eq!(networks.len(), 32);

        for (index, one) in networks.iter().enumerate() {
            for other in &networks[index + 1..] {
                assert_ne!(one.pod_cidr(), other.pod_cidr());
                assert_ne!(one.service_cidr(), other.service_cidr());
                assert_ne!(one.node_ip(), other.node_ip());
                assert_eq!(
                    one.interface() == other.interface(),
                    one.slot() == other.slot()
                );
            }
        }

        assert_eq!(ClusterNetwork::new(MAX_CLUSTERS, IpFamily::V4), None);

        let last = ClusterNetwork::new(15, IpFamily::V6).unwrap();
        assert_eq!(last.pod_cidr(), "fd00:10:217:15::/64");
        assert_eq!(last.node_ip().to_string(), "fd00:10:219:15::2");
    }
}
