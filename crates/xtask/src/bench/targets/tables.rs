//! The results of `cargo xtask bench targets`, and the tables, plots and verdicts that follow from them.

use super::rows::{CEPH, CURRENT, Measure, PREVIOUS, RAW, Row, reference_of};
use crate::bench::compare::plot::{BLUE, GREY, Group, ORANGE, Plot};
use crate::bench::compare::{Results, Sample, Section, Series, figure, table_header, table_line};
use crate::bench::median;
use crate::bench::report::{DOCUMENT, Verdict};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// If the raw file's best round beats its worst by more than this factor, the disk is unsteady.
const MAX_RAW_SPREAD: f64 = 1.5;
/// The rows of the README.
const HIGHLIGHTS: [Row; 5] = [Row::Burst, Row::Steady, Row::Flush, Row::Read, Row::LargeWrite];

#[derive(Default, Serialize, Deserialize)]
pub struct Targets {
    pub machine: String,
    pub ceph_version: Option<String>,
    pub rows: BTreeMap<Row, Series>,
}

pub fn summary_header() -> String {
    table_header(2, &["Workload", "Measure", "Previous", "Current", "Target", "Result"])
}

fn describe(row: Row, measure: Measure) -> &'static str {
    match measure {
        Measure::Speed if row.is_loaded() => "IOPS relative to the reference",
        Measure::Speed => "IOPS relative to the raw file",
        Measure::Latency => "Median latency relative to the raw file",
        Measure::Cpu => "CPU µs per I/O",
        Measure::RelativeCpu => "CPU per I/O relative to the reference",
        Measure::Written => "Drive bytes per guest byte",
        Measure::RebuildSpeed => "Speed relative to a rebuild alone",
        Measure::GuestSpeed => "Guest IOPS relative to normal",
    }
}

fn cell(value: Option<f64>) -> String {
    value.map(figure).unwrap_or_default()
}

impl Targets {
    /// Returns a contender's figure in each round, or `None` if it did not take part.
    fn rounds(&self, row: Row, name: &str, measure: Measure) -> Option<Vec<f64>> {
        let series = self.rows.get(&row)?;
        let baseline = if row.is_loaded() { reference_of(name) } else { RAW.into() };
        let each = |field: fn(&Sample) -> Option<f64>| series.0.get(name)?.iter().map(field).collect();
        match measure {
            Measure::Speed => series.ratios(name, &baseline, |sample| sample.iops),
            Measure::Latency => series.ratios(name, &baseline, |sample| sample.p50_us),
            Measure::RelativeCpu => series.ratios(name, &baseline, |sample| sample.cpu_us),
            Measure::Cpu => each(|sample| Some(sample.cpu_us)),
            Measure::Written => each(|sample| Some(sample.written)),
            Measure::RebuildSpeed => {
                each(|s| Some(s.details.get("beside_mib_per_sec")? / s.details.get("alone_mib_per_sec")?))
            }
            Measure::GuestSpeed => each(|sample| sample.details.get("guest_speed").copied()),
        }
    }

    fn value(&self, row: Row, name: &str, measure: Measure) -> Option<f64> {
        self.rounds(row, name, measure).map(median)
    }

    fn verdict(&self, row: Row, measure: Measure, target: f64) -> Option<Verdict> {
        let (series, rounds) = (self.rows.get(&row)?, self.rounds(row, CURRENT, measure)?);
        let meets = |value: &f64| if measure.more_is_better() { *value >= target } else { *value <= target };
        let raw = || series.0.get(RAW).into_iter().flatten().map(|sample| sample.iops);
        let spread = raw().fold(0.0, f64::max) / raw().fold(f64::MAX, f64::min);
        let rounds_disagree = rounds.iter().any(meets) && !rounds.iter().all(meets);
        if matches!(measure, Measure::Speed | Measure::Latency) && spread > MAX_RAW_SPREAD && rounds_disagree
        {
            return Some(Verdict::Inconclusive(format!("the raw file varied {spread:.1}x")));
        }
        Some(Verdict::new(meets(&median(rounds)), series.unrelated_load()))
    }

    /// Returns the verdicts that count. A target for CPU time decides alone, because the disk's speed is noisy.
    pub fn deciding_verdicts(&self, row: Row) -> Vec<Verdict> {
        let is_cpu = |measure| matches!(measure, Measure::Cpu | Measure::RelativeCpu);
        let goals = || row.goals().iter().filter_map(|(measure, target)| Some((*measure, (*target)?)));
        let has_cpu = goals().any(|(measure, _)| is_cpu(measure));
        let deciding = goals().filter(|(measure, _)| !has_cpu || is_cpu(*measure));
        deciding.filter_map(|(measure, target)| self.verdict(row, measure, target)).collect()
    }

