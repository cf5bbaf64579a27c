//! A node's network interfaces, and corosync's use of them.

use crate::Result;
use crate::nodes::Node;
use ipnet::IpNet;
use serde::Deserialize;
use std::collections::BTreeSet;
use std::net::IpAddr;

/// Prints the addresses of all corosync links of all nodes, among other words. The file may contain host names.
const COROSYNC_ADDRESSES: &str = r"
    [ -e /etc/pve/corosync.conf ] || exit 0
    for host in $(sed -n 's/^[[:space:]]*ring[0-7]_addr://p' /etc/pve/corosync.conf); do
        getent ahosts $host || echo $host
    done";

/// An entry in the output of `ip -json address`.
#[derive(Clone, Debug, Deserialize)]
pub struct Interface {
    ifname: String,
    /// The parent of a VLAN, or the peer of a veth device.
    link: Option<String>,
    /// The bridge or bond of which this is a port.
    master: Option<String>,
    #[serde(default)]
    addr_info: Vec<Address>,
}

#[derive(Clone, Debug, Deserialize)]
struct Address {
    local: IpAddr,
    prefixlen: u8,
    scope: String,
}

#[derive(Clone, Debug)]
pub struct Network {
    pub interfaces: Vec<Interface>,
    /// Corosync's addresses, including those of other nodes.
    pub corosync: Vec<IpAddr>,
}

impl Network {
    pub fn of(node: &Node) -> Result<Network> {
        let corosync = node.run(&["timeout", "20", "sh", "-ec", COROSYNC_ADDRESSES])?;
        Ok(Network {
            interfaces: node.json(&["timeout", "20", "ip", "-json", "address"])?,
            corosync: corosync.split_whitespace().filter_map(|word| word.parse().ok()).collect(),
        })
    }

    /// Returns the addresses that other hosts can use, each with the length of its prefix.
    pub fn addresses(&self) -> impl Iterator<Item = IpNet> {
        let all = self.interfaces.iter().flat_map(|interface| &interface.addr_info);
        all.filter(|address| address.scope == "global")
            .filter_map(|address| IpNet::new(address.local, address.prefixlen).ok())
    }

    /// Returns the subnet of `address`, if the node has that address.
    pub fn subnet_of(&self, address: IpAddr) -> Option<IpNet> {
        self.addresses().find(|own| own.addr() == address).map(|own| own.trunc())
    }

    pub fn has(&self, address: IpAddr) -> bool {
        self.subnet_of(address).is_some()
    }

    pub fn address_in(&self, subnet: IpNet) -> Option<IpAddr> {
        self.addresses().map(|own| own.addr()).find(|own| subnet.contains(own))
    }

    /// Returns the interface that has `address`, and all interfaces below it.
    fn carriers(&self, address: IpAddr) -> BTreeSet<&str> {
        let owners =
            self.interfaces.iter().filter(|one| one.addr_info.iter().any(|own| own.local == address));
        let mut pending = Vec::from_iter(owners);
        let mut found = BTreeSet::new();
        while let Some(upper) = pending.pop() {
            if found.insert(upper.ifname.as_str()) {
                pending.extend(self.interfaces.iter().filter(|lower| {
                    upper.link.as_ref() == Some(&lower.ifname) || lower.master.as_ref() == Some(&upper.ifname)
                }));
            }
        }
        found
    }

    /// Returns whether traffic from `storage` competes with every link of corosync. One separate link is enough,
    /// because corosync fails over to it.
    pub fn shares_corosync(&self, storage: IpAddr) -> bool {
        let busy = self.carriers(storage);
        let mut links = self.corosync.iter().filter(|link| self.has(**link)).peekable();
        links.peek().is_some() && links.all(|link| !self.carriers(*link).is_disjoint(&busy))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_vlan_on_the_same_bond_is_not_a_separate_link() {
        let ip = |subnet: u8| IpAddr::from([10, subnet, 0, 1]);
        let address = |subnet| json!([{"local": ip(subnet), "prefixlen": 24, "scope": "global"}]);
        let interfaces = json!([
            {"ifname": "eno1", "master": "bond0"},
            {"ifname": "bond0", "master": "vmbr0"},
            {"ifname": "vmbr0", "addr_info": address(0)},
            {"ifname": "bond0.5", "link": "bond0", "addr_info": address(5)},
            {"ifname": "eno2", "addr_info": address(9)},
            {"ifname": "fwpr100p0", "link": "fwln100i0", "master": "vmbr0"},
            {"ifname": "fwln100i0", "link": "fwpr100p0"},
        ]);
        let mut network =
            Network { interfaces: serde_json::from_value(interfaces).unwrap(), corosync: Vec::new() };
        assert!(!network.shares_corosync(ip(0)));
        network.corosync = vec![ip(0), IpAddr::from([10, 0, 0, 2])];
        assert_eq!([0, 5, 9].map(|subnet| network.shares_corosync(ip(subnet))), [true, true, false]);
        network.corosync.push(ip(9));
        assert!(!network.shares_corosync(ip(5)));
    }
}
