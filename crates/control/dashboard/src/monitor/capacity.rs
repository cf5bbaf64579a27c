//! Converts the raw capacity of the drives into the amount of data that still fits.
//!
//! Raw free space divided by the number of copies overstates it, because the copies of a chunk must be in different
//! failure domains. Every usable capacity that blockd shows comes from [`summarize`].
//! `docs/design/placement.md#usable-capacity` explains how balancing makes that space reachable.

use grpc::v1::{self, CapacitySummary, Drive, Node, Pool};
use proto::capacity::{guest_limit, usable_bytes};
use std::collections::{BTreeMap, BTreeSet};

/// The default number of copies of a volume.
const COPIES: usize = 3;

/// The amounts that [`summarize`] cannot derive from the drives.
#[derive(Clone, Copy, Debug, Default)]
pub struct Totals<'a> {
    /// The number of copies of new data. By default three, or one per node in a smaller cluster.
    pub copies: Option<usize>,
    /// The bytes of the trash that gives way to guests, by drive id.
    pub trash: Option<&'a BTreeMap<u64, u64>>,
    /// The bytes of one copy of all data, if the nodes have reported them.
    pub stored: Option<u64>,
    /// The sum of the sizes of the volumes, in bytes.
    pub provisioned: u64,
    /// The cluster setting `full_percent`.
    pub full_percent: u64,
    /// The growth of `stored` in bytes per day, if known.
    pub growth_per_day: Option<f64>,
}

/// The space on a node's drives that accept new data, in bytes.
#[derive(Clone, Copy)]
struct Space<'a> {
    node: &'a Node,
    limit: u64,
    free: u64,
    free_without_trash: u64,
}

/// Returns whether the drive's usage is current. A new leader knows none until the heartbeats arrive, and a drive
/// reports none while it is being mounted. Only a drive that is serving reports the progress of its scrub.
#[must_use]
pub fn has_reported(drive: &Drive) -> bool {
    drive.scrub_percent.is_some() && drive.state() != v1::DriveState::Down
}

/// Returns the space of each node on its drives that have one of the `states`.
fn spaces<'a>(
    nodes: &'a [Node],
    drives: &[Drive],
    totals: Totals,
    states: &[v1::DriveState],
) -> Vec<Space<'a>> {
    let reported = || drives.iter().filter(|drive| has_reported(drive));
    let replicas: u64 = reported().map(|drive| drive.replicas).sum();
    let per_replica = reported().map(|drive| drive.used).sum::<u64>().checked_div(replicas).unwrap_or(0);
    let empty = |node: &'a Node| (node.id, Space { node, limit: 0, free: 0, free_without_trash: 0 });
    let mut all = BTreeMap::from_iter(nodes.iter().filter(|node| !node.draining).map(empty));
    for drive in drives.iter().filter(|drive| states.contains(&drive.state())) {
        let Some(space) = all.get_mut(&drive.node) else { continue };
        let estimate = if has_reported(drive) { 0 } else { per_replica.saturating_mul(drive.replicas) };
        let used = drive.used.max(estimate);
        let trash = totals.trash.and_then(|trash| trash.get(&drive.id)).copied().unwrap_or(0);
        let limit = guest_limit(drive.capacity, totals.full_percent);
        space.limit += limit;
        space.free += limit.saturating_sub(used);
        space.free_without_trash += limit.saturating_sub(used.saturating_sub(trash));
    }
    all.into_values().filter(|space| space.limit > 0).collect()
}

/// Returns the data that fits into an amount of each node. As in placement, the failure domains are the zones if all
/// nodes have one and there are enough. With fewer nodes than copies, each node holds one.
fn fitting(nodes: &[Space], copies: usize, amount: fn(&Space) -> u64) -> u64 {
    let copies = copies.min(nodes.len());
    let mut zones: BTreeMap<&str, u64> = BTreeMap::new();
    nodes.iter().for_each(|space| *zones.entry(&space.node.zone).or_default() += amount(space));
    if zones.len() >= copies && !zones.contains_key("") {
        usable_bytes(zones.into_values(), copies)
    } else {
        usable_bytes(nodes.iter().map(amount), copies)
    }
}

