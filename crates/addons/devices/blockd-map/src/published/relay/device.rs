//! The relay's side toward the device: an NBD server that keeps each request until it is completed.

use crate::published::duplex::Duplex;
use nbd::client::{Command, Outcome};
use nbd::{Errno, Export, Op, Query, ReadPiece, RequestId, Server};
use proto::Payload;
use proto::limits::BLOCK;
use std::collections::BTreeMap;
use std::io;
use tokio::net::UnixStream;

/// One connection of the kernel's NBD client, or of the FUSE file system. The server's credit bounds its memory.
pub struct Device {
    socket: Duplex<UnixStream>,
    server: Server,
    export: Export,
    requests: BTreeMap<RequestId, Op>,
}

impl Device {
    pub fn new(socket: std::os::unix::net::UnixStream, size: u64, read_only: bool) -> io::Result<Device> {
        Ok(Device {
            socket: Duplex::new(UnixStream::from_std(socket)?),
            server: Server::new(),
            export: Export { size, read_only, description: String::new() },
            requests: BTreeMap::new(),
        })
    }

    /// Sends and receives once. Returns false if the connection has ended. The future may be dropped.
    pub async fn transfer(&mut self) -> bool {
        let is_finished = self.server.finished().is_some() && self.socket.is_flushed();
        !is_finished && self.socket.transfer().await.is_ok()
    }

    /// Returns the next new request. Call it until there is none before each transfer, because it also queues the output.
    pub fn next_request(&mut self) -> Option<RequestId> {
        loop {
            match self.server.poll() {
                Some(Query::Request { id, op: Op::Map { .. } | Op::Changes { .. } }) => {
                    self.server.fail(id, Errno::Invalid, "a device needs no block status");
                }
                Some(Query::Request { id, op }) => {
                    self.requests.insert(id, op);
                    return Some(id);
                }
                Some(Query::Export { .. }) => self.server.respond_export(Ok(self.export.clone())),
                Some(Query::List) => self.server.respond_list(Ok(Vec::new())),
                Some(Query::Contexts { since, .. }) => {
                    self.server.respond_contexts(Ok(vec![None; since.len()]))
                }
                None => {
                    // Taking the output first frees the credit that the input may be waiting for.
                    self.socket.produce(|output| self.server.write_output(output));
                    if self.socket.consume(|input| self.server.receive(input)) == 0 {
                        return None;
                    }
                }
            }
        }
    }

    /// Returns the requests that are not completed, oldest first.
    pub fn requests(&self) -> impl Iterator<Item = RequestId> {
        self.requests.keys().copied()
    }

    /// Returns what to send to a node for a request that is not completed.
    pub fn command(&self, id: RequestId) -> Command<'_> {
        match self.requests[&id] {
            Op::Read { offset, len } => Command::Read { offset, len, dont_fragment: false },
            Op::Write { offset, len, ref data, fua } => {
                let padding = usize::try_from(offset % BLOCK as u64).expect("it is less than a block");
                Command::Write { offset, data: &data.bytes()[padding..][..len as usize], fua }
            }
            Op::Flush => Command::Flush,
            Op::Discard { offset, len, fua } => Command::Trim { offset, len, fua },
            Op::WriteZeroes { offset, len, fua, no_hole } => {
                Command::WriteZeroes { offset, len, fua, no_hole, fast: false }
            }
            Op::MarkLost { .. } => unreachable!("a device's server does not admit this command"),
            Op::Map { .. } | Op::Changes { .. } => unreachable!("block status requests are not kept"),
        }
    }

    pub fn complete(&mut self, id: RequestId, result: Result<Outcome, Errno>) {
        match (self.requests.remove(&id).expect("a request is completed only once"), result) {
            (_, Err(errno)) => self.server.fail(id, errno, &errno.to_string()),
            (Op::Read { len, .. }, Ok(Outcome::Read(data))) => {
                self.server
                    .read_done(id, [ReadPiece::Data { payload: Payload::copy_of(&data), skip: 0, len }]);
            }
            (_, Ok(_)) => self.server.done(id),
        }
    }

    pub fn resize(&mut self, size: u64) {
        self.export.size = size;
        self.server.resized(size);
    }
}
