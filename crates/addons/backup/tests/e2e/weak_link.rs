//! Backups to garage over one slow uplink that keeps losing its connections.

use super::damage::create_filled;
use super::s3::Garage;
use super::*;
use e2e::Host;
use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

/// 4 Mbit/s.
const BYTES_PER_SECOND: u32 = 500_000;
/// The link loses all its connections after this many bytes, which take 30 s.
const BYTES_PER_RESET: u64 = 30 * BYTES_PER_SECOND as u64;

/// A TCP relay whose connections share one upstream rate.
struct Uplink {
    sent_bytes: AtomicU64,
    /// When the link will have sent all that it has accepted.
    idle_at: Mutex<Instant>,
    connections: Mutex<Vec<TcpStream>>,
}

impl Uplink {
    /// Returns the link to `server` and its address. Its threads end with the process.
    fn start(server: SocketAddr) -> Result<(Arc<Uplink>, SocketAddr)> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let address = listener.local_addr()?;
        let link = Arc::new(Uplink {
            sent_bytes: AtomicU64::new(0),
            idle_at: Mutex::new(Instant::now()),
            connections: Mutex::default(),
        });
        let accepting = link.clone();
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let link = accepting.clone();
                thread::spawn(move || link.relay(&client, server));
            }
        });
        Ok((link, address))
    }

    fn relay(&self, client: &TcpStream, server: SocketAddr) -> io::Result<()> {
        let server = TcpStream::connect(server)?;
        os::locked(&self.connections).extend([client.try_clone()?, server.try_clone()?]);
        thread::scope(|scope| {
            scope.spawn(|| {
                let _ = io::copy(&mut &server, &mut &*client);
                client.shutdown(Shutdown::Both)
            });
            let _ = self.send(client, &server);
            server.shutdown(Shutdown::Both)
        })
    }

    fn send(&self, mut client: &TcpStream, mut server: &TcpStream) -> io::Result<()> {
        let mut buffer = [0; 8192];
        loop {
            let length = client.read(&mut buffer)?;
            if length == 0 {
                return Ok(());
            }
            let sent_at = {
                let mut idle_at = os::locked(&self.idle_at);
                *idle_at =
                    (*idle_at).max(Instant::now()) + Duration::from_secs(length as u64) / BYTES_PER_SECOND;
                *idle_at
            };
            thread::sleep(sent_at.saturating_duration_since(Instant::now()));

            let before = self.sent_bytes.fetch_add(length as u64, SeqCst);
            if before / BYTES_PER_RESET < (before + length as u64) / BYTES_PER_RESET {
                for connection in os::locked(&self.connections).drain(..) {
                    let _ = connection.shutdown(Shutdown::Both);
                }
            }
            server.write_all(&buffer[..length])?;
        }
    }
}

#[test]
#[ignore = "needs garage, and takes ten minutes"]
fn six_first_backups_share_a_slow_link_that_is_reset() -> Result<()> {
    const SIZE_MIB: usize = 32;
    let cluster = Host::shared()?.cluster(6).start()?;
    cluster.ctl("dev up --backup")?;
    let garage = Garage::start(&cluster)?;
    let (link, address) = Uplink::start(garage.address)?;
    add_repository(&cluster, &garage.access.replace(&garage.address.to_string(), &address.to_string()))?;
    let volumes = ["a", "b", "c", "d", "e", "f"];
    let images = volumes.map(|volume| create_filled(&cluster, volume, SIZE_MIB, ""));

    let jobs =
        volumes.map(|volume| crate::safety::site::submit(&cluster, &format!("backup create {volume}")));
    let size = (volumes.len() * SIZE_MIB * CHUNK) as u64;
    for (job, image) in jobs.into_iter().zip(images) {
        let job = job?;
        let ended = loop {
            let sent = link.sent_bytes.load(SeqCst);
            ensure!(sent <= size * 3 / 2, "{} MiB were sent for {} MiB", sent / MIB, size / MIB);
            let shown = cluster.json(&format!("job show {job}"))?;
            if shown["state"] != "running" && shown["state"] != "queued" {
                break shown;
            }
            thread::sleep(Duration::from_secs(2));
        };
        ensure!(ended["state"] == "done", "{ended}");
        check_file(&cluster, &garage.access, ended.string("result/backups/0/id")?, &image?)?;
    }
    eprintln!("{} MiB were sent for {} MiB", link.sent_bytes.load(SeqCst) / MIB, size / MIB);
    drop(garage);
    cluster.destroy()
}
