//! The parts of the benchmarks that compare several systems: interleaved rounds, saved results and plots.

pub mod plot;
mod results;
mod rounds;

pub use results::{Options, Results, Section, describe_machine};
pub use rounds::{Contender, Meter, Sample, Series, interleave};

/// Formats a figure with about three significant digits, and with commas between thousands.
pub fn figure(value: f64) -> String {
    let text = match value {
        ..0.1 => return format!("{value:.3}"),
        ..10.0 => return format!("{value:.2}"),
        ..100.0 => return format!("{value:.1}"),
        _ => format!("{value:.0}"),
    };
    let groups = text.as_bytes().rchunks(3).rev().map(String::from_utf8_lossy);
    Vec::from_iter(groups).join(",")
}

/// Returns the header of a Markdown table. The first `labels` columns hold text, and the others figures.
pub fn table_header(labels: usize, columns: &[&str]) -> String {
    let alignments = (0..columns.len()).map(|column| if column < labels { "---" } else { "---:" });
    format!("| {} |\n| {} |\n", columns.join(" | "), Vec::from_iter(alignments).join(" | "))
}

/// Returns one line of a Markdown table.
pub fn table_line(cells: &[String]) -> String {
    format!("| {} |\n", cells.join(" | "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figures_are_rounded_and_grouped() {
        assert_eq!(
            [0.384, 38.04, 657.4, 25_506.0, 1.2e6].map(figure),
            ["0.38", "38.0", "657", "25,506", "1,200,000"]
        );
    }
}
