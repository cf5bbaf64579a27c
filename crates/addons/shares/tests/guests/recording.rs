//! Records the requests of a host's devices, and derives the contents that a loss of power could leave.
//!
//! The recorder is a proxy in place of the host's NBD socket. It understands the simple replies that a share's device uses.

use anyhow::{Context, Result, ensure};
use e2e::Cluster;
use rand::RngExt;
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::{Arc, Mutex, MutexGuard};

/// The constants of the NBD protocol. Those of 8 bytes are given by their first half.
const OPTION_MAGIC: u64 = 0x4948_4156;
const REQUEST_MAGIC: u64 = 0x2560_9513;
const OPTION_REPLY_MAGIC: u64 = 0x0003_e889;
const SIMPLE_REPLY_MAGIC: u64 = 0x6744_6698;
const GREETING_BYTES: usize = 18;
const READ: u64 = 0;
const WRITE: u64 = 1;
const FLUSH: u64 = 3;
const TRIM: u64 = 4;
const WRITE_ZEROES: u64 = 6;
const FLAG_FUA: u64 = 1;

/// The unit in which a write that was not durable yet survives or not.
const BLOCK: usize = 4096;

/// A flush, or a change of the volume. Its times are those of [`Recording::now`].
struct Request {
    sent: u64,
    completed: Option<u64>,
    /// `None` for a flush.
    change: Option<Change>,
}

struct Change {
    offset: usize,
    data: Vec<u8>,
    fua: bool,
}

#[derive(Default)]
struct Log {
    now: u64,
    requests: Vec<Request>,
}

/// The requests of all connections since [`Recording::start`].
#[derive(Clone, Default)]
pub struct Recording(Arc<Mutex<Log>>);

/// The meaning of an outstanding reply.
enum Awaited {
    Data { len: usize },
    Completion { index: usize },
}

type Cookies = Mutex<BTreeMap<u64, Awaited>>;

/// Appends `len` bytes from `stream` to `message`.
fn receive(mut stream: &UnixStream, message: &mut Vec<u8>, len: usize) -> Result<()> {
    let start = message.len();
    message.resize(start + len, 0);
    Ok(stream.read_exact(&mut message[start..])?)
}

/// Returns the big-endian number of `len` bytes at the offset `at`.
fn field(message: &[u8], at: usize, len: usize) -> u64 {
    message[at..][..len].iter().fold(0, |number, byte| number << 8 | u64::from(*byte))
}

impl Recording {
    /// Records the NBD connections that are made to `node` from now on.
    pub fn start(cluster: &Cluster, node: &str) -> Result<Recording> {
        let socket = cluster.nbd_socket(node);
        let real = socket.with_extension("real");
        std::fs::rename(&socket, &real)?;
        let listener = UnixListener::bind(socket)?;

        let recording = Recording::default();
        let recorder = recording.clone();
        std::thread::spawn(move || {
            for device in listener.incoming().flatten() {
                let recorder = recorder.clone();
                let blockd = UnixStream::connect(&real).expect("blockd runs during the recording");
                std::thread::spawn(move || recorder.forward(&device, &blockd));
            }
        });
        Ok(recording)
    }

    /// Returns the number of events so far, which serves as the time.
    pub fn now(&self) -> u64 {
        self.log().now
    }

    /// Returns the contents of a new volume of `size` bytes after a loss of power at `time`. Each block of a write that
    /// was not durable by then is kept with the probability `survival`.
    pub fn crash_state(&self, size: usize, time: u64, survival: f64, random: &mut impl RngExt) -> Vec<u8> {
        let log = self.log();
        let completed = |request: &Request| request.completed.filter(|completed| *completed <= time);
        // A flush covers the writes that had completed when it was sent.
        let flushes = log.requests.iter().filter(|request| request.change.is_none());
        let flushed = flushes.filter(|flush| completed(flush).is_some()).map(|flush| flush.sent).max();

        let mut image = vec![0; size];
        for request in log.requests.iter().take_while(|request| request.sent <= time) {
            let Some(change) = &request.change else { continue };
            let is_durable = completed(request).is_some_and(|at| change.fua || Some(at) < flushed);
            for (number, block) in change.data.chunks(BLOCK).enumerate() {
                if is_durable || random.random_bool(survival) {
                    image[change.offset + number * BLOCK..][..block.len()].copy_from_slice(block);
                }
            }
        }
        image
    }

    fn log(&self) -> MutexGuard<'_, Log> {
        self.0.lock().expect("the recorder does not panic")
    }

    /// Serves one connection. An error closes it, which the device reports.
    fn forward(&self, device: &UnixStream, blockd: &UnixStream) {
        let cookies = Cookies::default();
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let _ = self.forward_requests(device, blockd, &cookies);
                let _ = blockd.shutdown(Shutdown::Write);
            });
            let _ = self.forward_replies(blockd, device, &cookies);
            let _ = device.shutdown(Shutdown::Both);
        });
    }

    fn forward_requests(&self, from: &UnixStream, mut to: &UnixStream, cookies: &Cookies) -> Result<()> {
        // The client's flags.
        let mut message = Vec::new();
        receive(from, &mut message, 4)?;
        loop {
            to.write_all(&message)?;
            message.clear();
            receive(from, &mut message, 16)?;
            if field(&message, 0, 4) == OPTION_MAGIC {
                let len = field(&message, 12, 4).try_into()?;
                receive(from, &mut message, len)?;
                continue;
            }

            ensure!(field(&message, 0, 4) == REQUEST_MAGIC);
            receive(from, &mut message, 12)?;
            let fua = field(&message, 4, 2) & FLAG_FUA != 0;
            let offset = field(&message, 16, 8).try_into()?;
            let len = field(&message, 24, 4).try_into()?;
            let awaited = match field(&message, 6, 2) {
                READ => Awaited::Data { len },
                WRITE => {
                    receive(from, &mut message, len)?;
                    self.record(Some(Change { offset, data: message[28..].into(), fua }))
                }
                TRIM | WRITE_ZEROES => self.record(Some(Change { offset, data: vec![0; len], fua })),
                FLUSH => self.record(None),
                _ => Awaited::Data { len: 0 },
            };
            cookies.lock().expect("the recorder does not panic").insert(field(&message, 8, 8), awaited);
        }
    }

    fn record(&self, change: Option<Change>) -> Awaited {
        let mut log = self.log();
        log.now += 1;
        let sent = log.now;
        log.requests.push(Request { sent, completed: None, change });
        Awaited::Completion { index: log.requests.len() - 1 }
    }

    fn forward_replies(&self, from: &UnixStream, mut to: &UnixStream, cookies: &Cookies) -> Result<()> {
        let mut message = Vec::new();
        receive(from, &mut message, GREETING_BYTES)?;
        loop {
            to.write_all(&message)?;
            message.clear();
            receive(from, &mut message, 16)?;
            if field(&message, 0, 4) == OPTION_REPLY_MAGIC {
                receive(from, &mut message, 4)?;
                let len = field(&message, 16, 4).try_into()?;
                receive(from, &mut message, len)?;
                continue;
            }

            ensure!(field(&message, 0, 4) == SIMPLE_REPLY_MAGIC);
            let awaited = cookies.lock().expect("the recorder does not panic").remove(&field(&message, 8, 8));
            let has_failed = field(&message, 4, 4) != 0;
            match awaited.context("a reply has no request")? {
                _ if has_failed => {}
                Awaited::Data { len } => receive(from, &mut message, len)?,
                Awaited::Completion { index } => {
                    let mut log = self.log();
                    log.now += 1;
                    log.requests[index].completed = Some(log.now);
                }
            }
        }
    }
}
