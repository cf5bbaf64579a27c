//! Chooses drives for replicas, both for new chunks and for rebuilds and moves. This is a pure function of
//! the free space and load of the *candidates*, the drives that the leader offers. A *chunk* is a piece of a
//! volume, and a *zone* is a group of nodes that may fail together.
//!
//! The replicas of a chunk go on distinct nodes, and in distinct zones if there are enough zones. With strict
//! zones, a replica that has no zone of its own is not placed at all.
//!
//! Only a small number of node combinations, the *copysets*, is used. If a large cluster used every
//! combination, any three simultaneous node failures would lose some chunk. The copysets are sliding windows
//! over a few rings of nodes in hash order, so adding or removing a node changes only the copysets near it. A
//! larger cluster has more rings, so that more nodes share the work of a rebuild (`docs/scale.md`). The
//! next chunk goes to the copyset whose fullest drive has the most free space per replica.
//!
//! Adjacent chunks share their drives in runs of a few GiB. When a session writes to fewer drives, more
//! writes share a journal batch, a message and a wake-up (`docs/design/placement.md#adjacent-chunks`).
//! A large volume is still spread over the cluster.

use crate::core::placement::new_chunks::Plan;
use crate::core::placement::planner::slices::{Slice, in_default_chunks};
use proto::{BranchId, DriveId, NodeId};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

/// The bounds on the number of rings. Each ring gives a node `2 * copies - 2` neighbors.
const RINGS_MIN: u32 = 2;
const RINGS_MAX: u32 = 8;
/// The maximum size of a run of adjacent chunks on the same drives.
const RUN_BYTES: u64 = 4 << 30;
/// A run is also limited to `1 / RUN_DIVISOR` of the free space of the fullest drive.
const RUN_DIVISOR: u64 = 4;

/// A drive that accepts new replicas.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Candidate {
    /// The drive's ID.
    pub drive: DriveId,
    /// The node that contains the drive.
    pub node: NodeId,
    /// The node's zone. Empty if none is set.
    pub zone: String,
    /// Free space in bytes.
    pub free: u64,
    /// The number of replicas already on the drive.
    pub load: u64,
    /// Set if the drive is one of several slices.
    pub slice: Option<Slice>,
}

impl Candidate {
    /// Returns the free bytes per replica if one more were added. The drive with the highest score is
    /// preferred.
    pub(crate) fn score(&self) -> u64 {
        self.score_with(0)
    }

    /// Returns the score that the drive would have after receiving `more` replicas.
    pub(crate) fn score_with(&self, more: u64) -> u64 {
        self.free / (self.load + more + 1)
    }
}

/// There are fewer usable nodes than copies.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TooFewNodes {
    /// The number of nodes with a usable drive, or of their zones if zones are strict.
    pub have: u32,
}

/// Places replicas on a set of candidate drives, and accounts for the load that it adds.
#[derive(Clone, Debug)]
pub struct Placer {
    candidates: Vec<Candidate>,
    /// For each node, the indexes of its drives in `candidates`.
    nodes: BTreeMap<NodeId, Vec<usize>>,
    /// If zones are strict, the zone of every node, including those without a candidate.
    strict_zones: Option<BTreeMap<NodeId, String>>,
    /// For each number of copies, the copysets of each node that a replacement may complete. Filled on demand.
    sets_by_node: BTreeMap<u8, BTreeMap<NodeId, Vec<Vec<NodeId>>>>,
    /// The drives that get a single replica only if no other drive keeps the copies as far apart.
    avoided: BTreeSet<DriveId>,
    /// The branch whose replicas are being placed, if they are to prefer its home slices.
    branch: Option<BranchId>,
}

impl Placer {
    /// Creates a placer. The order of the candidates does not affect the result.
    pub fn new(mut candidates: Vec<Candidate>) -> Placer {
        candidates.sort_by_key(|c| (c.node, c.drive));
        candidates.dedup_by_key(|c| c.drive);
        let mut nodes: BTreeMap<NodeId, Vec<usize>> = BTreeMap::new();
        for (i, c) in candidates.iter().enumerate() {
            nodes.entry(c.node).or_default().push(i);
        }
        Placer {
            candidates,
            nodes,
            strict_zones: None,
            sets_by_node: BTreeMap::new(),
            avoided: BTreeSet::new(),
            branch: None,
        }
    }

