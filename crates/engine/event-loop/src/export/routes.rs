//! Finds the shard on which a client should open a volume.
//!
//! A *shard* is one event loop thread. A *branch* is the line of history to which a volume's name points, and its id
//! determines its shard. The hub asks [`Routes::redirect`] before it opens a volume.
//!
//! Every client starts on shard 0, but a volume is served by the shard that owns its branch. The state machine refuses
//! a client on any other shard and names the right one, for which it usually has to ask metad. The guesses here save
//! that request, so that a further client of an attached volume can connect while metad has no leader. A wrong guess
//! only costs another move.

use super::statistics::volume_name;
use node::ResumePoint;
use proto::limits::IDLE_CLOSE_DELAY_MAX;
use proto::{ShardId, Span, Time};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The most times that a client moves to open one volume. It needs two if the guess is wrong, and more only if the name
/// passes to other volumes meanwhile.
pub(super) const MOVES_MAX: u8 = 4;
/// How long the shard of a volume is remembered after its last export has closed. Its session may outlive the export.
const RETENTION: Span = Span(10 * IDLE_CLOSE_DELAY_MAX.0);

struct Location {
    /// The shard that has opened the name last.
    shard: u8,
    /// The open exports with this name, on all shards.
    exports: usize,
    last_closed: Time,
}

/// One shard's handle of the locations of the node's open volumes. Clones refer to the same locations.
#[derive(Clone, Default)]
pub(super) struct Routes {
    /// The shard that has this handle.
    pub shard: ShardId,
    locations: Arc<Mutex<BTreeMap<String, Location>>>,
}

impl Routes {
    fn locked(&self) -> MutexGuard<'_, BTreeMap<String, Location>> {
        self.locations.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that this shard has opened an export of the volume `name`.
    pub fn opened(&self, name: &str) {
        let mut locations = self.locked();
        let shard = self.shard.index;
        let location =
            locations.entry(name.into()).or_insert(Location { shard, exports: 0, last_closed: Time::ZERO });
        location.shard = shard;
        location.exports += 1;
    }

    /// Reverses one call of [`Routes::opened`].
    pub fn closed(&self, now: Time, name: &str) {
        let mut locations = self.locked();
        if let Some(location) = locations.get_mut(name) {
            location.exports -= 1;
            location.last_closed = now;
        }
        locations.retain(|_, location| location.exports > 0 || location.last_closed + RETENTION > now);
    }

    /// Returns another shard that is more likely to serve the export `name`, for a client that resumes from `point` and
    /// has moved `moves` times. After the first move, the state machine knows better than a guess.
    pub fn redirect(&self, name: &str, point: Option<ResumePoint>, moves: u8) -> Option<u8> {
        let owner = |branch| Some(ShardId::index_of(branch, self.shard.count));
        let shard = match point {
            Some(ResumePoint::Volume { branch, .. }) => owner(branch),
            // The previous arm is no guess, and therefore also applies after a move. The following ones are guesses.
            _ if moves > 0 => None,
            Some(ResumePoint::Snapshot { branch, .. }) => owner(branch),
            Some(ResumePoint::Fenced) | None => self.locked().get(volume_name(name)).map(|found| found.shard),
        };
        shard.filter(|shard| *shard != self.shard.index)
    }
}
