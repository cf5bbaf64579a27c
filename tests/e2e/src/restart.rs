//! Restarts of blockd while another process holds its NBD socket, as `blockd.socket` does.

use crate::{Cluster, Host, Process, Run, eventually, qemu, wait_until};
use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use std::io::{BufRead, BufReader, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::{UnixDatagram, UnixListener};
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc;
use std::time::{Duration, Instant};

/// The number of blocks that QEMU writes in turn.
const BLOCKS: u64 = 64;

/// The longest pauses that two guests have seen.
pub struct Pauses {
    /// The pause of the guest on the restarted node.
    pub local: Duration,
    /// The pause of the guest on another node.
    pub remote: Duration,
}

/// Plays the part of systemd for node n1.
struct Supervisor<'a> {
    cluster: &'a Cluster,
    socket: UnixListener,
    notifications: mpsc::Receiver<String>,
}

impl Supervisor<'_> {
    /// Stops the blockd that `dev up` has started, and binds its socket.
    fn take_over(cluster: &Cluster) -> Result<Supervisor<'_>> {
        cluster.signal("n1", "TERM")?;
        let socket = UnixDatagram::bind(cluster.path("notify"))?;
        let (sender, notifications) = mpsc::channel();
        // blockd would block if the socket's queue filled up.
        std::thread::spawn(move || {
            let mut bytes = [0; 64];
            while let Ok(len) = socket.recv(&mut bytes)
                && sender.send(String::from_utf8_lossy(&bytes[..len]).into_owned()).is_ok()
            {}
        });
        Ok(Supervisor { cluster, socket: UnixListener::bind(cluster.nbd_socket("n1"))?, notifications })
    }

    /// Starts blockd with the socket as descriptor 3, as `sd_listen_fds(3)` describes.
    fn start(&self) -> Result<Process> {
        let script =
            r#"LISTEN_FDS=1 LISTEN_PID=$$ exec "$0" --config blockd.toml 3<&0 </dev/null >>log 2>&1"#;
        let mut shell = self.cluster.program("sh");
        shell.args(["-c", script]).arg(self.cluster.host().bin_dir().join("blockd"));
        shell.env("NOTIFY_SOCKET", self.cluster.path("notify")).env("WATCHDOG_USEC", "4000000");
        shell.current_dir(self.cluster.dir().join("n1")).stdin(OwnedFd::from(self.socket.try_clone()?));
        let blockd = shell.start()?;
        self.wait_for("READY=1")?;
        Ok(blockd)
    }

    fn wait_for(&self, notification: &str) -> Result<()> {
        let mut received =
            std::iter::from_fn(|| self.notifications.recv_timeout(Duration::from_secs(60)).ok());
        ensure!(received.any(|text| text.starts_with(notification)), "blockd has not sent {notification}");
        Ok(())
    }
}

fn stop(mut blockd: Process) -> Result<()> {
    blockd.signal(Signal::TERM)?;
    blockd.wait()?.success().map(drop)
}

/// Returns the `qemu-io` arguments of the write with this number.
fn pattern(write: u64) -> String {
    format!("-P {} {} 4k", write % 251, write % BLOCKS * 4096)
}

/// Writes to volume `local` through one `qemu-io` process until `done` is set, and counts the writes. Returns the
/// longest time that a write took.
fn write_with_qemu(cluster: &Cluster, writes: &AtomicU64, done: &AtomicBool) -> Result<Duration> {
    let server = format!("server.type=unix,server.path={}", cluster.nbd_socket("n1").display());
    let mut qemu_io = cluster.program("qemu-io");
    qemu_io.arg("--image-opts").arg(format!("driver=nbd,{server},export=local,reconnect-delay=60"));
    let mut child = qemu_io.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    let mut input = child.stdin.take().context("no standard input")?;
    let mut output = BufReader::new(child.stdout.take().context("no standard output")?).lines();
    let mut longest = Duration::ZERO;
    while !done.load(Ordering::Relaxed) {
        let number = writes.load(Ordering::Relaxed);
        let started = Instant::now();
        input.write_all(format!("write {}\n", pattern(number)).as_bytes())?;
        let result = output.next().context("qemu-io has exited")??;
        ensure!(result.contains("wrote 4096/4096"), "write {number}: {result}");
        // The second line has the statistics.
        output.next();
        // The first write includes the start of the process.
        longest = if number == 0 { longest } else { longest.max(started.elapsed()) };
        writes.fetch_add(1, Ordering::Relaxed);
    }
    drop(input);
    ensure!(child.wait()?.success(), "qemu-io failed");
    Ok(longest)
}

/// Restarts n1 `count` times, while QEMU writes through it and another guest writes to its replica from n2. Fails
/// if either guest sees an error or loses a write.
pub fn under_load(host: &Host, count: u32) -> Result<Pauses> {
    let cluster = host.cluster(3).start()?;
    let pauses = after_work(&cluster, count, || Ok(()))?;
    cluster.destroy()?;
    Ok(pauses)
}

/// Like [`under_load`], on an existing cluster of three nodes. `work` runs just before the guests start, so the first
/// restart finds the drives as `work` has left them. Afterwards, n1 is stopped.
pub fn after_work(cluster: &Cluster, count: u32, work: impl FnOnce() -> Result<()>) -> Result<Pauses> {
    cluster.create_volume("local", "16MiB")?;
    cluster.create_volume("remote", "16MiB")?;
    let systemd = Supervisor::take_over(cluster)?;
    let inode = cluster.nbd_socket("n1").metadata()?.ino();
    let mut blockd = Some(systemd.start()?);
    let settle =
        || eventually(120, || cluster.ctl("host ok-to-stop n1").and(cluster.ctl("host ok-to-stop n2")));
    settle()?;
    work()?;
    let remote = cluster.start_load("n2", "remote", "remote.log", "")?;
    let writes = AtomicU64::new(0);
    let done = AtomicBool::new(false);
    let local_pause = std::thread::scope(|scope| {
        let guest = scope.spawn(|| write_with_qemu(cluster, &writes, &done));
        let progress = || {
            let target = writes.load(Ordering::Relaxed) + BLOCKS;
            wait_until("QEMU to write", 90, || {
                Ok(guest.is_finished() || writes.load(Ordering::Relaxed) > target)
            })
        };
        let restarted = (0..count).try_for_each(|_| {
            progress()?;
            settle()?;
            blockd.take().map_or(Ok(()), stop)?;
            blockd = Some(systemd.start()?);
            progress()
        });
        done.store(true, Ordering::Relaxed);
        restarted.and(guest.join().expect("the guest does not panic"))
    })?;
    systemd.wait_for("WATCHDOG=1")?;
    let remote_pause = remote.stop()?.longest_gap;
    cluster.check("n2", "remote", "remote.log")?;
    let total = writes.into_inner();
    let reads: Vec<String> =
        (total - BLOCKS..total).map(|write| format!("read {}", pattern(write))).collect();
    qemu::io(&cluster.uri("n1", "local"), &reads)?;
    blockd.map_or(Ok(()), stop)?;
    ensure!(cluster.nbd_socket("n1").metadata()?.ino() == inode, "blockd has replaced the socket");
    Ok(Pauses { local: local_pause, remote: remote_pause })
}
