//! Remembers what the replicas held after a crash, for the examination of those that are left behind
//! (`docs/internals/consistency.md#examining-the-absent-replica`).
//!
//! A replica is *uncompared* from an unclean mount until it has been compared with its peers, because its drive may
//! have lost flushed writes. If a chunk is left with only such replicas in-sync, a stale one may have the last copy of
//! a flushed write. The session then sends metad a [`Baseline`] with its proposal. metad lists the stale replicas as
//! *unexamined* until each has been checked against that baseline, and the session does not refill them meanwhile.
//!
//! The baselines come from the fence reports, and so describe the replicas before this session has written anything.

use crate::context::Context;
use crate::index::{DriveIx, SlotSet, Table};
use crate::rules::survivors::{self as rules, Survivor};
use proto::holdings::{Baseline, Holdings};
use proto::message::FenceReport;
use proto::{ChunkIndex, Generation, Version, Watermarks};
use std::collections::{BTreeMap, BTreeSet};

/// The summary of one uncompared drive's fence report.
#[derive(Clone, Debug, Default)]
struct Summary {
    /// `None` until the report is complete.
    watermarks: Option<Watermarks>,
    /// The writes above the durable watermark, for the chunks that have any.
    recent: BTreeMap<ChunkIndex, Holdings>,
    /// The chunks whose replicas are [unpromoted](FenceReport::unpromoted).
    unpromoted: BTreeSet<ChunkIndex>,
}

/// The summaries of the current fence reports. Unlike the reports, they are kept while the session serves.
#[derive(Clone, Debug, Default)]
pub(crate) struct Baselines {
    drives: Table<DriveIx, Summary>,
    /// The highest durable watermark in any report.
    durable: Version,
    /// The chunks for which metad has stored a baseline of this session.
    recorded: BTreeSet<ChunkIndex>,
    /// The chunks in which a resync has changed a replica since its report.
    resynced: BTreeSet<ChunkIndex>,
}

impl Baselines {
    /// Forgets the parts that the drive has sent, because it will send its report again.
    pub fn forget_report(&mut self, drive: DriveIx) {
        self.drives[drive] = Summary::default();
    }

    /// Adds one message of a drive's report.
    pub fn add_report(&mut self, drive: DriveIx, report: &FenceReport) {
        self.durable = self.durable.max(report.watermarks.durable);
        if !report.uncompared {
            return;
        }

        let summary = &mut self.drives[drive];
        for run in &report.runs {
            let extents = run.first..run.first.saturating_add(run.count);
            summary.recent.entry(run.chunk).or_default().add(extents, run.version);
        }
        summary.unpromoted.extend(&report.unpromoted);
        if !report.more {
            summary.watermarks = Some(report.watermarks);
        }
    }

    /// Whether the drive has no record that its replica of the chunk became in-sync.
    pub fn is_unpromoted(&self, drive: DriveIx, chunk: ChunkIndex) -> bool {
        self.drives[drive].unpromoted.contains(&chunk)
    }

    /// Notes that metad has committed a change of the chunk, and with it the baseline if there was one.
    pub fn mark_recorded(&mut self, chunk: ChunkIndex) {
        if self.drives.values().any(|summary| summary.watermarks.is_some()) {
            self.recorded.insert(chunk);
        }
    }

    /// Notes that a resync has filled a replica of the chunk. Its report would understate what it has now.
    pub fn mark_resynced(&mut self, chunk: ChunkIndex) {
        if self.drives.values().any(|summary| summary.watermarks.is_some()) {
            self.resynced.insert(chunk);
        }
    }

    /// Whether the chunk's stale replicas must not be refilled before metad has a baseline. Its only in-sync replica
    /// then has no peer that could show it to have lost flushed writes.
    pub fn is_due(&self, cx: &Context, chunk: ChunkIndex) -> bool {
        let members = &cx.members[chunk];
        members.in_sync.len() == 1
            && !self.recorded.contains(&chunk)
            && self.of(cx, chunk, members.in_sync).is_some()
    }

    /// Returns the baseline of the `survivors` of a chunk. There is none if one of them is known to have all flushed
    /// writes, or if the cluster's feature level has no examinations.
    pub fn of(&self, cx: &Context, chunk: ChunkIndex, survivors: SlotSet) -> Option<Baseline> {
        let members = &cx.members[chunk];
        let standings = members.replicas(survivors).map(|replica| cx.peers.standing(replica));
        if !cx.unexamined.is_supported() || !rules::need_baseline(standings) || self.resynced.contains(&chunk)
        {
            return None;
        }

        let reported = Vec::from_iter(members.replicas(survivors).filter_map(|replica| {
            let summary = &self.drives[replica.drive];
            Some(Survivor {
                drive: replica.location.drive,
                is_unpromoted: summary.unpromoted.contains(&chunk),
                watermarks: summary.watermarks?,
                recent: summary.recent.get(&chunk),
            })
        }));
        rules::baseline(cx.epoch, self.durable, last_read_generation(cx), &reported)
    }
}

/// The newest generation that the volume or one of its snapshots reads.
fn last_read_generation(cx: &Context) -> Generation {
    let views = &cx.attached.views;
    if views.has_volume { views.head } else { views.retained.last().unwrap_or_default() }
}
