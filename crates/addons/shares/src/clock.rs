//! Notices jumps of the wall clock.
//!
//! nfs-ganesha times its clients' leases by the date. After a jump forward, it would take the locks of clients that are
//! alive. After a jump back, it would stay in its grace period, or keep the locks of dead clients.

use crate::lease;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The smallest change that counts as a jump. A third of the clients' lease is the least that does harm.
const JUMP: Duration = Duration::from_secs(3);

/// The distance between the wall clock and the boot time, as it was last seen. The default has never jumped.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct WallClock(Option<i128>);

impl WallClock {
    pub fn read() -> WallClock {
        WallClock(Some(i128::from(os::wall_ms()) - lease::now().as_millis().cast_signed()))
    }

    pub fn has_jumped(self) -> bool {
        self.differs_from(WallClock::read())
    }

    /// Accepts the drift since the last call. Returns false, and keeps the old value, if the clock has jumped instead.
    pub fn follow(&mut self) -> bool {
        let now = WallClock::read();
        let is_steady = !self.differs_from(now);
        if is_steady {
            *self = now;
        }
        is_steady
    }

    fn differs_from(self, other: WallClock) -> bool {
        self.0.zip(other.0).is_some_and(|(then, now)| then.abs_diff(now) >= JUMP.as_millis())
    }
}
