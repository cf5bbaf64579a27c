//! FULL: a lack of space has only the consequences that the documentation names.
//!
//! An overwrite of existing data gets ENOSPC only if its volume has been compressed.
//!
//! Faults can leave a write without its credit, and then anything may need the reserve. Scenarios with
//! [`strict_fill`](crate::scenario::Scenario::strict_fill) exclude that, and have three further rules. No write takes space
//! that was not promised to it, no resync runs out of space, and guests leave half of the headroom free.

use crate::cluster::net::{HostIndex, index_of};
use crate::counts::Property;
use crate::workload::layout::blocks_of;
use crate::world::{Phase, World};
use proto::limits::EXTENT;
use proto::message::View;
use proto::{ChunkIndex, Configuration, Epoch, Generation, Ticket};
use replication::{GuestError, GuestOp};
use std::collections::BTreeMap;

/// The writes in flight that have needed no new space since they were issued, by volume and ticket.
pub type Overwrites = BTreeMap<(usize, Ticket), Basis>;

/// The state on which the space that a write needs depends.
#[derive(PartialEq, Eq, Debug)]
pub struct Basis {
    epoch: Epoch,
    generation: Generation,
    configurations: BTreeMap<ChunkIndex, Configuration>,
    /// The latest start of a process, and the latest mount, of each member.
    mounts: Vec<(u64, u32)>,
}

fn frees_space(op: &GuestOp) -> bool {
    matches!(op, GuestOp::Discard { .. } | GuestOp::WriteZeroes { .. })
}

fn overlap(first: &GuestOp, second: &GuestOp) -> bool {
    blocks_of(first).any(|block| blocks_of(second).any(|other| other == block))
}

impl World {
    /// Returns the basis of a write if every member has all its blocks as data of the head generation.
    fn overwrite_basis(&self, volume: usize, op: &GuestOp) -> Option<Basis> {
        let branch = self.branch_of(volume)?;
        let row = self.metad.state.branches().get(&branch).filter(|row| row.sealing.is_none())?;
        let mut configurations = BTreeMap::new();
        for (chunk, block) in blocks_of(op) {
            let config = configurations.entry(chunk).or_insert(self.metad.configuration(branch, chunk)?);
            for member in &config.members {
                let store = self.store(index_of(member.location.node), member.location.drive)?;
                store.location(branch, chunk, block, View::Head).filter(|_| member.in_sync())?;
                store
                    .generation(branch, chunk, block, View::Head)
                    .filter(|found| *found == row.generation)?;
            }
        }
        let mounts = configurations.values().flat_map(|config| &config.members).map(|member| {
            let host = &self.hosts[index_of(member.location.node)];
            (host.run_id, host.disks[self.disk_of(member.location.drive)].handle)
        });
        Some(Basis { epoch: row.epoch, generation: row.generation, mounts: mounts.collect(), configurations })
    }

    /// Notes whether a new request overwrites existing data, or discards the data that another one overwrites.
    pub fn note_overwrite(&mut self, volume: usize, ticket: Ticket, op: &GuestOp) {
        if !self.volumes[volume].small_drives {
            return;
        }
        let of_volume = self.properties.in_flight.range((volume, Ticket(0))..=(volume, Ticket(u64::MAX)));
        let mut overlapping = of_volume.filter(|(_, other)| overlap(op, &other.op));
        if frees_space(op) {
            for (key, _) in overlapping {
                self.properties.overwrites.remove(key);
            }
            return;
        }

        // The requests of a client that has ended stay in the table, and only those of the current one matter.
        let since = self.volumes[volume]
            .clients
            .iter()
            .filter(|client| client.alive())
            .map(|client| client.since)
            .min();
        if matches!(op, GuestOp::Write { .. })
            && !overlapping.any(|(_, other)| frees_space(&other.op) && Some(other.at) >= since)
            && let Some(basis) = self.overwrite_basis(volume, op)
        {
            self.properties.overwrites.insert((volume, ticket), basis);
        }
    }

    /// Checks the result of a request that was issued on `host`.
    pub fn check_overwrite(
        &mut self,
        volume: usize,
        host: HostIndex,
        ticket: Ticket,
        op: &GuestOp,
        error: Option<&GuestError>,
    ) {
        let Some(basis) = self.properties.overwrites.remove(&(volume, ticket)) else { return };
        if self.compressed.contains(&self.volumes[volume].name) {
            return;
        }
        self.counts.checked(Property::Full, 1);
        let is_current = |branch| self.session_epoch(host, branch) == Some(basis.epoch);
        if matches!(error, Some(GuestError::NoSpace))
            && self.branch_of(volume).is_some_and(is_current)
            && self.overwrite_basis(volume, op).as_ref() == Some(&basis)
        {
            let name = &self.volumes[volume].name;
            self.fail("FULL", format!("{name}: {ticket:?} got ENOSPC for uncompressed data; {basis:?}"));
        }
    }

    /// Checks the rules of a scenario with a strict fill level.
    pub fn check_fill(&mut self, host: HostIndex) {
        let Some(percent) = self.scenario.strict_fill.filter(|_| self.phase == Phase::Faults) else { return };
        let problem = self.stores(host).find_map(|(drive, store)| {
            let usage = store.usage();
            let extents = u64::from(usage.extents);
            // A credit is granted while one more extent than this is free.
            let limit = extents - extents * (100 - percent) / 100 / 2;
            let problem = if usage.unpromised_writes > 0 {
                "has admitted a write that needed space without a credit"
            } else if usage.refused_fetches > 0 {
                "had no space for a resync"
            } else if usage.used_bytes > limit * EXTENT as u64 {
                "is too full"
            } else {
                return None;
            };
            Some(format!("{drive} {problem}: {usage:?}"))
        });
        self.counts.checked(Property::Full, 1);
        if let Some(problem) = problem {
            self.fail("FULL", problem);
        }
    }
}