/// Returns the raw and usable capacity of `drives`.
#[must_use]
pub fn summarize(nodes: &[Node], drives: &[Drive], totals: Totals) -> CapacitySummary {
    let mut open = spaces(nodes, drives, totals, &[v1::DriveState::Up]);
    open.retain(|space| space.node.up);
    let all = spaces(nodes, drives, totals, &[v1::DriveState::Up, v1::DriveState::Down]);
    let with_drives = BTreeSet::from_iter(drives.iter().map(|drive| drive.node)).len();
    let copies = totals.copies.unwrap_or(with_drives.min(COPIES)).max(1);
    // While too few nodes are up, writes continue with fewer copies. The missing copies must fit when the nodes return.
    let writable =
        |amount: fn(&Space) -> u64| fitting(&open, copies, amount).min(fitting(&all, copies, amount));
    let usable_free = writable(|space| space.free);
    let raw_used: u64 = drives.iter().map(|drive| drive.used).sum();
    let stored = totals.stored.unwrap_or(raw_used / copies as u64);
    // Data whose compression is off is rebuilt at its full size, and the surviving copies may expand meanwhile.
    let rebuilt = (raw_used + drives.iter().map(|drive| drive.expanding).sum::<u64>()) / copies as u64;

    let after_loss = |lost: &Space| {
        let others: Vec<Space> = open.iter().filter(|space| space.node.id != lost.node.id).copied().collect();
        let fits = fitting(&others, copies, |space| space.limit);
        let signed = |bytes: u64| i64::try_from(bytes).unwrap_or(i64::MAX);
        ((signed(fits) - signed(rebuilt)).min(signed(usable_free)), lost.node.name.clone())
    };
    let worst = (open.len() > copies).then(|| open.iter().map(after_loss).min()).flatten();
    CapacitySummary {
        raw: drives.iter().map(|drive| drive.capacity).sum(),
        raw_used,
        raw_saved: drives.iter().map(|drive| drive.saved).sum(),
        copies: u32::try_from(copies).unwrap_or(u32::MAX),
        usable: stored + usable_free,
        stored,
        usable_free,
        reclaimable: writable(|space| space.free_without_trash).saturating_sub(usable_free),
        provisioned: totals.provisioned,
        free_after_node_loss: worst.as_ref().map(|(free, _)| *free),
        critical_node: worst.map(|(_, node)| node).unwrap_or_default(),
        growth_per_day: totals.growth_per_day,
        days_until_full: days_until_full(usable_free, totals.growth_per_day),
    }
}

/// Corrects the summary of a cluster that has `pools`, because all copies of a chunk are in one pool.
#[must_use]
pub fn limit_to_pools(cluster: CapacitySummary, pools: &[Pool]) -> CapacitySummary {
    if pools.is_empty() {
        return cluster;
    }
    let parts = || pools.iter().filter_map(|pool| pool.capacity.as_ref());
    let stored = parts().map(|p| p.stored).sum();
    let usable_free = parts().map(|p| p.usable_free).sum();
    let after_loss = || parts().filter_map(|part| Some((part.free_after_node_loss?, &part.critical_node)));
    let worst = after_loss().min();
    CapacitySummary {
        copies: parts().map(|part| part.copies).max().unwrap_or(cluster.copies),
        usable: stored + usable_free,
        stored,
        usable_free,
        reclaimable: parts().map(|part| part.reclaimable).sum(),
        // Space in other pools does not help a pool that cannot rebuild.
        free_after_node_loss: worst
            .map(|(free, _)| if free < 0 { free } else { after_loss().map(|p| p.0).sum() }),
        critical_node: worst.map(|(_, node)| node.clone()).unwrap_or_default(),
        days_until_full: days_until_full(usable_free, cluster.growth_per_day),
        ..cluster
    }
}