    /// Forbids two replicas of a chunk in one zone. `zones` has the zone of every node of the cluster.
    #[must_use]
    pub fn with_strict_zones(self, zones: BTreeMap<NodeId, String>) -> Placer {
        Placer { strict_zones: Some(zones), sets_by_node: BTreeMap::new(), ..self }
    }

    /// Sets the branch of the next replicas, and the drives that [`Placer::place_replica`] uses last for it.
    pub(crate) fn set_branch(&mut self, branch: BranchId, avoided: BTreeSet<DriveId>) {
        self.branch = Some(branch);
        self.avoided = avoided;
    }

    /// Returns the slice of the same drive that should get `more` replicas instead of a candidate, or else that candidate.
    /// Both are indexes in `candidates`.
    fn home_of(&self, index: usize, more: u64) -> usize {
        let candidate = &self.candidates[index];
        let (Some(branch), Some(own)) = (self.branch, candidate.slice) else { return index };
        let is_home = |other: &usize| {
            let Candidate { slice, load, .. } = self.candidates[*other];
            slice.is_some_and(|slice| slice.whole == own.whole && slice.is_home(branch, load + more))
        };
        self.nodes[&candidate.node].iter().copied().find(is_home).unwrap_or(index)
    }

    /// Removes `drives` from the candidates, unless `copies` replicas would then share a node or a zone.
    pub(crate) fn without(self, drives: &BTreeSet<DriveId>, copies: u8) -> Placer {
        let others = self.candidates.iter().filter(|c| !drives.contains(&c.drive)).cloned().collect();
        let rest = Placer { strict_zones: self.strict_zones.clone(), ..Placer::new(others) };
        let keeps_zones = rest.use_zones(copies) || !self.use_zones(copies);
        if keeps_zones && rest.count_domains() >= usize::from(copies) { rest } else { self }
    }

    /// Returns whether the node may hold a replica beside those on the nodes `others`.
    fn is_apart(&self, node: NodeId, others: &[NodeId]) -> bool {
        match &self.strict_zones {
            Some(zones) => others.iter().all(|other| zones.get(other) != zones.get(&node)),
            None => !others.contains(&node),
        }
    }

    fn count_domains(&self) -> usize {
        match self.strict_zones {
            Some(_) => self.nodes.keys().map(|n| self.zone(*n)).collect::<BTreeSet<_>>().len(),
            None => self.nodes.len(),
        }
    }

    fn zone(&self, node: NodeId) -> &str {
        self.nodes.get(&node).and_then(|d| d.first()).map_or("", |i| &self.candidates[*i].zone)
    }

    /// Returns whether zones serve as failure domains: every node has one, and there are at least `copies`
    /// zones.
    fn use_zones(&self, copies: u8) -> bool {
        let zones: BTreeSet<&str> = self.nodes.keys().map(|n| self.zone(*n)).collect();
        self.strict_zones.is_some() || (!zones.contains("") && zones.len() >= usize::from(copies))
    }

    /// Returns the copysets: the sorted sets of nodes that may store a chunk together.
    pub fn copysets(&self, copies: u8) -> BTreeSet<Vec<NodeId>> {
        self.windows(copies, rings_for(self.nodes.len()))
    }

    /// Returns the copysets on `rings` rings. From each position, a window takes the next `copies` nodes, and
    /// skips those whose zone it already has.
    fn windows(&self, copies: u8, rings: u32) -> BTreeSet<Vec<NodeId>> {
        let zoned = self.use_zones(copies);
        let copies = usize::from(copies);
        let mut order: Vec<(NodeId, &str)> =
            self.nodes.keys().map(|node| (*node, self.zone(*node))).collect();
        let mut sets = Vec::new();
        for ring in 0..rings {
            order.sort_by_cached_key(|(node, _)| (mix(ring.into(), node.0.into()), *node));
            for start in 0..order.len() {
                let mut set = Vec::new();
                let mut zones = Vec::new();
                for (node, zone) in order[start..].iter().chain(&order[..start]) {
                    if set.len() == copies {
                        break;
                    }
                    if !zones.contains(zone) {
                        set.push(*node);
                        if zoned {
                            zones.push(*zone);
                        }
                    }
                }
                if set.len() == copies {
                    set.sort_unstable();
                    sets.push(set);
                }
            }
        }
        BTreeSet::from_iter(sets)
    }

