//! INVARIANT: for every chunk, the in-sync set in Raft is a subset of the replicas whose acknowledgement the
//! session requires.
//!
//! It is checked while the current session is serving. See `docs/internals/consistency.md#the-invariant`.

use crate::counts::Property;
use crate::world::World;

impl World {
    pub fn check_invariant(&mut self) {
        let branches: Vec<_> = self.metad.state.branches().keys().copied().collect();
        for branch in branches {
            let Some((epoch, _)) = self.metad.session_of(branch) else { continue };
            let Some(host) = self.serving_host(branch, epoch) else { continue };
            for (chunk, config) in self.metad.sampled_configurations(branch) {
                // Chunks added by a resize exist before the session learns of them. Guests cannot reach them
                // until then.
                if config.number.0 == 0 || !self.is_served(host, branch, chunk) {
                    continue;
                }
                let required = self.required(host, branch, chunk);
                for m in config.in_sync() {
                    self.counts.checked(Property::Invariant, 1);
                    if !required.contains(&m.location.drive) {
                        let d = m.location.drive;
                        let text = format!(
                            "{branch} {chunk}: {d} is in-sync in Raft, but the session requires only {required:?}"
                        );
                        return self.fail("INVARIANT", text);
                    }
                    // The drives' side of ONE: every in-sync replica has stored the serving epoch.
                    if let Some(known) = self.stored_epoch(m.location, branch) {
                        self.counts.checked(Property::One, 1);
                        if known < epoch
                            && !(self.has_lost_flushed(m.location.drive) && self.in_doubt(m.location, branch))
                        {
                            let d = m.location.drive;
                            let text = format!(
                                "{branch} on {d}: epoch {known} is stored while epoch {epoch} serves"
                            );
                            return self.fail("ONE", text);
                        }
                    }
                }
            }
        }
        self.metad.check();
    }
}
