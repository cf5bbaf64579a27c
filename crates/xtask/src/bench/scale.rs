//! Placement, rebuilds and the leader's load in large clusters, by simulation (`docs/scale.md`).
//!
//! The example `scale` of the crate `meta` does the measuring. This module turns its results into tables and plots.

use super::compare::plot::{BLUE, GREEN, GREY, ORANGE};
use super::compare::{Options, Results, Section, figure, table_header, table_line};
use super::report::{self, Verdict};
use anyhow::{Context, Result};
use e2e::{Run, binaries};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::ops::Range;

const NODES: [u32; 6] = [7, 15, 30, 100, 300, 1000];
const VOLUMES: [u32; 3] = [1_000, 10_000, 100_000];
/// The target for `cluster status`.
const STATUS_MS_MAX: f64 = 200.0;
const STATUS_CASES: [(&str, &str, &str); 3] = [
    ("healthy", BLUE, "healthy_ms"),
    ("one node down", ORANGE, "one_down_ms"),
    ("ten nodes down", GREEN, "ten_down_ms"),
];
/// The comparison for copysets: each of a node's two drives is in 100 random groups of three.
const RANDOM_GROUPS_PER_NODE: f64 = 200.0 / 3.0;

/// The named figures of one measurement.
type Figures = BTreeMap<String, f64>;
/// Computes a value from the size of a cluster and its figures.
type Formula<'a, T> = &'a dyn Fn(u32, &Figures) -> T;

#[derive(Default, Serialize, Deserialize)]
struct Scale {
    by_nodes: BTreeMap<u32, Figures>,
    by_volumes: BTreeMap<u32, Figures>,
}

pub fn run(options: &Options) -> Result<()> {
    if options.redraw::<Scale>()? {
        return Ok(());
    }
    let sizes = if options.quick { 2 } else { usize::MAX };
    let mut results = Scale::default();
    for nodes in NODES.into_iter().take(sizes) {
        results.by_nodes.insert(nodes, measure(&format!("nodes={nodes}"))?);
    }
    for volumes in VOLUMES.into_iter().take(sizes) {
        results.by_volumes.insert(volumes, measure(&format!("volumes={volumes}"))?);
    }
    results.sections().iter().for_each(|section| println!("{}", section.text));
    options.finish(&results)?;
    let mut times =
        results.by_volumes.values().flat_map(|figures| STATUS_CASES.map(|(.., key)| figures[key]));
    report::ensure_met(&[Verdict::new(times.all(|ms| ms < STATUS_MS_MAX), 0.0)])
}

/// Runs one measurement in a process of its own, so that its memory can be measured.
fn measure(argument: &str) -> Result<Figures> {
    eprintln!("Measuring {argument}");
    let output = binaries::cargo("run --quiet --release -p meta --example scale --").arg(argument).run()?;
    let parse = |pair: &str| {
        let (name, value) = pair.split_once('=')?;
        Some((name.to_owned(), value.parse().ok()?))
    };
    let figures: Option<Figures> = output.split_whitespace().skip(1).map(parse).collect();
    figures.with_context(|| format!("the example `scale` printed something unexpected: {output}"))
}

fn triples(nodes: u32) -> f64 {
    (0..3).map(|i| f64::from(nodes - i) / f64::from(i + 1)).product()
}

/// Returns the percentage of simultaneous losses of `lost` nodes that destroy all copies of some chunk, if the share
/// `fatal` of all triples of nodes are copysets. It is exact for three nodes, and a close estimate for more.
fn loss_percent(fatal: f64, lost: u32) -> f64 {
    100.0 * (1.0 - (1.0 - fatal).powf(triples(lost)))
}

fn fatal_share(nodes: u32, figures: &Figures) -> f64 {
    figures["copysets"] / triples(nodes)
}

fn random_fatal_share(nodes: u32) -> f64 {
    1.0 - (-f64::from(nodes) * RANDOM_GROUPS_PER_NODE / triples(nodes)).exp()
}

fn count(value: impl Into<f64>) -> String {
    let value = value.into();
    if value < 100.0 { format!("{value:.0}") } else { figure(value) }
}

/// Formats a number with at least two significant digits, however small it is.
fn significant(value: f64) -> String {
    let decimals = (0..8).find(|decimals| value * 10_f64.powi(*decimals) >= 9.95).unwrap_or(0);
    format!("{value:.*}", usize::try_from(decimals).unwrap_or(0))
}

/// Returns a table with a column for each size.
fn table(title: &str, sizes: &BTreeMap<u32, Figures>, rows: &[(&str, Formula<String>)]) -> String {
    let columns = Vec::from_iter([title.to_owned()].into_iter().chain(sizes.keys().map(|size| count(*size))));
    let mut text = table_header(1, &Vec::from_iter(columns.iter().map(String::as_str)));
    for (label, cell) in rows {
        let cells = sizes.iter().map(|(size, figures)| cell(*size, figures));
        text += &table_line(&Vec::from_iter([(*label).to_owned()].into_iter().chain(cells)));
    }
    text
}

