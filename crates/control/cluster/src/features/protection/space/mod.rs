//! The space that snapshots, rewind histories and the trash take, and which of them gives way on a full drive.
//!
//! `measure/` has the nodes count that space, for clients, for the quotas of projects and for `eviction/`, which erases
//! history and trash so that a guest can keep writing.

mod eviction;
mod measure;
#[cfg(test)]
mod tests;

pub(super) use measure::holdings::{Held, Holdings};

use crate::core::calls::call::{Call, Reply, Result, invalid};
use crate::core::calls::lookup::find_volume;
use crate::core::leader::Notice;
use crate::registry::{Context, Feature, Phase, Registry, View};
use eviction::Shortages;
use eviction::memory::MemoryShortages;
use measure::SpaceMeasurements;
use measure::surplus::Surpluses;
use proto::control::MetaResponse;
use proto::{Time, VolumeId};
use schema::{rpc, v1};

/// This feature's part of the leader.
#[derive(Debug, Default)]
pub(crate) struct Leader {
    shortages: Shortages,
    memory_shortages: MemoryShortages,
    spaces: SpaceMeasurements,
    surpluses: Surpluses,
}

/// Returns what a volume holds, if a client has had it measured recently.
pub(super) fn holdings(view: &View, volume: VolumeId) -> Option<Holdings> {
    view.features.space.spaces.holdings(volume, view.core.now)
}

impl Feature for Leader {
    fn register(registry: &mut Registry<Self>) {
        registry.act(rpc::MeasureVolume, measure_volume);
    }

    fn maintain(&mut self, cx: &mut Context, phase: Phase) {
        match phase {
            Phase::Requests => {}
            Phase::Timers => self.surpluses.maintain(cx, &mut self.spaces),
            Phase::Relief => {
                self.shortages.relieve_critical_drives(cx, &mut self.spaces);
                self.memory_shortages.maintain(cx, &mut self.spaces);
            }
            Phase::Measurements => self.spaces.maintain(cx),
        }
    }

    fn next_wake(&self) -> Time {
        self.spaces.next_wake()
    }

    fn notice(&mut self, cx: &mut Context, notice: &Notice) {
        match notice {
            Notice::BecameLeader => *self = Leader::default(),
            Notice::NeedSpace { token, branch, epoch, drives } => {
                let response = self.shortages.need_space(cx, &mut self.spaces, *branch, *epoch, drives);
                cx.core.respond_to_node(*token, response);
            }
            Notice::Measured { token, from, node, measured } => {
                // A node may report only its own counts.
                if from == node {
                    self.spaces.add_result(*from, measured);
                }
                cx.core.respond_to_node(*token, MetaResponse::Ok);
            }
            _ => {}
        }
    }

    fn health(&self, view: &View, checks: &mut Vec<v1::HealthCheck>) {
        checks.extend(eviction::trash_check(view));
        checks.extend(self.memory_shortages.checks(view));
    }
}

fn measure_volume(
    leader: &mut Leader,
    cx: &mut Context,
    call: &Call,
    request: v1::MeasureVolumeRequest,
) -> Result<Reply<v1::VolumeSpace>> {
    // Without an ID, each poll would start another measurement.
    if call.request.id().is_none() {
        return Err(invalid("a request id is required"));
    }
    let volume = find_volume(cx.state, &request.name)?;
    if call.is_dry_run {
        return Ok(Reply::DryRunPassed);
    }
    let mut space = leader.spaces.poll(cx, volume, call.stable_id);
    call.hide_relatives(&mut space.parent);
    call.hide_relatives(space.snapshots.iter_mut().flat_map(|snapshot| &mut snapshot.clones));
    Ok(Reply::Now(space))
}
