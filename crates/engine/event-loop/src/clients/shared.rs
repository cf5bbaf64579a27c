//! A shard's access to the client records, which all shards (event loop threads) of the process have in common.
//!
//! A record holds the state in which a client has last seen a volume, so that an outdated guest is recognized when it
//! reconnects. The records are locked when an export opens, closes or changes its session. The calls that the event loop
//! makes in every iteration take no lock unless this shard has changed something.

use super::{Clients, Disk, Key};
use proto::Time;
use proto::control::clients::OpenView;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// One shard's handle of the node's [`Clients`]. Clones refer to the same records.
#[derive(Clone, Debug)]
pub struct SharedClients {
    all: Arc<Mutex<Clients>>,
    boot: String,
    /// Whether this shard may have changed the records since its last [`SharedClients::begin_save`].
    has_changed: bool,
    /// [`Clients::next_wake`] as of that call. A shard that brings it forward also wakes for it.
    next_wake: Time,
}

impl From<Clients> for SharedClients {
    fn from(clients: Clients) -> SharedClients {
        let boot = clients.boot().into();
        let next_wake = clients.next_wake();
        SharedClients { all: Arc::new(Mutex::new(clients)), boot, has_changed: false, next_wake }
    }
}

impl Default for SharedClients {
    fn default() -> SharedClients {
        Clients::default().into()
    }
}

impl SharedClients {
    fn locked(&self) -> MutexGuard<'_, Clients> {
        self.all.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks the records in order to change them. [`SharedClients::begin_save`] must follow in the same iteration.
    pub fn change(&mut self) -> MutexGuard<'_, Clients> {
        self.has_changed = true;
        self.locked()
    }

    /// Returns the kernel's boot id in hexadecimal.
    #[must_use]
    pub fn boot(&self) -> &str {
        &self.boot
    }

    /// Returns the disk as the client knows it, or `None` if it is a new guest.
    #[must_use]
    pub fn get(&self, key: &Key) -> Option<Disk> {
        self.locked().get(key)
    }

    /// Returns false if the client has left too many volumes unclosed to open this one.
    #[must_use]
    pub fn has_room_for(&self, key: &Key) -> bool {
        self.locked().has_room_for(key)
    }

    /// Returns the shard on which the client still has a connection, if it is fenced, so that all its requests fail.
    #[must_use]
    pub fn fenced_on(&self, key: &Key) -> Option<u8> {
        self.locked().fenced_on(key)
    }

    /// Like [`Clients::get`], but only for a record that [is durable](Clients::is_durable).
    #[must_use]
    pub fn get_durable(&self, key: &Key) -> Option<Disk> {
        let clients = self.locked();
        if clients.is_durable(key) { clients.get(key) } else { None }
    }

    /// Returns what is open in the clients that are connected or are expected to reconnect. It reads `/proc`, but not
    /// while the records are locked.
    #[must_use]
    pub fn open_views(&self) -> BTreeSet<OpenView> {
        let mut views = self.locked().views();
        views.retain(|(_, absent)| absent.as_ref().is_none_or(|client| client.may_return(&self.boot)));
        views.into_iter().map(|(view, _)| view).collect()
    }

    /// Returns the clients that have a connection, each with its volume.
    #[must_use]
    pub fn connected(&self) -> Vec<Key> {
        let clients = self.locked();
        clients
            .records
            .iter()
            .filter(|(_, record)| record.connections > 0)
            .map(|(key, _)| key.clone())
            .collect()
    }

    /// Returns whether no save is in progress or due.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.locked().is_idle()
    }

    /// Returns when [`SharedClients::maintain`] may next have work, or `Time::NEVER`.
    #[must_use]
    pub fn next_wake(&self) -> Time {
        self.next_wake
    }

    /// Removes the records of clients that are gone and retries a failed save, if that is due.
    pub fn maintain(&mut self, now: Time) {
        if self.next_wake <= now {
            self.change().maintain(now);
        }
    }

    /// Returns the text to store if a save is due. If another shard is saving, that shard saves this one's changes next.
    pub fn begin_save(&mut self) -> Option<String> {
        if !self.has_changed {
            return None;
        }
        self.has_changed = false;

        let mut clients = self.all.lock().unwrap_or_else(PoisonError::into_inner);
        self.next_wake = clients.next_wake();
        clients.begin_save()
    }
}
