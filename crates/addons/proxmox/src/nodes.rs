//! The nodes of the Proxmox VE cluster, and commands on them.

use crate::Result;
use errors::{ErrorCode, Failure};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::io::Write;
use std::net::IpAddr;
use std::path::Path;
use std::process::{Command, Output, Stdio};

/// The file in which Proxmox's cluster file system lists the nodes.
const MEMBERS: &str = "/etc/pve/.members";

/// The exit code with which ssh reports its own failures. Proxmox's programs also use it for theirs.
const SSH_FAILED: i32 = 255;

/// A node of the Proxmox VE cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Node {
    /// The name in Proxmox, which is the short host name.
    pub name: String,
    /// The management address. It is unknown on a standalone node, and may be unknown while a node is offline.
    pub address: Option<IpAddr>,
    /// Whether corosync reaches the node.
    pub online: bool,
    /// Whether this process runs on the node.
    pub is_local: bool,
}

/// Returns whether this host runs Proxmox VE.
pub fn is_proxmox() -> bool {
    Path::new(MEMBERS).exists()
}

/// Returns the nodes, sorted by name. Exactly one of them is local.
///
/// # Errors
///
/// Fails unless the caller is root on a Proxmox VE node that is standalone or has quorum.
pub fn list() -> Result<Vec<Node>> {
    parse(&std::fs::read_to_string(MEMBERS).map_err(|error| unavailable(&format!("{MEMBERS}: {error}")))?)
}

/// Returns the node on which this process runs.
///
/// # Panics
///
/// Panics unless `nodes` contains it, as the result of [`list`] does.
pub fn local(nodes: &[Node]) -> &Node {
    nodes.iter().find(|node| node.is_local).expect("the list contains this host")
}

/// Calls `work` for all nodes at once, so that their timeouts do not add up.
pub(crate) fn on_each<T: Send>(nodes: &[Node], work: impl Fn(&Node) -> T + Sync) -> Vec<T> {
    let work = &work;
    std::thread::scope(|scope| {
        let threads = Vec::from_iter(nodes.iter().map(|node| scope.spawn(move || work(node))));
        threads.into_iter().map(|thread| thread.join().expect("the work does not panic")).collect()
    })
}

fn unavailable(cause: &str) -> Failure {
    Failure::new(ErrorCode::PROXMOX_UNAVAILABLE, "cannot use the Proxmox VE cluster")
        .cause(cause)
        .fix("run the command as root on a Proxmox VE host, and check pvecm status")
}

fn parse(text: &str) -> Result<Vec<Node>> {
    #[derive(Deserialize)]
    struct Members {
        nodename: String,
        cluster: Option<Cluster>,
        #[serde(default)]
        nodelist: BTreeMap<String, Member>,
    }
    #[derive(Deserialize)]
    struct Cluster {
        quorate: u8,
    }
    #[derive(Deserialize)]
    struct Member {
        online: u8,
        ip: Option<IpAddr>,
    }

    let Members { nodename, cluster, mut nodelist } =
        serde_json::from_str(text).map_err(|error| unavailable(&format!("{MEMBERS}: {error}")))?;
    if cluster.is_some_and(|cluster| cluster.quorate == 0) {
        return Err(unavailable("it has no quorum"));
    }
    nodelist.entry(nodename.clone()).or_insert(Member { online: 1, ip: None });
    let nodes = nodelist.into_iter().map(|(name, member)| Node {
        is_local: name == nodename,
        name,
        address: member.ip,
        online: member.online != 0,
    });
    Ok(nodes.collect())
}

impl Node {
    /// Returns a command that runs the program `words[0]` as root on the node, in the C locale. The other words reach
    /// the program unchanged. Every user of both hosts can see them, so pass secrets on standard input.
    ///
    /// # Panics
    ///
    /// Panics if a word contains a NUL character.
    pub fn command(&self, words: &[&str]) -> Command {
        if self.is_local {
            let mut command = Command::new("env");
            command.arg("LC_ALL=C").args(words);
            return command;
        }
        let mut ssh = Command::new("ssh");
        ssh.args(["-T", "-oBatchMode=yes", "-oConnectTimeout=10", "-oServerAliveInterval=10"]);
        // Proxmox records each host key under the node's name: since version 8.2 in a file for each node.
        ssh.arg(format!("-oHostKeyAlias={}", self.name));
        let known_hosts = format!("/etc/pve/nodes/{}/ssh_known_hosts", self.name);
        if Path::new(&known_hosts).exists() {
            ssh.arg(format!("-oUserKnownHostsFile={known_hosts}")).arg("-oGlobalKnownHostsFile=none");
        }
        let host = self.address.map_or_else(|| self.name.clone(), |address| address.to_string());
        let line = shlex::try_join(words.iter().copied()).expect("arguments contain no NUL");
        ssh.arg(format!("root@{host}")).arg(format!("env LC_ALL=C {line}"));
        ssh
    }

