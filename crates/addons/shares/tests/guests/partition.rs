//! Cuts a host of a development cluster off while its daemons keep running.
//!
//! All hosts share the loopback interface, so each runs with its own group ID, by which nftables recognizes its packets.
//! Its share daemon reaches the metads over Unix sockets, and therefore through forwarders that can pause.

use anyhow::Result;
use e2e::shares::metad_sockets;
use e2e::{Cluster, Run, ShareDaemon};
use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;
use std::sync::{Arc, Condvar, Mutex};

const FIRST_GROUP: u32 = 61_000;

/// Whether a host is cut off, and the signal that this has ended.
type Cut = Arc<(Mutex<bool>, Condvar)>;

/// The connection of one host to all others. Use it only inside the sandbox.
pub struct Uplink {
    node: String,
    group: u32,
    cut: Cut,
    metads: Vec<PathBuf>,
}

impl Uplink {
    /// Restarts the blockd of the node with this number, so that it can be cut off.
    pub fn new(cluster: &Cluster, number: u32) -> Result<Uplink> {
        let node = format!("n{number}");
        let mut uplink =
            Uplink { node, group: FIRST_GROUP + number, cut: Cut::default(), metads: Vec::new() };
        for (index, metad) in metad_sockets(cluster).into_iter().enumerate() {
            let path = cluster.path(&format!("n{number}-metad{index}.sock"));
            forward(UnixListener::bind(&path)?, metad, uplink.cut.clone());
            uplink.metads.push(path);
        }
        cluster.kill(&uplink.node)?;
        uplink.start_blockd(cluster)?;
        Ok(uplink)
    }

    pub fn start_blockd(&self, cluster: &Cluster) -> Result<()> {
        cluster.command(&format!("dev start {}", self.node)).gid(self.group).run().map(drop)
    }

    pub fn start_share_daemon(&self, cluster: &Cluster) -> Result<ShareDaemon> {
        let mut command = cluster.host().command("blockd-share");
        command.gid(self.group);
        ShareDaemon::start_with(command, cluster, &self.node, &self.metads)
    }

    pub fn set_cut(&self, is_cut: bool) -> Result<()> {
        let Uplink { node, group, .. } = self;
        let chain = format!("chain out {{ type filter hook output priority 0; meta skgid {group} drop; }}");
        let script = match is_cut {
            true => format!("table inet {node} {{ {chain}; }}"),
            false => format!("delete table inet {node}"),
        };
        Command::new("nft").arg(script).run()?;
        *self.cut.0.lock().expect("the forwarders do not panic") = is_cut;
        self.cut.1.notify_all();
        Ok(())
    }
}

fn forward(listener: UnixListener, target: PathBuf, cut: Cut) {
    let connect = move |client: UnixStream| {
        let server = UnixStream::connect(&target)?;
        for (from, to) in [(client.try_clone()?, server.try_clone()?), (server, client)] {
            let cut = cut.clone();
            std::thread::spawn(move || {
                let _ = copy(&from, &to, &cut);
                let _ = to.shutdown(Shutdown::Both);
            });
        }
        io::Result::Ok(())
    };
    // A metad that is down refuses the connection, which is then closed.
    std::thread::spawn(move || listener.incoming().flatten().for_each(|client| drop(connect(client))));
}

fn copy(mut from: &UnixStream, mut to: &UnixStream, cut: &Cut) -> io::Result<()> {
    let mut buffer = [0; 4096];
    loop {
        let len = from.read(&mut buffer)?;
        drop(cut.1.wait_while(cut.0.lock().expect("the test does not panic with it"), |is_cut| *is_cut));
        if len == 0 {
            return Ok(());
        }
        to.write_all(&buffer[..len])?;
    }
}