impl Scale {
    fn cluster_tables(&self) -> [(&'static str, String); 4] {
        let table = |rows: &[(&str, Formula<String>)]| table("Nodes", &self.by_nodes, rows);
        let balance = table(&[
            ("Volumes", &|_, f| count(f["volumes"])),
            ("Emptiest drive, % used", &|_, f| figure(f["emptiest"])),
            ("Fullest drive, % used", &|_, f| figure(f["fullest"])),
            ("Fullest drive after the loss of a node, % used", &|_, f| figure(f["fullest_after"])),
        ]);
        let rebuild = table(&[
            ("Rebuild of a node (2.7 TB), minutes", &|_, f| significant(f["node_minutes"])),
            ("Nodes that take part in it", &|_, f| count(f["node_helpers"])),
            ("Rebuild of a drive (1.3 TB), minutes", &|_, f| significant(f["drive_minutes"])),
        ]);
        let loss = table(&[
            ("Copysets", &|_, f| count(f["copysets"])),
            ("Three nodes destroyed at once: data loss in %", &|n, f| {
                significant(loss_percent(fatal_share(n, f), 3))
            }),
            ("The same with random groups", &|n, _| significant(loss_percent(random_fatal_share(n), 3))),
            ("Five nodes destroyed at once: data loss in %", &|n, f| {
                significant(loss_percent(fatal_share(n, f), 5))
            }),
            ("Independent failures: losses per year", &|_, f| {
                format!("{:.1e}", f["losses_per_trillion_years"] / 1e12)
            }),
        ]);
        let leader = table(&[
            ("Heartbeats, % of a core", &|_, f| significant(f["heartbeats_percent"])),
            ("Creating a volume, ms", &|_, f| significant(f["create_ms"])),
        ]);
        [
            ("scale balance", balance),
            ("scale rebuild", rebuild),
            ("scale loss", loss),
            ("scale nodes", leader),
        ]
    }

    fn volume_table(&self) -> String {
        let with_degraded = |ms: f64, volumes: f64| format!("{} ({})", significant(ms), count(volumes));
        let rows: [(&str, Formula<String>); 10] = [
            ("`cluster status`, healthy, ms", &|_, f| significant(f["healthy_ms"])),
            ("With one node down (degraded volumes)", &|_, f| {
                with_degraded(f["one_down_ms"], f["one_down_degraded"])
            }),
            ("With ten nodes down (degraded volumes)", &|_, f| {
                with_degraded(f["ten_down_ms"], f["ten_down_degraded"])
            }),
            ("`volume list`, ms", &|_, f| significant(f["list_ms"])),
            ("Heartbeats and planning, healthy, % of a core", &|_, f| significant(f["idle_percent"])),
            ("Right after a node has failed", &|_, f| significant(f["one_down_percent"])),
            ("Memory, MiB", &|_, f| count(f["memory_mib"])),
            ("Snapshot of the state, MiB", &|_, f| count(f["snapshot_mib"])),
            ("Encoding that snapshot, ms", &|_, f| count(f["save_ms"])),
            ("Loading that snapshot, ms", &|_, f| count(f["load_ms"])),
        ];
        table("Volumes", &self.by_volumes, &rows)
    }
}

impl Results for Scale {
    const NAME: &str = "scale";

    fn sections(&self) -> Vec<Section> {
        let tables = self.cluster_tables().into_iter().chain([("scale volumes", self.volume_table())]);
        tables.map(|(marker, text)| Section { document: "docs/scale.md", marker, text }).collect()
    }

    fn plots(&self) -> Vec<(&'static str, String)> {
        let by_nodes = |title, axis| Plot { title, x_label: "nodes", sizes: &self.by_nodes, axis };
        let balance = by_nodes("Usage of the drives, %", Axis::Linear(60..100)).svg(&[
            ("fullest after the loss of a node", ORANGE, &|_, f| f["fullest_after"]),
            ("fullest", BLUE, &|_, f| f["fullest"]),
            ("emptiest", GREY, &|_, f| f["emptiest"]),
        ]);
        let rebuild = by_nodes("Time to rebuild, minutes", Axis::Linear(0..40)).svg(&[
            ("a node (2.7 TB)", BLUE, &|_, f| f["node_minutes"]),
            ("a drive (1.3 TB)", ORANGE, &|_, f| f["drive_minutes"]),
        ]);
        let title = "Probability of data loss if three nodes are destroyed at once, %";
        let loss = by_nodes(title, Axis::PowersOfTen(-3..2)).svg(&[
            ("blockd's copysets", BLUE, &|n, f| loss_percent(fatal_share(n, f), 3)),
            ("100 random groups per drive", GREY, &|n, _| loss_percent(random_fatal_share(n), 3)),
        ]);
        let times = STATUS_CASES.map(|(name, colour, key)| (name, colour, move |_, f: &Figures| f[key]));
        let times = times.each_ref().map(|(name, colour, time)| (*name, *colour, time as Formula<f64>));
        let slowest = self.by_volumes.values().map(|f| f["ten_down_ms"]).fold(0.0, f64::max);
        let top = (1..100).map(|n| n * 200).find(|top| f64::from(*top) >= slowest).unwrap_or(200);
        let title = "The leader's CPU time for cluster status, ms";
        let status = Plot { title, x_label: "volumes", sizes: &self.by_volumes, axis: Axis::Linear(0..top) };
        vec![
            ("scale-balance.svg", balance),
            ("scale-rebuild.svg", rebuild),
            ("scale-loss.svg", loss),
            ("scale-status.svg", status.svg(&times)),
        ]
    }
}

/// The vertical axis of a plot. It includes both ends of its range.
enum Axis {
    Linear(Range<i32>),
    /// A logarithmic axis, with the range of its exponents.
    PowersOfTen(Range<i32>),
}

impl Axis {
    /// Returns the position of a value, from 0 at the bottom to 1 at the top.
    fn position(&self, value: f64) -> f64 {
        let (range, value) = match self {
            Axis::Linear(range) => (range, value),
            Axis::PowersOfTen(range) => (range, value.log10()),
        };
        (value - f64::from(range.start)) / f64::from(range.end - range.start)
    }

