//! Follows volumes through cloning, rollback, the trash and deletion.
//!
//! This module maps each guest's volume to its branch and tells the checker the initial contents of new
//! volumes. A rollback ends one `Volume` and starts another with the same name and a fresh history. All
//! changes are derived from committed metadata instead of from requests, because a request may be lost or
//! applied late.

use crate::counts::Operator;
use crate::faults::FaultStep;
use crate::scenario::{self, RequestMix};
use crate::workload::guest::{ClientState, Volume};
use crate::workload::layout::{Layout, locate_block};
use crate::world::{Scheduled, World};
use history_checker::{Entry, VolumeNumber};
use node::Event;
use proto::limits::BLOCK;
use proto::{BranchId, Epoch, Level, Span};

/// The maximum number of blocks by which a guest's region grows when a clone is larger than its source.
const REGION_GROWTH_MAX: u64 = 32;

impl World {
    /// Returns a volume's branch, unless the volume was deleted or rolled back.
    pub fn branch_of(&self, v: usize) -> Option<BranchId> {
        self.volumes.get(v).filter(|v| v.ended_at.is_none())?.branch
    }
    /// Returns the index of the volume that uses or used a branch.
    pub fn volume_of_branch(&self, branch: BranchId) -> Option<usize> {
        self.volumes.iter().position(|v| v.branch == Some(branch))
    }
    /// Returns the indexes of the volumes that are neither deleted nor in the trash.
    pub fn live_volumes(&self) -> Vec<usize> {
        (0..self.volumes.len()).filter(|v| self.volumes[*v].is_live()).collect()
    }
    /// Picks a random live volume.
    pub fn random_volume(&mut self) -> usize {
        let live = self.live_volumes();
        live[self.rng.index(live.len())]
    }
    /// Returns the branch, current epoch and `min_in_sync` of a volume that has a session.
    pub fn session_of(&self, v: usize) -> Option<(BranchId, Epoch, u8)> {
        let branch = self.branch_of(v)?;
        let (epoch, min) = self.metad.session_of(branch)?;
        Some((branch, epoch, min))
    }
    /// Returns whether absent blocks of the branch come from a parent instead of reading as zero.
    pub fn has_parent(&self, branch: BranchId) -> bool {
        self.volumes.iter().any(|v| v.branch == Some(branch) && v.parent.is_some())
    }

    /// Updates the list of volumes after Raft has committed a change to the volume or trash tables.
    pub fn volumes_changed(&mut self) {
        let existing = self.metad.volumes();
        let trash = self.metad.trash();
        for v in 0..self.volumes.len() {
            if self.volumes[v].ended_at.is_some() {
                continue;
            }
            let now = existing.iter().find(|(name, _)| *name == self.volumes[v].name).map(|(_, b)| *b);
            match self.volumes[v].branch {
                None => self.volumes[v].branch = now,
                Some(branch) if trash.contains(&branch) => self.volume_trashed(v),
                Some(branch) if now == Some(branch) => self.volume_restored(v),
                Some(branch) => self.volume_ends(v, branch, now.is_some()),
            }
        }
        for (name, branch) in existing {
            if self.volume_of_branch(branch).is_none() {
                self.volume_begins(name, branch);
            }
        }
    }

    /// Handles a deletion or rollback, which ends the volume's clients.
    fn volume_ends(&mut self, v: usize, branch: BranchId, rolled_back: bool) {
        self.counts.operator(if rolled_back { Operator::Rollback } else { Operator::VolumeDelete });
        let name = self.volumes[v].name.clone();
        self.trace.note(self.now, || format!("{name} ({branch}) was deleted or rolled back"));
        let epoch = self.metad.state.branches().get(&branch).map(|b| b.epoch);
        self.volumes[v].ended_at = Some(epoch.unwrap_or_default());
        self.close_clients(v, rolled_back);
    }

    fn volume_trashed(&mut self, v: usize) {
        if !std::mem::replace(&mut self.volumes[v].trashed, true) {
            self.counts.operator(Operator::Trash);
            self.close_clients(v, false);
        }
    }

    /// Restarts the guest of a volume that was restored from the trash.
    fn volume_restored(&mut self, v: usize) {
        if std::mem::take(&mut self.volumes[v].trashed) {
            self.counts.operator(Operator::Restore);
            self.schedule(Span(1), Scheduled::Attach { volume: v, host: None, force: false });
            self.schedule(Span::millis(1), Scheduled::Guest { volume: v });
        }
    }

