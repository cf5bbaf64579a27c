//! Arranges an overview as lines of text, for a screen of any size or for a report.

use super::overview::{Column, Overview, Row};
use super::state::{Sort, State, View};
use crate::output::figures::{mean_latency, per_second, throughput, usable_text};
use crate::output::time_of_day;
use clap::ValueEnum;
use grpc::v1::{ClusterSample, Health};
use proto::text::{count, format_size, text_if};

const GAP: &str = "  ";
/// The number of lines that [`summary`] returns.
const SUMMARY_LINES: usize = 5;
/// A screen with fewer lines shows only the first two of the summary.
const FULL_HEIGHT_MIN: usize = 14;

/// The emphasis of a line.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Style {
    /// Ordinary text.
    Plain,
    /// A header, or the list of keys.
    Bar,
    /// An idle or outdated row.
    Faint,
    /// A healthy cluster.
    Good,
    /// A row that needs attention.
    Warning,
    /// A failure.
    Error,
}

/// One row of the screen.
#[derive(Clone, Debug)]
pub struct Line {
    /// The text, without control characters.
    pub text: String,
    /// Its emphasis.
    pub style: Style,
}

fn line(style: Style, text: impl Into<String>) -> Line {
    Line { text: text.into(), style }
}

/// Cuts `text` to `width`, with a mark if something is missing, and replaces control characters.
fn clip(text: &str, width: usize) -> String {
    let is_cut = width > 0 && text.chars().count() > width;
    let visible = text.chars().take(width - usize::from(is_cut)).chain(is_cut.then_some('~'));
    visible.map(|character| if character.is_control() { ' ' } else { character }).collect()
}

/// Returns the cluster's health and totals.
fn summary(sample: &ClusterSample) -> [Line; SUMMARY_LINES] {
    let status = sample.status.clone().unwrap_or_default();
    let io = sample.io.unwrap_or_default();
    let style = match status.health() {
        Health::Ok => Style::Good,
        Health::Err => Style::Error,
        _ => Style::Warning,
    };
    let cause = status.checks.first();
    let others = text_if(status.checks.len() > 1, format!(" ({} problems)", status.checks.len()));
    let problem = cause.map(|check| format!("{others}: {}", check.text)).unwrap_or_default();
    let resync = format!("; resync: {} left", format_size(status.resync_left));
    let cluster = format!(
        "Cluster {} at {}: {} of {} up, {} of {} up, {}",
        status.name,
        time_of_day(sample.time_ms),
        status.nodes_up,
        count(status.nodes, "host"),
        status.drives_up,
        count(status.drives, "drive"),
        count(status.volumes, "volume"),
    );
    let rates = |label: &str, iops, bytes, mean| {
        let text = format!(
            "{label:7} {:>7} IOPS  {:>11}  {:>7}",
            per_second(iops),
            throughput(bytes),
            mean_latency(iops, mean)
        );
        line(Style::Plain, text.trim_end())
    };
    let usable = sample.capacity.as_ref().map(usable_text).filter(|text| !text.is_empty());
    let usable = usable.unwrap_or_else(|| "none".into()) + &text_if(status.resync_left > 0, resync);
    [
        line(Style::Plain, cluster),
        line(style, format!("{}{problem}", status.health().as_str_name())),
        rates("Reads:", io.read_iops, io.read_bytes_per_second, io.read_latency_seconds),
        rates("Writes:", io.write_iops, io.write_bytes_per_second, io.write_latency_seconds),
        line(Style::Plain, format!("Usable: {usable}")),
    ]
}

/// The columns of a table that fit a width, each with its index and its own width.
struct Grid(Vec<(usize, Column, usize)>);

impl Grid {
    fn new(view: View, rows: &[Row], width: usize) -> Grid {
        let measure = |(index, column): (usize, Column)| {
            let cells = rows.iter().map(|row| row.cells[index].chars().count());
            let needed = cells.fold(column.title.len().max(column.figure_width), usize::max);
            // A long name must leave space for the figures.
            (index, column, needed.min((width / 5 * 2).max(16)))
        };
        let mut columns = Vec::from_iter(view.columns().into_iter().enumerate().map(measure));
        while columns.iter().map(|(_, _, width)| width + GAP.len()).sum::<usize>() - GAP.len() > width
            && let Some(highest @ 1..) = columns.iter().map(|(_, column, _)| column.rank).max()
        {
            columns.retain(|(_, column, _)| column.rank < highest);
        }
        Grid(columns)
    }

    fn format<'a>(&self, cell: impl Fn(usize, &Column) -> &'a str) -> String {
        let cells = self.0.iter().map(|(index, column, width)| {
            let text =
                clip(Some(cell(*index, column)).filter(|text| !text.is_empty()).unwrap_or("-"), *width);
            if column.figure_width > 0 { format!("{text:>width$}") } else { format!("{text:width$}") }
        });
        Vec::from_iter(cells).join(GAP).trim_end().into()
    }

    fn header(&self) -> String {
        self.format(|_, column| column.title)
    }

    fn row(&self, row: &Row) -> String {
        self.format(|index, _| &row.cells[index])
    }
}

/// Returns the summary and the complete tables of `views`.
pub fn report(overview: &Overview, views: &[View], sort: Sort) -> String {
    let mut lines = Vec::from(summary(&overview.sample).map(|line| line.text));
    for view in views {
        let rows = overview.rows(*view, sort);
        let grid = Grid::new(*view, &rows, usize::MAX);
        lines.extend([String::new(), grid.header()]);
        lines.extend(rows.iter().map(|row| grid.row(row)));
    }
    lines.join("\n")
}

