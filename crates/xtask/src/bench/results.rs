//! The samples of a scenario, as they are saved in JSON.

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::Path;

/// The named figures of one turn. `tools/benchmarks/measures.toml` describes the common ones.
pub type Sample = BTreeMap<String, f64>;

pub fn sample<const N: usize>(figures: [(&str, f64); N]) -> Sample {
    figures.map(|(name, value)| (name.into(), value)).into()
}

/// Returns the median, or the upper of the two middle values. Returns 0 if there are no values.
pub fn median(values: impl IntoIterator<Item = f64>) -> f64 {
    let mut values = Vec::from_iter(values);
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(0.0)
}

/// The samples of one row, by system and round.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Series(pub BTreeMap<String, Vec<Sample>>);

impl Series {
    /// Runs each system once per round. The order is reversed after each round, so that a drift of the machine's
    /// speed affects all alike.
    pub fn interleave(
        &mut self,
        rounds: u64,
        mut systems: Vec<&str>,
        mut run: impl FnMut(&str) -> Result<Sample>,
    ) -> Result<()> {
        for _ in 0..rounds {
            for &name in &systems {
                let mut sample = run(name).with_context(|| format!("cannot measure {name}"))?;
                // JSON cannot hold the result of a division by zero, and further digits are only noise.
                sample.retain(|_, value| value.is_finite());
                sample.values_mut().for_each(|value| *value = (*value * 1e4).round() / 1e4);
                self.0.entry(name.into()).or_default().push(sample);
            }
            systems.reverse();
        }
        Ok(())
    }

    /// Returns a system's figure in each round, or `None` if it was not measured.
    pub fn rounds(&self, system: &str, figure: &str) -> Option<Vec<f64>> {
        self.0.get(system)?.iter().map(|sample| sample.get(figure).copied()).collect()
    }

    pub fn median(&self, system: &str, figure: &str) -> Option<f64> {
        self.rounds(system, figure).map(median)
    }

    /// Returns the ratio of two systems in each round. A ratio of medians would compare different rounds.
    pub fn ratios(&self, system: &str, baseline: &str, figure: &str) -> Option<Vec<f64>> {
        let rounds = self.rounds(system, figure)?.into_iter().zip(self.rounds(baseline, figure)?);
        Some(rounds.map(|(value, baseline)| value / baseline).collect())
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Results {
    /// A sentence that says where the results were measured.
    pub machine: String,
    pub ceph_version: Option<String>,
    pub rows: BTreeMap<String, Series>,
}

impl Results {
    pub fn read(file: &Path) -> Result<Results> {
        let parse = || anyhow::Ok(serde_json::from_str(&std::fs::read_to_string(file)?)?);
        parse().with_context(|| format!("cannot read the results in {}", file.display()))
    }

    /// Writes the results with a line for each sample.
    pub fn write(&self, file: &Path) -> Result<()> {
        let json = serde_json::to_string(self)?.replace("[{", "[\n{").replace(",{", ",\n{");
        Ok(std::fs::write(file, json + "\n")?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn systems_take_turns_in_alternating_order() {
        let mut turns = (1..).map(|turn| sample([("iops", f64::from(turn))]));
        let mut series = Series::default();
        series.interleave(3, vec!["a", "b"], |_| Ok(turns.next().unwrap())).unwrap();
        assert_eq!(series.ratios("b", "a", "iops").unwrap(), [2.0, 3.0 / 4.0, 6.0 / 5.0]);
        assert_eq!(series.ratios("b", "a", "iops").map(median), Some(1.2));
        assert_eq!(series.median("c", "iops"), None);
    }
}
