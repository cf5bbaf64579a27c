//! Maps the senders of requests to the destinations of their replies.
//!
//! A *store*, the state machine of a drive, knows the sender of a request only as an opaque [`Source`]. `Node` opens a
//! source for each incoming connection, and for each local session (a volume's writer) and snapshot reader. It looks
//! the source up here when the store replies.
//!
//! Sources are never reused, so a reply for a connection or session that has closed is dropped instead of reaching its
//! successor.

use crate::attachment::Instance;
use crate::event::LinkId;
use crate::ids::AttachmentId;
use proto::Map;
use store::Source;

/// The sender behind a [`Source`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Endpoint {
    /// Another node, over an incoming link.
    Link(LinkId),
    /// A session or snapshot reader on this node.
    Attachment(AttachmentId, Instance),
    /// The resyncs and read-backs on this node.
    Resync,
}

/// The open sources.
pub(crate) struct Endpoints {
    by_source: Map<Source, Endpoint>,
    last_source: u64,
}

impl Endpoints {
    /// The source that resyncs and read-backs use for requests to local stores. It is never closed.
    pub const RESYNC: Source = Source(0);

    pub fn new() -> Endpoints {
        Endpoints { by_source: [(Endpoints::RESYNC, Endpoint::Resync)].into_iter().collect(), last_source: 0 }
    }

    /// Allocates a new source for `endpoint`.
    pub fn open(&mut self, endpoint: Endpoint) -> Source {
        self.last_source += 1;
        let source = Source(self.last_source);
        self.by_source.insert(source, endpoint);
        source
    }

    pub fn close(&mut self, source: Source) {
        self.by_source.remove(&source);
    }

    pub fn get(&self, source: Source) -> Option<Endpoint> {
        self.by_source.get(&source).copied()
    }

    /// Returns the sources of all links and attachments, oldest first.
    pub fn connections(&self) -> Vec<Source> {
        let mut sources: Vec<Source> =
            self.by_source.keys().copied().filter(|source| *source != Endpoints::RESYNC).collect();
        sources.sort_unstable();
        sources
    }
}
