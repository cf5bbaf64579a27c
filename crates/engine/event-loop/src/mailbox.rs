//! A queue for messages from other threads to a shard, which is one event loop thread.
//!
//! A sender signals an eventfd when it makes the queue non-empty, which wakes the shard's io_uring. The shard
//! takes the queue's lock only after such a wakeup, so guest I/O touches it only if it involves another shard.

use crate::sys;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, PoisonError};

struct Shared<T> {
    queue: Mutex<Vec<T>>,
    wake: File,
}

/// The sending side of a [`Mailbox`]. It can be cloned and used from any thread.
pub struct Sender<T>(Arc<Shared<T>>);

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Sender<T> {
        Sender(self.0.clone())
    }
}

impl<T> Sender<T> {
    /// Queues a message and wakes the receiver.
    pub fn send(&self, message: T) {
        let was_empty = {
            let mut queue = self.0.queue.lock().unwrap_or_else(PoisonError::into_inner);
            queue.push(message);
            queue.len() == 1
        };
        if was_empty {
            // The write fails only if the counter overflows, and then a wakeup is already pending.
            let _ = (&self.0.wake).write(&1_u64.to_ne_bytes());
        }
    }
}

/// The receiving side, which the shard owns.
pub struct Mailbox<T> {
    shared: Arc<Shared<T>>,
}

impl<T> Mailbox<T> {
    /// Creates a mailbox and returns it with the eventfd that signals new messages.
    ///
    /// # Errors
    /// Fails if the eventfd cannot be created.
    pub fn new() -> io::Result<(Mailbox<T>, OwnedFd)> {
        let wake = sys::eventfd()?;
        let watched = wake.try_clone()?;
        Ok((Mailbox { shared: Arc::new(Shared { queue: Mutex::default(), wake: wake.into() }) }, watched))
    }

    /// Returns a new sender.
    #[must_use]
    pub fn sender(&self) -> Sender<T> {
        Sender(self.shared.clone())
    }

    /// Removes and returns all queued messages. Call it after every wakeup of the eventfd.
    #[must_use]
    pub fn take(&self) -> Vec<T>
    where
        T: Send,
    {
        let mut queue = self.shared.queue.lock().unwrap_or_else(PoisonError::into_inner);
        std::mem::take(&mut *queue)
    }
}
