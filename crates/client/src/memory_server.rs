//! An NBD server for an in-memory disk, with fault injection.
//!
//! It serves a Unix socket with one thread per connection. Use it to test NBD clients without a cluster, or
//! to measure the cost of the protocol alone. The data is neither replicated nor durable.

use nbd::memory::MemoryBackend;
use nbd::{Op, RequestId, Server};
use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

/// The size of the receive buffer in bytes.
const RECEIVE_BUFFER: usize = 256 << 10;

/// Faults that the server injects. They apply to all connections and can be changed at any time.
#[derive(Default)]
pub struct Faults {
    /// Close each connection after it has sent this many requests. 0 disables the fault.
    pub drop_after: AtomicU64,
    /// Acknowledge writes without applying them.
    pub lose_writes: AtomicBool,
    /// Apply only the first 512 bytes of each written 4 KiB block, and acknowledge the write.
    pub tear_writes: AtomicBool,
    /// Fail writes with `EIO`.
    pub fail_writes: AtomicBool,
    /// Stop completing requests until this is cleared.
    pub freeze: AtomicBool,
}

/// A handle to the disk and its faults, shared between the server and the test that controls it.
#[derive(Clone)]
pub struct Shared {
    owner: Arc<Mutex<MemoryBackend>>,
    /// The faults to inject.
    pub faults: Arc<Faults>,
}

impl Shared {
    /// Wraps the disk and export description in `owner`. No faults are enabled.
    #[must_use]
    pub fn new(owner: MemoryBackend) -> Shared {
        Shared { owner: Arc::new(Mutex::new(owner)), faults: Arc::default() }
    }
    /// Locks the disk. Connections block until the guard is dropped.
    ///
    /// # Panics
    ///
    /// Panics if another thread panicked while it held the lock.
    pub fn owner(&self) -> MutexGuard<'_, MemoryBackend> {
        self.owner.lock().expect("no connection panics while it holds the disk")
    }
}

/// Listens on `socket` and serves clients on background threads until the process exits.
///
/// # Errors
///
/// Fails if the socket cannot be bound, for example because the path exists.
pub fn spawn(socket: &Path, shared: Shared) -> io::Result<()> {
    let listener = UnixListener::bind(socket)?;
    std::thread::Builder::new().name("nbd-accept".into()).spawn(move || {
        for stream in listener.incoming().flatten() {
            let shared = shared.clone();
            // An I/O error only means that the client went away.
            std::thread::spawn(move || serve(stream, &shared).ok());
        }
    })?;
    Ok(())
}

/// Serves one connection until it closes.
fn serve(mut stream: UnixStream, shared: &Shared) -> io::Result<()> {
    let mut server = Server::new();
    let mut input = vec![0; RECEIVE_BUFFER];
    let mut output = Vec::new();
    let mut pending = VecDeque::new();
    let mut requests = 0;
    loop {
        server.write_output(&mut output);
        stream.write_all(&output)?;
        output.clear();
        if server.finished().is_some() {
            return Ok(());
        }
        let n = stream.read(&mut input)?;
        if n == 0 {
            return Ok(());
        }
        let mut rest = &input[..n];
        while !rest.is_empty() && server.finished().is_none() {
            let consumed = server.receive(rest);
            rest = &rest[consumed..];
            shared.owner().serve(&mut server, Some(&mut pending));
            requests += pending.len() as u64;
            while let Some((id, op)) = pending.pop_front() {
                complete(shared, &mut server, id, op);
                // A block status request can take several lookups.
                shared.owner().serve(&mut server, Some(&mut pending));
            }
            server.write_output(&mut output);
            let limit = shared.faults.drop_after.load(Ordering::Relaxed);
            if limit > 0 && requests >= limit {
                return Ok(());
            }
        }
    }
}

fn complete(shared: &Shared, server: &mut Server, id: RequestId, op: Op) {
    let enabled = |fault: &AtomicBool| fault.load(Ordering::Relaxed);
    let faults = &shared.faults;
    while enabled(&faults.freeze) {
        std::thread::sleep(std::time::Duration::from_millis(5));
    }
    match op {
        Op::Write { .. } if enabled(&faults.fail_writes) => server.fail(id, nbd::Errno::Io, "injected fault"),
        Op::Write { .. } if enabled(&faults.lose_writes) => server.done(id),
        Op::Write { offset, len, data, fua } if enabled(&faults.tear_writes) => {
            let block = proto::limits::BLOCK as u64;
            for i in 0..u64::from(len) / block {
                let first = usize::try_from(i).expect("a block index fits in usize");
                let data = data.slice(first, 1);
                let op = Op::Write { offset: offset + i * block, len: 512, data, fua };
                shared.owner().disk.apply(op);
            }
            server.done(id);
        }
        op => shared.owner().complete(server, id, op),
    }
}