    /// Returns the nodes of those copysets that contain at least `shared` of the nodes `others`, and at least one.
    fn neighbors(&mut self, copies: u8, others: &[NodeId], shared: usize) -> BTreeSet<NodeId> {
        if !self.sets_by_node.contains_key(&copies) {
            // Up to a third of the nodes are down during a rebuild. The chunks were placed on the rings of all nodes.
            let mut by_node: BTreeMap<NodeId, Vec<Vec<NodeId>>> = BTreeMap::new();
            for set in self.windows(copies, rings_for(self.nodes.len() * 3 / 2)) {
                for node in &set {
                    by_node.entry(*node).or_default().push(set.clone());
                }
            }
            self.sets_by_node.insert(copies, by_node);
        }
        let sets = others.iter().filter_map(|node| self.sets_by_node[&copies].get(node)).flatten();
        sets.filter(|set| others.iter().filter(|node| set.contains(node)).count() >= shared)
            .flatten()
            .copied()
            .collect()
    }

    /// Returns the number of adjacent chunks that share their drives.
    pub(crate) fn run(&self, chunk_bytes: u64) -> usize {
        let free = self.candidates.iter().map(|c| c.free).min().unwrap_or(0);
        usize::try_from(RUN_BYTES.min(free / RUN_DIVISOR) / chunk_bytes).unwrap_or(1).max(1)
    }

    /// Places `chunks` new chunks. Each chunk's first replica goes on node `prefer`, if that node has a
    /// candidate drive.
    ///
    /// # Errors
    ///
    /// Fails if there are fewer usable nodes than copies.
    pub fn plan(
        &mut self,
        copies: u8,
        chunks: u32,
        chunk_bytes: u64,
        prefer: Option<NodeId>,
    ) -> Result<Plan, TooFewNodes> {
        let mut sets: Vec<Vec<NodeId>> = self.copysets(copies).into_iter().collect();
        if sets.is_empty() {
            return Err(TooFewNodes { have: u32::try_from(self.count_domains()).unwrap_or(u32::MAX) });
        }
        if let Some(preferred) = prefer
            && self.nodes.contains_key(&preferred)
        {
            sets.retain(|set| set.contains(&preferred));
            for set in &mut sets {
                set.sort_by_key(|node| (*node != preferred, *node));
            }
        }

        let groups = self.groups(&sets, in_default_chunks(chunks, chunk_bytes));
        let run = self.run(chunk_bytes);
        Ok(self.fill_groups(&groups, chunks as usize, run))
    }

    /// Gives each `run` of chunks to the group that has the best score by then. A group lists indexes of
    /// candidates.
    fn fill_groups(&mut self, groups: &[Vec<usize>], chunks: usize, run: usize) -> Plan {
        let scores =
            groups.iter().enumerate().map(|(index, group)| (self.group_score(group), Reverse(index)));
        let mut heap = BinaryHeap::from_iter(scores);
        let mut plan = Plan::default();
        // For each group in use, its position in `plan.groups`.
        let mut numbers: BTreeMap<usize, u16> = BTreeMap::new();

        while plan.chunks.len() < chunks {
            let (queued_score, Reverse(index)) = heap.pop().expect("every group in use is pushed back");
            if plan.groups.len() == usize::from(u16::MAX) && !numbers.contains_key(&index) {
                // No further group can be numbered.
                continue;
            }
            let group = &groups[index];
            let score = self.group_score(group);
            if score < queued_score {
                // Another group has added load to these drives since the score was computed.
                heap.push((score, Reverse(index)));
                continue;
            }

            let next = u16::try_from(plan.groups.len()).expect("the group count fits in u16");
            let number = *numbers.entry(index).or_insert(next);
            if number == next {
                plan.groups.push(group.iter().map(|candidate| self.candidates[*candidate].drive).collect());
            }

            let together = run.min(chunks - plan.chunks.len());
            plan.chunks.extend(std::iter::repeat_n(number, together));
            for candidate in group {
                self.candidates[*candidate].load += together as u64;
            }
            heap.push((self.group_score(group), Reverse(index)));
        }
        plan
    }

