//! The report: one page without anything from outside.

mod chart;
mod measure;

use crate::history::Line;
use crate::nemesis::Seen;
use crate::plan::Kind;
use crate::seat::Move;
use crate::verdict::Verdict;
use chart::{Chart, clock, seconds};
use measure::{Answers, ops};
use oracle::VolumeNumber;
use std::collections::BTreeMap;
use std::fmt::Write as _;

const STYLE: &str = include_str!("style.css");

pub struct Report<'a> {
    pub seed: u64,
    pub nodes: u32,
    /// Microseconds, until everything was at rest.
    pub length: u64,
    pub volumes: &'a [&'a str],
    pub lines: &'a [Line],
    pub seen: &'a [Seen],
    pub moves: &'a [Vec<Move>],
    pub verdict: &'a Verdict,
    /// What other workloads did, in figures.
    pub done: &'a BTreeMap<&'static str, u64>,
}

impl Report<'_> {
    pub fn page(&self) -> String {
        let ops = ops(self.lines);
        let answers: Vec<Answers> =
            (0..).take(self.volumes.len()).map(|v| Answers::of(&ops, VolumeNumber(v))).collect();
        let found: Vec<u64> = self.verdict.findings.iter().map(|f| f.us).collect();
        let chart = Chart {
            nodes: self.nodes,
            length: self.length,
            volumes: self.volumes,
            ops: &ops,
            seen: self.seen,
            moves: self.moves,
            found: &found,
        };
        let (class, word) = if self.verdict.valid() { ("good", "valid") } else { ("bad", "INVALID") };
        let mut page = format!(
            "<!doctype html>\n<html lang=\"en\"><meta charset=\"utf-8\"><title>seed {}: {word}</title>\n<style>\n{STYLE}</style>\n\
             <header><span class=\"verdict {class}\">{word}</span><h1>{} nodes under attack for {}</h1><p>seed {}</p></header>\n",
            self.seed,
            self.nodes,
            clock(self.length / 1_000_000),
            self.seed
        );
        self.figures(&mut page, &answers);
        self.findings(&mut page);
        page += "<figure>\n";
        page += &chart.draw();
        page += LEGEND;
        page += "</figure>\n";
        self.table(&mut page, &answers);
        page
    }

    fn figures(&self, page: &mut String, answers: &[Answers]) {
        let faults = self.seen.iter().filter(|s| s.fault.kind != Kind::Move).count();
        let mut all = vec![
            ("answers judged", self.verdict.counts.linearizable.to_string()),
            ("faults", faults.to_string()),
        ];
        let longest = answers.iter().map(|a| a.longest_pause(0, self.length)).max().unwrap_or(0);
        all.push(("s, longest pause", format!("{:.1}", seconds(longest))));
        all.extend(self.done.iter().map(|(what, n)| (*what, n.to_string())));
        page.push_str("<dl>");
        for (what, n) in all {
            let _ = write!(page, "<div><dd>{n}</dd><dt>{what}</dt></div>");
        }
        page.push_str("</dl>\n");
    }

    fn findings(&self, page: &mut String) {
        if self.verdict.valid() {
            return;
        }
        let _ = write!(page, "<section class=\"findings\"><h2>{} findings</h2><ol>", self.verdict.found);
        for f in &self.verdict.findings {
            let _ = write!(page, "<li><b>{:.3} s</b> {}</li>", seconds(f.us), escape(&f.what));
        }
        page.push_str("</ol></section>\n");
    }

    fn table(&self, page: &mut String, answers: &[Answers]) {
        page.push_str("<details><summary>Each fault, and the longest time without an answer that touches it</summary><table><tr><th>at</th><th>for</th><th>what</th>");
        for name in self.volumes {
            let _ = write!(page, "<th>{name}</th>");
        }
        page.push_str("</tr>\n");
        for s in self.seen {
            let _ = write!(
                page,
                "<tr><td>{:.1} s</td><td>{:.1} s</td><td>{}</td>",
                seconds(s.from_us),
                seconds(s.to_us.saturating_sub(s.from_us)),
                s.fault
            );
            for a in answers {
                let _ = write!(page, "<td>{:.2} s</td>", seconds(a.longest_pause(s.from_us, s.to_us)));
            }
            page.push_str("</tr>\n");
        }
        page.push_str("</table></details>\n");
    }
}

const LEGEND: &str = "<figcaption><i style=\"background:#d1495b\"></i>killed <i style=\"background:#edae49\"></i>stopped \
<i style=\"background:#457b9d\"></i>cut off <i style=\"background:#9ac1c9\"></i>slow link <i style=\"background:#8c5e34\"></i>rot \
<i style=\"background:#66a182\"></i>drives full <i class=\"line\" style=\"background:#1d3557\"></i>\
<i class=\"line\" style=\"background:#8d3b97\"></i>where the guests are. Below: latency of each request, the darker the more; red \
at the top: requests that were never answered.</figcaption>\n";

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::Fault;

    #[test]
    fn a_page_stands_alone_and_names_what_was_found() {
        let mut verdict = Verdict::default();
        let fault = Fault { at_ms: 1, length_ms: 2, kind: Kind::Halves, nodes: vec![1, 2] };
        let seen = [Seen { from_us: 1_000, to_us: 3_000, fault }];
        let done = BTreeMap::new();
        let page = |verdict: &Verdict| {
            let report = Report {
                seed: 7,
                nodes: 5,
                length: 10_000,
                volumes: &["registers"],
                lines: &[],
                seen: &seen,
                moves: &[],
                verdict,
                done: &done,
            };
            report.page()
        };
        let good = page(&verdict);
        assert!(
            good.contains("<span class=\"verdict good\">valid</span>") && good.contains("halves (n1 n2)")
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
