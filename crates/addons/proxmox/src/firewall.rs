//! Opens blockd's ports in the firewall of Proxmox VE, to the cluster's hosts only.
//!
//! The hosts are in the datacenter's IP set `blockd`. Each port has one rule for each direction, because the output
//! policy may also be to drop. The rules are added even while the firewall is off, so that switching it on later does
//! not cut the guests off from their disks. This module never deletes an entry, and never switches the firewall.

use crate::Result;
use crate::membership::{Cluster, DATA_PORT, METAD_PORT};
use crate::nodes::{self, Node};
use ipnet::IpNet;
use proto::text::list;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;

/// The port at which a share daemon accepts the relays of other hosts.
const SHARE_PORT: u16 = 7430;
const SET: &str = "blockd";
const SET_IN_RULES: &str = "+dc/blockd";
const CONFIG_FILE: &str = "/etc/pve/firewall/cluster.fw";
const SETS_PATH: &str = "/cluster/firewall/ipset";
const SET_PATH: &str = "/cluster/firewall/ipset/blockd";
const RULES_PATH: &str = "/cluster/firewall/rules";

/// The datacenter's configuration, as Proxmox's API returns it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Firewall {
    pub enabled: bool,
    /// The entries of the IP set, if it exists.
    set: Option<Vec<Value>>,
    rules: Vec<Value>,
}

/// Returns the text of a value, which Perl may have encoded as a string or as a number.
fn text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), String::from)
}

fn is_on(value: &Value) -> bool {
    text(value).parse::<u64>().is_ok_and(|number| number > 0)
}

/// Returns whether the text of `cluster.fw` switches the firewall on. The last setting counts.
fn is_enabled(config: &str) -> bool {
    let config = config.to_lowercase();
    let value = config.lines().rev().find_map(|line| line.trim_start().strip_prefix("enable:"));
    value.is_some_and(|value| is_on(&Value::from(value.trim())))
}

/// Like [`Node::get`] with a timeout, because doctor must finish on a broken host.
fn get<T: DeserializeOwned>(node: &Node, path: &str) -> Result<T> {
    node.json(&["timeout", "60", "pvesh", "get", path, "--output-format", "json"])
}