/// Returns the number of a table's rows that fit a screen with `height` lines.
pub fn visible_rows(height: usize) -> usize {
    // The table's header and the keys take two lines.
    height.saturating_sub(2 + if height < FULL_HEIGHT_MIN { 2 } else { SUMMARY_LINES + 1 })
}

fn name_of(value: &impl ValueEnum) -> String {
    value.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
}

/// Returns exactly `height` lines of at most `width` characters, and limits the scroll position to the table.
pub fn frame(state: &mut State, width: usize, height: usize) -> Vec<Line> {
    let mut lines = Vec::new();
    let mut position = String::new();
    if let Some(overview) = &state.overview {
        lines.extend(summary(&overview.sample));
        lines.push(line(Style::Plain, ""));
        lines.truncate(if height < FULL_HEIGHT_MIN { 2 } else { lines.len() });
        let rows = overview.rows(state.view, state.sort);
        let page = visible_rows(height);
        let grid = Grid::new(state.view, &rows, width);
        lines.push(line(Style::Bar, grid.header()));
        state.scroll = state.scroll.min(rows.len().saturating_sub(page));
        for row in rows.iter().skip(state.scroll).take(page) {
            let style = match (row.needs_attention, row.is_idle()) {
                (true, _) => Style::Warning,
                (_, true) => Style::Faint,
                _ => Style::Plain,
            };
            lines.push(line(style, grid.row(row)));
        }
        lines.extend(
            rows.is_empty().then(|| line(Style::Faint, format!("There are no {}.", name_of(&state.view)))),
        );
        let range = format!("  {}-{} of {}", state.scroll + 1, state.scroll + page, rows.len());
        position = text_if(rows.len() > page, range);
    } else {
        lines.extend([line(Style::Plain, "Waiting for the cluster"), line(Style::Plain, "")]);
    }
    if let Some(error) = &state.error {
        lines
            .iter_mut()
            .skip(2)
            .filter(|line| line.style != Style::Bar)
            .for_each(|line| line.style = Style::Faint);
        lines[1] = line(Style::Error, format!("NO UPDATES: {}", error.message));
    }
    lines.resize(height.saturating_sub(1), line(Style::Plain, ""));
    let keys = format!("q quit  v volumes  h hosts  d drives  s sort: {}{position}", name_of(&state.sort));
    lines.push(line(Style::Bar, keys));
    for Line { text, style } in &mut lines {
        *text = clip(text, width);
        if *style == Style::Bar {
            *text = format!("{text:width$}");
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use errors::Failure;
    use grpc::v1::{DriveSample, IoRates, NodeSample, VolumeSample, VolumeSummary};

    /// Returns a cluster with 30 idle volumes, a busy one, and a snapshot whose request is stalled.
    fn state() -> State {
        let summary = |name: String| VolumeSummary {
            name,
            state: grpc::v1::VolumeState::Healthy.into(),
            ..Default::default()
        };
        let names = (10..40).map(|number| format!("idle{number}")).chain(["x".repeat(64)]);
        let io = Some(IoRates { read_iops: 1234.0, p99_latency_seconds: 0.01, ..Default::default() });
        let volumes = vec![
            VolumeSample { name: "x".repeat(64), nodes: vec!["n1".into()], io, ..Default::default() },
            VolumeSample {
                name: "y@\x1b[2J".into(),
                in_flight: 1,
                oldest_request_ms: 5000,
                ..Default::default()
            },
        ];
        let nodes = vec![NodeSample::default()];
        let drives = vec![DriveSample::default()];
        let sample = ClusterSample { volumes, nodes, drives, ..Default::default() };
        State {
            overview: Some(Overview { sample, volumes: names.map(summary).collect() }),
            ..State::default()
        }
    }

    #[test]
    fn every_view_fits_every_screen() {
        let error = Some(Failure::usage("no leader", ""));
        for mut state in
            [state(), State { error: error.clone(), ..state() }, State { error, ..State::default() }]
        {
            for view in View::value_variants() {
                for (width, height) in [(1, 1), (10, 3), (40, 13), (80, 14), (80, 24), (300, 100)] {
                    state.view = *view;
                    state.scroll = usize::MAX;
                    let lines = frame(&mut state, width, height);
                    assert_eq!(lines.len(), height);
                    assert!(lines.iter().all(|line| line.text.len() <= width && !line.text.contains('\x1b')));
                }
            }
        }
    }

    #[test]
    fn a_narrow_screen_keeps_the_rates_of_the_busiest_volume() {
        let lines = frame(&mut state(), 80, 24);
        let header = &lines[6].text;
        let stalled = &lines[7].text;
        let first = &lines[8].text;
        assert!(stalled.starts_with("y@"), "{stalled}");
        assert!(header.contains("W-LAT") && !header.contains("SIZE"), "{header}");
        assert!(first.starts_with("xxx") && first.contains("x~") && first.contains("1234"), "{first}");
    }

    #[test]
    fn a_stalled_request_counts_as_the_highest_latency() {
        let lines = frame(&mut State { sort: Sort::Latency, ..state() }, 200, 24);
        assert!(lines[7].text.starts_with("y@") && lines[7].text.contains("5.0 s"), "{lines:?}");
        assert_eq!(lines[7].style, Style::Warning);
    }

    #[test]
    fn scrolling_stops_at_the_last_row() {
        let lines = frame(&mut State { sort: Sort::Name, scroll: 1000, ..state() }, 80, 24);
        assert!(lines[22].text.starts_with("y@") && lines[23].text.contains("17-32 of 32"), "{lines:?}");
    }
}
