//! Verdicts, and the tables and charts in `docs/performance.md`.

use anyhow::{Context, Result, ensure};
use std::fmt::{self, Write as _};

const DOCUMENT: &str = "docs/performance.md";
/// A measurement is inconclusive if unrelated processes used more than this share of the machine.
const MAX_UNRELATED_LOAD: f64 = 0.05;

/// The comparison of a measurement with its target.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Verdict {
    Met,
    Missed,
    /// The measurement was disturbed, for the given reason.
    Inconclusive(String),
}

impl Verdict {
    pub fn new(met: bool, unrelated_load: f64) -> Verdict {
        match met {
            _ if unrelated_load > MAX_UNRELATED_LOAD => {
                Verdict::Inconclusive("other processes were busy".into())
            }
            true => Verdict::Met,
            false => Verdict::Missed,
        }
    }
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

/// Fails unless all targets are met.
pub fn ensure_met(verdicts: &[Verdict]) -> Result<()> {
    ensure!(!verdicts.contains(&Verdict::Missed), "a target was missed");
    let conclusive = verdicts.iter().all(|verdict| *verdict == Verdict::Met);
    ensure!(conclusive, "some results are inconclusive; repeat the benchmark on an idle machine");
    Ok(())
}

/// One bar of a chart.
pub struct Bar {
    pub label: &'static str,
    pub ratio: f64,
    /// The minimum ratio, drawn as a tick.
    pub target: Option<f64>,
}

/// Draws ratios as an SVG chart with horizontal bars.
pub fn bar_chart(title: &str, bars: &[Bar]) -> String {
    const MAX_RATIO: f64 = 1.2;
    const MAX_BAR_WIDTH: f64 = 560.0;
    const ROW_HEIGHT: usize = 28;
    let left = bars.iter().map(|bar| bar.label.len()).max().unwrap_or(0) as f64 * 7.0 + 20.0;
    let scale = |ratio: f64| ratio.min(MAX_RATIO) / MAX_RATIO * MAX_BAR_WIDTH;
    let (width, height) = (left + MAX_BAR_WIDTH + 60.0, bars.len() * ROW_HEIGHT + 50);
    let mut svg = format!(
        "<svg xmlns='http://www.w3.org/2000/svg' width='{width}' height='{height}' font-family='sans-serif' \
         font-size='12'>\n<text x='10' y='18'>{title}</text>\n"
    );
    for (&Bar { label, ratio, target }, top) in bars.iter().zip((34..).step_by(ROW_HEIGHT)) {
        let (bar_width, baseline) = (scale(ratio), top + 14);
        let _ = writeln!(
            svg,
            "<text x='10' y='{baseline}'>{label}</text>\
             <rect x='{left}' y='{top}' width='{bar_width:.0}' height='18' fill='#3b7dd8'/>\
             <text x='{:.0}' y='{baseline}'>{ratio:.2}</text>",
            left + bar_width + 6.0
        );
        if let Some(target) = target {
            let (x, y1, y2) = (left + scale(target), top - 2, top + 20);
            let _ = writeln!(
                svg,
                "<line x1='{x:.0}' x2='{x:.0}' y1='{y1}' y2='{y2}' stroke='#c0392b' stroke-width='2'/>"
            );
        }
    }
    svg + "</svg>\n"
}

/// Replaces the text between the HTML comments `SECTION: begin` and `SECTION: end` with a table and a chart.
pub fn update_docs(section: &str, table: &str, chart_file: &str, chart: &str) -> Result<()> {
    let (begin, end) = (format!("<!-- {section}: begin -->"), format!("<!-- {section}: end -->"));
    let text = std::fs::read_to_string(DOCUMENT).with_context(|| format!("cannot read {DOCUMENT}"))?;
    let (head, rest) = text.split_once(&begin).with_context(|| format!("{DOCUMENT} lacks `{begin}`"))?;
    let (_, tail) = rest.split_once(&end).with_context(|| format!("{DOCUMENT} lacks `{end}`"))?;
    std::fs::write(DOCUMENT, format!("{head}{begin}\n\n{table}\n![ratios]({chart_file})\n\n{end}{tail}"))?;
    Ok(std::fs::write(format!("docs/{chart_file}"), chart)?)
}
