//! Instant restore: serves every backup read-only over NBD, as the export `REPOSITORY/BACKUP`.
//!
//! The socket gives plaintext, like blockd's own, so only its owner can connect. Each connection has a thread, which
//! executes all requests that have arrived concurrently.

use crate::cache::CachedReader;
use crate::{Daemon, Error, Result, repositories};
use errors::ErrorCode;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use nbd::{Errno, Export, Op, Query, ReadPiece, RefusalKind, Refused, RequestId, Server};
use proto::limits::BLOCK;
use proto::message::{BlockState, Run};
use proto::{Generation, Payload, Version};
use repository::{Extent, Kind};
use std::fs::DirBuilder;
use std::io::{self, Read, Write};
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;

const RECEIVE_BUFFER: usize = 64 << 10;

/// Creates the socket, in place of one that an earlier process has left.
pub fn listen(socket: &Path) -> io::Result<UnixListener> {
    socket.parent().map_or(Ok(()), |dir| DirBuilder::new().recursive(true).mode(0o700).create(dir))?;
    let listener = os::files::listen(socket, 0o600)?;
    // Anyone who has connected before the mode was set is turned away.
    listener.set_nonblocking(true)?;
    while listener.accept().is_ok() {}
    listener.set_nonblocking(false)?;
    Ok(listener)
}

/// Serves clients on background threads until the process exits.
pub fn serve(daemon: Arc<Daemon>, listener: UnixListener) -> io::Result<()> {
    let runtime = Handle::current();
    let accept = move || {
        for stream in listener.incoming() {
            let session = Session {
                daemon: daemon.clone(),
                runtime: runtime.clone(),
                server: Server::new(),
                reader: None,
            };
            // An I/O error in a session only means that its client went away.
            let spawn = |stream| {
                std::thread::Builder::new().name("nbd-export".into()).spawn(|| session.run(stream).ok())
            };
            if let Err(error) = stream.and_then(spawn) {
                tracing::warn!(%error, "cannot accept an NBD connection");
                std::thread::sleep(Duration::from_millis(100));
            }
        }
    };
    std::thread::Builder::new().name("nbd-accept".into()).spawn(accept).map(drop)
}

async fn open(daemon: &Daemon, export: &str) -> Result<CachedReader> {
    let invalid = |message: &str| Error::new(ErrorCode::BACKUP_NOT_FOUND, message);
    let (repository, name) =
        export.split_once('/').ok_or_else(|| invalid("the name must be REPOSITORY/BACKUP"))?;
    let repo = repositories::open(daemon, repository).await?;
    let manifest = crate::history::find(daemon, &repo, name).await?;
    if manifest.kind != Kind::Volume {
        return Err(invalid("this is not a backup of a volume"));
    }
    Ok(daemon.cache.open(&daemon.control, &repo, &manifest.id).await?)
}

enum Reply {
    Done,
    Read(ReadPiece),
    Map(Vec<Run>),
}

/// Repeats a request while the repository's file system hangs. A guest that runs from a backup survives a wait, but may
/// not survive an I/O error.
async fn outlast_hang<T, F: Future<Output = repository::Result<T>>>(
    request: impl Fn() -> F,
) -> repository::Result<T> {
    loop {
        match request().await {
            Err(repository::Error::Unresponsive { .. }) => {}
            result => return result,
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

async fn execute(reader: &CachedReader, op: Op) -> repository::Result<Reply> {
    Ok(match op {
        Op::Read { offset, len } => {
            let payload = Payload::copy_of(&outlast_hang(|| reader.read_at(offset, len as usize)).await?);
            Reply::Read(ReadPiece::Data { payload, skip: 0, len })
        }
        Op::Map { offset, len } => {
            Reply::Map(runs(offset, &outlast_hang(|| reader.inner().block_status(offset, len)).await?))
        }
        Op::Flush => Reply::Done,
        _ => return Err(repository::Error::Invalid("a backup is read-only".into())),
    })
}

/// Converts extents that start at `offset` into runs of whole blocks. Only the first and last block can be partial.
fn runs(offset: u64, extents: &[Extent]) -> Vec<Run> {
    let mut runs = Vec::new();
    let mut block = offset / BLOCK as u64;
    for extent in extents {
        let end = (extent.offset + extent.length).div_ceil(BLOCK as u64);
        let state = if extent.allocated { BlockState::Data } else { BlockState::Absent };
        while block < end {
            let count = u32::try_from(end - block).unwrap_or(u32::MAX);
            runs.push(Run { count, state, version: Version::default(), generation: Generation(0) });
            block += u64::from(count);
        }
    }
    runs
}

struct Session {
    daemon: Arc<Daemon>,
    runtime: Handle,
    server: Server,
    reader: Option<CachedReader>,
}

impl Session {
    fn run(mut self, mut stream: UnixStream) -> io::Result<()> {
        let mut input = vec![0; RECEIVE_BUFFER];
        let mut output = Vec::new();
        let mut unread = 0..0;
        loop {
            self.respond();
            self.server.write_output(&mut output);
            stream.write_all(&output)?;
            output.clear();
            if self.server.finished().is_some() {
                return Ok(());
            }
            if unread.is_empty() {
                unread = 0..stream.read(&mut input)?;
                if unread.is_empty() {
                    return Ok(());
                }
            }
            unread.start += self.server.receive(&input[unread.clone()]);
        }
    }

    /// Responds to all of the server's queries.
    fn respond(&mut self) {
        loop {
            let mut requests = Vec::new();
            while let Some(query) = self.server.poll() {
                match query {
                    Query::List => {
                        let message = "list the backups with `blockctl backup list`".into();
                        self.server.respond_list(Err(Refused { kind: RefusalKind::Policy, message }));
                    }
                    Query::Export { name, .. } => {
                        let export = self.open_export(&name);
                        self.server.respond_export(export);
                    }
                    Query::Contexts { since, .. } => {
                        self.server.respond_contexts(Ok(vec![None; since.len()]))
                    }
                    Query::Request { id, op } => requests.push((id, op)),
                }
            }
            if requests.is_empty() {
                return;
            }
            self.complete(requests);
        }
    }

    fn open_export(&mut self, name: &str) -> std::result::Result<Export, Refused> {
        let reader = self.runtime.block_on(open(&self.daemon, name)).map_err(|error| {
            let kind = if error.is_not_found() { RefusalKind::Unknown } else { RefusalKind::Policy };
            Refused { kind, message: error.to_string() }
        })?;
        let manifest = self.reader.insert(reader).inner().manifest();
        let description = format!("backup {} of {}@{}", manifest.id, manifest.volume, manifest.snapshot);
        Ok(Export { size: manifest.size, read_only: true, description })
    }

    fn complete(&mut self, requests: Vec<(RequestId, Op)>) {
        let Session { runtime, server, reader, .. } = self;
        let reader = reader.as_ref().expect("requests follow the opening of an export");
        let start = |(id, op)| async move { (id, execute(reader, op).await) };
        let mut replies: FuturesUnordered<_> = requests.into_iter().map(start).collect();
        while let Some((id, reply)) = runtime.block_on(replies.next()) {
            match reply {
                Ok(Reply::Done) => server.done(id),
                Ok(Reply::Read(piece)) => server.read_done(id, [piece]),
                Ok(Reply::Map(runs)) => server.status_done(id, &runs),
                Err(error) => {
                    tracing::warn!(%error, backup = reader.inner().manifest().id, "cannot serve a read");
                    server.fail(id, Errno::Io, &error.to_string());
                }
            }
        }
    }
}
