//! The configurations of the guests of Proxmox VE, which their hosts report.
//!
//! A report that differs from the previous one becomes a numbered *record*, and begins a *period* at the head of each
//! of its disks. A snapshot or a rewind point has the record of the period in which it lies, so no seal and no clock is
//! involved. See `docs/design/proxmox.md#guests-configurations`.
//!
//! # Invariants
//!
//! - The record of every period exists, and never changes.
//! - A period begins only at the head of its volume, so the record of an existing view never changes either.
//! - A record may contain secrets. Only the calls of the backup daemons return one.

mod calls;
mod commands;
#[cfg(test)]
mod tests;

use crate::core::calls::finish;
use crate::core::calls::ids::ProposalKey;
use crate::core::hooks::{Fact, Hooks};
use crate::registry::{Context, Feature, Phase, Registry};
use crate::state::MetaState;
use crate::stored::{GuestRecordsDrop, GuestReport, RecordPeriod};
use proto::{BranchId, Generation, Span, Time, VolumeId};
use schema::rows::GuestRecord;
use schema::rpc;
use schema::table::Table;
use std::collections::BTreeSet;

/// How often the leader looks for records that are no longer needed.
const SWEEP_INTERVAL: Span = Span::secs(60);
/// Sorts after every view.
const END: (BranchId, Generation) = (BranchId(u64::MAX), Generation(u32::MAX));

type PeriodKey = (VolumeId, BranchId, Generation);

schema::tables! {
    /// This feature's part of the replicated state.
    pub(crate) struct Tables in "guests" {
        records: Table<u64, GuestRecord>,
        periods: Table<PeriodKey, RecordPeriod>,
    } and {
        /// The owner, the guest's ID and the number of each record.
        by_guest: BTreeSet<(String, u32, u64)>,
    }
}

impl Tables {
    /// A rollback gives a volume a branch with a higher ID, so the order of its views is that of their keys.
    fn period_at(&self, volume: VolumeId, view: (BranchId, Generation)) -> Option<&RecordPeriod> {
        let range = (volume, BranchId(0), Generation(0))..=(volume, view.0, view.1);
        self.periods.range(range).next_back().map(|(_, period)| period)
    }

    fn numbered(&self, number: u64) -> Option<(u64, &GuestRecord)> {
        Some((number, self.records.get(&number)?))
    }

    fn newest_of(&self, owner: &str, vmid: u32) -> Option<(u64, &GuestRecord)> {
        let range = (owner.to_owned(), vmid, 0)..=(owner.to_owned(), vmid, u64::MAX);
        self.numbered(self.by_guest.range(range).next_back()?.2)
    }
}

/// Returns the record of the guest that had the volume as a disk when `view` was taken, and its number.
pub fn record_at(
    state: &MetaState,
    volume: VolumeId,
    view: (BranchId, Generation),
) -> Option<(u64, &GuestRecord)> {
    let tables = &state.features.guests;
    tables.numbered(tables.period_at(volume, view).filter(|period| !period.is_detached)?.record)
}

/// Returns the newest record that lists the volume, and its number. The volume may be detached or in the trash.
pub fn latest_record(state: &MetaState, volume: VolumeId) -> Option<(u64, &GuestRecord)> {
    let tables = &state.features.guests;
    tables.numbered(tables.period_at(volume, END)?.record)
}

/// This feature's part of the leader.
#[derive(Debug, Default)]
pub(crate) struct Leader {
    /// A sweep is not urgent, so it waits for the first event after this time.
    next_sweep: Time,
}

impl Feature for Leader {
    fn register(registry: &mut Registry<Self>) {
        registry.change(rpc::ReportGuest, calls::report, finish::done);
        registry.read(rpc::ReadGuestRecord, calls::read);
        registry.command::<GuestReport>();
        registry.command::<GuestRecordsDrop>();
        registry.hooks(&Reactions);
    }

    fn maintain(&mut self, cx: &mut Context, phase: Phase) {
        if phase != Phase::Timers || cx.core.now < self.next_sweep {
            return;
        }
        self.next_sweep = cx.core.now + SWEEP_INTERVAL;
        if let Some(unneeded) = commands::unneeded(cx.state) {
            cx.core.propose_internal(ProposalKey::GuestRecords, unneeded.into());
        }
    }
}

struct Reactions;

impl Hooks for Reactions {
    fn verify(&self, state: &MetaState) -> Result<(), &'static str> {
        let tables = &state.features.guests;
        let all_exist = tables.periods.values().all(|period| tables.records.contains_key(&period.record));
        if all_exist { Ok(()) } else { Err("a volume refers to an unknown record of a guest") }
    }

    fn on(&self, state: &mut MetaState, fact: Fact) {
        if let Fact::Loaded = fact {
            let tables = &mut state.features.guests;
            tables.by_guest = tables
                .records
                .iter()
                .map(|(number, record)| (record.owner.clone(), record.vmid, *number))
                .collect();
        }
    }
}
