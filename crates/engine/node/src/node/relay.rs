//! A replica's part in relaying bulk data: it holds and forwards what a session has staged, and completes the records that
//! name it. [`Staging`](crate::peer::Staging) has the data and the rules.

use super::Node;
use crate::peer::Endpoint;
use proto::message::{Reply, ReplyFrame, Request, RequestFrame, Scope, Stage};
use proto::{NodeId, Time};
use store::Source;

impl Node {
    /// Holds staged data, confirms that to its session, and passes the data to the next replica's node.
    pub(super) fn on_stage(&mut self, now: Time, token: u64, scope: Scope, mut stage: Stage) {
        // The data may come from another replica, but the session's own link takes the replies.
        let Some(link) = self.links.incoming_from(stage.origin, scope.branch) else { return };
        let reply = |is_held| ReplyFrame {
            token,
            branch: scope.branch,
            drive: scope.drive,
            reply: Reply::Staged { is_held },
        };

        let is_held = self.staging.hold(now, &scope, token, &stage);
        self.links.reply(now, link, reply(is_held));
        if !is_held || stage.next.is_empty() {
            return;
        }

        let (node, drive) = stage.next.remove(0);
        let frame = RequestFrame { token, scope: Scope { drive, ..scope }, request: Request::Stage(stage) };
        let is_connected = self.links.request(now, node, frame.into());
        if !is_connected {
            self.links.reply(now, link, reply(false));
        }
    }

    /// Serves a record that names staged data as an ordinary write.
    pub(super) fn on_staged_write(
        &mut self,
        now: Time,
        source: Source,
        node: NodeId,
        mut frame: Box<RequestFrame>,
    ) {
        let Request::StagedWrite { ref record, has_credit } = frame.request else { return };
        match self.staging.take(node, &frame.scope, frame.token, record) {
            Some(payload) => {
                frame.request = Request::Write { record: record.clone(), payload, has_credit };
                frame.token = 0;
                self.serve(now, source, node, frame);
            }
            // This counts as a damaged frame. After the reconnect, the session sends its unacknowledged writes again with
            // their data. A refusal would instead make it drop the replica, and let later requests overtake this one.
            None => {
                if let Some(Endpoint::Link(link)) = self.endpoints.get(source) {
                    self.close_link(now, link);
                }
            }
        }
    }
}
