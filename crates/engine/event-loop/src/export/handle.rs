//! Lets other threads call a shard's exports, which are its clients' open volumes.
//!
//! A shard is one event loop thread, and no lock protects its exports. Another thread, such as that of a vhost-user
//! connection, therefore posts a function to the shard's mailbox, and gets the result through a channel.

use crate::export::Exports;
use crate::mailbox::Sender;
use crate::ring::Ring;
use crate::ring::tag::Tag;
use crate::to_shard::ToShard;
use tokio::sync::oneshot;

/// Lets other threads call the front ends.
#[derive(Clone)]
pub struct Handle(pub Sender<ToShard>);

impl Handle {
    /// Runs `function` on the shard. The result never arrives if the shard has stopped.
    pub fn call<T: Send + 'static>(
        &self,
        function: impl FnOnce(&mut Exports, &mut Ring<Tag>) -> T + Send + 'static,
    ) -> oneshot::Receiver<T> {
        let (sender, receiver) = oneshot::channel();
        self.0.send(ToShard::Exports(Box::new(move |exports, ring| {
            let result = function(exports, ring);
            // Sending fails only if the caller has stopped waiting.
            let _ = sender.send(result);
        })));
        receiver
    }
}
