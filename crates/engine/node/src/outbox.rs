//! The queues through which the parts of a node send work to each other and to the I/O layer.
//!
//! Stores, sessions and snapshot readers are separate state machines that send each other messages. Calling one
//! from the effect of another could re-enter a machine or reorder messages. Their input is therefore queued as
//! [`Task`]s, which the node runs in order before it returns to the I/O layer.

use crate::attachment::Instance;
use crate::event::{Effect, Notice};
use crate::ids::AttachmentId;
use crate::replica::DriveIndex;
use proto::message::ReplyFrame;
use proto::{BranchId, NodeId};
use std::collections::VecDeque;
use store::Source;
use volume::ReaderEvent;

/// Deferred work inside the node.
pub(crate) enum Task {
    /// An event for a drive's store.
    Store(DriveIndex, store::Event),
    /// An event for a session. It is dropped if that instance has ended.
    Session(AttachmentId, Instance, volume::Event),
    /// An event for a snapshot reader. It is dropped if that instance has ended.
    Reader(AttachmentId, Instance, ReaderEvent),
    /// Returns revoked leases. It is queued behind the events that make the sessions stop using them.
    ReturnLeases(NodeId, Vec<BranchId>),
    /// A reply to deliver.
    Reply(Source, Box<ReplyFrame>),
}

/// The output of the node's parts.
#[derive(Default)]
pub(crate) struct Outbox {
    /// Effects for the I/O layer.
    pub effects: VecDeque<Effect>,
    /// Work for other parts. Empty whenever the node returns to the I/O layer.
    pub tasks: VecDeque<Task>,
    /// Requests a maintenance pass over all parts after the current event. Plain guest I/O leaves this unset,
    /// which keeps the pass off the hot path.
    pub needs_maintenance: bool,
}

impl Outbox {
    pub fn emit(&mut self, effect: Effect) {
        self.effects.push_back(effect);
    }

    pub fn notice(&mut self, notice: Notice) {
        self.emit(Effect::Notice(notice));
    }

    pub fn defer(&mut self, task: Task) {
        self.tasks.push_back(task);
    }
}
