//! A FUSE server for one file, which another process can continue at any point. The formats are those of `linux/fuse.h`.
//!
//! The kernel hands out each request only once. The server therefore reads it straight into shared memory, the *inbox*,
//! and answers it before it reads the next. A successor finds the only request that can be unanswered there, and
//! executes it again. The server has no other state, so the successor needs no `FUSE_INIT`.

use super::gate::Gate;
use crate::blockd::Connector;
use crate::overlay::Overlay;
use client::nbd_client::{self, Client, Settings};
use nbd::client::{Command, Outcome};
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::io::Errno;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use zerocopy::{FromBytes, IntoBytes};

const LOOKUP: u32 = 1;
const FORGET: u32 = 2;
const GETATTR: u32 = 3;
const SETATTR: u32 = 4;
const OPEN: u32 = 14;
const READ: u32 = 15;
const WRITE: u32 = 16;
const STATFS: u32 = 17;
const RELEASE: u32 = 18;
const FSYNC: u32 = 20;
const FLUSH: u32 = 25;
const INIT: u32 = 26;
const INTERRUPT: u32 = 36;
const BATCH_FORGET: u32 = 42;
const FALLOCATE: u32 = 43;

/// The protocol version. Like [`INBOX_LEN`], it must not change, because a later release may take over the connection.
const VERSION: [u32; 2] = [7, 31];
/// `FUSE_ASYNC_READ`, `FUSE_BIG_WRITES` and `FUSE_MAX_PAGES`.
const INIT_FLAGS: u32 = 1 | (1 << 5) | (1 << 22);
const FOPEN_DIRECT_IO: u32 = 1;
/// Turns the id of a request into the id of its interruption.
const INTERRUPT_BIT: u64 = 1;
const OUT_HEADER_LEN: usize = 16;
const PAGES_MAX: u16 = 256;
const WRITE_MAX: u32 = 1 << 20;
const INBOX_LEN: usize = WRITE_MAX as usize + 4096;
/// The inode of the volume. The root directory has it under every name.
const FILE: u64 = 2;

const RECONNECT_INTERVAL: Duration = Duration::from_millis(50);
/// A request to a blocked volume waits, as it would on the other kinds of device.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// `fuse_in_header`.
#[derive(FromBytes)]
#[repr(C)]
struct Header {
    _len: u32,
    opcode: u32,
    id: u64,
    inode: u64,
    _caller: [u32; 4],
}

/// `fuse_read_in` and `fuse_write_in`.
#[derive(FromBytes)]
#[repr(C)]
struct Transfer {
    _handle: u64,
    offset: u64,
    len: u32,
    _flags: [u32; 5],
}

/// `fuse_fallocate_in`.
#[derive(FromBytes)]
#[repr(C)]
struct Fallocate {
    _handle: u64,
    offset: u64,
    len: u64,
    mode: i32,
    _padding: u32,
}

fn split<T: FromBytes>(bytes: &[u8]) -> (T, &[u8]) {
    T::read_from_prefix(bytes).unwrap_or_else(|_| unreachable!("the inbox is larger than all headers"))
}

/// Creates the shared memory for a new connection.
pub fn create_inbox() -> io::Result<OwnedFd> {
    let memory = File::from(memfd_create("fuse-inbox", MemfdFlags::CLOEXEC)?);
    memory.set_len(INBOX_LEN as u64)?;
    Ok(memory.into())
}

/// A mapping of the memory from [`create_inbox`].
struct Inbox(*mut libc::c_void);

// SAFETY: the value owns the mapping, which is not tied to a thread.
unsafe impl Send for Inbox {}

impl Inbox {
    fn map(memory: &OwnedFd) -> io::Result<Inbox> {
        let access = libc::PROT_READ | libc::PROT_WRITE;
        // The kernel handles no page fault for a process that is being killed, and would fail the request.
        let flags = libc::MAP_SHARED | libc::MAP_POPULATE;
        // SAFETY: the kernel chooses the address, so no existing memory is affected.
        let address =
            unsafe { libc::mmap(std::ptr::null_mut(), INBOX_LEN, access, flags, memory.as_raw_fd(), 0) };
        if address == libc::MAP_FAILED { Err(io::Error::last_os_error()) } else { Ok(Inbox(address)) }
    }

    fn bytes(&mut self) -> &mut [u8] {
        // SAFETY: the mapping and its file have this length. Only the one server of the one running mapper accesses it.
        unsafe { std::slice::from_raw_parts_mut(self.0.cast(), INBOX_LEN) }
    }
}

