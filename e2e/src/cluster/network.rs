//! The addresses of a cluster, and its interface on the host.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    path::Path,
};

use super::{
    error::{Error, Result},
    run::{ip, until},
};

/// Maximum number of clusters on one machine.
const SLOTS: u8 = 16;

/// The address family of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Family {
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
/// | `10.219.<slot>.0/30` | `fd00:10:219:<slot>::/126` | the link: host is 1, node is 2 |
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Network {
    slot: u8,
    family: Family,
}

impl Network {
    /// Returns the network for `slot`, or `None` if the slot is 16 or higher.
    pub fn new(slot: u8, family: Family) -> Option<Self> {
        (slot < SLOTS).then_some(Self { slot, family })
    }

    /// Finds a network that no cluster uses, judging by whether its interface exists.
    pub fn free(family: Family) -> Result<Self> {
        (0..SLOTS)
            .map(|slot| Self { slot, family })
            .find(|network| !network.is_there())
            .ok_or(Error::Crowded)
    }

    /// The slot number, from 0 to 15.
    pub fn slot(self) -> u8 {
        self.slot
    }

    /// The address family of pods, services and the node.
    pub fn family(self) -> Family {
        self.family
    }

    /// The name of the interface on the host.
    pub fn interface(self) -> String {
        format!("pawl{}", self.slot)
    }

    /// Returns whether the interface exists on the host.
    pub fn is_there(self) -> bool {
        Path::new("/sys/class/net").join(self.interface()).exists()
    }

    /// The address range of pods, in CIDR notation.
    pub fn pods(self) -> String {
        self.range(217, [24, 64])
    }

    /// The address range of services, in CIDR notation.
    pub fn services(self) -> String {
        self.range(218, [24, 112])
    }

    /// The host's address on the link.
    pub fn machine(self) -> IpAddr {
        self.address(219, 1)
    }

    /// The node's address on the link.
    pub fn node(self) -> IpAddr {
        self.address(219, 2)
    }

    /// The cluster IP of the API server's service.
    pub fn api(self) -> IpAddr {
        self.address(218, 1)
    }

    /// The cluster IP of the DNS service.
    pub fn dns(self) -> IpAddr {
        self.address(218, 10)
    }

    fn address(self, network: u8, host: u8) -> IpAddr {
        match self.family {
            Family::V4 => Ipv4Addr::new(10, network, self.slot, host).into(),
            Family::V6 => {
                // Use the decimal digits as hex digits, so that a number looks the same in both
                // families.
                let digits = |number: u8| {
                    u16::from(number / 100) << 8
                        | u16::from(number / 10 % 10) << 4
                        | u16::from(number % 10)
                };
                let network = digits(network);
                let slot = digits(self.slot);
                Ipv6Addr::new(0xfd00, 0x10, network, slot, 0, 0, 0, host.into()).into()
            }
        }
    }

    /// Formats a range in CIDR notation. `bits` holds the prefix lengths for IPv4 and IPv6.
    fn range(self, network: u8, bits: [u8; 2]) -> String {
        let bits = bits[usize::from(self.family == Family::V6)];
        format!("{}/{bits}", self.address(network, 0))
    }

    /// Formats an address on the link for `ip address add`. Duplicate address detection is
    /// disabled, so that the address is usable immediately.
    fn end(self, address: IpAddr) -> String {
        match self.family {
            Family::V4 => format!("{address}/30"),
            Family::V6 => format!("{address}/126 nodad"),
        }
    }

    /// Creates the link from the host to the node, and the routes to pods and services. `node_pid`
    /// is the id of the node's init process.
    pub fn connect(self, node: i32) -> Result<()> {
        let name = self.interface();
        ip(&format!(
            "link add {name} type veth peer name eth0 netns {node}"
        ))?;
        ip(&format!(
            "address add {} dev {name}",
            self.end(self.machine())
        ))?;
        ip(&format!("link set {name} up"))?;

        for network in [self.pods(), self.services()] {
            ip(&format!(
                "route add {network} via {} dev {name}",
                self.node()
            ))?;
        }

        Ok(())
    }

    /// Runs inside the node: waits for its end of the link to appear, then sets its address and the
    /// default route.
    pub fn join(self) -> Result<()> {
        ip("link set lo up")?;
        until("the link to the machine", 20, || {
            ip("link show dev eth0").is_ok()
        })?;

        ip(&format!("address add {} dev eth0", self.end(self.node())))?;
        ip("link set eth0 up")?;
        ip(&format!("route add default via {}", self.machine()))?;
        Ok(())
    }

    /// Removes the host's interface. The kernel would also remove it with the node, but only after
    /// a delay.
    pub fn disconnect(self) -> Result<()> {
        if self.is_there() {
            // The kernel may have removed it already.
            drop(ip(&format!("link delete {}", self.interface())));
        }
        until("removing the interface", 10, || !self.is_there())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_clusters_share_no_address() {
        let networks: Vec<_> = [Family::V4, Family::V6]
            .iter()
            .flat_map(|family| (0..SLOTS).filter_map(|slot| Network::new(slot, *family)))
            .collect();
        assert_eq!(networks.len(), 32);

        for (place, one) in networks.iter().enumerate() {
            for other in &networks[place + 1..] {
                assert_ne!(one.pods(), other.pods());
                assert_ne!(one.services(), other.services());
                assert_ne!(one.node(), other.node());
                assert_eq!(
                    one.interface() == other.interface(),
                    one.slot() == other.slot()
                );
            }
        }

        assert_eq!(Network::new(SLOTS, Family::V4), None);

        let last = Network::new(15, Family::V6).unwrap();
        assert_eq!(last.pods(), "fd00:10:217:15::/64");
        assert_eq!(last.node().to_string(), "fd00:10:219:15::2");
    }
}
