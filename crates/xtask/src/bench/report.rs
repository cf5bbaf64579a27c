//! Verdicts, and the generated sections of the documentation.

use anyhow::{Context, Result, ensure};
use std::fmt;

pub const DOCUMENT: &str = "docs/performance.md";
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

/// Replaces the text between the HTML comments `SECTION: begin` and `SECTION: end` in a document.
pub fn replace_section(document: &str, section: &str, contents: &str) -> Result<()> {
    let (begin, end) = (format!("<!-- {section}: begin -->"), format!("<!-- {section}: end -->"));
    let text = std::fs::read_to_string(document).with_context(|| format!("cannot read {document}"))?;
    let (head, rest) = text.split_once(&begin).with_context(|| format!("{document} lacks `{begin}`"))?;
    let (_, tail) = rest.split_once(&end).with_context(|| format!("{document} lacks `{end}`"))?;
    Ok(std::fs::write(document, format!("{head}{begin}\n\n{contents}\n{end}{tail}"))?)
}
