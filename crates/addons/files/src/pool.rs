//! Limits the number of appliances, and keeps an idle one for the next request on its point.
//!
//! An appliance is never reused for another point. A guest that has compromised it could otherwise read other guests'
//! files, or alter the old version of a file that an administrator wants back.

use crate::Result;
use crate::appliance::Appliance;
use crate::work::Response;
use grpc::v1::PointDisks;
use os::locked;
use std::sync::{Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

/// The most appliances on one host.
const APPLIANCES_MAX: usize = 2;
/// An appliance ends after this time without a request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// How often a request that waits for an appliance checks whether its client is still there.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Default)]
pub struct Pool {
    state: Mutex<State>,
    has_room: Condvar,
}

#[derive(Default)]
struct State {
    /// Each with the end of its last request, oldest first.
    idle: Vec<(Appliance, Instant)>,
    /// The number of [`Lease`]s.
    busy: usize,
}

/// The right to run one appliance. When it is dropped, a sound appliance in it becomes idle.
pub struct Lease<'a> {
    pool: &'a Pool,
    pub appliance: Option<Appliance>,
}

impl Pool {
    /// Waits for the right to run an appliance. The lease has one already if that is idle and has the disks of `point`.
    pub fn lease(&self, point: Option<&PointDisks>, response: &Response) -> Result<Lease<'_>> {
        let mut state = locked(&self.state);
        if state.busy == APPLIANCES_MAX {
            // This can wait for the client, which must not block the other requests.
            drop(state);
            response.status("Waiting, because two other searches or downloads are running")?;
            state = locked(&self.state);
        }
        while state.busy == APPLIANCES_MAX {
            response.check()?;
            (state, _) =
                self.has_room.wait_timeout(state, CHECK_INTERVAL).unwrap_or_else(PoisonError::into_inner);
        }

        state.busy += 1;
        let warm = point.and_then(|point| state.idle.iter().position(|(idle, _)| idle.has_disks_of(point)));
        let appliance = warm.map(|index| state.idle.remove(index).0);
        if state.busy + state.idle.len() > APPLIANCES_MAX {
            state.idle.remove(0);
        }
        Ok(Lease { pool: self, appliance })
    }

    /// Ends the appliances that have been idle for too long.
    pub fn expire(&self) {
        locked(&self.state).idle.retain(|(_, since)| since.elapsed() < IDLE_TIMEOUT);
    }

    /// Ends all idle appliances.
    pub fn clear(&self) {
        locked(&self.state).idle.clear();
    }
}

impl Drop for Lease<'_> {
    fn drop(&mut self) {
        let sound = self.appliance.take().filter(Appliance::is_sound);
        let mut state = locked(&self.pool.state);
        state.busy -= 1;
        state.idle.extend(sound.map(|appliance| (appliance, Instant::now())));
        self.pool.has_room.notify_one();
    }
}