impl Drop for Inbox {
    fn drop(&mut self) {
        // SAFETY: the value owns the mapping, and no borrow of it remains.
        unsafe { libc::munmap(self.0, INBOX_LEN) };
    }
}

/// Fills in the `fuse_out_header` at the start of `reply`, and sends it.
fn send(connection: &OwnedFd, id: u64, errno: i32, reply: &mut [u8]) -> Result<(), Errno> {
    let len = i32::try_from(reply.len()).expect("the kernel limits reads to PAGES_MAX");
    reply[..8].copy_from_slice([len, -errno].as_bytes());
    reply[8..OUT_HEADER_LEN].copy_from_slice(id.as_bytes());
    rustix::io::write(connection, reply).map(drop)
}

/// Returns whether the kernel has delivered all of the request, and still waits for its answer. An empty reply to the
/// request's interruption succeeds in exactly that case, and has no effect.
fn is_unanswered(connection: &OwnedFd, request: &[u8]) -> bool {
    let id = split::<Header>(request).0.id;
    id != 0 && send(connection, id | INTERRUPT_BIT, 0, &mut [0; OUT_HEADER_LEN]).is_ok()
}

/// Returns the settings of the server's NBD connections.
pub fn settings() -> Settings {
    Settings { request_timeout: REQUEST_TIMEOUT, ..Settings::default() }
}

/// The file system.
pub struct Disk {
    /// The file's size in bytes.
    pub size: Arc<AtomicU64>,
    pub connector: Arc<Connector>,
    pub client: Option<Client>,
    pub overlay: Option<Overlay>,
    pub gate: Option<Gate>,
}

impl Disk {
    /// Serves a new or an inherited connection in a thread, until the kernel ends it.
    pub fn spawn(self, connection: &OwnedFd, inbox: &OwnedFd) -> io::Result<()> {
        let connection = connection.try_clone()?;
        let mut inbox = Inbox::map(inbox)?;
        std::thread::Builder::new()
            .name("fuse".into())
            .spawn(move || self.serve(&connection, inbox.bytes()))?;
        Ok(())
    }

    fn serve(mut self, connection: &OwnedFd, inbox: &mut [u8]) {
        let mut reply = Vec::new();
        if is_unanswered(connection, inbox) {
            tracing::info!("repeating the request that the previous blockd-map has left unanswered");
            self.answer(connection, inbox, &mut reply);
        }
        loop {
            match rustix::io::read(connection, &mut *inbox) {
                Ok(_) => self.answer(connection, inbox, &mut reply),
                Err(Errno::NODEV | Errno::CONNABORTED) => return,
                Err(Errno::INTR | Errno::AGAIN | Errno::NOENT) => {}
                Err(error) => {
                    tracing::error!(%error, "cannot read a FUSE request; retrying");
                    std::thread::sleep(RECONNECT_INTERVAL);
                }
            }
        }
    }

    fn answer(&mut self, connection: &OwnedFd, request: &[u8], reply: &mut Vec<u8>) {
        let (header, body) = split::<Header>(request);
        if matches!(header.opcode, FORGET | BATCH_FORGET | INTERRUPT) {
            return;
        }
        reply.resize(OUT_HEADER_LEN, 0);
        let errno = self.execute(&header, body, reply).err().map_or(0, Errno::raw_os_error);
        if let Err(error) = send(connection, header.id, errno, reply) {
            tracing::warn!(%error, opcode = header.opcode, "the kernel has refused a FUSE reply");
        }
    }