    pub fn summary_lines(&self, row: Row) -> String {
        let line = |(index, &(measure, target)): (usize, &(Measure, Option<f64>))| {
            let relation = if measure.more_is_better() { '≥' } else { '≤' };
            let verdict = target.and_then(|target| self.verdict(row, measure, target));
            table_line(&[
                if index == 0 { row.title().into() } else { String::new() },
                describe(row, measure).into(),
                cell(self.value(row, PREVIOUS, measure)),
                cell(self.value(row, CURRENT, measure)),
                target.map(|target| format!("{relation} {target}")).unwrap_or_default(),
                verdict.map(|verdict| verdict.to_string()).unwrap_or_default(),
            ])
        };
        row.goals().iter().enumerate().map(line).collect()
    }

    pub fn summary(&self) -> String {
        summary_header() + &String::from_iter(self.rows.keys().map(|row| self.summary_lines(*row)))
    }

    fn ceph_name(&self) -> String {
        format!("Ceph RBD {}", self.ceph_version.as_deref().unwrap_or_default())
    }

    /// Returns the absolute figures of all contenders.
    pub fn details(&self) -> String {
        let columns =
            ["IOPS", "p50 µs", "p99 µs", "CPU µs per I/O", "With writeback", "Drive bytes per guest byte"];
        let mut text = table_header(2, &[&["Workload", "System"][..], &columns].concat());
        let systems = [
            (RAW.into(), "Raw file".into()),
            (reference_of(PREVIOUS), "Previous, reference".into()),
            (PREVIOUS.into(), "Previous".into()),
            (reference_of(CURRENT), "Current, reference".into()),
            (CURRENT.into(), "Current".into()),
            (CEPH.to_owned(), "Ceph RBD".to_owned()),
        ];
        for (row, series) in self.rows.iter().filter(|(row, _)| **row != Row::Rebuild) {
            let (mut title, writes) = (row.title().to_owned(), !matches!(row, Row::Read | Row::LargeRead));
            // fio does not include the flush in the latency of a write.
            let flushes = matches!(row, Row::Flush | Row::WriteThrough);
            for (name, system) in systems.iter().filter(|(name, _)| series.0.contains_key(name)) {
                let of = |is_shown: bool, field: fn(&Sample) -> f64| {
                    cell(series.median(name, field).filter(|_| is_shown))
                };
                text += &table_line(&[
                    std::mem::take(&mut title),
                    system.clone(),
                    of(true, |sample| sample.iops),
                    of(!flushes, |sample| sample.p50_us),
                    of(!flushes, |sample| sample.p99_us),
                    of(name != RAW, |sample| sample.cpu_us),
                    of(name != RAW && writes, |sample| sample.settled_cpu_us),
                    of(name != RAW && writes, |sample| sample.written),
                ]);
            }
        }
        text + &self.notes()
    }

    fn notes(&self) -> String {
        let detail = |row, name, key: &str| self.rows.get(&row)?.median(name, |sample| sample.details[key]);
        let mut notes = String::new();
        for name in [PREVIOUS, CURRENT] {
            if let Some(fill) = detail(Row::Steady, name, "journal_fill") {
                notes += &format!(
                    "- After the warm-up, the journals of the {name} build were {:.0} % full.\n",
                    fill * 100.0
                );
            }
            let speeds =
                ["alone_mib_per_sec", "beside_mib_per_sec"].map(|key| detail(Row::Rebuild, name, key));
            if let [Some(alone), Some(beside)] = speeds {
                notes += &format!(
                    "- The {name} build rebuilt {alone:.0} MiB/s alone, and {beside:.0} MiB/s beside the guest.\n"
                );
            }
        }
        if notes.is_empty() { notes } else { format!("\n{notes}") }
    }

    fn readme(&self) -> String {
        let columns =
            ["Workload", "IOPS, blockd", "IOPS, Ceph", "CPU µs per I/O, blockd", "CPU µs per I/O, Ceph"];
        let lines = HIGHLIGHTS.iter().filter_map(|row| {
            let series = self.rows.get(row)?;
            let iops = [CURRENT, CEPH].map(|name| cell(series.median(name, |sample| sample.iops)));
            let cpu = [CURRENT, CEPH].map(|name| cell(series.median(name, |sample| sample.cpu_us)));
            Some(table_line(&[&[row.title().to_owned()][..], &iops, &cpu].concat()))
        });
        let plot = "![IOPS of blockd and Ceph, relative to a raw file](docs/images/comparison.svg)";
        format!("{plot}\n\n{}{}", table_header(1, &columns), String::from_iter(lines))
    }

