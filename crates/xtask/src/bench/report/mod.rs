//! Derives the verdicts, tables and plots of a scenario from its samples.

mod format;
mod models;
mod plot;

use super::results::{Results, median};
use super::scenario::{Goal, Kind, Probe, Row, Scenario, Selector, View};
use anyhow::{Context, Result, ensure};
use plot::Group;
use std::fmt;
use std::path::Path;

/// If the best round of the floor or the raw file beats its worst by more than this factor, the machine is unsteady.
const MAX_SPREAD: f64 = 1.5;
/// A measurement is inconclusive if unrelated processes used more than this share of the machine.
const MAX_UNRELATED_LOAD: f64 = 0.05;

/// The comparison of a measurement with its target.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Verdict {
    Met,
    Missed,
    /// The measurement was disturbed, for the given reason.
    Inconclusive(String),
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Verdict::Met => write!(f, "met"),
            Verdict::Missed => write!(f, "MISSED"),
            Verdict::Inconclusive(reason) => write!(f, "inconclusive ({reason})"),
        }
    }
}

/// Returns the system that a row's goals concern.
fn subject(row: &Row) -> &str {
    row.systems[0].get(1).unwrap_or(&row.systems[0][0])
}

pub struct Report<'a> {
    scenario: &'a Scenario,
    results: Results,
}

impl<'a> Report<'a> {
    pub fn new(scenario: &'a Scenario, results: &Results) -> Report<'a> {
        Report { scenario, results: models::apply(results) }
    }

    /// Returns all tables.
    pub fn text(&self) -> String {
        self.tables(&self.scenario.tables)
    }

    pub fn write_plots(&self, dir: &Path) -> Result<()> {
        self.scenario
            .plots
            .iter()
            .try_for_each(|view| Ok(std::fs::write(dir.join(&view.file), self.plot(view))?))
    }

    pub fn update_docs(&self) -> Result<()> {
        for (View { file, marker, .. }, text) in self.sections() {
            replace_section(file, marker, &text)?;
        }
        self.write_plots(Path::new("docs/images"))
    }

    /// Fails unless the rows meet all their targets.
    pub fn ensure_met(&self, rows: &[&Row]) -> Result<()> {
        for row in rows {
            for goal in row.goals.iter().filter(|goal| !goal.advisory && goal.min.or(goal.max).is_some()) {
                let name = format!("{} in the row {}", goal.measure, row.name);
                let verdict = self.verdict(row, goal).with_context(|| format!("{name} was not measured"))?;
                ensure!(verdict == Verdict::Met, "the target for {name}: {verdict}");
            }
        }
        Ok(())
    }

    /// Returns a measure's value in each round, or `None` if it was not measured.
    fn rounds(&self, row: &Row, system: &str, name: &str) -> Option<Vec<f64>> {
        let measure = &self.scenario.measures[name];
        let figure = measure.figure.as_deref().unwrap_or(name);
        let series = self.results.rows.get(&row.name).filter(|_| !row.hide.iter().any(|m| m == name))?;
        let first = &row.systems.iter().find(|group| group.iter().any(|s| s == system))?[0];
        let baseline = measure.baseline.as_ref().unwrap_or(first);
        if measure.relative { series.ratios(system, baseline, figure) } else { series.rounds(system, figure) }
    }

    fn cell(&self, row: &Row, system: &str, measure: &str) -> String {
        let show = |rounds| format::number(median(rounds), self.scenario.measures[measure].format);
        self.rounds(row, system, measure).map(show).unwrap_or_default()
    }

    fn verdict(&self, row: &Row, goal: &Goal) -> Option<Verdict> {
        goal.min.or(goal.max)?;
        let rounds = self.rounds(row, subject(row), &goal.measure)?;
        let series = &self.results.rows[&row.name];
        let meets =
            |value: &f64| (goal.min.unwrap_or(f64::MIN)..=goal.max.unwrap_or(f64::MAX)).contains(value);
        let (reference, title) =
            if series.0.contains_key("floor") { ("floor", "floor") } else { ("raw", "raw file") };
        let iops = series.rounds(reference, "iops").unwrap_or_default().into_iter();
        let spread = iops.clone().fold(0.0, f64::max) / iops.fold(f64::MAX, f64::min);
        let rounds_disagree = rounds.iter().any(meets) && !rounds.iter().all(meets);
        if self.scenario.measures[&goal.measure].relative && spread > MAX_SPREAD && rounds_disagree {
            return Some(Verdict::Inconclusive(format!("the {title} varied {spread:.1}x")));
        }
        if series.0.keys().any(|system| series.median(system, "unrelated_load") > Some(MAX_UNRELATED_LOAD)) {
            return Some(Verdict::Inconclusive("other processes were busy".into()));
        }
        Some(if meets(&median(rounds)) { Verdict::Met } else { Verdict::Missed })
    }

    fn row(&self, name: &str) -> &Row {
        let row = self.scenario.rows.iter().find(|row| row.name == name);
        row.unwrap_or_else(|| panic!("the scenario has no row {name}"))
    }

    /// Returns the lines and the columns of a view.
    fn axes(&self, view: &View) -> [Vec<Selector>; 2] {
        let rows = self.scenario.rows.iter().filter(|row| row.name.starts_with(&view.rows));
        let rows = rows.map(|row| Selector { row: Some(row.name.clone()), ..Selector::default() });
        [&view.lines, &view.columns].map(|axis| axis.clone().unwrap_or_else(|| rows.clone().collect()))
    }

    /// Returns the row, the system and the measure where a line and a column meet.
    fn select<'s>(&'s self, line: &'s Selector, column: &'s Selector) -> (&'s Row, &'s str, &'s str) {
        let either =
            |field: fn(&Selector) -> &Option<String>| field(line).as_deref().or(field(column).as_deref());
        let row = self.row(either(|s| &s.row).expect("the line or the column names a row"));
        let measure = either(|s| &s.measure).expect("the line or the column names a measure");
        (row, either(|s| &s.system).unwrap_or(subject(row)), measure)
    }

