//! Routes the mail of the other shards, and connects the balancer to the attachments.

use super::Node;
use crate::mail::{Mail, Message};
use proto::{BranchId, Time};

impl Node {
    pub(super) fn on_load(&mut self, now: Time, percent: u8) {
        let me = self.params.shard;
        for sibling in (0..me.count).filter(|sibling| *sibling != me.index) {
            self.outbox.post(sibling, Message::Load(percent));
        }
        if let Some((branch, to)) = self.balancer.on_sample(percent, &self.attachments.take_loads(me.index)) {
            self.move_session(now, branch, to);
        }
    }

    pub(super) fn move_session(&mut self, now: Time, branch: BranchId, to: u8) {
        self.with_attachments(now, |attachments, cx| attachments.begin_move(cx, branch, to));
    }

    pub(super) fn on_mail(&mut self, now: Time, Mail { from, messages }: Mail) {
        for message in messages {
            match message {
                Message::Load(percent) => self.balancer.on_sibling_load(from, percent),
                Message::ToBorrower(key, message) => {
                    self.with_attachments(now, |attachments, cx| {
                        attachments.on_owner_message(cx, from, key, message)
                    });
                }
                Message::ToOwner(key, message) => {
                    self.with_attachments(now, |attachments, cx| {
                        attachments.on_borrower_message(cx, key, message)
                    });
                }
            }
            // A session must have handled all earlier events before a later message takes it away.
            self.run_tasks(now);
        }
    }
}
