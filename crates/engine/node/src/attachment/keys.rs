//! Obtains the data keys of encrypted volumes from metad.
//!
//! An *attachment* is a volume's state on this node, and its *session* is the volume's writer, which encrypts and
//! decrypts the data. metad, the metadata service, stores each key in wrapped form, and unwraps it through a key file
//! or a key service.
//!
//! A guest gets its keys before it gets a session: metad refuses the attach until the node lists all of them. A key
//! service that is down therefore never costs another node its session. The attachment keeps the keys until it is
//! removed, so it can get further sessions without the key service.
//!
//! A maintenance session, which has no guest, starts without keys, and gets them only if a job has to read or write the
//! volume's data.

use super::{Attachment, Attachments, Context, Phase};
use crate::event::ExportError;
use crate::ids::AttachmentId;
use crate::metad::{Purpose, RETRY_INTERVAL};
use proto::control::{MetaRefusal, MetaRequest, MetaResponse};
use proto::keys::BranchKeys;
use proto::{Span, Time};
use replication::Keyring;

/// The delay after metad has failed to unwrap a key. Each attempt is a request to the key service.
const FAILURE_DELAY: Span = Span::secs(1);

/// The keys of one attachment.
#[derive(Default)]
pub(super) struct Keys {
    pub ring: Keyring,
    /// Keys are not requested again before this time.
    retry_at: Time,
}

impl Attachment {
    /// Returns whether the attachment has the keys of these branches. If not, it requests them, and postpones its next
    /// attach request until they have arrived. It forgets all other keys.
    pub(super) fn require_keys(&mut self, cx: &mut Context, id: AttachmentId, needed: &BranchKeys) -> bool {
        self.keys.ring = self.keys.ring.for_branches(Some(needed));
        if self.keys.ring.is_locked() {
            self.request_keys(cx, id);
            if let Phase::Attaching(attaching) = &mut self.phase {
                attaching.start_over_at(cx, self.keys.retry_at);
            }
        }
        !self.keys.ring.is_locked()
    }

    /// Requests the keys that the session's job is waiting for. Heartbeats make this run often enough without a timer.
    pub(super) fn request_keys_for_job(&mut self, cx: &mut Context, id: AttachmentId) {
        if cx.now >= self.keys.retry_at && self.session().is_some_and(|local| local.session.awaits_keys()) {
            self.request_keys(cx, id);
        }
    }

    fn request_keys(&mut self, cx: &mut Context, id: AttachmentId) {
        let request = MetaRequest::Unlock { keys: self.keys.ring.missing() };
        self.keys.retry_at = cx.now + request.timeout();
        cx.metad.request(cx.outbox, Purpose::Unlock(id), request);
    }
}

impl Attachments {
    /// Handles metad's response to a request for keys.
    pub fn on_keys_response(&mut self, cx: &mut Context, id: AttachmentId, response: MetaResponse) {
        let Some(Attachment { keys, phase, exports, .. }) = self.all.get_mut(&id) else { return };
        let (delay, failure) = match response {
            MetaResponse::Keys(received) => {
                for (key_id, key) in &received {
                    keys.ring.insert(*key_id, (cx.params.new_cipher)(key));
                }
                (Span(0), None)
            }
            MetaResponse::Refused(refusal @ MetaRefusal::KeyUnavailable { .. }) => {
                (FAILURE_DELAY, Some(refusal))
            }
            _ => (RETRY_INTERVAL, None),
        };
        keys.retry_at = cx.now + delay;

        let attaching = match phase {
            Phase::Attaching(attaching) => attaching,
            Phase::Session(local) => {
                local.session.unlock(&keys.ring);
                return;
            }
            Phase::Snapshot(_) | Phase::Remote(_) => return,
        };
        let error = failure.as_ref().map(ExportError::from_refusal);
        attaching.on_keys_response(keys.retry_at, failure);

        // A new client learns the reason at once. A guest that has used the volume before keeps waiting.
        let Some(error) = error else { return };
        for (export, _) in exports.extract_if(.., |_, state| !state.has_seen_data()) {
            self.by_export.remove(&export);
            cx.outbox.emit(crate::Effect::ExportRefused { export, error: error.clone() });
        }
    }
}