    fn title(&self, selector: &Selector) -> String {
        let system = selector.system.as_ref().map(|name| &self.scenario.systems[name]);
        let title = match (selector, system) {
            (Selector { title: Some(title), .. }, _) => title.clone(),
            (Selector { row: Some(row), .. }, _) => self.row(row).title.clone(),
            (_, Some(system)) => system.title.clone(),
            _ => selector.measure.iter().map(|m| &*self.scenario.measures[m].title).collect(),
        };
        match &self.results.ceph_version {
            Some(version) if system.is_some_and(|system| system.probe == Some(Probe::Ceph)) => {
                format!("{title} {version}")
            }
            _ => title,
        }
    }

    /// Returns the text of each generated section of the documentation, with the section's first table.
    fn sections(&self) -> impl Iterator<Item = (&View, String)> {
        let sections = self.scenario.tables.chunk_by(|a, b| a.file == b.file && a.marker == b.marker);
        sections.filter(|views| !views[0].file.is_empty()).map(|views| (&views[0], self.tables(views)))
    }

    fn tables(&self, views: &[View]) -> String {
        let tables = views
            .iter()
            .map(|view| if view.kind == Kind::Summary { self.summary() } else { self.table(view) });
        Vec::from_iter(tables.filter(|table| !table.is_empty())).join("\n")
    }

    fn summary(&self) -> String {
        let line = |row: &Row, goal: &Goal| {
            let limits = [goal.min.map(|min| format!("≥ {min}")), goal.max.map(|max| format!("≤ {max}"))];
            vec![
                row.title.clone(),
                self.scenario.measures[&goal.measure].title.clone(),
                self.cell(row, "previous", &goal.measure),
                self.cell(row, subject(row), &goal.measure),
                Vec::from_iter(limits.into_iter().flatten()).join(", "),
                self.verdict(row, goal).map(|verdict| verdict.to_string()).unwrap_or_default(),
            ]
        };
        let rows = self.scenario.rows.iter().filter(|row| self.results.rows.contains_key(&row.name));
        let lines = rows.flat_map(|row| row.goals.iter().map(|goal| line(row, goal))).collect();
        let header = ["Workload", "Measure", "Previous", "Current", "Target", "Result"].map(String::from);
        format!("{}\n{}\n", format::table(2, header.into(), lines), self.results.machine).trim_start().into()
    }

    fn table(&self, view: &View) -> String {
        let [lines, columns] = self.axes(view);
        let mut cells = Vec::new();
        for line in &lines {
            let mut add_line = |system: Option<&str>| {
                let label = system.map(|name| self.scenario.systems[name].title.clone()).unwrap_or_default();
                let figures = columns.iter().map(|column| {
                    let (row, selected, measure) = self.select(line, column);
                    self.cell(row, system.unwrap_or(selected), measure)
                });
                cells.push([self.title(line), label].into_iter().chain(figures).collect());
            };
            match line.row.as_ref().filter(|_| view.kind == Kind::Details) {
                Some(row) => self.row(row).systems.iter().flatten().for_each(|name| add_line(Some(name))),
                None => add_line(None),
            }
        }
        let titles = columns.iter().map(|column| self.title(column));
        format::table(2, [view.title.clone(), "System".into()].into_iter().chain(titles).collect(), cells)
    }

    fn plot(&self, view: &View) -> String {
        let [lines, columns] = self.axes(view);
        let groups = lines.iter().map(|line| {
            let cells = columns.iter().map(|column| self.select(line, column));
            let values = cells.map(|(row, system, measure)| self.rounds(row, system, measure).map(median));
            let (row, _, measure) = self.select(line, &columns[0]);
            let goal = row.goals.iter().find(|goal| view.targets && goal.measure == measure);
            let target = goal.and_then(|goal| goal.min.or(goal.max));
            Group { label: self.title(line), values: values.collect(), target }
        });
        let groups = Vec::from_iter(groups.filter(|group| group.values.iter().any(Option::is_some)));
        plot::svg(view, &Vec::from_iter(columns.iter().map(|column| self.title(column))), &groups)
    }
}

