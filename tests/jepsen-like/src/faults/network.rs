//! The test network: one namespace per node, joined by a bridge. Partitions use nftables and slow links use
//! tc.
//!
//! The operator's commands run on the bridge and are never partitioned.

use crate::faults::schedule::TargetState;
use anyhow::Result;
use e2e::Run;
use e2e::namespaces::{Switch, command_on, create_nodes};
use std::fmt::Write as _;

const SWITCH: Switch = Switch(0);
/// The tc parameters of a slow link, whose rate is far below that of the guests' writes.
const SLOW_LINK: [&str; 6] = ["rate", "2mbit", "burst", "16kb", "latency", "2s"];

pub struct Network {
    nodes: u32,
    applied: TargetState,
}

pub fn address(node: u32) -> String {
    SWITCH.address(node)
}

impl Network {
    /// Creates the network. Call this only inside the sandbox, because it mounts over `/run`.
    pub fn new(nodes: u32) -> Result<Network> {
        create_nodes(nodes, &[SWITCH])?;
        Ok(Network { nodes, applied: TargetState::default() })
    }

    /// Updates the partitions and slow links to match the target state.
    pub fn set(&mut self, target: &TargetState) -> Result<()> {
        for n in 1..=self.nodes {
            let slow = target.slow.contains(&n);
            if slow != self.applied.slow.contains(&n) {
                let mut tc = command_on(n);
                tc.args([
                    "tc",
                    "qdisc",
                    if slow { "add" } else { "del" },
                    "dev",
                    &SWITCH.interface(),
                    "root",
                ]);
                if slow {
                    tc.arg("tbf").args(SLOW_LINK);
                }
                tc.run()?;
            }
            let new = blocked_sources(target, n);
            let old = blocked_sources(&self.applied, n);
            if new != old {
                command_on(n).args(["nft", &rules(&new)]).run()?;
            }
        }
        self.applied = target.clone();
        Ok(())
    }
}

/// Returns the nodes whose packets `node` must drop.
fn blocked_sources(target: &TargetState, node: u32) -> Vec<u32> {
    target.cut.iter().filter(|(_, to)| *to == node).map(|(from, _)| *from).collect()
}

/// Returns an nftables script that atomically replaces the filter table.
fn rules(from: &[u32]) -> String {
    let mut text = "table inet cut\ndelete table inet cut\n".to_owned();
    if !from.is_empty() {
        text += "table inet cut {\n chain input {\n  type filter hook input priority 0; policy accept;\n";
        for n in from {
            let _ = writeln!(text, "  ip saddr {} drop", address(*n));
        }
        text += " }\n}\n";
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_replace_or_remove_the_table() {
        assert_eq!(rules(&[]), "table inet cut\ndelete table inet cut\n");
        let some = rules(&[2, 3]);
        assert!(some.starts_with(&rules(&[])), "{some}");
        assert!(some.contains("ip saddr 10.77.0.2 drop\n  ip saddr 10.77.0.3 drop\n }\n}\n"), "{some}");
    }
}
