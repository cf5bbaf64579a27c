//! A share with a floating address, and a client that appends to a file and reads it back.

use super::cluster::{SPARED_HOSTS, ctl, patiently};
use super::evidence::note;
use anyhow::{Context, Result, bail, ensure};
use e2e::nfs::{Refused, Session};
use e2e::shares::connect_privileged;
use e2e::{Json, wait_until};
use hosts::{Host, Lab};
use rustix::net::sockopt;
use std::net::Ipv4Addr;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread::{JoinHandle, sleep};
use std::time::Duration;

/// The hosts that can serve the share. Every kind of fault can hit them.
pub const SERVERS: Range<usize> = SPARED_HOSTS..SPARED_HOSTS + 3;
const ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 50);
const FILE: &str = "log";
const RECORD_BYTES: u32 = 512;
/// The statuses after which a client repeats its request: DELAY, GRACE, STALE_CLIENTID and BADSESSION.
const TEMPORARY: [u32; 4] = [10_008, 10_013, 10_022, 10_052];

#[derive(Default)]
struct Progress {
    records: AtomicU64,
    must_stop: AtomicBool,
}

pub struct Share {
    progress: Arc<Progress>,
    client: Option<JoinHandle<Result<()>>>,
}

impl Share {
    /// Creates the share `files` and starts its client. The hosts must have been upgraded.
    pub fn start(lab: &Lab, hosts: &[Host]) -> Result<Share> {
        for host in &hosts[SERVERS] {
            host.create_fuse_and_loop_nodes()?;
            host.install(&hosts::share_package()?)?;
        }
        let create = format!("share create files --size 64MiB --address {ADDRESS} --allow 10.77.0.0/24");
        patiently(|| ctl(&hosts[0], "share show files").or_else(|_| ctl(&hosts[0], &create)))?;
        let progress = Arc::new(Progress::default());
        let shared = progress.clone();
        Ok(Share { progress, client: Some(lab.spawn(move || run_client(&shared))?) })
    }

    /// Waits for a new write, and fails if the client has seen an error or wrong data.
    pub fn wait_for_writes(&mut self) -> Result<()> {
        let before = self.progress.records.load(Relaxed);
        wait_until("a write to the share", 180, || {
            if let Some(client) = self.client.take_if(|client| client.is_finished()) {
                bail!("the client of the share has ended: {:?}", client.join());
            }
            Ok(self.progress.records.load(Relaxed) > before + 1)
        })
    }

    /// Waits until the client has read back all its records.
    pub fn finish(&mut self) -> Result<()> {
        self.progress.must_stop.store(true, Relaxed);
        self.client.take().context("the client has ended")?.join().expect("the client does not panic")?;
        note(&format!("files: {} writes, none lost", self.progress.records.load(Relaxed)))
    }
}

/// Returns the index of the host that serves the share.
pub fn server(hosts: &[Host]) -> Result<usize> {
    patiently(|| {
        let share = ctl(&hosts[0], "share show files")?;
        let name = share.string("server")?;
        hosts.iter().position(|host| host.name() == name).with_context(|| format!("no host serves {share}"))
    })
}

/// No record is overwritten, so the last check finds every lost write.
fn run_client(progress: &Progress) -> Result<()> {
    let offset = |number: u64| number * u64::from(RECORD_BYTES);
    let record = |number: u64| (number + 1).to_le_bytes().repeat(RECORD_BYTES as usize / 8);
    let mut session = None;
    while !progress.must_stop.load(Relaxed) {
        let number = progress.records.load(Relaxed);
        insist(&mut session, |session| session.write(FILE, offset(number), &record(number)))?;
        progress.records.store(number + 1, Relaxed);
        sleep(Duration::from_millis(200));
    }
    for number in 0..progress.records.load(Relaxed) {
        let found = insist(&mut session, |session| session.read(FILE, offset(number), RECORD_BYTES))?;
        ensure!(found == record(number), "record {number} of the share is wrong");
    }
    Ok(())
}

/// Repeats a request as a hard mount would.
fn insist<T>(session: &mut Option<Session>, request: impl Fn(&mut Session) -> Result<T>) -> Result<T> {
    loop {
        let result = session.take().map_or_else(connect, Ok).and_then(|new| request(session.insert(new)));
        let error = match result {
            Ok(value) => return Ok(value),
            Err(error) => error,
        };
        match error.downcast_ref::<Refused>() {
            Some(Refused(status)) if !TEMPORARY.contains(status) => return Err(error),
            _ => *session = None,
        }
        sleep(Duration::from_secs(1));
    }
}

fn connect() -> Result<Session> {
    let stream = connect_privileged(Ipv4Addr::UNSPECIFIED.into(), (ADDRESS, 2049).into())?;
    // If the server dies before its reply, only a probe can find out that the address has moved.
    sockopt::set_socket_keepalive(&stream, true)?;
    sockopt::set_tcp_keepidle(&stream, Duration::from_secs(5))?;
    sockopt::set_tcp_keepintvl(&stream, Duration::from_secs(5))?;
    let mut session = Session::create(stream)?;
    // The server refuses this if it still knows the client, and has seen the request before.
    let _ = session.complete_reclaim();
    Ok(session)
}
