//! LOAD: a saturated network alone neither costs a replica nor closes a link.
//!
//! A scenario with a slow network begins with a *surge*: before the first fault is injected, the guests write faster
//! than the network can carry. All drives are mounted, and nothing is wrong with any of them or with any node.

use crate::cluster::net::HostIndex;
use crate::counts::Property;
use crate::world::World;
use node::Effect;
use node::event::Notice;
use proto::control::ChangeCause::{Disconnected, Timeout, TooSlow};
use replication::Notice::Dropping;

impl World {
    pub fn in_surge(&self) -> bool {
        self.now < self.surge_until
    }

    /// Checks an effect of the node on `host`.
    pub fn check_load(&mut self, host: HostIndex, effect: &Effect) {
        if !self.in_surge() {
            return;
        }
        self.counts.checked(Property::Load, 1);
        if let Effect::Notice(
            notice @ (Notice::LinkDown { .. }
            | Notice::Volume {
                notice: Dropping { cause: Disconnected | Timeout | TooSlow, .. }, ..
            }),
        ) = effect
        {
            self.fail("LOAD", format!("n{}: {notice:?}, although there has been no fault", host + 1));
        }
    }
}