    /// Like [`Placer::plan`], but puts each chunk on the same drives as the corresponding chunk of a parent,
    /// if they are all candidates. `like` lists the parent's runs of chunks, as their drives and their length.
    ///
    /// # Errors
    ///
    /// Fails if a chunk cannot follow its parent and there are fewer usable nodes than copies.
    pub fn plan_like(
        &mut self,
        copies: u8,
        chunks: u32,
        chunk_bytes: u64,
        prefer: Option<NodeId>,
        like: &[(Vec<DriveId>, u32)],
    ) -> Result<Plan, TooFewNodes> {
        let mut plan = Plan::default();
        let colocated = self.follow_parent(&mut plan.groups, copies, chunks, chunk_bytes, prefer, like);

        // The other chunks are placed like those of a new volume, and their groups are numbered after the
        // parent's.
        let rest = colocated.iter().filter(|n| n.is_none()).count();
        let fresh = match u32::try_from(rest).expect("the chunk count fits in u32") {
            0 => Plan::default(),
            n => self.plan(copies, n, chunk_bytes, prefer)?,
        };
        let first = u16::try_from(plan.groups.len()).expect("limited to half of the u16 range");
        let room = u16::MAX - first;
        plan.groups.extend(fresh.groups.into_iter().take(usize::from(room)));
        let mut fresh_chunks = fresh.chunks.into_iter().map(|n| first + n % room);
        plan.chunks = colocated
            .into_iter()
            .map(|n| n.or_else(|| fresh_chunks.next()).expect("one placement per remaining chunk"))
            .collect();
        Ok(plan)
    }

    /// Adds the parent's usable groups of drives to `groups`. Returns for each chunk the number of its group,
    /// or `None` if it cannot follow its parent.
    fn follow_parent(
        &self,
        groups: &mut Vec<Vec<DriveId>>,
        copies: u8,
        chunks: u32,
        chunk_bytes: u64,
        prefer: Option<NodeId>,
        like: &[(Vec<DriveId>, u32)],
    ) -> Vec<Option<u16>> {
        let replicas = in_default_chunks(chunks, chunk_bytes);
        let chunks = chunks as usize;

        // Reserve half of the group numbers for chunks that are placed independently.
        let groups_max = usize::from(u16::MAX / 2);
        let locations: BTreeMap<DriveId, NodeId> =
            self.candidates.iter().map(|c| (c.drive, c.node)).collect();
        let are_apart = |group: &Vec<DriveId>| {
            let nodes: Vec<NodeId> = group.iter().map(|drive| locations[drive]).collect();
            (1..nodes.len()).all(|i| self.is_apart(nodes[i], &nodes[..i]))
        };

        // The new branch shares its parent's drives, but its own session may run on another shard.
        let home = |(index, candidate): (usize, &Candidate)| {
            (candidate.drive, self.candidates[self.home_of(index, replicas)].drive)
        };
        let homes = BTreeMap::from_iter(self.candidates.iter().enumerate().map(home));

        let mut numbers: BTreeMap<Vec<DriveId>, u16> = BTreeMap::new();
        let mut colocated = Vec::with_capacity(chunks);
        for (drives, length) in like {
            // A parent that was shrunk has chunks beyond its end.
            if colocated.len() >= chunks {
                break;
            }
            let group = same_drives(&locations, copies, drives, prefer).filter(are_apart);
            let group = group.map(|group| Vec::from_iter(group.iter().map(|drive| homes[drive])));
            if let Some(group) = &group
                && !numbers.contains_key(group)
                && groups.len() < groups_max
            {
                let next = u16::try_from(groups.len()).expect("limited to half of the u16 range");
                numbers.insert(group.clone(), next);
                groups.push(group.clone());
            }
            let number = group.and_then(|group| numbers.get(&group).copied());
            colocated.extend(std::iter::repeat_n(number, *length as usize));
        }
        colocated.resize(chunks, None);
        colocated
    }