    fn ticks(&self) -> Vec<f64> {
        match self {
            Axis::Linear(r) => (0..=4).map(|i| f64::from(r.start + (r.end - r.start) * i / 4)).collect(),
            Axis::PowersOfTen(r) => (r.start..=r.end).map(|exponent| 10_f64.powi(exponent)).collect(),
        }
    }
}

/// Lines over the size of the cluster, which is on a logarithmic axis.
struct Plot<'a> {
    title: &'a str,
    x_label: &'a str,
    sizes: &'a BTreeMap<u32, Figures>,
    axis: Axis,
}

impl Plot<'_> {
    const LEFT: f64 = 64.0;
    const WIDTH: f64 = 740.0;
    const BOTTOM: f64 = 290.0;
    const HEIGHT: f64 = 220.0;

    fn x(&self, size: u32) -> f64 {
        let log = |size: Option<&u32>| size.map_or(0.0, |size| f64::from(*size).ln());
        let (first, last) = (log(self.sizes.keys().next()), log(self.sizes.keys().last()));
        Self::LEFT + Self::WIDTH * (log(Some(&size)) - first) / (last - first)
    }

    fn y(&self, value: f64) -> f64 {
        Self::BOTTOM - Self::HEIGHT * self.axis.position(value)
    }

    /// Draws the lines, each of which has a name and a colour.
    fn svg(&self, lines: &[(&str, &str, Formula<f64>)]) -> String {
        let (title, left, width, bottom) = (self.title, Self::LEFT, Self::WIDTH, Self::BOTTOM);
        // The background keeps the text readable on a dark page.
        let mut svg = format!(
            "<svg xmlns='http://www.w3.org/2000/svg' width='840' height='340' viewBox='0 0 840 340' \
             font-family='sans-serif' font-size='13' fill='#1f2328'>\n<title>{title}</title>\n\
             <rect width='100%' height='100%' fill='#fff'/>\n\
             <text x='16' y='24' font-size='15' font-weight='bold'>{title}</text>\n"
        );
        let text = |x: f64, y: f64, anchor: &str, text: &str| {
            format!("<text x='{x:.0}' y='{y:.0}' text-anchor='{anchor}'>{text}</text>\n")
        };
        for tick in self.axis.ticks() {
            let _ = writeln!(svg, "<path d='M{left} {:.0}h{width}' stroke='#dde1e5'/>", self.y(tick));
            svg += &text(left - 10.0, self.y(tick) + 4.0, "end", &tick.to_string());
        }
        svg.extend(self.sizes.keys().map(|size| text(self.x(*size), bottom + 20.0, "middle", &count(*size))));
        svg += &text(left + width / 2.0, bottom + 40.0, "middle", self.x_label);
        let mut legend_x = 16.0;
        for (name, colour, value) in lines {
            let _ = writeln!(svg, "<rect x='{legend_x:.0}' y='37' width='12' height='12' fill='{colour}'/>");
            svg += &text(legend_x + 18.0, 48.0, "start", name);
            legend_x += 38.0 + name.len() as f64 * 7.2;
            let mut points = Vec::new();
            for (x, y) in self.sizes.iter().map(|(size, f)| (self.x(*size), self.y(value(*size, f)))) {
                let _ = writeln!(svg, "<circle cx='{x:.1}' cy='{y:.1}' r='4' fill='{colour}'/>");
                points.push(format!("{x:.1},{y:.1}"));
            }
            let points = points.join(" ");
            let _ =
                writeln!(svg, "<polyline points='{points}' fill='none' stroke='{colour}' stroke-width='2'/>");
        }
        svg + "</svg>\n"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn losing_three_nodes_is_fatal_as_often_as_they_form_a_copyset() {
        let figures = Figures::from([("copysets".to_owned(), 14.0)]);
        assert_eq!(significant(loss_percent(fatal_share(7, &figures), 3)), "40");
        assert_eq!([0.004_81, 1.26, 43.5].map(significant), ["0.0048", "1.3", "44"]);
    }
}
