//! The mode `--costs`, which prints and checks the cost of each operation.

use super::Cli;
use simulator::costs::{Shape, Table};

impl Cli {
    /// Measures all clusters, or the one that `--seed` names. Returns whether all costs are within their bounds.
    pub(super) fn run_costs(&self) -> bool {
        let shapes = Shape::all();
        let numbers = self.seed.map_or(0..shapes.len() as u64, |number| number..number + 1);
        let measure = |number: u64| {
            let shape = shapes[usize::try_from(number % shapes.len() as u64).expect("there are few shapes")];
            (number, shape, shape.measure(self.steps))
        };
        let mut table = Table::default();
        let mut problems = Vec::new();
        self.in_parallel(numbers, measure, |(number, shape, result)| {
            match result {
                Ok(costs) => table.0.push((shape, costs)),
                Err(failure) => problems.push(format!(
                    "{shape:?}: {}: {}\n  replay with: --costs --seed {number} --steps",
                    failure.property, failure.detail
                )),
            }
            true
        });
        print!("{}", table.markdown());
        problems.extend(table.violations());
        for problem in &problems {
            println!("FAILED: {problem}");
        }
        problems.is_empty()
    }
}
