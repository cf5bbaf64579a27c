//! The queues through which the parts of a node send work to each other and to the I/O layer.
//!
//! *Stores* (one for each drive), *sessions* (the writers of the attached volumes) and snapshot readers are separate
//! state machines that send each other messages. Calling one from the effect of another could re-enter a machine or
//! reorder messages. Their input is therefore queued as [`Task`]s, which `Node` runs in order.
//!
//! The tasks of guest I/O collect until other input arrives or the event loop's iteration ends. The sessions or the
//! stores then handle the whole batch, before its results go on to the next state machine.

use crate::attachment::Instance;
use crate::event::{Effect, Notice};
use crate::ids::AttachmentId;
use crate::replica::DriveIndex;
use proto::message::ReplyFrame;
use proto::work::Unit;
use proto::{BranchId, NodeId};
use replication::ReaderEvent;
use std::collections::VecDeque;
use store::Source;

/// Deferred work inside the node.
pub(crate) enum Task {
    /// An event for a drive's store.
    Store(DriveIndex, store::Event),
    /// An event for a session. It is dropped if that instance has ended.
    Session(AttachmentId, Instance, replication::Event),
    /// An event for a snapshot reader. It is dropped if that instance has ended.
    Reader(AttachmentId, Instance, ReaderEvent),
    /// Returns revoked read leases to a node. It is queued behind the events that make the sessions stop using them.
    ReturnLeases(NodeId, Vec<BranchId>),
    /// A reply to deliver.
    Reply(Source, Box<ReplyFrame>),
}

/// The output of the node's parts.
#[derive(Default)]
pub(crate) struct Outbox {
    /// Effects for the I/O layer.
    pub effects: VecDeque<Effect>,
    /// Work for other parts. Empty at the end of each iteration.
    pub tasks: VecDeque<Task>,
    /// Requests a maintenance pass over all parts after the current event. Plain guest I/O leaves this unset,
    /// which keeps the pass off the hot path.
    pub needs_maintenance: bool,
}

impl Outbox {
    pub fn emit(&mut self, effect: Effect) {
        Unit::Item.count(1);
        self.effects.push_back(effect);
    }

    pub fn notice(&mut self, notice: Notice) {
        self.emit(Effect::Notice(notice));
    }

    /// Removes the next task if it is guest I/O for this session.
    pub fn take_guest_io(&mut self, session: (AttachmentId, Instance)) -> Option<replication::Event> {
        let Task::Session(id, instance, event) = self.tasks.front()? else { return None };
        if (*id, *instance) != session || !event.is_guest_io() {
            return None;
        }
        let Some(Task::Session(.., event)) = self.tasks.pop_front() else {
            unreachable!("the task was matched above")
        };
        Some(event)
    }

    pub fn defer(&mut self, task: Task) {
        Unit::Item.count(1);
        self.tasks.push_back(task);
    }
}
