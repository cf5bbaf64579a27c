//! A network namespace for each node, and a bridge between them. The operator sits at the bridge and is never cut off.

use crate::plan::World;
use anyhow::{Context, Result, bail};
use std::fmt::Write as _;
use std::process::{Command, Stdio};

/// What a slow link lets through: far less than the guests write.
const SLOW: [&str; 6] = ["rate", "2mbit", "burst", "16kb", "latency", "2s"];

pub struct Network {
    nodes: u32,
    now: World,
}

pub fn address(node: u32) -> String {
    format!("10.77.0.{node}")
}

/// The command that runs a program on a node.
pub fn on(node: u32) -> Command {
    let mut c = Command::new("nsenter");
    c.arg(format!("--net=/run/netns/n{node}"));
    c
}

fn run(c: &mut Command) -> Result<()> {
    let out = c.stdin(Stdio::null()).output().with_context(|| format!("{c:?}"))?;
    if !out.status.success() {
        bail!("{c:?}: {}", String::from_utf8_lossy(&out.stderr).trim());
    }
    Ok(())
}

fn ip(words: &str) -> Result<()> {
    run(Command::new("ip").args(words.split_whitespace()))
}

impl Network {
    /// Only inside the sandbox: it mounts, and names networks.
    pub fn new(nodes: u32) -> Result<Network> {
        // `ip netns` keeps its names in /run: in a /run of our own.
        run(Command::new("mount").args(["-t", "tmpfs", "tmpfs", "/run"]))?;
        ip("link set lo up")?;
        ip("link add br0 type bridge")?;
        ip(&format!("addr add {}/24 dev br0", address(254)))?;
        ip("link set br0 up")?;
        for n in 1..=nodes {
            ip(&format!("netns add n{n}"))?;
            ip(&format!("link add v{n} type veth peer name eth0 netns n{n}"))?;
            ip(&format!("link set v{n} master br0 up"))?;
            ip(&format!("-n n{n} addr add {}/24 dev eth0", address(n)))?;
            ip(&format!("-n n{n} link set eth0 up"))?;
            ip(&format!("-n n{n} link set lo up"))?;
        }
        Ok(Network { nodes, now: World::default() })
    }

    /// Makes cuts and slow links what they are to be.
    pub fn set(&mut self, world: &World) -> Result<()> {
        for n in 1..=self.nodes {
            let slow = world.slow.contains(&n);
            if slow != self.now.slow.contains(&n) {
                let mut tc = on(n);
                tc.args(["tc", "qdisc", if slow { "add" } else { "del" }, "dev", "eth0", "root"]);
                if slow {
                    tc.arg("tbf").args(SLOW);
                }
                run(&mut tc)?;
            }
            let (new, old) = (deaf(world, n), deaf(&self.now, n));
            if new != old {
                run(on(n).args(["nft", &rules(&new)]))?;
            }
        }
        self.now = world.clone();
        Ok(())
    }
}

/// Whom a node does not hear.
fn deaf(world: &World, node: u32) -> Vec<u32> {
    world.cut.iter().filter(|(_, to)| *to == node).map(|(from, _)| *from).collect()
}

/// All at once: a table that is replaced.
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
    fn a_table_is_replaced_or_removed() {
        assert_eq!(rules(&[]), "table inet cut\ndelete table inet cut\n");
        let some = rules(&[2, 3]);
        assert!(some.starts_with(&rules(&[])), "{some}");
        assert!(some.contains("ip saddr 10.77.0.2 drop\n  ip saddr 10.77.0.3 drop\n }\n}\n"), "{some}");
    }
}
