//! The shutdown sequence: first the sessions close, then the drives, then the links.
//!
//! `Event::Shutdown` begins the sequence, each of the node's timer passes advances it, and `Effect::Stopped` ends it.
//!
//! A *session*, the writer of an attached volume, needs the drives and links in order to finish its writes, flush them
//! and detach cleanly. That includes the drives of the *siblings*, the other shards (threads) of this process. If a
//! sibling closed its drives first, the session could not flush, and a clean stop would mark replicas as stale. A shard
//! therefore signals that its sessions have closed by closing its links to its siblings, and it keeps its drives open
//! until they have all done the same.

use super::Node;
use crate::attachment::Attachments;
use crate::event::Effect;
use proto::{Span, Time};

/// How long sessions get to close. This leaves time for the daemon to exit within 10 s. A session that takes longer is
/// dropped, and the next session reconciles its replicas.
const SESSION_CLOSE_TIMEOUT: Span = Span::secs(8);

/// The progress of a shutdown.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Shutdown {
    ClosingSessions { deadline: Time },
    AwaitingSiblings { deadline: Time },
    ClosingDrives,
    Stopped,
}

impl Shutdown {
    /// Returns whether the mounted drives have begun to close.
    pub fn has_reached_drives(self) -> bool {
        matches!(self, Shutdown::ClosingDrives | Shutdown::Stopped)
    }

    pub fn deadline(self) -> Time {
        match self {
            Shutdown::ClosingSessions { deadline } | Shutdown::AwaitingSiblings { deadline } => deadline,
            Shutdown::ClosingDrives | Shutdown::Stopped => Time::NEVER,
        }
    }
}

impl Node {
    pub(super) fn begin_shutdown(&mut self, now: Time) {
        if self.shutdown.is_none() {
            self.shutdown = Some(Shutdown::ClosingSessions { deadline: now + SESSION_CLOSE_TIMEOUT });
            self.with_attachments(now, Attachments::begin_shutdown);
        }
    }

    /// Moves to the next step of the shutdown if the current one is complete.
    pub(super) fn advance_shutdown(&mut self, now: Time) {
        if let Some(Shutdown::ClosingSessions { deadline }) = self.shutdown
            && (self.attachments.is_empty() || deadline <= now)
        {
            self.with_attachments(now, Attachments::abandon_all);
            self.shutdown = Some(Shutdown::AwaitingSiblings { deadline });
            self.links.leave_siblings();
            if let Some(link) = self.links.link_to_siblings() {
                self.links.send_all(&mut self.outbox.effects);
                self.close_link(now, link);
            }
        }

        if let Some(Shutdown::AwaitingSiblings { deadline }) = self.shutdown
            && (!self.links.serves_siblings() || deadline <= now)
        {
            self.shutdown = Some(Shutdown::ClosingDrives);
            for drive in self.drives.all_mounted() {
                drive.send(&mut self.outbox, store::Event::Close);
            }
            self.run_tasks(now);
        }

        if self.shutdown == Some(Shutdown::ClosingDrives) && self.drives.all_mounted().next().is_none() {
            self.shutdown = Some(Shutdown::Stopped);
            self.links.send_all(&mut self.outbox.effects);
            for link in self.links.all() {
                self.close_link(now, link);
            }
            self.outbox.emit(Effect::Stopped);
        }
    }
}
