//! Counts what each operation costs a whole cluster, and checks what those costs follow.
//!
//! A cluster of three nodes performs all operations once, without random faults. That is repeated with two larger
//! values of each [`Dimension`]. A cost may grow in proportion to the dimensions that its operation names, and must not
//! grow with the others. BUDGET applies throughout.

mod cluster;
mod operations;

use crate::world::Failure;
use operations::OPERATIONS;
use std::fmt::Write;
use std::panic::catch_unwind;

/// A quantity with which a cost can grow.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Dimension {
    /// The provisioned size of the volume, in chunks.
    Size,
    /// The written extents of the volume.
    Data,
    /// The rewind points of the volume.
    History,
    /// The number of attached volumes. All but the first are small, empty and idle.
    Volumes,
}

impl Dimension {
    const ALL: [Dimension; 4] = [Dimension::Size, Dimension::Data, Dimension::History, Dimension::Volumes];

    fn values(self) -> [u32; 3] {
        match self {
            Dimension::Size => [96, 768, 6144],
            Dimension::Data => [16, 128, 1024],
            Dimension::History => [20, 180, 1440],
            Dimension::Volumes => [2, 8, 48],
        }
    }
}

/// A cluster in which one dimension has the given value, and the others have their smallest.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Shape(Dimension, u32);

impl Shape {
    /// Returns the shapes that [`Table`] compares.
    pub fn all() -> Vec<Shape> {
        Dimension::ALL
            .iter()
            .flat_map(|&dimension| dimension.values().map(|value| Shape(dimension, value)))
            .collect()
    }

    fn of(self, dimension: Dimension) -> u32 {
        if dimension == self.0 { self.1 } else { dimension.values()[0] }
    }

    /// Builds the cluster, and returns the cost of each operation. `print` prints every step.
    ///
    /// # Errors
    ///
    /// Fails if a property is violated, or if an operation does not finish.
    pub fn measure(self, print: bool) -> Result<Vec<Cost>, Failure> {
        catch_unwind(|| cluster::measure(self, print)).unwrap_or_else(|_| Err(crate::run::last_assertion()))
    }
}

/// The names of the counts, each with the amount by which timers and batching can change it. The allowance
/// for work covers a full window of retained generations on three drives, but not one pass over 6,144 chunks.
const COUNTS: [(&str, u64); 4] = [("work", 5000), ("messages", 60), ("Raft entries", 6), ("drive I/Os", 60)];

/// What one operation has cost, beyond the cost of an idle cluster in the same time.
#[derive(Clone, Debug)]
pub struct Cost {
    /// In the order of [`COUNTS`].
    counts: [u64; 4],
    /// The units of work in the most expensive step.
    peak: u64,
    /// The description of that step.
    peak_step: String,
}

/// The results of [`Shape::measure`].
#[derive(Debug, Default)]
pub struct Table(pub Vec<(Shape, Vec<Cost>)>);

impl Table {
    /// Returns one count of an operation at the three values of a dimension, unless a result is missing.
    fn series(&self, operation: usize, count: usize, dimension: Dimension) -> Option<[u64; 3]> {
        let [small, medium, large] = dimension.values().map(|value| {
            let (_, costs) = self.0.iter().find(|(shape, _)| *shape == Shape(dimension, value))?;
            Some(costs[operation].counts[count])
        });
        Some([small?, medium?, large?])
    }

    /// Describes each count that grows faster than its operation allows.
    pub fn violations(&self) -> Vec<String> {
        let mut violations = Vec::new();
        for (index, operation) in OPERATIONS.iter().enumerate() {
            for (count, (name, noise)) in COUNTS.into_iter().enumerate() {
                for dimension in Dimension::ALL {
                    let Some(series) = self.series(index, count, dimension) else { continue };
                    let may_follow = operation.follows[count].contains(&dimension);
                    let values = dimension.values();
                    if !is_within(series, if may_follow { values } else { [1; 3] }, noise) {
                        let growth = if may_follow { "faster than" } else { "with" };
                        violations.push(format!(
                            "{}: the count of {name} grows {growth} {dimension:?}: {series:?} at {values:?}",
                            operation.name
                        ));
                    }
                }
            }
        }
        violations
    }

    /// Formats all counts, and the most expensive step of each operation, as two Markdown tables.
    pub fn markdown(&self) -> String {
        let titles = Dimension::ALL.map(|dimension| format!("{dimension:?} {}", join(dimension.values())));
        let mut counts = format!("| Operation | Count | {} |\n|{}\n", titles.join(" | "), " --- |".repeat(6));
        let mut peaks =
            String::from("| Operation | Largest step | Cluster | Event |\n| --- | ---: | --- | --- |\n");
        for (index, operation) in OPERATIONS.iter().enumerate() {
            for (count, (name, _)) in COUNTS.into_iter().enumerate() {
                let cells = Dimension::ALL
                    .map(|dimension| self.series(index, count, dimension).map(join).unwrap_or_default());
                writeln!(counts, "| {} | {name} | {} |", operation.name, cells.join(" | "))
                    .expect("a string accepts any text");
            }
            if let Some((Shape(dimension, value), costs)) =
                self.0.iter().max_by_key(|(_, costs)| costs[index].peak)
            {
                let Cost { peak, peak_step, .. } = &costs[index];
                let event = peak_step.replace(" |", ",");
                writeln!(peaks, "| {} | {peak} | {dimension:?} {value} | `{event}` |", operation.name)
                    .expect("a string accepts any text");
            }
        }
        format!("{counts}\n{peaks}")
    }
}

fn join(numbers: [impl ToString; 3]) -> String {
    numbers.map(|number| number.to_string()).join(" / ")
}

/// Returns whether `costs` grow at most in proportion to `values`. A factor of two leaves room for a logarithm.
fn is_within(costs: [u64; 3], values: [u32; 3], noise: u64) -> bool {
    [(0, 1), (1, 2), (0, 2)].into_iter().all(|(from, to)| {
        costs[to] * u64::from(values[from]) <= (2 * costs[from] + noise) * u64::from(values[to])
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growth_beyond_the_allowed_order_is_rejected() {
        assert!(is_within([100, 120, 150], [1; 3], 10));
        assert!(!is_within([100, 120, 280], [1; 3], 10), "a small linear term");
        assert!(is_within([100, 900, 8000], [1, 8, 64], 10));
        assert!(!is_within([1010, 1640, 41_960], [1, 8, 64], 10), "a quadratic term behind a constant");
    }

    #[test]
    fn every_operation_finishes_in_the_smallest_cluster() {
        let costs = Shape::all()[0].measure(false).unwrap();
        assert!(costs.iter().all(|cost| cost.peak > 0));
    }
}
