//! Shares that are slow or full, or whose daemon or host dies.

use super::{TIMEOUT_SECS, can_serve, connect, open_file, wait_until_served};
use anyhow::{Context, Result, ensure};
use e2e::nfs::Session;
use e2e::shares::start_relays;
use e2e::{Cluster, Host, Json, Process, Run, ShareDaemon, eventually, send_signal, wait_until};
use kernel_devices::host::{Client, RelayRequest};
use rustix::process::Signal;
use std::fs::{self, File};
use std::io::Write;
use std::net::SocketAddr;

/// A cluster whose share `media` is served by `n1`, and relayed on the last node.
struct Site {
    daemon: ShareDaemon,
    _relays: Process,
    relay: SocketAddr,
    cluster: Cluster,
}

impl Site {
    fn start(nodes: u32, options: &str) -> Result<Site> {
        let cluster = Host::shared()?.cluster(nodes).start()?;
        let daemon = ShareDaemon::start(&cluster, "n1")?;
        cluster.ctl(&format!("share create media --hosts all {options}"))?;
        wait_until_served(&cluster, "n1")?;

        let (relays, socket) = start_relays(&cluster, &format!("n{nodes}"))?;
        let request = RelayRequest { share: "media".into(), host: None };
        let relay = eventually(TIMEOUT_SECS, || Ok(Client::new(&socket).relay(&request)?))?.address;
        Ok(Site { daemon, _relays: relays, relay, cluster })
    }

    /// Returns a session that has written `file`.
    fn session(&self) -> Result<Session> {
        eventually(TIMEOUT_SECS, || {
            let mut session = Session::create(connect(self.relay)?)?;
            session.complete_reclaim()?;
            session.write("file", 0, b"old contents")?;
            Ok(session)
        })
    }

    fn restarts(&self) -> Result<Vec<String>> {
        let mut messages = self.cluster.json("events")?.strings("events", "text")?;
        messages.retain(|message| message.starts_with("Restarted the NFS server"));
        Ok(messages)
    }

    fn destroy(self) -> Result<()> {
        drop(self.daemon);
        self.cluster.destroy()
    }
}

#[test]
fn a_confirmed_truncation_survives_the_death_of_its_host() -> Result<()> {
    if !can_serve()? {
        return Ok(());
    }
    let site = Site::start(3, "--size 64MiB")?;
    let successor = ShareDaemon::start(&site.cluster, "n2")?;
    site.session()?.truncate("file")?;

    // As after a loss of power, nothing more of this host reaches the volume.
    site.cluster.kill("n1")?;
    send_signal(site.daemon.id(), Signal::STOP)?;
    wait_until_served(&site.cluster, "n2")?;
    assert_eq!(open_file(&successor)?.metadata()?.len(), 0);

    site.cluster.start("n1")?;
    drop(successor);
    site.destroy()
}

#[test]
fn a_share_without_inodes_is_reported_and_still_records_a_new_client() -> Result<()> {
    if !can_serve()? {
        return Ok(());
    }
    let site = Site::start(1, "--size 16MiB")?;
    let files = site.daemon.files()?;
    let volume = files.parent().context("the export is in the volume")?;
    wait_until("the reserve", TIMEOUT_SECS, || Ok(volume.join("reserve/31").exists()))?;
    let error = (0..).find_map(|number| File::create(files.join(format!("f{number}"))).err());
    ensure!(error.is_some_and(|error| error.kind() == std::io::ErrorKind::StorageFull));
    eventually(TIMEOUT_SECS, || {
        let status = site.cluster.command("status").outcome()?.text();
        ensure!(status.contains("Share media has room for only 0 more files"), "{status}");
        Ok(())
    })?;

    Session::create(connect(site.relay)?)?.complete_reclaim()?;
    let state = fs::read_dir(volume.join("state"))?.next().context("the server has no state")??.path();
    assert_eq!(fs::read_dir(state.join("v4recov"))?.count(), 1);

    // The inodes that the record has left over return to the reserve before a client gets one.
    let mut session = Session::create(connect(site.relay)?)?;
    ensure!(session.write("new", 0, b"").is_err() && !files.join("new").exists());
    site.destroy()
}

#[test]
#[ignore = "takes a minute"]
fn a_slow_commit_restarts_nothing_and_a_crash_of_the_server_is_an_event() -> Result<()> {
    if !can_serve()? {
        return Ok(());
    }
    let site = Site::start(1, "--size 256MiB --set throughput=10MB/s")?;
    let mut session = site.session()?;
    let ganesha = site.daemon.ganesha().context("nfs-ganesha is not running")?;

    // The commits wait behind the writeback of this file.
    let mut large = File::create(site.daemon.files()?.join("large"))?;
    large.write_all(&crate::random_bytes(160 << 20))?;
    let copy = std::thread::spawn(move || large.sync_all());
    while !copy.is_finished() {
        session.truncate("file")?;
    }
    copy.join().expect("the copy does not panic")?;
    assert_eq!((site.daemon.ganesha(), site.restarts()?), (Some(ganesha), Vec::new()));

    send_signal(ganesha, Signal::KILL)?;
    eventually(TIMEOUT_SECS, || {
        let restarts = site.restarts()?;
        ensure!(matches!(&restarts[..], [only] if only.contains("nfs-ganesha has exited")), "{restarts:?}");
        Ok(())
    })?;
    site.destroy()
}

#[test]
#[ignore = "takes a minute"]
fn a_hung_server_is_restarted_and_each_restart_has_its_reason() -> Result<()> {
    if !can_serve()? {
        return Ok(());
    }
    let mut site = Site::start(1, "--size 64MiB")?;
    let await_reason = |site: &Site, reason: &str| {
        wait_until(reason, TIMEOUT_SECS, || Ok(site.restarts()?.iter().any(|text| text.contains(reason))))
    };

    send_signal(site.daemon.ganesha().context("nfs-ganesha is not running")?, Signal::STOP)?;
    await_reason(&site, "nfs-ganesha has hung")?;
    site.session()?;

    drop(site.daemon);
    site.daemon = ShareDaemon::start(&site.cluster, "n1")?;
    await_reason(&site, "the share daemon was restarted")?;
    assert_eq!(site.restarts()?.len(), 2);
    site.destroy()
}

#[test]
#[ignore = "takes a minute"]
fn a_daemon_that_is_killed_during_a_commit_does_not_block_its_successor() -> Result<()> {
    if !can_serve()? {
        return Ok(());
    }
    let site = Site::start(3, "--size 64MiB")?;
    let other = ShareDaemon::start(&site.cluster, "n2")?;
    let mut session = site.session()?;

    site.cluster.kill("n1")?;
    let call = std::thread::spawn(move || session.truncate("file"));
    let threads = format!("/proc/{}/task", site.daemon.id());
    wait_until("the commit to wait for the device", TIMEOUT_SECS, || {
        let mut waits = fs::read_dir(&threads)?.flatten().map(|thread| thread.path().join("wchan"));
        Ok(waits.any(|path| fs::read_to_string(path).is_ok_and(|function| function.contains("jbd2"))))
    })?;
    send_signal(site.daemon.id(), Signal::KILL)?;
    ensure!(call.join().expect("the client does not panic").is_err());

    wait_until_served(&site.cluster, "n2")?;
    site.cluster.start("n1")?;
    wait_until("the killed daemon to end", TIMEOUT_SECS, || Ok(fs::read_dir(&threads)?.count() == 1))?;
    let successor = ShareDaemon::start(&site.cluster, "n1")?;
    drop((successor, other));
    site.destroy()
}
