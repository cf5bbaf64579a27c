//! The SVG chart: a timeline of each node's faults and the guests' location, above a latency heat map per
//! volume.

use super::measure::Op;
use crate::faults::nemesis::ExecutedFault;
use crate::faults::schedule::Kind;
use crate::workload::attachment::Move;
use history_checker::VolumeNumber;
use std::collections::BTreeMap;
use std::fmt::Write as _;

const LEFT: u64 = 84;
const WIDTH: u64 = 1_100;
const ROW: u64 = 30;
const GAP: u64 = 34;
/// The width and height of a heat map cell.
const CELL: (u64, u64) = (4, 2);
/// The lowest and highest latency drawn, on the scale of `step`.
const STEPS: (u64, u64) = (6 * 4, 25 * 4);
const HEAT: u64 = (STEPS.1 - STEPS.0) * CELL.1;
const AXIS_LABELS: [(u64, &str); 6] = [
    (100, "0.1 ms"),
    (1_000, "1 ms"),
    (10_000, "10 ms"),
    (100_000, "0.1 s"),
    (1_000_000, "1 s"),
    (10_000_000, "10 s"),
];
const GUESTS: [&str; 2] = ["#1d3557", "#8d3b97"];

pub struct Chart<'a> {
    pub nodes: u32,
    /// The duration of the run, in microseconds.
    pub length: u64,
    pub volumes: &'a [&'a str],
    pub ops: &'a [Op],
    pub executed: &'a [ExecutedFault],
    /// The moves of each volume's guests.
    pub moves: &'a [Vec<Move>],
    /// The times of anomalies, in microseconds.
    pub found: &'a [u64],
}

fn colour(kind: Kind) -> &'static str {
    match kind {
        Kind::Kill | Kind::Machine | Kind::Leader | Kind::Everything | Kind::Power => "#d1495b",
        Kind::Stop | Kind::Pause => "#edae49",
        Kind::Isolate | Kind::Halves | Kind::Bridge | Kind::OneWay => "#457b9d",
        Kind::Slow => "#9ac1c9",
        Kind::Full => "#66a182",
        Kind::Corruption => "#8c5e34",
        Kind::Move => "none",
    }
}

/// Maps a latency to an integer logarithmic scale with four steps per doubling.
fn step(us: u64) -> u64 {
    let us = us.max(1);
    let power = u64::from(us.ilog2());
    power * 4 + (((us << 2) >> power) & 3)
}

