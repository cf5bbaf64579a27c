//! LIVE: once the faults stop and all members are back, every replica is in-sync and compared, and all I/O
//! completes without an operator.
//! Drives that were full accept writes again once space is freed.

use crate::cluster::metad::assert_loadable;
use crate::counts::{Beyond, Property};
use crate::workload::driver::RequestKind;
use crate::workload::guest::ClientState;
use crate::world::{Phase, Scheduled, World};
use proto::limits::BLOCKS_PER_EXTENT;
use proto::{Span, Time};
use schema::v1::JobKind;

/// Blocks per request in the final read.
const BLOCKS_PER_READ: u64 = 32;
/// Drive stalls stop this long before the deadline. A drive that stalls often is correctly excluded as too
/// slow for a minute, and needs time to return.
const STALL_FREE_PERIOD: Span = Span::secs(90);

impl World {
    /// Describes a condition that has not recovered yet, or returns `None` if the cluster has fully
    /// recovered.
    fn pending_recovery(&mut self) -> Option<String> {
        if self.is_rescuing() {
            return Some("the rescue has not ended".into());
        }
        if let Some(reason) = self.frozen_branch().or_else(|| self.pending_guest()) {
            return Some(reason);
        }
        // The jobs, drains and snapshots that involve a volume without copies never end.
        if !self.abandoned.is_empty() {
            return None;
        }
        self.pending_share().or_else(|| self.pending_background_work())
    }

    fn pending_guest(&self) -> Option<String> {
        for v in self.live_volumes().into_iter().filter(|v| !self.is_abandoned(*v)).map(|v| &self.volumes[v])
        {
            let branch = v.branch?;
            match v.current_client() {
                Some(c) if c.state == ClientState::Open && v.must_grow(c) => {
                    let row = &self.metad.state.branches()[&branch];
                    let session = self.session(c.host, branch).map(replication::Session::debug_summary);
                    return Some(format!("{}: the volume has not grown: {row:?}, {session:?}", v.name));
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
            if let Some(c) = v.clients.iter().find(|c| c.alive() && c.pending_count() > 0) {
                let n = c.pending_count();
                let host = c.host + 1;
                let status = self.session(c.host, branch).map(replication::Session::status);
                return Some(format!("{}: {n} requests on n{host} have not completed: {status:?}", v.name));
            }
        }
        None
    }

    fn pending_background_work(&mut self) -> Option<String> {
        let mut drives = self.hosts.iter().flat_map(|host| &host.disks).map(|disk| disk.id);
        if let Some(drive) = drives.find(|drive| self.has_unreported_proof(*drive)) {
            return Some(format!("{drive} proves a loss, which has not been reported"));
        }
        // Odd seeds do not wait for this, so that remaining snapshots get the final checks.
        if self.scenario.small_drives && self.scenario.seed.is_multiple_of(2) && !self.space_is_freed() {
            return Some("the operator has not freed space yet".into());
        }
        if let Some(reason) = self.unfinished_reader().or_else(|| self.unrecorded_growth()) {
            return Some(reason);
        }
        if let Some(reason) =
            self.pending_view_work().or_else(|| self.pending_repair()).or_else(|| self.pending_move())
        {
            return Some(reason);
        }
        if let Some(reason) = self.pending_follow().or_else(|| self.pending_low_latency()) {
            return Some(reason);
        }
        if let Some(job) = self.metad.state.pending_jobs().find(|job| job.kind() == JobKind::Recover) {
            return Some(format!("job {}, which recovers {}, has not ended", job.id, job.target));
        }
        let mut stores = (0..self.hosts.len()).flat_map(|host| self.stores(host));
        if let Some((drive, store)) = stores.find(|(_, store)| !store.uncompared().is_empty()) {
            return Some(format!("{drive}: {:?} have not been compared", store.uncompared()));
        }
        if !self.all_issued() {
            return Some("the guests have not issued all their requests yet".into());
        }
        let away = self.hosts.iter().position(|h| !h.runs());
        away.map(|h| format!("n{} is not running", h + 1))
    }

    /// Starts the final read if the cluster has recovered, and fails the run if `until` passes first.
    pub fn check_recovery(&mut self, until: Time) {
        if self.now + STALL_FREE_PERIOD > until {
            self.hosts.iter_mut().flat_map(|h| &mut h.disks).for_each(|d| d.latency.stalls = 0);
        }
        self.counts.checked(Property::Live, 1);
        match self.pending_recovery() {
            None => self.read_everything(),
            Some(reason) if self.now > until => self.fail("LIVE", reason),
            Some(_) => {}
        }
    }

    fn read_everything(&mut self) {
        self.check_all_views();
        if self.abandoned.is_empty() {
            self.check_space();
        }
        self.counts.beyond(Beyond::Damaged, self.branches_with_lost_blocks().len() as u64);
        self.phase = Phase::FinalRead { until: self.now + Span::secs(60) };
        for v in 0..self.volumes.len() {
            let open =
                self.volumes[v].clients.iter().rposition(|c| c.state == ClientState::Open && !c.displaced);
            let Some(client) = open.filter(|_| !self.is_abandoned(v)) else { continue };
            let blocks = self.volumes[v].layout.blocks;
            for first in (0..blocks).step_by(usize::try_from(BLOCKS_PER_READ).expect("the value is small")) {
                self.issue_request(
                    v,
                    client,
                    RequestKind::Read { first, count: BLOCKS_PER_READ.min(blocks - first) },
                );
            }
            // Space has been freed, so no write may fail for lack of space from here on.
            if self.space_is_freed() && self.abandoned.is_empty() && self.volumes[v].small_drives {
                self.volumes[v].small_drives = false;
                for block in (0..blocks).step_by(BLOCKS_PER_EXTENT as usize) {
                    self.issue_request(v, client, RequestKind::Write { first: block, count: 1 });
                }
            }
        }
        self.schedule(Span(1), Scheduled::PeriodicCheck);
    }

    /// Ends the run once the final requests have completed, and fails it if `until` passes first.
    pub fn check_final_read(&mut self, until: Time) {
        self.counts.checked(Property::Live, 1);
        let left: usize = (0..self.volumes.len())
            .filter(|v| !self.is_abandoned(*v))
            .flat_map(|v| &self.volumes[v].clients)
            .map(crate::workload::guest::Client::pending_count)
            .sum();
        if left == 0 {
            self.check_all_stores();
            assert_loadable(&self.metad.state);
            self.phase = Phase::Done;
        } else if self.now > until {
            self.fail("LIVE", format!("{left} of the final requests have not completed"));
        }
    }
}
