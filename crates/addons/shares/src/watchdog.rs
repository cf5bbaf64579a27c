//! Tells a hung nfs-ganesha from a slow one.
//!
//! A process that is stopped or deadlocked keeps its connections open, so its share would count as served while every
//! client waits. The watchdog therefore calls the procedure NULL, which needs no I/O. A missing reply is not enough, because
//! all threads may be waiting for a slow device. The process is hung only if none of its threads runs or waits for I/O either.

use crate::calls::{CALL, NFS_4, PROCEDURE_NULL};
use crate::ganesha::{self, LEASE_SECS};
use crate::xdr::record_of;
use std::fs;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

/// The pause between a reply and the next call.
const CALL_INTERVAL: Duration = Duration::from_secs(1);
/// A connection over loopback takes longer only if the listener's backlog is full.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(100);
/// How long the process may show no sign of life. If it woke up later, it could expire its clients and free their locks.
pub(crate) const SILENCE_LIMIT: Duration = Duration::from_secs(LEASE_SECS as u64 / 3);

/// Watches one process of nfs-ganesha. The calling thread must be in its network namespace.
pub(crate) struct Watchdog {
    process: u32,
    /// The connection with the unanswered call.
    call: Option<TcpStream>,
    next_call: Instant,
    /// When the process has last replied or was seen working.
    alive_at: Instant,
}

impl Watchdog {
    /// Begins to watch a process that accepts connections.
    pub fn new(process: u32) -> Watchdog {
        Watchdog { process, call: None, next_call: Instant::now(), alive_at: Instant::now() }
    }

    /// Looks for a sign of life, and returns whether there was none for [`SILENCE_LIMIT`]. Call it several times a second.
    pub fn is_hung(&mut self) -> bool {
        let now = Instant::now();
        if now < self.next_call {
            return false;
        }

        // After a pause of the whole host, the process must first get the time to reply.
        if self.call.is_none() {
            self.call = send_call().ok();
            if self.call.is_some() {
                self.alive_at = now;
                return false;
            }
        }

        if self.has_replied() {
            self.call = None;
            self.next_call = now + CALL_INTERVAL;
            self.alive_at = now;
        } else if is_working(self.process) {
            self.alive_at = now;
        }
        now - self.alive_at >= SILENCE_LIMIT
    }

    /// Closing the connection counts as a reply too, because only a running process does that.
    fn has_replied(&mut self) -> bool {
        let Some(call) = &mut self.call else { return false };
        !call.read(&mut [0; 64]).is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
    }
}

/// Sends the call on a new connection, which does not block afterwards.
fn send_call() -> io::Result<TcpStream> {
    let mut stream = TcpStream::connect_timeout(&ganesha::ADDRESS, CONNECT_TIMEOUT)?;
    // The transaction ID, RPC version 2, and an empty credential and verifier (RFC 5531).
    stream.write_all(&record_of(&[1, CALL, 2, NFS_4.0, NFS_4.1, PROCEDURE_NULL, 0, 0, 0, 0]))?;
    stream.set_nonblocking(true)?;
    Ok(stream)
}

/// Returns whether a thread of the process is runnable or waits for I/O. That is assumed if its threads cannot be listed.
fn is_working(process: u32) -> bool {
    let Ok(threads) = fs::read_dir(format!("/proc/{process}/task")) else { return true };
    let mut stats =
        threads.flatten().filter_map(|thread| fs::read_to_string(thread.path().join("stat")).ok());

    // The state follows the thread's name, which is in parentheses. See `proc_pid_stat(5)`.
    stats.any(|stat| stat.rsplit_once(") ").is_some_and(|(_, rest)| rest.starts_with(['R', 'D'])))
}