    /// Appends the result to `reply`, or nothing if it fails. Cache timeouts are zero, because the size changes.
    fn execute(&mut self, header: &Header, body: &[u8], reply: &mut Vec<u8>) -> Result<(), Errno> {
        let mut put = |parts: &[&[u8]]| parts.iter().for_each(|part| reply.extend_from_slice(part));
        match header.opcode {
            // `fuse_init_out`, without readahead, and with the default limits on background requests.
            INIT => put(&[
                VERSION.as_bytes(),
                [0, INIT_FLAGS, 0, WRITE_MAX, 1].as_bytes(),
                PAGES_MAX.as_bytes(),
                &[0; 34],
            ]),
            LOOKUP => put(&[FILE.as_bytes(), &[0; 32], &self.attributes(FILE)]),
            // Only a resize of the device sets attributes, after it has stored the new size.
            GETATTR | SETATTR => put(&[&[0; 16], &self.attributes(header.inode)]),
            // A second page cache would hide errors, and could deadlock when the kernel reclaims memory.
            OPEN => put(&[&[0; 8], FOPEN_DIRECT_IO.as_bytes(), &[0; 4]]),
            // The block size, which becomes the device's discard granularity, and the longest name.
            STATFS => put(&[&[0; 40], [512_u32, 255].as_bytes(), &[0; 32]]),
            // FUSE sends these when a descriptor is closed, which asks for no durability.
            FLUSH | RELEASE => {}
            READ => {
                let (Transfer { offset, len, .. }, _) = split::<Transfer>(body);
                match self.call(Command::Read { offset, len, dont_fragment: false })? {
                    Outcome::Read(data) => put(&[&data[..]]),
                    other => unreachable!("a read returns data: {other:?}"),
                }
            }
            WRITE => {
                let (Transfer { offset, len, .. }, rest) = split::<Transfer>(body);
                let data = rest.get(..len as usize).ok_or(Errno::INVAL)?;
                self.call(Command::Write { offset, data, fua: false })?;
                put(&[len.as_bytes(), &[0; 4]]);
            }
            FSYNC => drop(self.call(Command::Flush)?),
            // The loop driver punches holes both to discard and to write zeroes, so the range must read as zeroes.
            FALLOCATE => {
                let (Fallocate { offset, len, mode, .. }, _) = split::<Fallocate>(body);
                if mode & (libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_ZERO_RANGE) == 0 {
                    return Err(Errno::OPNOTSUPP);
                }
                let no_hole = mode & libc::FALLOC_FL_PUNCH_HOLE == 0;
                self.call(Command::WriteZeroes { offset, len, fua: false, no_hole, fast: false })?;
            }
            _ => return Err(Errno::NOSYS),
        }
        Ok(())
    }

    fn call(&mut self, command: Command<'_>) -> Result<Outcome, Errno> {
        if let Some(mut gate) = self.gate.take() {
            let result = self.call_through(&mut gate, command);
            self.gate = Some(gate);
            return result;
        }
        if let Some(result) = self.overlay.as_ref().and_then(|overlay| overlay.absorb(command)) {
            return result.map_err(|_| Errno::IO);
        }
        let outcome = self.forward(command)?;
        match &self.overlay {
            Some(overlay) => overlay.patch(command, outcome).map_err(|_| Errno::IO),
            None => Ok(outcome),
        }
    }

    fn call_through(&mut self, gate: &mut Gate, command: Command<'_>) -> Result<Outcome, Errno> {
        let mut has_warned = false;
        while !self.connector.is_aborted() {
            if let Some(result) = gate.call(command, &mut |command| self.forward(command)) {
                return result;
            }
            if !has_warned {
                tracing::warn!(
                    "a write waits for the directory of the owner file; on Proxmox VE, check pvecm status"
                );
                has_warned = true;
            }
            std::thread::sleep(RECONNECT_INTERVAL);
        }
        Err(Errno::IO)
    }

    /// Sends a request to blockd, and repeats it on a new connection for as long as blockd goes away.
    fn forward(&mut self, command: Command<'_>) -> Result<Outcome, Errno> {
        while !self.connector.is_aborted() {
            match self.client.as_mut().map(|client| client.call(command)) {
                Some(Ok(outcome)) => return Ok(outcome),
                Some(Err(nbd_client::Error::Request(nbd::Errno::NoSpace))) => return Err(Errno::NOSPC),
                Some(Err(nbd_client::Error::Request(errno))) if errno != nbd::Errno::Shutdown => break,
                Some(Err(_)) | None => {
                    std::thread::sleep(RECONNECT_INTERVAL);
                    self.client = self.connector.connect(settings()).ok();
                }
            }
        }
        Err(Errno::IO)
    }

    /// Returns a `fuse_attr` whose times are zero.
    fn attributes(&self, inode: u64) -> [u8; 88] {
        let (mode, size): (u32, u64) = match inode {
            FILE => (libc::S_IFREG | 0o600, self.size.load(Ordering::Relaxed)),
            _ => (libc::S_IFDIR | 0o700, 0),
        };
        let mut attributes = [0_u8; 88];
        attributes[..24].copy_from_slice([inode, size, size / 512].as_bytes());
        // The mode, links, owner, group, device number, block size and flags.
        attributes[60..].copy_from_slice([mode, 1, 0, 0, 0, 4096, 0].as_bytes());
        attributes
    }
}