    /// Plots one measure of the rows that are compared with the raw file.
    fn plot(&self, title: &str, measure: Measure) -> String {
        let group = |&row: &Row| Group {
            label: row.title().into(),
            values: [CURRENT, PREVIOUS, CEPH].map(|name| self.value(row, name, measure)).into(),
            target: row.goals().iter().find(|goal| goal.0 == measure).and_then(|goal| goal.1),
        };
        let is_cpu = measure == Measure::Cpu;
        Plot {
            title,
            unit: if is_cpu { " µs" } else { "" },
            legend: &[("blockd", BLUE), ("blockd, previous build", GREY), (&self.ceph_name(), ORANGE)],
            groups: self.rows.keys().filter(|row| **row < Row::Rebuild).map(group).collect(),
            separate_scales: is_cpu,
        }
        .svg()
    }

    fn comparison_plot(&self) -> String {
        let group = |row: Row| Group {
            label: row.title().into(),
            values: [CURRENT, CEPH].map(|name| self.value(row, name, Measure::Speed)).into(),
            target: None,
        };
        Plot {
            title: "IOPS with three copies on one disk, relative to a raw file on that disk",
            unit: "",
            legend: &[("blockd", BLUE), (&self.ceph_name(), ORANGE)],
            groups: HIGHLIGHTS.map(group).into(),
            separate_scales: false,
        }
        .svg()
    }

    /// The rows are measured minutes apart. Each is therefore scaled by its own reference, which removes the drift.
    fn attached_volumes_plot(&self) -> String {
        let rows = [Row::HundredVolumes, Row::ThousandVolumes, Row::BusyVolumes, Row::Full];
        let one_volume = |name: &str| {
            let references =
                rows.iter().filter_map(|row| self.rows.get(row)?.median(&reference_of(name), |s| s.cpu_us));
            Some(median(references)).filter(|cpu_us| *cpu_us > 0.0)
        };
        let group = |label: &str, value: &dyn Fn(&str) -> Option<f64>| Group {
            label: label.into(),
            values: [CURRENT, PREVIOUS].map(value).into(),
            target: None,
        };
        let loaded = rows.map(|row| {
            group(row.title(), &|name| Some(one_volume(name)? * self.value(row, name, Measure::RelativeCpu)?))
        });
        Plot {
            title: "CPU time of three nodes per 4 KiB random write, with 32 in flight",
            unit: " µs",
            legend: &[("blockd", BLUE), ("blockd, previous build", GREY)],
            groups: [group("One attached volume", &one_volume)].into_iter().chain(loaded).collect(),
            separate_scales: false,
        }
        .svg()
    }
}

impl Results for Targets {
    const NAME: &str = "targets";

    fn sections(&self) -> Vec<Section> {
        let summary = format!("{}\n{}\n", self.summary(), self.machine);
        vec![
            Section { document: DOCUMENT, marker: "bench targets", text: summary },
            Section { document: DOCUMENT, marker: "bench targets details", text: self.details() },
            Section { document: "README.md", marker: "bench targets", text: self.readme() },
        ]
    }

    fn plots(&self) -> Vec<(&'static str, String)> {
        vec![
            ("speed.svg", self.plot("IOPS relative to a raw file (more is better)", Measure::Speed)),
            (
                "cpu-per-io.svg",
                self.plot("CPU time per I/O (less is better; each workload has its own scale)", Measure::Cpu),
            ),
            ("comparison.svg", self.comparison_plot()),
            ("attached-volumes.svg", self.attached_volumes_plot()),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns results in which the current build has 50 IOPS in each round of `row`.
    fn results(row: Row, raw_iops: [f64; 3], cpu_us: f64, unrelated_load: f64) -> Targets {
        let sample = |iops| Sample { iops, cpu_us, unrelated_load, ..Sample::default() };
        let series = [(RAW.into(), raw_iops.map(sample).into()), (CURRENT.into(), vec![sample(50.0); 3])];
        Targets { rows: [(row, Series(series.into()))].into(), ..Targets::default() }
    }

    #[test]
    fn a_verdict_needs_an_idle_machine_and_rounds_that_agree_or_a_steady_disk() {
        let verdict = |raw, load| results(Row::Flush, raw, 1.0, load).deciding_verdicts(Row::Flush).remove(0);
        assert_eq!(verdict([130.0, 140.0, 150.0], 0.04), Verdict::Met);
        assert_eq!(verdict([140.0, 150.0, 160.0], 0.04), Verdict::Missed);
        assert_eq!(verdict([50.0, 100.0, 140.0], 0.04), Verdict::Met);
        assert!(matches!(verdict([50.0, 100.0, 150.0], 0.04), Verdict::Inconclusive(_)));
        assert!(matches!(verdict([100.0; 3], 0.06), Verdict::Inconclusive(_)));
    }

    #[test]
    fn cpu_time_decides_but_a_missed_ratio_is_still_shown() {
        let results = results(Row::Burst, [100.0; 3], 19.0, 0.0);
        assert_eq!(results.deciding_verdicts(Row::Burst), [Verdict::Met]);
        assert!(results.summary().contains("| 0.50 | ≥ 0.75 | MISSED |"), "{}", results.summary());
    }
}