    fn close_clients(&mut self, v: usize, rolled_back: bool) {
        for i in 0..self.volumes[v].clients.len() {
            let c = &self.volumes[v].clients[i];
            // An export that is still opening will open the new volume of the same name.
            if !c.alive() || (c.state == ClientState::Opening && rolled_back) {
                continue;
            }
            let host = c.host;
            let run_id = c.run_id;
            let export = c.export;
            self.end_client(v, i);
            let after = Span::micros(self.rng.within(1, 2_000_000));
            self.schedule_event(after, host, run_id, Event::CloseExport { export });
        }
    }

    fn volume_begins(&mut self, name: String, branch: BranchId) {
        let row = &self.metad.state.branches()[&branch];
        let parent = row.parent.expect("only the initial volumes have no parent");
        let size = row.geometry.size;
        let source = self.volume_of_branch(parent.branch).expect("a parent is known before its clone");
        let before = (0..self.volumes.len()).rev().find(|v| self.volumes[*v].name == name);
        let larger = size > parent.size;
        let layout = larger_layout(self.volumes[source].layout, parent, size);
        let number =
            VolumeNumber(u32::try_from(self.volumes.len() + 1).expect("the volume count fits in u32"));
        let mix = if before.is_some() || self.rng.permille(500) {
            self.volumes[before.unwrap_or(source)].mix.clone()
        } else {
            let RequestMix { no_hole, map, .. } = self.volumes[source].mix;
            RequestMix { no_hole, map, ..scenario::draw_mix(&mut self.rng) }
        };
        self.trace.note(self.now, || format!("{name} ({branch}) was created from {parent:?}, {size} bytes"));
        let mut volume = Volume::new(name, number, layout, mix, self.scenario.small_drives);
        volume.branch = Some(branch);
        volume.parent = Some(parent);
        let v = self.volumes.len();
        self.volumes.push(volume);
        self.inherit_marks(v, source);
        match before {
            // After a rollback, exports that are still opening move to the new volume.
            Some(before) => {
                let opening = self.volumes[before].take_opening();
                self.volumes[v].clients = opening;
            }
            None => self.counts.operator(if larger { Operator::LargerClone } else { Operator::Clone }),
        }
        if self.volumes[source].parent.is_some() {
            self.counts.operator(Operator::Deep);
        }
        // A rescue can replace a volume before the operator has grown it.
        if size < (layout.first + layout.blocks) * BLOCK as u64 {
            self.schedule_step(Span(1), FaultStep::Grow { volume: v });
        }
        self.record_initial_contents(v, parent);
        self.schedule(Span(1), Scheduled::Attach { volume: v, host: None, force: false });
        self.schedule(Span::millis(1), Scheduled::Guest { volume: v });
    }

    /// Tells the checker that a volume starts with the contents of its parent view, as far as they are known.
    fn record_initial_contents(&mut self, v: usize, parent: Level) {
        let number = self.volumes[v].number;
        let Some(source) = self.volume_of_branch(parent.branch) else { return };
        let layout = self.volumes[source].layout;
        let image = self.properties.cuts.images.get(&(parent.branch, parent.generation));
        let mut values = vec![];
        for b in layout.each() {
            let seen = image.and_then(|i| i.seen.get(&locate_block(b)));
            let of = |(i, r): (usize, u64)| (r, seen.and_then(|s| s.values.get(i).copied()));
            values.extend(layout.of_block(b).registers().enumerate().map(of));
        }
        self.record(Entry::InitialValues { volume: number, values });
    }

    /// Updates the initial contents of a view's clones after more of the view has become known.
    pub fn update_clones_of(&mut self, key: (BranchId, proto::Generation)) {
        for v in 0..self.volumes.len() {
            if let Some(parent) = self.volumes[v].parent
                && (parent.branch, parent.generation) == key
            {
                self.record_initial_contents(v, parent);
            }
        }
    }

    /// Moves a newly opened client to the volume that it actually opened, and returns that volume's index. A
    /// rollback may have given the name to another branch while the export was opening.
    pub fn resolve_client_volume(
        &mut self,
        v: usize,
        host: usize,
        run_id: u64,
        export: proto::ExportId,
    ) -> usize {
        let branch = self.hosts[host].shards().iter().find_map(|n| n.branch_of_export(export));
        let Some(to) = branch.and_then(|b| self.volume_of_branch(b)).filter(|to| *to != v) else { return v };
        if self.volumes[v].client(host, run_id, export).is_some() {
            let client = self.volumes[v].take_client(host, run_id, export);
            self.volumes[to].clients.extend(client);
        }
        to
    }
}

/// Returns the region of a clone: that of its source, extended if the clone is larger.
fn larger_layout(source: Layout, parent: Level, size: u64) -> Layout {
    let more = size.saturating_sub(parent.size) / BLOCK as u64;
    Layout { blocks: source.blocks + more.min(REGION_GROWTH_MAX), ..source }
}
