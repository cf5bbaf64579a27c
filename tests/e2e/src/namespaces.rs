//! A sandbox of private PID, mount and network namespaces, and networks of nodes inside it.
//!
//! The sandbox's first program is its process 1. However that exits, the kernel then kills all its descendants, and
//! removes their mounts and networks.

use crate::{Host, Run, prerequisites};
use anyhow::{Context, Result};
use std::process::{Command, Stdio};

/// The programs that create the sandbox and its networks, and that inject faults into them.
pub const TOOLS: [&str; 6] = ["ip", "tc", "nft", "unshare", "nsenter", "setpriv"];
/// Set in a process that [`rerun_test`] has started.
const INSIDE: &str = "BLOCKD_IN_NAMESPACE";

/// Returns a command that runs its arguments in a new sandbox. Needs root.
pub fn sandbox() -> Command {
    let mut command = Command::new("setpriv");
    // If this process is killed, `unshare` is killed too, and with it process 1.
    command.words("--pdeathsig KILL unshare --net --mount --pid --fork --kill-child=KILL --mount-proc");
    command
}

/// Returns the reason why this machine cannot create the sandbox and its networks, if there is one.
pub fn unavailable() -> Option<String> {
    if let Some(packages) = prerequisites::missing_packages(&TOOLS) {
        return Some(format!("programs are missing; run: apt-get install {packages}"));
    }
    // Try the kernel's features: veth, bridges, nftables and traffic shaping.
    let script = "ip link add v0 type veth peer name v1 && ip link add br0 type bridge && \
                  nft add table inet t && tc qdisc add dev v0 root tbf rate 1mbit burst 16kb latency 1s";
    let error = sandbox().args(["sh", "-c", script]).stdin(Stdio::null()).run().err()?;
    Some(format!("cannot create network namespaces; run as root: {error:#}").replace('\n', " "))
}

/// Returns whether [`rerun_test`] has started this process.
pub fn is_inside() -> bool {
    std::env::var_os(INSIDE).is_some()
}

/// Runs the current test as the argument of `wrapper`, such as [`sandbox`].
pub fn rerun_test(host: &Host, wrapper: &mut Command) -> Result<()> {
    // The test harness names each thread after its test.
    let test = std::thread::current().name().context("unnamed test")?.to_owned();
    wrapper.arg(std::env::current_exe()?).words("--include-ignored --nocapture --exact").arg(test);
    wrapper.env(INSIDE, "1").env("BLOCKD_BIN_DIR", host.bin_dir()).run_attached()
}

/// Returns a command that runs its arguments in a node's network namespace.
pub fn command_on(node: u32) -> Command {
    let mut command = Command::new("nsenter");
    command.arg(format!("--net=/run/netns/n{node}"));
    command
}

/// A bridge that joins all nodes. Its number is the third part of its IP addresses.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Switch(pub u8);

impl Switch {
    /// Returns a node's IP address.
    pub fn address(self, node: u32) -> String {
        format!("10.77.{}.{node}", self.0)
    }

    /// Returns the IP address at which the nodes reach the sandbox's other programs.
    pub fn own_address(self) -> String {
        self.address(254)
    }

    /// Returns the name of the switch's end of a node's link.
    pub fn port(self, node: u32) -> String {
        format!("p{}n{node}", self.0)
    }

    /// Returns the name of the node's end of that link.
    pub fn interface(self) -> String {
        format!("eth{}", self.0)
    }
}

/// Creates a network namespace for each of the nodes 1 to `nodes`, with a link to each switch.
///
/// Call this only inside the sandbox, because it mounts an empty tmpfs over `/run`.
pub fn create_nodes(nodes: u32, switches: &[Switch]) -> Result<()> {
    let ip = |args: &str| Command::new("ip").words(args).run();
    // `ip netns` stores its names in /run.
    Command::new("mount").words("-t tmpfs tmpfs /run").run()?;
    ip("link set lo up")?;
    for n in 1..=nodes {
        ip(&format!("netns add n{n}"))?;
        ip(&format!("-n n{n} link set lo up"))?;
    }
    for switch in switches {
        let bridge = format!("br{}", switch.0);
        let interface = switch.interface();
        ip(&format!("link add {bridge} type bridge"))?;
        ip(&format!("addr add {}/24 dev {bridge}", switch.own_address()))?;
        ip(&format!("link set {bridge} up"))?;
        for n in 1..=nodes {
            let port = switch.port(n);
            ip(&format!("link add {port} type veth peer name {interface} netns n{n}"))?;
            ip(&format!("link set {port} master {bridge} up"))?;
            ip(&format!("-n n{n} addr add {}/24 dev {interface}", switch.address(n)))?;
            ip(&format!("-n n{n} link set {interface} up"))?;
        }
    }
    Ok(())
}
