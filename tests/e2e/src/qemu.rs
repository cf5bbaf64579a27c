//! Drives QEMU's tools: `qemu-io`, `qemu-img`, `qemu-storage-daemon` and the QMP monitor.

use crate::{Cluster, Process, Run, eventually, wait_until};
use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

/// Runs `qemu-io` commands in order on a raw image, and fails if one of them fails.
pub fn io(uri: &str, commands: &[impl AsRef<str>]) -> Result<()> {
    run_io("-d unmap", uri, commands)
}

/// Like [`io()`], but opens the image read-only.
pub fn io_read_only(uri: &str, commands: &[&str]) -> Result<()> {
    run_io("-r", uri, commands)
}

fn run_io(options: &str, uri: &str, commands: &[impl AsRef<str>]) -> Result<()> {
    let mut qemu_io = Command::new("qemu-io");
    qemu_io.stdin(Stdio::null()).words("-f raw").words(options);
    for command in commands {
        qemu_io.args(["-c", command.as_ref()]);
    }
    // The exit status of qemu-io does not reflect every failed command.
    let outcome = qemu_io.arg(uri).outcome()?.success()?;
    let output = outcome.text().to_lowercase();
    ensure!(!output.contains("failed") && !output.contains("error"), "{outcome}");
    Ok(())
}

/// Returns whether two raw images, given as paths or URIs, have the same content. If their sizes differ, the
/// excess must read as zeroes.
pub fn images_equal(first: &str, second: &str) -> Result<bool> {
    let outcome = Command::new("qemu-img").words("compare -f raw -F raw").args([first, second]).outcome()?;
    match outcome.status.code() {
        Some(0) => Ok(true),
        Some(1) => Ok(false),
        _ => bail!("{outcome}"),
    }
}

/// A connection to QEMU's QMP monitor.
pub struct Monitor(BufReader<UnixStream>);

impl Monitor {
    /// Connects to the monitor of a QEMU `process` that has just been started.
    pub fn connect(socket: &Path, process: &mut Process) -> Result<Monitor> {
        let connected = eventually(30, || Ok(UnixStream::connect(socket)?));
        process.ensure_running()?;
        let stream = connected.context("cannot connect to QEMU's monitor")?;
        stream.set_read_timeout(Some(Duration::from_secs(30)))?;
        let mut monitor = Monitor(BufReader::new(stream));
        monitor.execute("qmp_capabilities", &json!({}))?;
        Ok(monitor)
    }

    /// Executes a QMP command and returns its result.
    pub fn execute(&mut self, command: &str, arguments: &Value) -> Result<Value> {
        let request = json!({"execute": command, "arguments": arguments}).to_string();
        self.0.get_mut().write_all(request.as_bytes())?;
        // Skip the greeting and asynchronous events.
        loop {
            let mut line = String::new();
            self.0.read_line(&mut line)?;
            let mut message: Value =
                serde_json::from_str(&line).with_context(|| format!("invalid QMP message {line:?}"))?;
            if let Some(result) = message.get_mut("return") {
                return Ok(result.take());
            }
            ensure!(message.get("error").is_none(), "QMP command {command} failed: {line}");
        }
    }
}

/// A `qemu-storage-daemon` that stands in for a virtual machine.
///
/// It holds one long-lived connection to a volume through QEMU's block layer, as the block node `disk`. Guest
/// I/O is injected by exporting that node again and running `qemu-io` on the export.
pub struct StorageDaemon {
    _process: Process,
    /// The daemon's monitor.
    pub monitor: Monitor,
    export_socket: PathBuf,
}

impl StorageDaemon {
    /// Starts a daemon that has `volume` open on `node`.
    pub fn start(cluster: &Cluster, node: &str, volume: &str) -> Result<StorageDaemon> {
        let server = format!("server.type=unix,server.path={}", cluster.nbd_socket(node).display());
        StorageDaemon::start_with(cluster, node, volume, &server, "")
    }

    /// Like [`StorageDaemon::start`], with the options of QEMU's NBD driver that address the node, and further
    /// `arguments` for the daemon.
    pub fn start_with(
        cluster: &Cluster,
        node: &str,
        volume: &str,
        server: &str,
        arguments: &str,
    ) -> Result<StorageDaemon> {
        let [export_socket, monitor_socket] =
            ["nbd", "qmp"].map(|extension| cluster.path(&format!("{volume}-{node}.{extension}")));
        let mut process = cluster
            .program("qemu-storage-daemon")
            .words(arguments)
            .arg("--blockdev")
            .arg(format!("driver=nbd,node-name=disk,{server},export={volume},reconnect-delay=30"))
            .arg("--nbd-server")
            .arg(format!("addr.type=unix,addr.path={}", export_socket.display()))
            .arg("--chardev")
            .arg(format!("socket,id=qmp,path={},server=on,wait=off", monitor_socket.display()))
            .words("--monitor chardev=qmp")
            .start()?;
        let monitor = Monitor::connect(&monitor_socket, &mut process)?;
        Ok(StorageDaemon { _process: process, monitor, export_socket })
    }

    /// Runs `qemu-io` commands through the daemon's connection to the volume.
    pub fn io(&mut self, commands: &[&str]) -> Result<()> {
        // The export exists only during this call, because QEMU does not resize an exported node.
        let export = json!({"type": "nbd", "id": "guest", "node-name": "disk", "writable": true});
        self.monitor.execute("block-export-add", &export)?;
        let result =
            run_io("", &format!("nbd+unix:///disk?socket={}", self.export_socket.display()), commands);
        // Deletion is refused until the daemon has noticed that qemu-io is gone, and completes
        // asynchronously.
        eventually(30, || self.monitor.execute("block-export-del", &json!({"id": "guest", "mode": "safe"})))?;
        wait_until("QEMU to delete its export", 30, || {
            Ok(self.monitor.execute("query-block-exports", &json!({}))? == json!([]))
        })?;
        result
    }
}
