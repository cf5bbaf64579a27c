//! Gives the first volume a long rewind history before the faults begin.
//!
//! The guest writes one block, the wall clock skips to the next minute, and the leader records a point. All of that is
//! the production code, but a minute takes only some milliseconds.

use crate::counts::Operator;
use crate::workload::driver::RequestKind;
use crate::workload::guest::ClientState;
use crate::world::{Scheduled, World};
use proto::limits::BLOCKS_PER_EXTENT;
use proto::{BranchId, Generation, Span, Time};

/// The guest writes only to the first two extents of its region, so that their chains of layers become long.
const HOT_BLOCKS: u64 = 2 * BLOCKS_PER_EXTENT as u64;
/// The checks keep an image of one point in this many. An image costs far more than the point itself.
const CHECKED_EVERY: u32 = 64;
const POLL_INTERVAL: Span = Span::millis(2);
/// A minute that has no point after this time is given up.
const SEAL_PATIENCE: Span = Span::millis(200);

/// The progress of the ageing.
#[derive(Debug, Default)]
pub struct Ageing {
    stage: Stage,
    /// The virtual time that it has taken.
    pub duration: Span,
    /// The number of its writes, which do not count towards the scenario's requests.
    pub writes: u64,
    /// The milliseconds by which it has advanced the wall clock.
    pub skipped_ms: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Stage {
    #[default]
    NotBegun,
    ReadyToWrite,
    Writing,
    Sealing {
        generation: Generation,
        until: Time,
    },
    Done,
}

impl World {
    /// Begins the ageing unless it has begun. Returns whether the first volume is as old as the scenario requires.
    pub fn age(&mut self) -> bool {
        if self.scenario.points == 0 {
            return true;
        }
        if self.ageing.stage == Stage::NotBegun {
            self.ageing.stage = Stage::ReadyToWrite;
            self.switch_history_of(self.volumes[0].name.clone(), true);
            self.guest_attach(0, self.first_host(0), false);
            self.schedule(POLL_INTERVAL, Scheduled::Ageing);
        }
        self.ageing.stage == Stage::Done
    }

    pub fn ageing_step(&mut self) {
        self.ageing.stage = self.next_stage();
        if self.ageing.stage == Stage::Done {
            return self.counts.operator(Operator::Aged);
        }
        self.ageing.duration.0 += POLL_INTERVAL.0;
        self.schedule(POLL_INTERVAL, Scheduled::Ageing);
    }

    fn next_stage(&mut self) -> Stage {
        let stage = self.ageing.stage;
        let mut clients = self.volumes[0].clients.iter();
        let idle =
            clients.position(|client| client.state == ClientState::Open && client.pending_count() == 0);
        let Some((client, branch)) = idle.zip(self.branch_of(0)) else { return stage };
        let row = &self.metad.state.branches()[&branch];
        let head = row.generation;
        match stage {
            _ if row.sealing.is_some() => stage,
            _ if head.0 > self.scenario.points => Stage::Done,
            Stage::Sealing { generation, until } if head == generation && self.now < until => stage,
            Stage::Writing => {
                self.skip_to_next_minute();
                Stage::Sealing { generation: head, until: self.now + SEAL_PATIENCE }
            }
            _ => {
                let first = self.rng.below(HOT_BLOCKS);
                self.ageing.writes += 1;
                self.issue_request(0, client, RequestKind::Write { first, count: 1 });
                Stage::Writing
            }
        }
    }

    /// Returns whether the checks know the view. That holds for all views but most of the points of the ageing.
    pub fn is_checked_view(&self, (branch, generation): (BranchId, Generation)) -> bool {
        generation.0 > self.scenario.points
            || generation.0.is_multiple_of(CHECKED_EVERY)
            || self.volumes[0].branch != Some(branch)
    }
}