impl Firewall {
    pub fn read(node: &Node) -> Result<Firewall> {
        let has_set = get::<Vec<Value>>(node, SETS_PATH)?.iter().any(|set| set["name"] == SET);
        // pvesh 9.2.11 fails for /cluster/firewall/options, whose schema has no list of parameters.
        let config = node.run(&["timeout", "60", "sh", "-c", r#"[ ! -e "$0" ] || cat "$0""#, CONFIG_FILE])?;
        Ok(Firewall {
            enabled: is_enabled(&config),
            set: if has_set { Some(get(node, SET_PATH)?) } else { None },
            rules: get(node, RULES_PATH)?,
        })
    }

    /// Returns the entries that the members of `cluster` and the `others` still need.
    pub fn missing(&self, cluster: &Cluster, others: impl IntoIterator<Item = IpAddr>) -> Additions {
        let members = || cluster.metads.iter().chain(&cluster.nodes);
        let mut peers = BTreeSet::from_iter(members().map(|member| member.ip()).chain(others));
        peers.retain(|peer| !self.lists(*peer));
        let tcp = members().map(|member| member.port()).chain([METAD_PORT, DATA_PORT, SHARE_PORT]);
        // Doctor tests the links with datagrams.
        let udp = cluster.nodes.iter().map(|node| node.port()).chain([DATA_PORT]);
        let ports = tcp.map(|port| ("tcp", port)).chain(udp.map(|port| ("udp", port)));
        let rules =
            ports.flat_map(|(protocol, port)| [true, false].map(|inbound| Rule { protocol, port, inbound }));
        let rules = rules.filter(|rule| !self.rules.iter().any(|existing| rule.matches(existing))).collect();
        Additions { creates_set: self.set.is_none(), peers, rules }
    }

    fn lists(&self, peer: IpAddr) -> bool {
        let mut entries = self.set.iter().flatten().filter(|entry| !is_on(&entry["nomatch"]));
        entries.any(|entry| {
            let cidr = text(&entry["cidr"]);
            cidr.parse::<IpAddr>() == Ok(peer)
                || cidr.parse::<IpNet>().is_ok_and(|subnet| subnet.contains(&peer))
        })
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Rule {
    protocol: &'static str,
    port: u16,
    inbound: bool,
}

impl Rule {
    fn properties(self) -> [(&'static str, String); 6] {
        let (direction, peer) = if self.inbound { ("in", "source") } else { ("out", "dest") };
        [
            ("type", direction.into()),
            ("action", "ACCEPT".into()),
            (peer, SET_IN_RULES.into()),
            ("proto", self.protocol.into()),
            ("dport", self.port.to_string()),
            ("enable", "1".into()),
        ]
    }

    fn matches(self, existing: &Value) -> bool {
        self.properties().iter().all(|(key, value)| text(&existing[*key]) == *value)
    }
}

/// Entries that the firewall lacks. They are displayed like `rules for tcp/7400 and 10.0.0.4 in the IP set blockd`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Additions {
    creates_set: bool,
    peers: BTreeSet<IpAddr>,
    rules: BTreeSet<Rule>,
}

impl Additions {
    /// Returns the entries that are missing for the Proxmox VE nodes, this host's blockd cluster and the `peers`.
    ///
    /// # Errors
    ///
    /// Fails if Proxmox VE does not respond. Without `peers`, it also fails if the blockd cluster does not.
    pub fn find(nodes: &[Node], peers: &[IpAddr]) -> Result<Additions> {
        let local = nodes::local(nodes);
        // The firewall itself may be the reason why the cluster has no quorum.
        let cluster = match Cluster::of(local) {
            Ok(cluster) => cluster.unwrap_or_default(),
            Err(_) if !peers.is_empty() => Cluster::default(),
            Err(error) => return Err(error.fix("name the hosts' addresses with --peer")),
        };
        let others = nodes.iter().filter_map(|node| node.address).chain(peers.iter().copied());
        Ok(Firewall::read(local)?.missing(&cluster, others))
    }

    /// Returns whether the firewall is complete.
    pub fn is_empty(&self) -> bool {
        self.peers.is_empty() && self.rules.is_empty()
    }

    /// Adds the entries through `node`. All nodes load them within ten seconds.
    ///
    /// # Errors
    ///
    /// Fails if Proxmox VE refuses an entry. The earlier entries remain.
    pub fn apply(&self, node: &Node) -> Result<()> {
        if self.creates_set {
            node.run(&[
                "pvesh",
                "create",
                SETS_PATH,
                "--name",
                SET,
                "--comment",
                "Hosts of the blockd cluster",
            ])?;
        }
        for peer in &self.peers {
            node.run(&["pvesh", "create", SET_PATH, "--cidr", &peer.to_string()])?;
        }
        for rule in &self.rules {
            let options = rule.properties().map(|(key, value)| [format!("--{key}"), value]);
            // Proxmox puts a new rule first, and so before any rule of the datacenter that drops packets.
            let mut words = vec!["pvesh", "create", RULES_PATH, "--comment", "blockd"];
            words.extend(options.iter().flatten().map(String::as_str));
            node.run(&words)?;
        }
        Ok(())
    }
}

impl fmt::Display for Additions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut ports =
            Vec::from_iter(self.rules.iter().map(|rule| format!("{}/{}", rule.protocol, rule.port)));
        ports.dedup();
        let mut parts = Vec::new();
        if !ports.is_empty() {
            parts.push(format!("rules for {}", list(&ports)));
        }
        if !self.peers.is_empty() {
            parts.push(format!("{} in the IP set {SET}", list(&Vec::from_iter(&self.peers))));
        }
        f.write_str(&parts.join(" and "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_firewall_is_off_unless_its_file_enables_it() {
        assert!(is_enabled("[OPTIONS]\n\npolicy_in: DROP\nenable: 1\n\n[RULES]\n"));
        for config in ["", "[OPTIONS]\nenable: 0\n", "[OPTIONS]\n# enable: 1\n"] {
            assert!(!is_enabled(config), "{config}");
        }
    }

    #[test]
    fn only_missing_addresses_and_missing_or_disabled_rules_are_added() {
        let metads = vec!["[fd00::9]:7500".parse().unwrap()];
        let cluster = Cluster { metads, nodes: vec!["10.5.0.1:7420".parse().unwrap()], ..Cluster::default() };
        let all = Firewall::default().missing(&cluster, []);
        assert_eq!(
            all.to_string(),
            "rules for tcp/7400, tcp/7420, tcp/7430, tcp/7500, udp/7420 and 10.5.0.1, fd00::9 in the IP set blockd"
        );

        let set = Some(vec![json!({"cidr": "10.5.0.0/24"}), json!({"cidr": "fd00:0::9"})]);
        let rules = all.rules.iter().map(|rule| Value::from_iter(rule.properties())).collect();
        let mut firewall = Firewall { enabled: true, set, rules };
        firewall.rules[0]["enable"] = json!(1);
        assert!(firewall.missing(&cluster, []).is_empty());
        firewall.rules[0]["enable"] = json!(0);
        let missing = firewall.missing(&cluster, [IpAddr::from([10, 0, 0, 4])]);
        assert_eq!(missing.to_string(), "rules for tcp/7400 and 10.0.0.4 in the IP set blockd");
    }
}
