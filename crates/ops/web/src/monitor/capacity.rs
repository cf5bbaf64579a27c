//! Converts the raw capacity of the drives into the amount of data that still fits.
//!
//! Raw free space divided by the number of copies overstates it, because the copies of a chunk must be in different
//! failure domains. The estimates assume that the balancer keeps the drives of each domain evenly filled.

use api::v1::{self, CapacitySummary, Drive, Node, Pool};
use std::collections::{BTreeMap, BTreeSet};

/// The default number of copies of a volume.
const COPIES: usize = 3;

/// The amounts that [`summarize`] cannot derive from the drives.
#[derive(Clone, Copy, Debug, Default)]
pub struct Totals {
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
}

/// Returns the most data of which `copies` copies fit, if no two copies may share one of the `domains`.
fn fitting(mut domains: Vec<u64>, copies: usize) -> u64 {
    domains.sort_unstable();
    let mut rest: u64 = domains.iter().sum();
    // A domain that is larger than the result holds one whole copy, and its remaining space is of no use.
    for copies in (1..=copies as u64).rev() {
        match domains.pop() {
            Some(largest) if largest > rest / copies => rest -= largest,
            Some(_) => return rest / copies,
            None => break,
        }
    }
    0
}

/// Sums an amount by failure domain. As in placement, those are the zones if there are enough, and otherwise the nodes.
fn by_domain(nodes: &[Space], copies: usize, amount: fn(&Space) -> u64) -> Vec<u64> {
    let mut zones: BTreeMap<&str, u64> = BTreeMap::new();
    nodes.iter().for_each(|space| *zones.entry(&space.node.zone).or_default() += amount(space));
    if zones.len() >= copies && copies > 1 {
        zones.into_values().collect()
    } else {
        nodes.iter().map(amount).collect()
    }
}

/// Returns the raw and usable capacity of a cluster.
#[must_use]
pub fn summarize(nodes: &[Node], drives: &[Drive], totals: Totals) -> CapacitySummary {
    let space = |node| {
        let mut space = Space { node, limit: 0, free: 0 };
        for drive in
            drives.iter().filter(|drive| drive.node == node.id && drive.state() == v1::DriveState::Up)
        {
            let limit = drive.capacity / 100 * totals.full_percent;
            space.limit += limit;
            space.free += limit.saturating_sub(drive.used);
        }
        Some(space).filter(|space| node.up && !node.draining && space.limit > 0)
    };
    let open: Vec<Space> = nodes.iter().filter_map(space).collect();
    let copies = drives.iter().map(|drive| drive.node).collect::<BTreeSet<_>>().len().clamp(1, COPIES);
    // While too few nodes are up, writes continue with fewer copies.
    let writable = copies.min(open.len());
    let usable_free = fitting(by_domain(&open, writable, |space| space.free), writable);
    let raw_used: u64 = drives.iter().map(|drive| drive.used).sum();
    let stored = totals.stored.unwrap_or(raw_used / copies as u64);

    let after_loss = |lost: &Space| {
        let others: Vec<Space> = open.iter().filter(|space| space.node.id != lost.node.id).copied().collect();
        let fits = fitting(by_domain(&others, copies, |space| space.limit), copies);
        let signed = |bytes: u64| i64::try_from(bytes).unwrap_or(i64::MAX);
        ((signed(fits) - signed(raw_used / copies as u64)).min(signed(usable_free)), lost.node.name.clone())
    };
    let worst = (open.len() > copies).then(|| open.iter().map(after_loss).min()).flatten();
    CapacitySummary {
        raw: drives.iter().map(|drive| drive.capacity).sum(),
        raw_used,
        copies: u32::try_from(copies).unwrap_or(u32::MAX),
        usable: stored + usable_free,
        stored,
        usable_free,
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
    let (stored, usable_free) = (parts().map(|p| p.stored).sum(), parts().map(|p| p.usable_free).sum());
    let after_loss = || parts().filter_map(|part| Some((part.free_after_node_loss?, &part.critical_node)));
    let worst = after_loss().min();
    CapacitySummary {
        copies: parts().map(|part| part.copies).max().unwrap_or(cluster.copies),
        usable: stored + usable_free,
        stored,
        usable_free,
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
                    node: id,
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
