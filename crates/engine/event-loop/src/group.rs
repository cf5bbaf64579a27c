//! The mailboxes of all shards of the process.
//!
//! A *shard* is one event loop thread, and other threads reach it only through its mailbox. The control thread, the
//! handshake threads and the shards themselves each hold a [`Group`].

use super::mailbox::Sender;
use crate::to_shard::ToShard;
use proto::limits::SHARDS_MAX;
use std::sync::Arc;

/// Sends messages to the shards of this process. It can be cloned and used from any thread.
#[derive(Clone)]
pub struct Group(Arc<[Sender<ToShard>]>);

impl Group {
    /// Creates a group from the senders of the shards, in the order of their indexes.
    ///
    /// # Panics
    /// Panics unless there are 1 to [`SHARDS_MAX`] senders.
    #[must_use]
    pub fn new(senders: Vec<Sender<ToShard>>) -> Group {
        assert!((1..=usize::from(SHARDS_MAX)).contains(&senders.len()), "the number of shards is valid");
        Group(senders.into())
    }

    /// Returns the number of shards.
    #[must_use]
    pub fn count(&self) -> u8 {
        u8::try_from(self.0.len()).expect("the number was checked")
    }

    /// Returns the sender for one shard.
    ///
    /// # Panics
    /// Panics if there is no such shard.
    #[must_use]
    pub fn get(&self, index: u8) -> &Sender<ToShard> {
        &self.0[usize::from(index)]
    }

    /// Sends a message to every shard. Shard 0 gets it last, so that a client that shard 0 passes on never reaches a
    /// shard that knows less.
    pub fn broadcast(&self, message: impl Fn() -> ToShard) {
        for shard in self.0.iter().rev() {
            shard.send(message());
        }
    }
}

impl From<Sender<ToShard>> for Group {
    fn from(only: Sender<ToShard>) -> Group {
        Group::new(vec![only])
    }
}
