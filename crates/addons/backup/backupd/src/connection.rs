//! An NBD connection to the local blockd for async code. A thread drives the blocking client, and keeps all requests
//! that have been made in flight.

use crate::error::request_error;
use crate::{Daemon, Error, Result};
use bytes::Bytes;
use client::nbd_client::{self, Client, Settings};
use client::uri::Uri;
use errors::ErrorCode;
use nbd::client::{Command, Extent, Outcome};
use proto::ReaderPurpose;
use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, oneshot};

/// The connection fails if no request completes for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);
/// How often the thread checks whether the connection is still wanted while it waits for blockd.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

enum Request {
    Plain(Command<'static>),
    Write { offset: u64, data: Bytes },
    Status(Range<u64>),
}

type Reply = oneshot::Sender<io::Result<Outcome>>;

/// A connection to one export. Dropping it disconnects.
pub struct Connection {
    requests: mpsc::UnboundedSender<(Request, Reply)>,
    /// The size of the export in bytes.
    pub size: u64,
    /// Whether the server has granted the metadata context.
    pub has_context: bool,
    /// The server's description of the export, which identifies a snapshot. A blockd of 0.3.0 sends none.
    pub description: Option<String>,
}

impl Connection {
    /// Opens `export`, a snapshot or a held volume, with the metadata context `context`.
    pub async fn open(daemon: &Daemon, export: &str, context: &str) -> Result<Connection> {
        let uri = Uri::unix(&daemon.nbd_socket, ReaderPurpose::Backup.declare(export));
        let context = context.to_owned();
        let (requests, receiver) = mpsc::unbounded_channel();
        let (opened, result) = oneshot::channel();
        let settings = Settings { request_timeout: STALL_TIMEOUT, ..Settings::default() };
        let run = move || match Client::with_context(&uri, settings, &context) {
            Ok(client) => {
                let _ = opened.send(Ok(client.negotiated().clone()));
                serve(client, receiver);
            }
            Err(error) => drop(opened.send(Err(error.to_string()))),
        };
        // The ticket must not appear in messages.
        let name = export.split(':').next().unwrap_or_default();
        let failed = |cause: String| {
            Error::new(ErrorCode::TRANSFER_FAILED, format!("cannot open {name} on host {}", daemon.node))
                .cause(cause.replace(export, name))
                .fix("blockctl status")
                .outage()
        };
        std::thread::Builder::new()
            .name("nbd-client".into())
            .spawn(run)
            .map_err(|error| failed(error.to_string()))?;
        let negotiated = result.await.map_err(|error| failed(error.to_string()))?.map_err(failed)?;
        Ok(Connection {
            requests,
            size: negotiated.size,
            has_context: negotiated.context.is_some(),
            description: negotiated.description,
        })
    }

    async fn call(&self, request: Request) -> io::Result<Outcome> {
        let (reply, result) = oneshot::channel();
        let _ = self.requests.send((request, reply));
        result.await.unwrap_or_else(|_| Err(io::Error::other("the connection to blockd was lost")))
    }

    pub async fn read(&self, offset: u64, len: usize) -> io::Result<Bytes> {
        let len = u32::try_from(len).map_err(io::Error::other)?;
        match self.call(Request::Plain(Command::Read { offset, len, dont_fragment: false })).await? {
            Outcome::Read(data) => Ok(data.into()),
            _ => Err(io::Error::other("blockd returned no data")),
        }
    }

    pub async fn write(&self, offset: u64, data: Bytes) -> io::Result<()> {
        self.call(Request::Write { offset, data }).await.map(drop)
    }

    pub async fn zero(&self, offset: u64, len: u64) -> io::Result<()> {
        let command = Command::WriteZeroes { offset, len, fua: false, no_hole: false, fast: false };
        self.call(Request::Plain(command)).await.map(drop)
    }

    /// Makes reads of a range fail until it is overwritten. Only the holder of a volume may do that.
    pub async fn mark_lost(&self, offset: u64, len: u64) -> io::Result<()> {
        self.call(Request::Plain(Command::MarkLost { offset, len })).await.map(drop)
    }

    pub async fn flush(&self) -> io::Result<()> {
        self.call(Request::Plain(Command::Flush)).await.map(drop)
    }

    /// Returns the parts of `range` whose block status `is_wanted`.
    pub async fn ranges(&self, range: Range<u64>, is_wanted: fn(u64) -> bool) -> io::Result<Vec<Range<u64>>> {
        let mut offset = range.start;
        let Outcome::Status(extents) = self.call(Request::Status(range)).await? else {
            return Err(io::Error::other("blockd returned no block status"));
        };
        let locate = |Extent { len, flags }| {
            offset += len;
            is_wanted(flags).then(|| offset - len..offset)
        };
        Ok(extents.into_iter().filter_map(locate).collect())
    }
}

fn serve(mut client: Client, mut requests: mpsc::UnboundedReceiver<(Request, Reply)>) {
    let mut pending = BTreeMap::new();
    match exchange(&mut client, &mut requests, &mut pending) {
        Ok(()) if pending.is_empty() => client.disconnect(),
        Ok(()) => {}
        Err(error) => {
            pending
                .into_values()
                .for_each(|reply: Reply| drop(reply.send(Err(io::Error::other(error.to_string())))));
        }
    }
}

/// Returns when the [`Connection`] is dropped, or when the socket fails.
fn exchange(
    client: &mut Client,
    requests: &mut mpsc::UnboundedReceiver<(Request, Reply)>,
    pending: &mut BTreeMap<u64, Reply>,
) -> std::result::Result<(), nbd_client::Error> {
    let mut last_completion = Instant::now();
    loop {
        let mut next = requests.try_recv().ok();
        if next.is_none() && pending.is_empty() {
            next = requests.blocking_recv();
            last_completion = Instant::now();
        }
        if requests.is_closed() {
            return Ok(());
        }
        if let Some((request, reply)) = next {
            let command = match &request {
                Request::Plain(command) => *command,
                Request::Write { offset, data } => Command::Write { offset: *offset, data, fua: false },
                Request::Status(range) => {
                    let extents = client.block_status(range.start, range.end - range.start)?;
                    let _ = reply.send(Ok(Outcome::Status(extents)));
                    continue;
                }
            };
            pending.insert(client.submit(command), reply);
            client.send()?;
        } else if let Some((cookie, result)) = client.next_completion(Instant::now() + CHECK_INTERVAL)? {
            last_completion = Instant::now();
            let result = result.map_err(request_error);
            let _ = pending.remove(&cookie).map(|reply| reply.send(result));
        } else if last_completion.elapsed() > STALL_TIMEOUT {
            return Err(nbd_client::Error::Timeout);
        }
    }
}