    /// Runs [`Node::command`] with `input` on standard input, and returns its result whatever the exit code.
    ///
    /// # Errors
    ///
    /// Fails if no process can be started.
    pub fn output(&self, words: &[&str], input: &[u8]) -> Result<Output> {
        let mut command = self.command(words);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let output = command.spawn().and_then(|mut child| {
            let mut stdin = child.stdin.take().expect("standard input is a pipe");
            std::thread::scope(|scope| {
                // If the program stops reading, its exit code tells whether that is a failure.
                scope.spawn(move || stdin.write_all(input).is_ok());
                child.wait_with_output()
            })
        });
        output.map_err(|error| Failure::io(command.get_program().display(), &error))
    }

    /// Runs a program with `input` on standard input, and returns its standard output.
    ///
    /// # Errors
    ///
    /// Fails if the node is unreachable or the program fails. After a lost connection, the program may still be running.
    pub fn run_with_input(&self, words: &[&str], input: &[u8]) -> Result<String> {
        let output = self.output(words, input)?;
        if output.status.success() {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }
        let failure = self.failure(words).cause(String::from_utf8_lossy(&output.stderr).trim());
        if !self.is_local && output.status.code() == Some(SSH_FAILED) {
            let fix = format!("{}; if SSH rejects a key, run pvecm updatecerts on both hosts", failure.fix);
            return Err(failure.fix(fix));
        }
        Err(failure)
    }

    /// Runs a program without input, and returns its standard output.
    ///
    /// # Errors
    ///
    /// Fails as [`Node::run_with_input`] does.
    pub fn run(&self, words: &[&str]) -> Result<String> {
        self.run_with_input(words, &[])
    }

    /// Runs a program that prints JSON, and parses its output.
    ///
    /// # Errors
    ///
    /// Fails as [`Node::run`] does, or if the output is not a `T`.
    pub fn json<T: DeserializeOwned>(&self, words: &[&str]) -> Result<T> {
        serde_json::from_str(&self.run(words)?)
            .map_err(|error| self.failure(words).cause(format!("its output is unexpected: {error}")))
    }

    /// Reads `path`, such as `/storage`, from Proxmox's API.
    ///
    /// # Errors
    ///
    /// Fails as [`Node::json`] does.
    pub fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        self.json(&["pvesh", "get", path, "--output-format", "json"])
    }

    pub(crate) fn failure(&self, words: &[&str]) -> Failure {
        // The text of a script would bury the cause.
        let shown = Vec::from_iter(words.iter().map(|word| if word.contains('\n') { "..." } else { *word }));
        let message = format!("`{}` failed on host {}", shown.join(" "), self.name);
        Failure::new(ErrorCode::PROXMOX_COMMAND_FAILED, message)
            .fix("correct the cause, and run the command again")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: &str = r#"{"nodename": "b", "cluster": {"quorate": 1},
        "nodelist": {"b": {"online": 1, "ip": "10.0.0.2"}, "a": {"online": 0}}}"#;

    #[test]
    fn the_list_has_offline_and_standalone_nodes_and_needs_quorum() {
        let nodes = parse(CLUSTER).unwrap();
        assert_eq!(nodes[0], Node { name: "a".into(), address: None, online: false, is_local: false });
        assert!(nodes[1].is_local && nodes[1].online);
        assert!(parse(r#"{"nodename": "a"}"#).unwrap()[0].is_local);
        let refused = parse(&CLUSTER.replace(r#""quorate": 1"#, r#""quorate": 0"#)).unwrap_err();
        assert_eq!(refused.cause, "it has no quorum");
    }

    #[test]
    fn the_remote_shell_does_not_interpret_arguments() {
        let nodes = parse(CLUSTER).unwrap();
        let word = "a 'b' \"$(c)\"; *\n";
        let ssh = nodes[0].command(&["printf", "%s", word]);
        let line = ssh.get_args().last().unwrap().to_str().unwrap();
        assert_eq!(nodes[1].run(&["sh", "-c", line]).unwrap(), word);
    }
}
