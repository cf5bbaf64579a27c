//! Space accounting per view: how many physical extents of a replica each view references, and how many it
//! references exclusively. The numbers are computed from memory on request.

use crate::space::table::{Px, is_bit};
use crate::store::{Disk, Store};
use proto::limits::BLOCKS_PER_EXTENT;
use proto::message::{Scope, Usage, ViewUsage};
use proto::{BranchId, ChunkIndex, Generation, Generations, Incarnation, Refusal};

/// Accumulates the space usage of one replica for a given set of views. See [`Store::tally`].
#[derive(Clone, Debug)]
pub struct Tally {
    /// The retained generations, in ascending order.
    kept: Vec<Generation>,
    /// True if the head counts as a view.
    named: bool,
    usage: Usage,
    /// A difference array: for each view, the change in the number of referenced extents from the previous
    /// view.
    steps: Vec<i64>,
}

impl Tally {
    /// Starts a count for the `retained` generations, and for the head if `named` is set.
    #[must_use]
    pub fn new(kept: &Generations, named: bool) -> Tally {
        let kept: Vec<Generation> = kept.iter().collect();
        let views = kept.iter().map(|g| ViewUsage { generation: *g, ..ViewUsage::default() }).collect();
        Tally { named, usage: Usage { views, ..Usage::default() }, steps: vec![0; kept.len() + 1], kept }
    }
    /// Counts a physical extent of `generation` that is entirely hidden from generation `hidden` on. `None`
    /// means that the head still references it.
    fn put(&mut self, generation: Generation, hidden: Option<Generation>) {
        let first = self.kept.partition_point(|v| *v < generation);
        let end = hidden.map_or(self.kept.len(), |h| self.kept.partition_point(|v| *v < h)).max(first);
        let head = self.named && hidden.is_none();
        self.usage.total += 1;
        self.steps[first] += 1;
        self.steps[end] -= 1;
        self.usage.head.seen += u64::from(head);
        match (end - first, head) {
            (0, false) => self.usage.unseen += 1,
            (0, true) => self.usage.head.exclusive += 1,
            (1, false) => self.usage.views[first].exclusive += 1,
            _ => {}
        }
    }
    /// Finishes the count and returns the result.
    #[must_use]
    pub fn usage(mut self) -> Usage {
        let mut seen = 0;
        for (view, step) in self.usage.views.iter_mut().zip(self.steps) {
            seen += step;
            view.seen = u64::try_from(seen).expect("no more end than begin");
        }
        self.usage
    }
}

impl Store {
    /// Adds a replica's extents to `counter`, starting at logical extent `from`.
    ///
    /// `budget` is reduced by the number of table entries examined. If it runs out, the result is the extent
    /// at which to resume. The result is `None` when the replica is finished.
    ///
    /// # Errors
    ///
    /// Fails if the drive is not mounted or does not hold this replica.
    pub fn tally(
        &self,
        (branch, chunk, incarnation): (BranchId, ChunkIndex, Incarnation),
        from: u32,
        budget: &mut usize,
        tally: &mut Tally,
    ) -> Result<Option<u32>, Refusal> {
        let disk = self.disk.as_ref().ok_or(Refusal::NoDrive)?;
        let scope = Scope { branch, chunk, incarnation, ..Scope::default() };
        let replica = self.check_replica(&scope)?;
        Ok(disk.tally(replica, from, budget, tally))
    }
}

impl Disk {
    /// Counts a replica's usage for the views in the drive's own retention list.
    pub(crate) fn usage_of(&self, replica: u32) -> Usage {
        let b = self.records.branch_of(replica);
        let list = b.record.list;
        // A volume without snapshots has no list, and its head is a view.
        let mut tally = Tally::new(&b.kept, list.named || list.index.0 == 0);
        let mut budget = usize::MAX;
        self.tally(replica, 0, &mut budget, &mut tally);
        Usage { index: list.index, ..tally.usage() }
    }
    fn tally(&self, replica: u32, from: u32, budget: &mut usize, tally: &mut Tally) -> Option<u32> {
        let mut chain = Vec::new();
        for (extent, newest) in self.records.replica(replica).index.range(from, u32::MAX) {
            if *budget == 0 {
                return Some(extent);
            }
            self.list_chain(newest, &mut chain);
            *budget = budget.saturating_sub(chain.len());
            self.tally_extent(&chain, tally);
        }
        None
    }
    /// Counts the entries of one chain, which is given oldest first.
    fn tally_extent(&self, chain: &[Px], tally: &mut Tally) {
        // For each block, the oldest generation visited so far that has it. That generation hides the block
        // in older ones.
        let mut covered = [None; BLOCKS_PER_EXTENT as usize];
        for px in chain.iter().rev() {
            let (present, generation) = (self.present(*px), self.table.get(*px).generation);
            // An extent without any block is hidden from its own generation on.
            let mut hidden = Some(generation);
            for (_, by) in covered.iter_mut().enumerate().filter(|(block, _)| present >> block & 1 == 1) {
                hidden = hidden.zip(*by).map(|(a, b): (Generation, Generation)| a.max(b));
                *by = Some(generation);
            }
            // A zero marker hides older blocks but occupies no space.
            if !is_bit(*px) {
                tally.put(generation, hidden);
            }
        }
    }
}
