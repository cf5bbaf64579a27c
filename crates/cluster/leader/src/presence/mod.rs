//! Decides whether a host of a container orchestrator is dead, and may lose its volumes without an administrator.
//!
//! Like heartbeats, the hosts' reports are kept only in the leader's memory. A new or stalled leader therefore listens
//! for a whole period before it fences a host. See `docs/decisions/0086-failover.md`.

mod driver;

use proto::{Span, Time};
use std::collections::BTreeMap;

/// How long a host must be silent. That is six reports, and enough time to find a new leader.
const SILENCE: Span = Span::secs(30);

/// When each host was last seen, and by which caller. Two orchestrators may give their hosts the same names.
#[derive(Debug, Default)]
pub(crate) struct Presence {
    seen: BTreeMap<(String, String), Time>,
    next_sweep: Time,
}

impl Presence {
    fn record(&mut self, now: Time, host: String, caller: String) {
        if now >= self.next_sweep {
            self.seen.retain(|_, at| now.since(*at) < SILENCE);
            self.next_sweep = now + SILENCE;
        }
        self.seen.insert((host, caller), now);
    }

    /// Returns whether a caller that `counts` has seen the host within [`SILENCE`].
    fn is_recent(&self, now: Time, host: &str, counts: impl Fn(&str) -> bool) -> bool {
        self.seen
            .iter()
            .any(|((known, caller), at)| known == host && now.since(*at) < SILENCE && counts(caller))
    }
}