/// Replaces the text between the HTML comments `SECTION: begin` and `SECTION: end` in a document.
fn replace_section(document: &str, section: &str, contents: &str) -> Result<()> {
    let begin = format!("<!-- {section}: begin -->");
    let end = format!("<!-- {section}: end -->");
    let text = std::fs::read_to_string(document).with_context(|| format!("cannot read {document}"))?;
    let (head, rest) = text.split_once(&begin).with_context(|| format!("{document} lacks `{begin}`"))?;
    let (_, tail) = rest.split_once(&end).with_context(|| format!("{document} lacks `{end}`"))?;
    Ok(std::fs::write(document, format!("{head}{begin}\n\n{contents}\n{end}{tail}"))?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::results::{Series, sample};
    use crate::bench::scenario::path;

    /// Returns results for one row, with the IOPS of two systems in three rounds.
    fn results(row: &str, systems: [(&str, [f64; 3]); 2], load: f64) -> Results {
        let sample = |iops| sample([("iops", iops), ("cpu_us", 19.0), ("unrelated_load", load)]);
        let series = Series(systems.map(|(name, iops)| (name.into(), iops.map(sample).into())).into());
        Results { rows: [(row.into(), series)].into(), ..Results::default() }
    }

    #[test]
    fn a_verdict_needs_an_idle_machine_and_rounds_that_agree_or_a_steady_disk() {
        let scenario = Scenario::read(&path("targets")).unwrap();
        let verdict = |floor, load| {
            let report =
                Report::new(&scenario, &results("burst", [("floor", floor), ("current", [100.0; 3])], load));
            let goal = Goal { measure: "floor_speed".into(), min: Some(0.7), ..Goal::default() };
            report.verdict(report.row("burst"), &goal).unwrap()
        };
        assert_eq!(verdict([130.0, 140.0, 150.0], 0.04), Verdict::Met);
        assert_eq!(verdict([140.0, 150.0, 160.0], 0.04), Verdict::Missed);
        assert_eq!(verdict([50.0, 100.0, 140.0], 0.04), Verdict::Met);
        assert!(matches!(verdict([50.0, 100.0, 150.0], 0.04), Verdict::Inconclusive(_)));
        assert!(matches!(verdict([100.0; 3], 0.06), Verdict::Inconclusive(_)));
    }

    #[test]
    fn cpu_time_decides_but_a_missed_ratio_is_still_shown() {
        let scenario = Scenario::read(&path("targets")).unwrap();
        let systems = [("current-reference", [100.0; 3]), ("current", [50.0; 3])];
        let report = Report::new(&scenario, &results("full", systems, 0.0));
        report.ensure_met(&[report.row("full")]).unwrap();
        assert!(report.summary().contains("| 0.50 | ≥ 0.9 | MISSED |"), "{}", report.summary());
    }

    #[test]
    fn ratio_is_the_median_of_the_rounds_and_a_busy_machine_is_inconclusive() {
        let scenario = Scenario::read(&path("snapshots")).unwrap();
        let verdict = |min, load| {
            let systems = [("plain", [100.0, 50.0, 200.0]), ("fresh", [95.0, 10.0, 196.0])];
            let report = Report::new(&scenario, &results("fresh", systems, load));
            assert!(
                (median(report.rounds(report.row("fresh"), "fresh", "iops_ratio").unwrap()) - 0.95).abs()
                    < 1e-9
            );
            let goal = Goal { measure: "iops_ratio".into(), min: Some(min), ..Goal::default() };
            report.verdict(report.row("fresh"), &goal).unwrap()
        };
        assert_eq!(verdict(0.95, 0.01), Verdict::Met);
        assert_eq!(verdict(0.96, 0.01), Verdict::Missed);
        assert!(matches!(verdict(0.95, 0.2), Verdict::Inconclusive(_)));
    }

    #[test]
    fn scenarios_define_their_names_and_the_documents_show_the_published_samples() {
        let root = e2e::binaries::workspace_root();
        let files = root.join("tools/benchmarks").read_dir().unwrap().map(|entry| entry.unwrap().path());
        for file in files.filter(|file| *file != path("measures")) {
            let scenario = Scenario::read(&file).unwrap();
            for row in &scenario.rows {
                assert!(row.goals.iter().all(|goal| scenario.measures.contains_key(&goal.measure)));
                for system in row.systems.iter().flatten().map(|name| &scenario.systems[name]) {
                    let mut clusters = system.cluster.iter().chain(&row.cluster);
                    assert!(clusters.all(|name| scenario.clusters.contains_key(name)), "{}", row.name);
                }
            }
            let samples = root.join("docs/benchmarks").join(file.file_name().unwrap()).with_extension("json");
            let results =
                if samples.exists() { Results::read(&samples).unwrap() } else { Results::default() };
            let report = Report::new(&scenario, &results);
            report.text();
            report.write_plots(tempfile::tempdir().unwrap().path()).unwrap();
            for (view, text) in report.sections().filter(|_| samples.exists()) {
                let document = std::fs::read_to_string(root.join(&view.file)).unwrap();
                assert!(document.contains(&text), "{} lacks:\n{text}", view.file);
            }
        }
    }
}
