//! LIVE: once faults stop and every member of each set is back, everything becomes in-sync and all I/O completes,
//! without an operator; and drives that were full take everything again.

use crate::counts::Property;
use crate::driver::What;
use crate::guest::ClientState;
use crate::world::{Due, Phase, World};
use proto::limits::BLOCKS_PER_EXTENT;
use proto::{Span, Time};

/// Blocks of one read of the last check.
const STEP: u64 = 32;
/// Drives stall no more for so long before the end: one that stalls often is too slow, and rightly held out for a minute.
const STEADY: Span = Span::secs(90);

impl World {
    /// What is not at rest yet, in words; none: everything is.
    fn unrest(&mut self) -> Option<String> {
        if let Some(why) = self.somebody_is_frozen() {
            return Some(why);
        }
        for v in self.volumes.iter().filter(|v| v.is_there()) {
            let branch = v.branch?;
            match v.present() {
                Some(c) if c.state == ClientState::Open && v.is_short(c) => {
                    let row = &self.metad.state.branches()[&branch];
                    let session = self.session(c.host, branch).map(volume::Session::explain);
                    return Some(format!("{}: it has not grown: {row:?}, {session:?}", v.name));
                }
                Some(c) if c.state == ClientState::Open => {}
                other => {
                    return Some(format!(
                        "{}: the guest is not attached ({:?})",
                        v.name,
                        other.map(|c| c.state)
                    ));
                }
            }
            if let Some(c) = v.clients.iter().find(|c| c.alive() && c.unanswered() > 0) {
                let (n, host) = (c.unanswered(), c.host + 1);
                let status = self.session(c.host, branch).map(volume::Session::status);
                return Some(format!("{}: {n} requests on n{host} are not answered: {status:?}", v.name));
            }
        }
        // In the other seeds the snapshots are looked at in the end.
        if self.swarm.tight && self.swarm.seed.is_multiple_of(2) && !self.has_room() {
            return Some("the operator has not made room yet".into());
        }
        if let Some(why) = self.reader_waits() {
            return Some(why);
        }
        if let Some(why) = self.views_unrest().or_else(|| self.rot_unrest()) {
            return Some(why);
        }
        if !self.asked_all() {
            return Some("not everything has been asked yet".into());
        }
        let away = self.hosts.iter().position(|h| !h.runs());
        away.map(|h| format!("n{} does not run", h + 1))
    }

    pub fn check_rest(&mut self, until: Time) {
        if self.now + STEADY > until {
            self.hosts.iter_mut().flat_map(|h| &mut h.disks).for_each(|d| d.pace.stalls = 0);
        }
        self.counts.checked(Property::Live, 1);
        match self.unrest() {
            None => self.read_everything(),
            Some(why) if self.now > until => self.fail("LIVE", why),
            Some(_) => {}
        }
    }

    fn read_everything(&mut self) {
        self.check_all_views();
        self.check_space();
        self.phase = Phase::Reading { until: self.now + Span::secs(60) };
        for v in 0..self.volumes.len() {
            let open = self.volumes[v].clients.iter().rposition(|c| c.state == ClientState::Open && !c.old);
            let Some(client) = open else { continue };
            let blocks = self.volumes[v].layout.blocks;
            for first in (0..blocks).step_by(usize::try_from(STEP).expect("small")) {
                self.ask(v, client, What::Read { first, count: STEP.min(blocks - first) });
            }
            // The operator has made room: from now on nobody is refused for want of it.
            if self.has_room() && self.volumes[v].tight {
                self.volumes[v].tight = false;
                for block in (0..blocks).step_by(BLOCKS_PER_EXTENT as usize) {
                    self.ask(v, client, What::Write { block });
                }
            }
        }
        self.put(Span(1), Due::Look);
    }

    pub fn check_reading(&mut self, until: Time) {
        self.counts.checked(Property::Live, 1);
        let left: usize =
            self.volumes.iter().flat_map(|v| &v.clients).map(crate::guest::Client::unanswered).sum();
        if left == 0 {
            self.phase = Phase::Done;
        } else if self.now > until {
            self.fail("LIVE", format!("{left} of the last reads are not answered"));
        }
    }
}