fn days_until_full(free: u64, growth_per_day: Option<f64>) -> Option<f64> {
    growth_per_day.filter(|rate| *rate > 0.0).map(|rate| free as f64 / rate)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each item is the zone, capacity and usage of a node with one drive.
    fn cluster(all: &[(&str, u64, u64)]) -> (Vec<Node>, Vec<Drive>) {
        let one = |(id, (zone, capacity, used)): (u32, &(&str, u64, u64))| {
            let node = Node { id, name: format!("n{id}"), zone: (*zone).into(), up: true, ..Node::default() };
            (
                node,
                Drive {
                    id: id.into(),
                    node: id,
                    replicas: 1,
                    scrub_percent: Some(0),
                    state: v1::DriveState::Up.into(),
                    capacity: *capacity,
                    used: *used,
                    ..Drive::default()
                },
            )
        };
        (1..).zip(all).map(one).unzip()
    }

    fn summary((nodes, drives): &(Vec<Node>, Vec<Drive>)) -> CapacitySummary {
        summarize(
            nodes,
            drives,
            Totals { full_percent: 100, growth_per_day: Some(50.0), ..Totals::default() },
        )
    }

    #[test]
    fn the_smallest_of_three_nodes_limits_the_cluster() {
        let summary = summary(&cluster(&[("", 9000, 100), ("", 9000, 100), ("", 600, 100)]));
        assert_eq!((summary.stored, summary.usable_free, summary.usable), (100, 500, 600));
        assert_eq!((summary.free_after_node_loss, summary.days_until_full), (None, Some(10.0)));
    }

    #[test]
    fn losing_the_largest_node_is_the_worst_case() {
        let sizes = [("", 1000, 900), ("", 1000, 900), ("", 1000, 900), ("", 1200, 900), ("", 1000, 900)];
        let summary = summary(&cluster(&sizes));
        assert_eq!(summary.usable_free, 200);
        assert_eq!((summary.free_after_node_loss, &*summary.critical_node), (Some(-167), "n4"));
    }

    #[test]
    fn a_rebuild_needs_the_full_size_of_data_whose_compression_is_off() {
        let mut four = cluster(&[("", 1000, 600); 4]);
        four.1.iter_mut().for_each(|drive| drive.saved = 300);
        let compressed = summary(&four);
        assert_eq!((compressed.raw_saved, compressed.free_after_node_loss), (1200, Some(200)));

        four.1.iter_mut().for_each(|drive| drive.expanding = 300);
        let expanding = summary(&four);
        assert_eq!(
            (expanding.usable_free, expanding.free_after_node_loss),
            (compressed.usable_free, Some(-200))
        );
    }

    #[test]
    fn a_small_node_that_is_down_or_has_not_reported_still_limits_the_cluster() {
        for state in [v1::DriveState::Up, v1::DriveState::Down] {
            let mut three = cluster(&[("", 9000, 100), ("", 9000, 100), ("", 600, 0)]);
            three.1[2].scrub_percent = None;
            three.1[2].state = state.into();
            assert_eq!(summary(&three).usable_free, 500);
        }
    }

    #[test]
    fn the_trash_counts_only_where_it_makes_room_for_all_copies() {
        let (nodes, drives) = cluster(&[("", 9000, 500), ("", 600, 500)]);
        let trash = BTreeMap::from([(1, 400), (2, 30)]);
        let space = |copies| {
            let totals = Totals { copies, trash: Some(&trash), full_percent: 100, ..Totals::default() };
            let summary = summarize(&nodes, &drives, totals);
            (summary.usable_free, summary.reclaimable)
        };
        assert_eq!([None, Some(1)].map(space), [(100, 30), (8600, 430)]);
    }

    #[test]
    fn copies_do_not_span_pools() {
        // Each pool is limited by its small drive, although the cluster as a whole has four large ones.
        let all = cluster(&[900, 900, 100, 900, 900, 200].map(|size| ("", size, 0)));
        let pool = |drives: &[Drive]| Pool {
            capacity: Some(summary(&(all.0.clone(), drives.into()))),
            ..Pool::default()
        };
        let limited = limit_to_pools(summary(&all), &[pool(&all.1[..3]), pool(&all.1[3..])]);
        assert_eq!((summary(&all).usable_free, limited.usable_free, limited.raw), (1300, 300, 3900));
        assert_eq!((limited.free_after_node_loss, limited.days_until_full), (None, Some(6.0)));
    }

    #[test]
    fn nodes_of_one_zone_hold_only_one_copy() {
        let zones = [("a", 900, 0), ("a", 900, 0), ("a", 900, 0), ("b", 900, 0), ("c", 900, 0)];
        assert_eq!(summary(&cluster(&zones)).usable_free, 900);
        assert_eq!(summary(&cluster(&zones.map(|(_, size, used)| ("", size, used)))).usable_free, 1500);
    }

    #[test]
    fn a_node_that_is_down_does_not_make_a_small_cluster_look_full() {
        let mut three = cluster(&[("", 1000, 100); 3]);
        three.0[2].up = false;
        assert_eq!((summary(&three).copies, summary(&three).usable_free), (3, 900));
        assert_eq!(summary(&cluster(&[("", 1000, 100)])).usable_free, 900);
        assert_eq!(summary(&cluster(&[])).usable, 0);
    }
}