    /// Expands copysets into groups of drives. Group `k` takes drive `k` of each node, which keeps the number
    /// of drive combinations small too.
    ///
    /// A drive whose home slice could take all the `replicas` takes part only with that.
    fn groups(&self, sets: &[Vec<NodeId>], replicas: u64) -> Vec<Vec<usize>> {
        let is_used = |index: &usize| self.home_of(*index, replicas) == *index;
        let drives_of = |node| Vec::from_iter(self.nodes[node].iter().copied().filter(is_used));
        let mut groups = Vec::new();
        for set in sets {
            let nodes = Vec::from_iter(set.iter().map(drives_of));
            for k in 0..nodes.iter().map(|drives| drives.len()).max().unwrap_or(0) {
                let group = nodes.iter().map(|drives| drives[k % drives.len()]).collect();
                groups.push(group);
            }
        }
        groups
    }

    /// Returns the lowest score in the group, and the sum of the scores as a tie-breaker. Both only decrease
    /// during planning, which lets `fill_groups` update its heap lazily.
    fn group_score(&self, group: &[usize]) -> (u64, u64) {
        let scores = || group.iter().map(|c| self.candidates[*c].score());
        (scores().min().unwrap_or(0), scores().fold(0, u64::saturating_add))
    }

    /// Chooses a drive for one more replica of a chunk whose other replicas are on the nodes `others`.
    ///
    /// The drive is on none of those nodes and is not in `excluded`. In order of priority, it is outside
    /// `zones`, is not avoided, completes a copyset, is not passed over for a home slice, and has the best score.
    pub fn place_replica(
        &mut self,
        copies: u8,
        others: &[NodeId],
        zones: &[String],
        excluded: &[DriveId],
    ) -> Option<DriveId> {
        let neighbors = self.neighbors(copies, others, usize::from(copies).saturating_sub(1));
        self.place_among(&neighbors, others, zones, excluded)
    }

    /// Like [`Placer::place_replica`] for a chunk that may need several more replicas. It prefers the nodes that share
    /// a copyset with all of `others`.
    pub(crate) fn place_towards_copyset(
        &mut self,
        copies: u8,
        others: &[NodeId],
        zones: &[String],
        excluded: &[DriveId],
    ) -> Option<DriveId> {
        let neighbors = self.neighbors(copies, others, others.len());
        self.place_among(&neighbors, others, zones, excluded)
    }

    /// Accounts for one more replica on the drive.
    pub(crate) fn add_load(&mut self, drive: DriveId) {
        if let Some(candidate) = self.candidates.iter_mut().find(|candidate| candidate.drive == drive) {
            candidate.load += 1;
        }
    }

    /// Chooses the best drive as [`Placer::place_replica`] describes it, and adds the replica to its load.
    /// `neighbors` are the nodes that would keep the chunk on a copyset.
    fn place_among(
        &mut self,
        neighbors: &BTreeSet<NodeId>,
        others: &[NodeId],
        zones: &[String],
        excluded: &[DriveId],
    ) -> Option<DriveId> {
        let rank = |index: usize| {
            let candidate = &self.candidates[index];
            if !self.is_apart(candidate.node, others) || excluded.contains(&candidate.drive) {
                return None;
            }
            let apart = candidate.zone.is_empty() || !zones.contains(&candidate.zone);
            let fast = !self.avoided.contains(&candidate.drive);
            let is_neighbor = neighbors.contains(&candidate.node);
            let is_at_home = self.home_of(index, 1) == index;
            Some((apart, fast, is_neighbor, is_at_home, candidate.score(), Reverse(candidate.drive), index))
        };
        // A fast neighbor in another zone outranks all other drives, which then need not be examined.
        let near = neighbors.iter().flat_map(|node| &self.nodes[node]).filter_map(|i| rank(*i)).max();
        let anywhere = || (0..self.candidates.len()).filter_map(rank).max();
        let (.., best) = near.filter(|(apart, fast, ..)| *apart && *fast).or_else(anywhere)?;
        self.candidates[best].load += 1;
        Some(self.candidates[best].drive)
    }

