//! Shares cache entries through Redis servers that are not trusted.
//!
//! A server that is dead, slow or malicious can cause only misses and a bounded delay:
//!
//! - `seal` hides the names and values, and binds each value to its name. The caller must use a name for only one
//!   value, so that an entry that is replayed later is still correct.
//! - `connection` bounds the duration of each exchange and the size of each reply.
//! - `servers` spreads the entries over the servers, and avoids one that has failed for a while.
//!
//! [`Redis`] runs them on two threads, so that storing never delays a lookup. No method blocks.
#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod connection;
mod seal;
mod servers;

use servers::Servers;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{SyncSender, TrySendError, sync_channel};
use std::time::{Duration, Instant};

/// The most lookups that wait for the thread.
const LOOKUPS_QUEUED: usize = 1024;
/// The most batches of entries that wait to be stored. Further ones are dropped, which bounds the memory.
const STORES_QUEUED: usize = 32;

/// The servers and the secrets.
#[derive(Clone, PartialEq, Eq)]
pub struct Settings {
    /// The servers, as `host:port`. All users of the cache must list them in the same order.
    pub hosts: Vec<String>,
    /// Their password. Empty if they need none.
    pub password: String,
    /// The key that names, encrypts and authenticates the entries.
    pub key: [u8; 32],
    /// How long a server keeps an entry.
    pub ttl: Duration,
    /// How long a server may take for a lookup. A lookup may also wait this long for earlier ones.
    pub timeout: Duration,
    /// The length of the longest value in bytes.
    pub value_max: usize,
}

/// The result of a lookup: for each name its value, if an authentic one was found.
pub type Values = Vec<Option<Vec<u8>>>;

struct Lookup {
    names: Vec<Vec<u8>>,
    queued_at: Instant,
    done: Box<dyn FnOnce(Values) + Send>,
}

impl Lookup {
    fn miss(self) {
        (self.done)(vec![None; self.names.len()]);
    }
}

/// A client for the shared cache. Its threads end when it is dropped.
pub struct Redis {
    lookups: SyncSender<Lookup>,
    stores: SyncSender<Vec<(Vec<u8>, Vec<u8>)>>,
    errors: Arc<AtomicU64>,
}

impl Redis {
    /// Starts the threads. They connect to a server when they first need it.
    ///
    /// # Errors
    ///
    /// Fails if there is no server in the settings, or if a thread cannot be started.
    pub fn start(settings: &Settings) -> io::Result<Redis> {
        if settings.hosts.is_empty() {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "no Redis server is configured"));
        }
        let errors = Arc::<AtomicU64>::default();
        let (lookups, queue) = sync_channel::<Lookup>(LOOKUPS_QUEUED);
        let mut servers = Servers::new(settings, errors.clone());
        let timeout = settings.timeout;
        std::thread::Builder::new().name("redis-get".into()).spawn(move || {
            for lookup in queue {
                if lookup.queued_at.elapsed() < timeout {
                    (lookup.done)(servers.get(&lookup.names));
                } else {
                    lookup.miss();
                }
            }
        })?;
        let (stores, queue) = sync_channel(STORES_QUEUED);
        let mut servers = Servers::new(settings, errors.clone());
        let store_all = move || queue.into_iter().for_each(|entries| servers.put(entries));
        std::thread::Builder::new().name("redis-put".into()).spawn(store_all)?;
        Ok(Redis { lookups, stores, errors })
    }

    /// Looks up `names`, and calls `done` with the result, usually from another thread.
    ///
    /// Resolving a host name has no timeout, so the caller must not wait for the result indefinitely.
    pub fn get(&self, names: Vec<Vec<u8>>, done: impl FnOnce(Values) + Send + 'static) {
        let lookup = Lookup { names, queued_at: Instant::now(), done: Box::new(done) };
        if let Err(TrySendError::Full(lookup) | TrySendError::Disconnected(lookup)) =
            self.lookups.try_send(lookup)
        {
            lookup.miss();
        }
    }

    /// Stores pairs of a name and its value in the background, or drops them if the servers do not keep up.
    pub fn put(&self, entries: Vec<(Vec<u8>, Vec<u8>)>) {
        let _ = self.stores.try_send(entries);
    }

    /// Returns the number of exchanges that have failed or have returned an entry that was not authentic.
    pub fn errors(&self) -> u64 {
        self.errors.load(Ordering::Relaxed)
    }
}

/// Checks that the server at `host` accepts the password and answers. It blocks for up to `timeout`, after resolving
/// the name.
///
/// # Errors
///
/// Returns the reason if the server does not.
pub fn ping(host: &str, password: &str, timeout: Duration) -> io::Result<()> {
    let deadline = Instant::now() + timeout;
    let mut connection = connection::Connection::open(host, password, deadline)?;
    connection.send(::redis::pipe().cmd("PING"), deadline)?;
    connection.receive::<()>(0)
}
