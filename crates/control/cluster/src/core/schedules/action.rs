//! The trait that a feature implements in order to have work done on a schedule.
//!
//! A schedule has times, called *slots*, and is *attached* to volumes or to the whole cluster. When a slot is due, the
//! leader's scheduler calls `Action::run`, and repeats that until the slot is done or a command has *claimed* it.
//! Runs follow their slot by a fixed delay, the *jitter*, so that not all guests start at once.

use crate::core::commands::op::Op;
use crate::registry::Context;
use proto::{ScheduleId, Span, VolumeId};

/// Takes the place of the volume in the key of a run, if the schedule runs once for the whole cluster.
pub const WHOLE_CLUSTER: VolumeId = VolumeId(0);

/// The work of a schedule, which is the message in its row's `action`.
pub(crate) trait Action: prost::Name + Default + 'static {
    /// The `Leader` of the feature that registers the action.
    type Owner;

    /// Whether runs wait while the leader's clock differs from those of the nodes.
    const NEEDS_TRUSTED_CLOCK: bool = true;

    /// Attempts a slot that is due. It is not called while the command of an earlier attempt is in flight.
    fn run(&self, owner: &mut Self::Owner, cx: &mut Context, slot: &Slot) -> Run;

    /// Called when the command of [`Run::Propose`] has become the leader's latest proposal.
    fn proposed(_cx: &mut Context, _op: &Op) {}
}

/// A scheduled time that is due. Of several missed ones, only the latest is run.
#[derive(Debug)]
pub(crate) struct Slot {
    pub schedule: ScheduleId,
    /// In Unix milliseconds, without the jitter.
    pub slot_ms: u64,
    /// The attached volumes of one guest, or only [`WHOLE_CLUSTER`].
    pub volumes: Vec<VolumeId>,
}

/// The outcome of an attempt. A reason is shown to administrators while the run is late.
#[derive(Debug)]
pub(crate) enum Run {
    /// The scheduler proposes this command, which calls `claim_slot` so that the slot and its effect commit together.
    /// If the slot is due again afterwards, the next attempt follows `retry` after this one.
    Propose { op: Op, retry: Span },
    /// The run cannot begin yet.
    Wait { retry: Span, reason: Option<String> },
    /// The slot needs no command. That is not stored, so the next leader attempts the slot again.
    Done,
}