impl Chart<'_> {
    fn x(&self, us: u64) -> u64 {
        LEFT + us.min(self.length) * WIDTH / self.length.max(1)
    }
    fn row(node: u32) -> u64 {
        GAP + u64::from(node - 1) * ROW
    }
    /// Returns the y coordinate of the top of a volume's heat map.
    fn panel(&self, volume: usize) -> u64 {
        Chart::row(self.nodes + 1) + GAP + u64::try_from(volume).unwrap_or(0) * (HEAT + GAP)
    }

    pub fn draw(&self) -> String {
        let height = self.panel(self.volumes.len());
        let mut svg = format!(
            "<svg viewBox=\"0 0 {} {height}\" role=\"img\" aria-label=\"timeline of faults and latencies\">\n",
            LEFT + WIDTH + 16
        );
        self.axis(&mut svg, height);
        self.faults(&mut svg);
        self.guests(&mut svg);
        for (i, name) in self.volumes.iter().enumerate() {
            self.latencies(&mut svg, i, name);
        }
        for us in self.found {
            let x = self.x(*us);
            let _ = writeln!(svg, "<path class=\"found\" d=\"M{x} {} V{}\"/>", GAP - 6, height - GAP);
        }
        svg + "</svg>\n"
    }

    fn axis(&self, svg: &mut String, height: u64) {
        let seconds = self.length / 1_000_000;
        let every =
            [1, 2, 5, 10, 20, 30, 60, 120, 300, 600].into_iter().find(|s| seconds / s <= 14).unwrap_or(1_800);
        for s in (0..=seconds).step_by(usize::try_from(every).unwrap_or(1)) {
            let x = self.x(s * 1_000_000);
            let _ = writeln!(svg, "<path class=\"grid\" d=\"M{x} {} V{}\"/>", GAP - 6, height - GAP);
            let _ = writeln!(svg, "<text class=\"tick\" x=\"{x}\" y=\"18\">{}</text>", clock(s));
        }
    }

    fn faults(&self, svg: &mut String) {
        for n in 1..=self.nodes {
            let y = Chart::row(n);
            let _ = writeln!(svg, "<text class=\"name\" x=\"{}\" y=\"{}\">n{n}</text>", LEFT - 12, y + 17);
            let _ = writeln!(svg, "<path class=\"row\" d=\"M{LEFT} {} H{}\"/>", y + ROW - 3, LEFT + WIDTH);
        }
        // For each node, the x coordinate up to which the upper half of its row is occupied.
        let mut taken: BTreeMap<u32, u64> = BTreeMap::new();
        for s in self.executed.iter().filter(|s| s.fault.kind != Kind::Move) {
            let x = self.x(s.from_us);
            let end = self.x(s.to_us);
            let width = end.saturating_sub(x).max(3);
            let nodes = match s.fault.kind {
                Kind::Everything => (1..=self.nodes).collect(),
                Kind::OneWay => s.fault.nodes[..1].to_vec(),
                _ => s.fault.nodes.clone(),
            };
            for n in nodes {
                let upper = taken.get(&n).is_none_or(|t| *t <= x);
                if upper {
                    taken.insert(n, x + width);
                }
                let y = Chart::row(n) + if upper { 2 } else { 14 };
                let _ = writeln!(
                    svg,
                    "<rect x=\"{x}\" y=\"{y}\" width=\"{width}\" height=\"11\" rx=\"2\" fill=\"{}\"><title>{}, {:.1} s</title></rect>",
                    colour(s.fault.kind),
                    s.fault,
                    seconds(s.to_us.saturating_sub(s.from_us))
                );
            }
        }
    }

    /// Draws the location of each volume's guests as a line that moves between the node rows.
    fn guests(&self, svg: &mut String) {
        for ((moves, colour), shift) in self.moves.iter().zip(GUESTS).zip([22, 25]) {
            let mut path = String::new();
            for m in moves.iter().filter(|m| m.us < self.length) {
                let x = self.x(m.us);
                let y = Chart::row(m.at.node) + shift;
                let _ = if path.is_empty() { write!(path, "M{x} {y}") } else { write!(path, " H{x} V{y}") };
            }
            let _ =
                writeln!(svg, "<path class=\"guests\" stroke=\"{colour}\" d=\"{path} H{}\"/>", LEFT + WIDTH);
        }
    }

    fn latencies(&self, svg: &mut String, volume: usize, name: &str) {
        let top = self.panel(volume);
        let colour = GUESTS.get(volume).unwrap_or(&GUESTS[0]);
        let _ = writeln!(
            svg,
            "<text class=\"title\" fill=\"{colour}\" x=\"{LEFT}\" y=\"{}\">{name}</text>",
            top - 10
        );
        for (us, label) in AXIS_LABELS {
            let y = top + (STEPS.1 - step(us)) * CELL.1;
            let _ = writeln!(svg, "<path class=\"grid\" d=\"M{LEFT} {y} H{}\"/>", LEFT + WIDTH);
            let _ = writeln!(svg, "<text class=\"mark\" x=\"{}\" y=\"{}\">{label}</text>", LEFT - 8, y + 4);
        }
        let mut cells: BTreeMap<(u64, u64), u32> = BTreeMap::new();
        let mut lost: BTreeMap<u64, u32> = BTreeMap::new();
        let mine = |o: &&Op| o.volume == VolumeNumber(u32::try_from(volume).unwrap_or(u32::MAX));
        for o in self.ops.iter().filter(mine).filter(|o| o.issued < self.length) {
            let x = (self.x(o.issued) - LEFT) / CELL.0;
            match o.latency {
                Some(latency) => *cells.entry((x, step(latency).clamp(STEPS.0, STEPS.1))).or_default() += 1,
                None => *lost.entry(x).or_default() += 1,
            }
        }
        for ((x, s), count) in cells {
            let strength = (count.ilog2() + 1).min(5);
            let x = LEFT + x * CELL.0;
            let y = top + (STEPS.1 - s) * CELL.1;
            let _ = write!(svg, "<rect class=\"h{strength}\" x=\"{x}\" y=\"{y}\" width=\"4\" height=\"2\"/>");
        }
        for (x, count) in lost {
            let x = LEFT + x * CELL.0;
            let _ = write!(
                svg,
                "<rect class=\"lost\" x=\"{x}\" y=\"{}\" width=\"4\" height=\"5\"><title>{count} requests did not succeed</title></rect>",
                top - 5
            );
        }
        svg.push('\n');
    }
}

/// Formats seconds as `m:ss`.
pub fn clock(seconds: u64) -> String {
    format!("{}:{:02}", seconds / 60, seconds % 60)
}

pub fn seconds(us: u64) -> f64 {
    std::time::Duration::from_micros(us).as_secs_f64()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_rise_with_the_latency() {
        assert_eq!([1, 2, 3, 4, 5, 64, 96, 128].map(step), [0, 4, 6, 8, 9, 24, 26, 28]);
        for us in 1..100_000 {
            assert!(step(us) <= step(us + 1), "{us}");
        }
    }
}
