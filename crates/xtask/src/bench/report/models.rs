//! Figures that are computed from the measured ones. `docs/internals/benchmarks.md` and `docs/scale.md` explain the models.

use crate::bench::results::{Results, Sample, Series, median, sample};

/// The comparison for copysets: each of a node's two drives is in 100 random groups of three.
const RANDOM_GROUPS_PER_NODE: f64 = 200.0 / 3.0;

/// Adds the figures of each model to the systems that have its inputs.
pub fn apply(measured: &Results) -> Results {
    let mut results = measured.clone();
    for (row, series) in &mut results.rows {
        for (system, samples) in &mut series.0 {
            let series = &measured.rows[row];
            let figure = |name: &str| series.median(system, name);
            let models = [shards(figure), data_loss(row, figure), without_drift(measured, series, system)];
            let figures = Sample::from_iter(models.into_iter().flatten().flatten());
            samples.iter_mut().for_each(|sample| sample.extend(figures.clone()));
        }
    }
    results
}

/// All volumes are attached on n1, so n2 and n3 are pure replicas. The difference between n1's CPU time and theirs is
/// therefore the cost of the guest's side. For reads, that includes reading the local replica.
fn shards(figure: impl Fn(&str) -> Option<f64>) -> Option<Sample> {
    let replica = figure("n2 cpu_us")?.midpoint(figure("n3 cpu_us")?);
    let guest = figure("n1 cpu_us")? - replica;
    let mut model = sample([("guest_us", guest), ("replica_us", replica)]);
    for shards in [1, 4, 8, 16] {
        // If all hosts are equally busy, each does the work of three replicas for each request of its own guests.
        let iops = f64::from(shards) * 1e6 / (guest + 3.0 * replica);
        model.insert(format!("host_iops_{shards}"), (iops / 1e3).round() * 1e3);
    }
    for (node, counter) in [("n1", "requests"), ("n1", "cpu_us"), ("n2", "cpu_us"), ("n3", "cpu_us")] {
        if let [Some(first), Some(second)] = [0, 1].map(|i| figure(&format!("{node} shard {i} {counter}"))) {
            model.insert(format!("{node}_{counter}_share"), 100.0 * first / (first + second));
        }
    }
    Some(model)
}

/// The rows are measured minutes apart. Each is therefore scaled by its own reference, which removes the drift.
fn without_drift(results: &Results, series: &Series, system: &str) -> Option<Sample> {
    let reference = format!("{system}-reference");
    let ratio = median(series.ratios(system, &reference, "cpu_us")?);
    let typical = median(results.rows.values().filter_map(|series| series.median(&reference, "cpu_us")));
    Some(sample([("reference_cpu_us", typical), ("scaled_cpu_us", typical * ratio)]))
}

fn data_loss(row: &str, figure: impl Fn(&str) -> Option<f64>) -> Option<Sample> {
    let nodes: u32 = row.strip_prefix("nodes=")?.parse().ok()?;
    let fatal = figure("copysets")? / triples(nodes);
    let fatal_if_random = 1.0 - (-f64::from(nodes) * RANDOM_GROUPS_PER_NODE / triples(nodes)).exp();
    Some(sample([
        ("loss_of_3", loss_percent(fatal, 3)),
        ("loss_of_5", loss_percent(fatal, 5)),
        ("random_loss_of_3", loss_percent(fatal_if_random, 3)),
        ("losses_per_year", figure("losses_per_trillion_years")? / 1e12),
    ]))
}

fn triples(nodes: u32) -> f64 {
    (0..3).map(|i| f64::from(nodes - i) / f64::from(i + 1)).product()
}

/// Returns the percentage of simultaneous losses of `lost` nodes that destroy all copies of some chunk, if the share
/// `fatal` of all triples of nodes are copysets. It is exact for three nodes, and a close estimate for more.
fn loss_percent(fatal: f64, lost: u32) -> f64 {
    100.0 * (1.0 - (1.0 - fatal).powf(triples(lost)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn losing_three_nodes_is_fatal_as_often_as_they_form_a_copyset() {
        assert!((data_loss("nodes=7", |_| Some(14.0)).unwrap()["loss_of_3"] - 40.0).abs() < 1e-9);
    }
}
