//! The rewind history, which has the state of a volume for every minute of a window.
//!
//! `recorder.rs` decides when points are recorded and dropped, and `commands.rs` is the replicated side.
//! `features/protection/restore/` carries out a rewind.

pub mod commands;
mod idle;
mod lookup;
mod recorder;
mod status;
#[cfg(test)]
mod tests;

#[cfg(test)]
pub(crate) use commands::are_one_instant;
pub(crate) use commands::drop_points;
pub use commands::{droppable_history, history, last_minute, rewind_window_ms};
pub(crate) use lookup::{find_source, histories_on};
pub(crate) use status::{history_view, interruption_of};

use crate::core::calls::ids::ProposalKey;
use crate::core::commands::answer::Response;
use crate::core::hooks::{Fact, Hooks};
use crate::core::leader::Notice;
use crate::registry::{self, Context, Feature, Phase, Registry};
use crate::state::MetaState;
use crate::stored::{HistoryDrop, HistoryExtend, HistoryRecord, RecordHistory, Rewind};
use proto::{BranchId, Generation, Time};
use recorder::Recorder;
use schema::v1::HealthCheck;

type View = (BranchId, Generation);

/// This feature's part of the leader.
#[derive(Debug, Default)]
pub(crate) struct Leader {
    recorder: Recorder,
}

impl Feature for Leader {
    fn register(registry: &mut Registry<Self>) {
        registry.command::<HistoryRecord>();
        registry.command::<HistoryExtend>();
        registry.command::<HistoryDrop>();
        registry.command::<Rewind>();
        registry.action::<RecordHistory>();
        registry.hooks(&Reactions);
    }

    fn maintain(&mut self, cx: &mut Context, phase: Phase) {
        if phase == Phase::Timers {
            self.recorder.maintain(cx);
        }
    }

    fn next_wake(&self) -> Time {
        self.recorder.next_wake()
    }

    fn notice(&mut self, cx: &mut Context, notice: &Notice) {
        match *notice {
            Notice::BecameLeader => {
                self.recorder = Recorder::default();
                cx.core.proposed_with.clear();
            }
            Notice::Applied {
                key: ProposalKey::HistoryRecord(first),
                response: Response::Internal(true),
            } => {
                self.recorder.begun(first);
            }
            Notice::IdleReport { minute_ms, point, unchanged_in } => {
                self.recorder.answered(cx.core.now, minute_ms, point, unchanged_in);
            }
            _ => {}
        }
    }

    fn health(&self, view: &registry::View, checks: &mut Vec<HealthCheck>) {
        status::history_checks(view, checks);
    }
}

struct Reactions;

impl Hooks for Reactions {
    fn on(&self, state: &mut MetaState, fact: Fact) {
        match fact {
            Fact::ClusterCreated { at } => recorder::add_schedule(state, at),
            Fact::Sealed(view) => commands::on_point_sealed(state, view),
            _ => {}
        }
    }
}
