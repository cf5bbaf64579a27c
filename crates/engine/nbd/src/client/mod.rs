//! The client side of one NBD connection, for blockd's own tools and tests.
//!
//! The caller passes received bytes to [`Client::receive`], polls for events, and sends the output. The
//! client validates every reply, and a protocol violation ends the connection with [`Event::ProtocolError`].

mod handshake;
mod transmission;

use crate::output::{Output, Piece};
use crate::server::ExportListing;
use crate::wire::{BlockSizes, Errno, Mode, opt};
use handshake::{Handshake, Step};
use std::collections::VecDeque;
use transmission::Transmission;

/// The purpose of a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Goal {
    /// Use the export, through `NBD_OPT_GO`.
    Go,
    /// Use the export, through the legacy `NBD_OPT_EXPORT_NAME`.
    ExportName,
    /// Only query the export's properties.
    Info,
    /// Only list the exports.
    List,
    /// Only list the export's metadata contexts.
    ListContexts,
}

/// The parameters of the handshake.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Options {
    /// The export's name.
    pub export: String,
    /// The purpose of the connection.
    pub goal: Goal,
    /// The most capable mode to negotiate. The client falls back if the server does not support it.
    pub mode: Mode,
    /// The metadata context to select, such as `base:allocation` or `blockd:changed:SNAPSHOT`. It requires
    /// structured replies.
    pub context: Option<String>,
}

/// The result of the handshake.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Negotiated {
    /// The reply format in use.
    pub mode: Mode,
    /// The export's size in bytes.
    pub size: u64,
    /// The transmission flags; see [`tflag`](crate::wire::tflag).
    pub flags: u16,
    /// The size constraints, if the server sent them.
    pub blocks: Option<BlockSizes>,
    /// The export's description, if the server sent one.
    pub description: Option<String>,
    /// The ID of the requested metadata context, if the server selected it.
    pub context: Option<u32>,
}

/// A block status descriptor: a range whose bytes have the same state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Extent {
    /// The length in bytes.
    pub len: u64,
    /// The state; see [`allocation`](crate::wire::allocation) and [`changed`](crate::wire::changed).
    pub flags: u64,
}

/// The result of a successful request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// The request returns no data.
    Done,
    /// The data of a read.
    Read(Vec<u8>),
    /// The descriptors of a block status request, starting at its offset.
    Status(Vec<Extent>),
}

/// A notification from the client to its caller.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Event {
    /// The server has agreed to TLS. The caller must perform the TLS handshake before it sends further output.
    StartTls,
    /// The handshake has finished, and requests may be submitted.
    Ready(Negotiated),
    /// The result of [`Goal::Info`]. After this and the two list results, call [`Client::disconnect`].
    Info(Negotiated),
    /// The result of [`Goal::List`].
    Listed(Vec<ExportListing>),
    /// The result of [`Goal::ListContexts`].
    Contexts(Vec<String>),
    /// The server refused the option that the goal requires.
    Refused {
        /// The error reply type; see [`rep`](crate::wire::rep).
        code: u32,
        /// The server's explanation.
        message: String,
    },
    /// A request has completed.
    Completed {
        /// The value that [`Client::submit`] returned.
        cookie: u64,
        /// The request's result, or the server's error.
        result: Result<Outcome, Errno>,
    },
    /// The server violated the protocol. No further events follow.
    ProtocolError(ProtocolError),
}

/// A protocol violation by the server.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ProtocolError {
    /// The greeting is not that of a supported newstyle server.
    #[error("not a newstyle NBD server")]
    Greeting,
    /// The reply to this option is malformed or unexpected.
    #[error("invalid reply to option {0}")]
    OptionReply(u32),
    /// A reply starts with a magic number that the negotiated mode does not allow.
    #[error("invalid reply magic number {0:#x}")]
    ReplyMagic(u32),
    /// A reply does not match any pending request.
    #[error("reply with cookie {0} matches no pending request")]
    Cookie(u64),
    /// A reply chunk is malformed or does not fit its request.
    #[error("invalid reply chunk of type {kind} and length {len}")]
    Chunk {
        /// The chunk's type.
        kind: u16,
        /// The chunk's payload length in bytes.
        len: u64,
    },
    /// The reply with this cookie ended without the data that the request needs.
    #[error("reply with cookie {0} is incomplete")]
    Incomplete(u64),
}

