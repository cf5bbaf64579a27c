//! Finds the guests whose I/O is stalled. The node's heartbeats report them, for the cluster's health.
//!
//! The test is the age of the oldest request of an *attachment*, the state of a volume that is in use on this node. A
//! stall is therefore noticed whatever its cause, and also while the volume still waits for the metadata service
//! (metad) to grant it a session. The report names the likely cause and the nodes involved. This module only observes.

use super::{Attachment, Attachments, Phase};
use proto::Time;
use proto::control::VolumeRef;
use proto::control::health::{STALL_AFTER, Stall, StallCause};

impl Attachment {
    fn stall(&self, now: Time) -> Option<Stall> {
        let since = self.requests.oldest_guest_request()?;
        if now.since(since) < STALL_AFTER {
            return None;
        }

        let (cause, peers) = match &self.phase {
            Phase::Session(local) => local.session.diagnose_stall(now, since),
            Phase::Attaching(_) => (StallCause::Metad, Vec::new()),
            Phase::Snapshot(_) => (StallCause::SnapshotUnavailable, Vec::new()),
            Phase::Remote(remote) => (StallCause::Unresponsive, vec![remote.holder()]),
        };
        let VolumeRef::Name(volume) = &self.volume else { return None };
        Some(Stall { volume: volume.clone(), waited: now.since(since), cause, peers })
    }
}

impl Attachments {
    /// Describes the attachments on which a guest's request has waited for at least [`STALL_AFTER`].
    pub fn stalls(&self, now: Time) -> Vec<Stall> {
        self.all.values().filter_map(|attachment| attachment.stall(now)).collect()
    }
}
