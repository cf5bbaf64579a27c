//! Renders the result of a run as a self-contained HTML page.

mod chart;
mod measure;

use crate::faults::nemesis::ExecutedFault;
use crate::faults::schedule::Kind;
use crate::history::Line;
use crate::verdict::Verdict;
use crate::workload::attachment::Move;
use chart::{Chart, clock, seconds};
use history_checker::VolumeNumber;
use measure::{Completions, ops};
use std::collections::BTreeMap;
use std::fmt::Write as _;

const STYLE: &str = include_str!("style.css");

pub struct Report<'a> {
    pub seed: u64,
    pub nodes: u32,
    /// The duration of the run including recovery, in microseconds.
    pub length: u64,
    pub volumes: &'a [&'a str],
    pub lines: &'a [Line],
    pub executed: &'a [ExecutedFault],
    pub moves: &'a [Vec<Move>],
    pub verdict: &'a Verdict,
    /// The activity counters, by label.
    pub done: &'a BTreeMap<&'static str, u64>,
}

impl Report<'_> {
    pub fn page(&self) -> String {
        let ops = ops(self.lines);
        let completions: Vec<Completions> =
            (0..).take(self.volumes.len()).map(|v| Completions::of(&ops, VolumeNumber(v))).collect();
        let found: Vec<u64> = self.verdict.findings.iter().map(|f| f.us).collect();
        let chart = Chart {
            nodes: self.nodes,
            length: self.length,
            volumes: self.volumes,
            ops: &ops,
            executed: self.executed,
            moves: self.moves,
            found: &found,
        };
        let (class, word) = if self.verdict.valid() { ("good", "valid") } else { ("bad", "INVALID") };
        let mut page = format!(
            "<!doctype html>\n<html lang=\"en\"><meta charset=\"utf-8\"><title>seed {}: {word}</title>\n<style>\n{STYLE}</style>\n\
             <header><span class=\"verdict {class}\">{word}</span><h1>{} nodes under faults for {}</h1><p>seed {}</p></header>\n",
            self.seed,
            self.nodes,
            clock(self.length / 1_000_000),
            self.seed
        );
        self.figures(&mut page, &completions);
        self.findings(&mut page);
        page += "<figure>\n";
        page += &chart.draw();
        page += LEGEND;
        page += "</figure>\n";
        self.table(&mut page, &completions);
        page
    }

    fn figures(&self, page: &mut String, completions: &[Completions]) {
        let faults = self.executed.iter().filter(|s| s.fault.kind != Kind::Move).count();
        let mut all = vec![
            ("results checked", self.verdict.counts.linearizable.to_string()),
            ("faults", faults.to_string()),
        ];
        let longest = completions.iter().map(|a| a.longest_pause(0, self.length)).max().unwrap_or(0);
        all.push(("longest pause (s)", format!("{:.1}", seconds(longest))));
        all.extend(self.done.iter().map(|(description, n)| (*description, n.to_string())));
        page.push_str("<dl>");
        for (description, n) in all {
            let _ = write!(page, "<div><dd>{n}</dd><dt>{description}</dt></div>");
        }
        page.push_str("</dl>\n");
    }

    fn findings(&self, page: &mut String) {
        if self.verdict.valid() {
            return;
        }
        let _ = write!(page, "<section class=\"findings\"><h2>{} findings</h2><ol>", self.verdict.found);
        for f in &self.verdict.findings {
            let _ = write!(page, "<li><b>{:.3} s</b> {}</li>", seconds(f.us), escape(&f.description));
        }
        page.push_str("</ol></section>\n");
    }

    fn table(&self, page: &mut String, completions: &[Completions]) {
        page.push_str("<details><summary>Faults, and the longest I/O pause during each</summary><table><tr><th>start</th><th>duration</th><th>fault</th>");
        for name in self.volumes {
            let _ = write!(page, "<th>{name}</th>");
        }
        page.push_str("</tr>\n");
        for s in self.executed {
            let _ = write!(
                page,
                "<tr><td>{:.1} s</td><td>{:.1} s</td><td>{}</td>",
                seconds(s.from_us),
                seconds(s.to_us.saturating_sub(s.from_us)),
                s.fault
            );
            for a in completions {
                let _ = write!(page, "<td>{:.2} s</td>", seconds(a.longest_pause(s.from_us, s.to_us)));
            }
            page.push_str("</tr>\n");
        }
        page.push_str("</table></details>\n");
    }
}

const LEGEND: &str = "<figcaption><i style=\"background:#d1495b\"></i>killed <i style=\"background:#edae49\"></i>stopped \
<i style=\"background:#457b9d\"></i>partitioned <i style=\"background:#9ac1c9\"></i>slow link <i style=\"background:#8c5e34\"></i>corruption \
<i style=\"background:#66a182\"></i>drives full <i class=\"line\" style=\"background:#1d3557\"></i>\
<i class=\"line\" style=\"background:#8d3b97\"></i>guest location. Below: request latencies; darker cells hold more requests. Red \
marks at the top are requests that did not succeed.</figcaption>\n";

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::faults::schedule::Fault;

    #[test]
    fn page_is_self_contained_and_lists_anomalies() {
        let mut verdict = Verdict::default();
        let fault = Fault { at_ms: 1, length_ms: 2, kind: Kind::Halves, nodes: vec![1, 2] };
        let executed = [ExecutedFault { from_us: 1_000, to_us: 3_000, fault }];
        let done = BTreeMap::new();
        let page = |verdict: &Verdict| {
            let report = Report {
                seed: 7,
                nodes: 5,
                length: 10_000,
                volumes: &["registers"],
                lines: &[],
                executed: &executed,
                moves: &[],
                verdict,
                done: &done,
            };
            report.page()
        };
        let good = page(&verdict);
        assert!(
            good.contains("<span class=\"verdict good\">valid</span>") && good.contains("partition (n1 n2)")
        );
        assert!(!good.contains("http") && !good.contains("<script") && !good.contains("findings</h2>"));
        verdict.add(2_000, "a < b".into());
        let bad = page(&verdict);
        assert!(
            bad.contains("INVALID")
                && bad.contains("<b>0.002 s</b> a &lt; b")
                && bad.contains("class=\"found\"")
        );
    }
}