/// A request to submit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Command<'a> {
    /// `NBD_CMD_READ`.
    Read {
        /// The offset in the export, in bytes.
        offset: u64,
        /// The length in bytes.
        len: u32,
        /// Whether the reply must be a single chunk (`NBD_CMD_FLAG_DF`).
        dont_fragment: bool,
    },
    /// `NBD_CMD_WRITE`.
    Write {
        /// The offset in the export, in bytes.
        offset: u64,
        /// The bytes to write.
        data: &'a [u8],
        /// Force unit access: the change must be durable before the request completes.
        fua: bool,
    },
    /// `NBD_CMD_FLUSH`.
    Flush,
    /// `NBD_CMD_TRIM`.
    Trim {
        /// The offset in the export, in bytes.
        offset: u64,
        /// The length in bytes.
        len: u64,
        /// Force unit access: the change must be durable before the request completes.
        fua: bool,
    },
    /// `NBD_CMD_WRITE_ZEROES`.
    WriteZeroes {
        /// The offset in the export, in bytes.
        offset: u64,
        /// The length in bytes.
        len: u64,
        /// Force unit access: the change must be durable before the request completes.
        fua: bool,
        /// Whether the range must stay allocated.
        no_hole: bool,
        /// Whether the server must fail the request unless it is faster than a normal write.
        fast: bool,
    },
    /// Marks a range as lost, so that reads of it fail until it is overwritten or discarded. Like a write, the mark is
    /// durable after the next flush.
    ///
    /// This is an extension of blockd. It fails with [`Errno::Perm`] unless the client has opened `VOLUME:TICKET` on
    /// the local socket, and with [`Errno::NotSupported`] below feature level 15.
    MarkLost {
        /// The offset in the export, in bytes. It must be a multiple of 4 KiB.
        offset: u64,
        /// The length in bytes. It must be a multiple of 4 KiB.
        len: u64,
    },
    /// `NBD_CMD_CACHE`.
    Cache {
        /// The offset in the export, in bytes.
        offset: u64,
        /// The length in bytes.
        len: u64,
    },
    /// `NBD_CMD_BLOCK_STATUS`.
    Status {
        /// The offset in the export, in bytes.
        offset: u64,
        /// The length in bytes.
        len: u64,
        /// Whether to request only the first descriptor (`NBD_CMD_FLAG_REQ_ONE`).
        only_first: bool,
    },
}

enum Phase {
    Handshake(Box<Handshake>),
    Transmission(Box<Transmission>),
    Closed,
}

/// The client state machine for one connection.
pub struct Client {
    phase: Phase,
    out: Output,
    events: VecDeque<Event>,
}

impl Client {
    /// Creates the state for a new connection, which waits for the server's greeting.
    pub fn new(options: Options) -> Client {
        Client {
            phase: Phase::Handshake(Box::new(Handshake::new(options, false))),
            out: Output::default(),
            events: VecDeque::new(),
        }
    }

    /// Like [`Client::new`], but begins with `NBD_OPT_STARTTLS`, and gives up if the server refuses that.
    pub fn with_tls(options: Options) -> Client {
        let phase = Phase::Handshake(Box::new(Handshake::new(options, true)));
        Client { phase, out: Output::default(), events: VecDeque::new() }
    }

    /// Consumes all of `input`.
    pub fn receive(&mut self, input: &[u8]) {
        let mut rest = input;
        while !rest.is_empty() {
            match &mut self.phase {
                Phase::Handshake(handshake) => match handshake.step(&mut rest, &mut self.out) {
                    Step::Continue => {}
                    Step::StartTls => {
                        // Anything that follows the reply is not protected by TLS, and so is discarded.
                        self.events.push_back(Event::StartTls);
                        return;
                    }
                    Step::Finished(event) => {
                        self.phase = Phase::Closed;
                        self.events.push_back(event);
                    }
                    Step::Ready(negotiated) => {
                        self.phase = Phase::Transmission(Box::new(Transmission::new(&negotiated)));
                        self.events.push_back(Event::Ready(negotiated));
                    }
                },
                Phase::Transmission(transmission) => {
                    if let Err(error) = transmission.step(&mut rest, &mut self.events) {
                        self.phase = Phase::Closed;
                        self.events.push_back(Event::ProtocolError(error));
                    }
                }
                Phase::Closed => return,
            }
        }
    }

    /// Queues a request and returns the cookie that its completion will carry. After [`Event::ProtocolError`] the
    /// request is dropped and never completes.
    ///
    /// # Panics
    ///
    /// Panics during the handshake, or if the length needs more than 32 bits without extended headers.
    pub fn submit(&mut self, command: Command<'_>) -> u64 {
        match &mut self.phase {
            Phase::Transmission(transmission) => transmission.submit(command, &mut self.out),
            Phase::Handshake(_) => panic!("request submitted during the handshake"),
            Phase::Closed => 0,
        }
    }

    /// Returns the number of requests that have not completed.
    pub fn in_flight(&self) -> usize {
        match &self.phase {
            Phase::Transmission(transmission) => transmission.in_flight(),
            _ => 0,
        }
    }

    /// Queues an orderly disconnect: `NBD_CMD_DISC` in the transmission phase, and `NBD_OPT_ABORT` otherwise.
    pub fn disconnect(&mut self) {
        match &mut self.phase {
            Phase::Transmission(transmission) => transmission.disconnect(&mut self.out),
            _ => handshake::send_option(&mut self.out, opt::ABORT, &[]),
        }
    }

    /// Returns the next event.
    pub fn poll(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    /// Removes and returns the next piece of output.
    pub fn poll_output(&mut self) -> Option<Piece> {
        self.out.poll()
    }

    /// Copies all queued output to the end of `out` and removes it from the queue.
    pub fn write_output(&mut self, out: &mut Vec<u8>) {
        self.out.drain_into(out);
    }
}