    /// Returns whether a `usable` candidate exists that is apart from the nodes `others`.
    pub fn has_candidate(&self, others: &[NodeId], usable: impl Fn(DriveId) -> bool) -> bool {
        self.candidates.iter().any(|c| self.is_apart(c.node, others) && usable(c.drive))
    }
}

/// Selects `copies` of the given drives on distinct nodes, with the preferred node first. Returns `None` if
/// there are too few, or if any of the drives is not a candidate.
fn same_drives(
    candidates: &BTreeMap<DriveId, NodeId>,
    copies: u8,
    drives: &[DriveId],
    prefer: Option<NodeId>,
) -> Option<Vec<DriveId>> {
    let mut locations: Vec<(NodeId, DriveId)> = Vec::new();
    for drive in drives {
        let node = *candidates.get(drive)?;
        if !locations.iter().any(|(n, _)| *n == node) {
            locations.push((node, *drive));
        }
    }
    locations.sort_by_key(|(n, _)| Some(*n) != prefer);
    locations.truncate(usize::from(copies));
    (locations.len() == usize::from(copies)).then(|| locations.into_iter().map(|(_, d)| d).collect())
}

/// Returns the number of rings: two for up to 15 nodes, and one more each time the cluster doubles. A new ring only
/// adds copysets, so no data has to move.
fn rings_for(nodes: usize) -> u32 {
    nodes.max(1).ilog2().saturating_sub(1).clamp(RINGS_MIN, RINGS_MAX)
}

