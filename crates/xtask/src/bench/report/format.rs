//! Formats numbers and Markdown tables.

use crate::bench::scenario::Format;

pub fn number(value: f64, format: Option<Format>) -> String {
    match format {
        Some(Format::Whole) if value < 100.0 => format!("{value:.0}"),
        Some(Format::Whole) | None => figure(value),
        Some(Format::Percent) => format!("{:.0} %", value * 100.0),
        Some(Format::TwoDigits) => significant(value),
        Some(Format::Scientific) => format!("{value:.1e}"),
    }
}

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

/// Formats a number with at least two significant digits, however small it is.
fn significant(value: f64) -> String {
    let decimals = (0..8).find(|decimals| value * 10_f64.powi(*decimals) >= 9.95).unwrap_or(0);
    format!("{value:.*}", usize::try_from(decimals).unwrap_or(0))
}

/// Returns a table whose first `labels` columns hold text, and the others figures. It leaves out lines and columns
/// without figures, and a first label that repeats the one above.
pub fn table(labels: usize, header: Vec<String>, mut lines: Vec<Vec<String>>) -> String {
    lines.retain(|line| line[labels..].iter().any(|cell| !cell.is_empty()));
    if lines.is_empty() {
        return String::new();
    }
    for group in lines.chunk_by_mut(|a, b| a[0] == b[0]) {
        group[1..].iter_mut().for_each(|line| line[0].clear());
    }
    let used = Vec::from_iter((0..header.len()).filter(|i| lines.iter().any(|line| !line[*i].is_empty())));
    let alignments = (0..header.len()).map(|i| if i < labels { "---" } else { "---:" }.into()).collect();
    let join = |line: Vec<String>| Vec::from_iter(used.iter().map(|i| line[*i].as_str())).join(" | ");
    [header, alignments].into_iter().chain(lines).map(|line| format!("| {} |\n", join(line))).collect()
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
        assert_eq!([0.004_81, 1.26, 43.5].map(significant), ["0.0048", "1.3", "44"]);
    }
}
