//! Lets other threads call a shard's exports.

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
        // Sending the result fails only if the caller has stopped waiting.
        self.0.send(ToShard::Exports(Box::new(move |exports, ring| {
            drop(sender.send(function(exports, ring)))
        })));
        receiver
    }
}