/// Hashes a node ID to its position in a ring (the SplitMix64 finalizer). Changing this changes all copysets.
fn mix(ring: u64, n: u64) -> u64 {
    let mut x = n.wrapping_add(ring.wrapping_mul(0x9e37_79b9_7f4a_7c15)).wrapping_add(0x2545_f491_4f6c_dd1d);
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const GIB: u64 = 1 << 30;

    fn candidate(node: u32, drive: u64, zone: &str, free: u64) -> Candidate {
        Candidate { drive: DriveId(drive), node: NodeId(node), zone: zone.into(), free, load: 0, slice: None }
    }

    fn cluster(nodes: u32) -> Vec<Candidate> {
        (1..=nodes).map(|n| candidate(n, u64::from(n), "", 100 * GIB)).collect()
    }

    fn node_of(all: &[Candidate], d: DriveId) -> NodeId {
        all.iter().find(|c| c.drive == d).unwrap().node
    }

    #[test]
    fn too_few_nodes_is_an_error_with_the_node_count() {
        assert_eq!(Placer::new(cluster(2)).plan(3, 1, GIB, None), Err(TooFewNodes { have: 2 }));
        assert_eq!(Placer::new(vec![]).plan(1, 1, GIB, None), Err(TooFewNodes { have: 0 }));
        let one_node = vec![candidate(1, 1, "", GIB), candidate(1, 2, "", GIB), candidate(1, 3, "", GIB)];
        assert_eq!(Placer::new(one_node).plan(2, 1, GIB, None), Err(TooFewNodes { have: 1 }));
    }

    #[test]
    fn chunks_are_spread_by_free_space() {
        let mut all = cluster(6);
        all[5].free = 200 * GIB;
        let plan = Placer::new(all.clone()).plan(3, 600, GIB, None).unwrap();
        let mut count: BTreeMap<NodeId, u32> = BTreeMap::new();
        for g in &plan.chunks {
            for d in &plan.groups[usize::from(*g)] {
                *count.entry(node_of(&all, *d)).or_default() += 1;
            }
        }
        assert_eq!(count.values().sum::<u32>(), 1800);
        let roomy = count[&NodeId(6)];
        let other = count[&NodeId(1)];
        assert!(roomy > other * 5 / 4, "the drive with twice the space holds more: {count:?}");
        assert!(count.values().all(|c| *c > 150), "every host holds some: {count:?}");
    }

    #[test]
    fn adjacent_chunks_share_drives_and_large_volumes_are_spread() {
        let sets = |plan: &Plan| plan.chunks.chunk_by(|a, b| a == b).map(<[u16]>::len).collect::<Vec<_>>();
        let small = Placer::new(cluster(7)).plan(3, 8, GIB / 4, None).unwrap();
        assert_eq!((sets(&small), small.groups.len()), (vec![8], 1), "2 GiB on three drives");
        let large = Placer::new(cluster(7)).plan(3, 400, GIB / 4, None).unwrap();
        assert!(sets(&large).iter().all(|run| run % 16 == 0), "4 GiB at a time: {:?}", sets(&large));
        let on: BTreeSet<DriveId> = large.groups.iter().flatten().copied().collect();
        assert_eq!(on.len(), 7, "100 GiB use all drives");
        // With little free space, a run is at most a quarter of it, but at least one chunk.
        let mut little = cluster(7);
        little[3].free = 2 * GIB;
        let plan = Placer::new(little.clone()).plan(3, 20, GIB / 4, None).unwrap();
        assert!(sets(&plan).iter().all(|run| run % 2 == 0), "{:?}", sets(&plan));
        little[3].free = 0;
        assert_eq!(Placer::new(little).plan(3, 3, GIB / 4, None).unwrap().chunks.len(), 3);
    }

    #[test]
    fn the_preferred_node_comes_first_in_every_chunk() {
        let all = cluster(9);
        let plan = Placer::new(all.clone()).plan(3, 100, GIB, Some(NodeId(4))).unwrap();
        assert!(plan.groups.iter().all(|g| node_of(&all, g[0]) == NodeId(4)));
        assert!(plan.groups.len() >= 2, "more than one copyset is used");
        let without = Placer::new(all).plan(3, 100, GIB, Some(NodeId(77))).unwrap();
        assert_eq!(without.chunks.len(), 100, "an unusable preferred host is ignored");
    }

    #[test]
    fn copysets_are_few_and_stable_when_a_node_is_added() {
        let before = Placer::new(cluster(100)).copysets(3);
        assert!(before.len() <= 500, "{}", before.len());
        let after = Placer::new(cluster(101)).copysets(3);
        assert!(after.intersection(&before).count() >= before.len() - 10);
    }

    #[test]
    fn a_node_of_a_larger_cluster_has_more_neighbors_and_keeps_its_copysets() {
        let neighbors = |nodes| {
            let sets = Placer::new(cluster(nodes)).copysets(3);
            BTreeSet::from_iter(sets.iter().filter(|set| set.contains(&NodeId(1))).flatten()).len() - 1
        };
        assert!(neighbors(15) <= 8 && neighbors(100) > 16 && neighbors(1000) > 28);
        let before = Placer::new(cluster(63)).copysets(3);
        let after = Placer::new(cluster(64)).copysets(3);
        assert!(before.difference(&after).count() <= 8, "the new ring only adds copysets");
    }

    #[test]
    fn replacements_keep_to_the_copysets_when_a_failure_removes_a_ring() {
        let all = cluster(64);
        let mut survivors = Placer::new(all[1..].to_vec());
        let allowed = survivors.windows(3, rings_for(64));
        for set in Placer::new(all.clone()).copysets(3).iter().filter(|set| set[0] == NodeId(1)) {
            let drive = survivors.place_replica(3, &set[1..], &[], &[]).unwrap();
            let mut now = vec![set[1], set[2], node_of(&all, drive)];
            now.sort_unstable();
            assert!(allowed.contains(&now), "{now:?}");
        }
    }

    #[test]
    fn a_replacement_completes_a_copyset() {
        let all = cluster(20);
        let sets = Placer::new(all.clone()).copysets(3);
        for set in &sets {
            let mut placer = Placer::new(all.clone());
            let drive = placer.place_replica(3, &set[..2], &[], &[]).unwrap();
            let mut now = vec![set[0], set[1], node_of(&all, drive)];
            now.sort_unstable();
            assert!(sets.contains(&now), "{now:?}");
        }
        let mut three = Placer::new(cluster(3));
        let all = [NodeId(1), NodeId(2), NodeId(3)];
        assert_eq!(three.place_replica(3, &all, &[], &[]), None);
        assert_eq!(three.place_replica(3, &all[..2], &[], &[DriveId(3)]), None, "the drive is excluded");
        assert!(!three.has_candidate(&all, |_| true) && three.has_candidate(&all[..2], |_| true));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        #[test]
        fn replicas_are_on_distinct_nodes_and_zones(
            drives in prop::collection::vec((1..12u32, 0..4u8, 1..100u64), 1..40),
            copies in 1..=5u8, chunks in 1..40u32, prefer in prop::option::of(1..12u32),
        ) {
            let all: Vec<Candidate> = drives.iter().enumerate()
                .map(|(i, (n, _, free))| candidate(*n, i as u64 + 1, ["a", "b", "c", "d"][(*n % 4) as usize], free * GIB))
                .collect();
            let nodes: BTreeSet<NodeId> = all.iter().map(|c| c.node).collect();
            let zones: BTreeSet<&String> = all.iter().map(|c| &c.zone).collect();
            let mut placer = Placer::new(all.clone());
            match placer.plan(copies, chunks, GIB / 2, prefer.map(NodeId)) {
                Err(TooFewNodes { have }) => {
                    prop_assert_eq!(have as usize, nodes.len());
                    prop_assert!(nodes.len() < usize::from(copies));
                }
                Ok(plan) => {
                    prop_assert_eq!(plan.chunks.len(), chunks as usize);
                    for g in &plan.groups {
                        let on: BTreeSet<NodeId> = g.iter().map(|d| node_of(&all, *d)).collect();
                        prop_assert_eq!(on.len(), usize::from(copies));
                        if zones.len() >= usize::from(copies) {
                            let in_zones: BTreeSet<u32> = on.iter().map(|n| n.0 % 4).collect();
                            prop_assert_eq!(in_zones.len(), usize::from(copies));
                        }
                    }
                    prop_assert!(plan.chunks.iter().all(|g| usize::from(*g) < plan.groups.len()));
                }
            }
        }
    }

    /// Returns a placer for three nodes, each with a drive of four slices that prefer up to 100 replicas.
    fn sliced(branch: BranchId) -> Placer {
        let slices = (1..=3).flat_map(|node| (0..4).map(move |index| (node, index))).map(|(node, index)| {
            let whole = DriveId(u64::from(node) << 8);
            let slice = Slice { whole, position: proto::ShardId { index, count: 4 }, replicas_max: 100 };
            Candidate { slice: Some(slice), ..candidate(node, whole.slice(index).0, "", 1 << 40) }
        });
        let mut placer = Placer::new(slices.collect());
        placer.set_branch(branch, BTreeSet::new());
        placer
    }

    fn slices_used(plan: &Plan) -> BTreeSet<u64> {
        plan.groups.iter().flatten().map(|drive| drive.0 & 0xff).collect()
    }

    #[test]
    fn a_branch_stays_on_the_slice_of_its_shard_while_that_has_room() {
        for branch in (1..=4).map(BranchId) {
            let home = u64::from(proto::ShardId::index_of(branch, 4));
            assert_eq!(slices_used(&sliced(branch).plan(3, 100, 1 << 28, None).unwrap()), [home].into());
            assert_eq!(slices_used(&sliced(branch).plan(3, 101, 1 << 28, None).unwrap()).len(), 4);
            assert_eq!(slices_used(&sliced(branch).plan(3, 26, 1 << 30, None).unwrap()).len(), 4);

            let parent = [(vec![DriveId(0x100), DriveId(0x201), DriveId(0x302)], 10)];
            let clone = sliced(branch).plan_like(3, 10, 1 << 28, None, &parent).unwrap();
            assert_eq!(slices_used(&clone), [home].into());

            let mut placer = sliced(branch);
            let rebuilt =
                (0..110).map(|_| placer.place_replica(3, &[NodeId(1), NodeId(2)], &[], &[]).unwrap());
            assert_eq!(rebuilt.filter(|drive| drive.0 & 0xff == home).count(), 100);
        }
    }
}
