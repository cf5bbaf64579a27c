//! The words of an alert. `docs/reference/formats.md` describes its JSON.

use super::tracker::Change;
use proto::text::format_date;
use schema::rows::Problem;
use serde_json::{Value, json};

/// The most bytes of a title.
const TITLE_MAX: usize = 150;

/// An alert, or a test of a target.
#[derive(Clone, Debug, Default)]
pub struct Message {
    /// The name of the cluster.
    pub cluster: String,
    /// The name of the host that sends it.
    pub sender: String,
    /// When it is sent, in Unix milliseconds.
    pub time_ms: u64,
    /// The news. A test has only open problems.
    pub change: Change,
}

/// Returns at most `max` bytes of `text`, and marks a cut.
pub(super) fn shorten(text: &str, max: usize) -> String {
    if text.len() <= max { text.into() } else { format!("{}...", &text[..text.floor_char_boundary(max - 3)]) }
}

/// Returns `None` for no problems, and otherwise whether one of them is an error.
fn worst(problems: &[Problem]) -> Option<bool> {
    problems.iter().map(|problem| problem.is_error).max()
}

fn severity(worst: Option<bool>) -> &'static str {
    worst.map_or("ok", |is_error| if is_error { "error" } else { "warn" })
}

impl Message {
    pub(super) fn is_test(&self) -> bool {
        self.change.new.is_empty() && self.change.resolved.is_empty()
    }

    /// Chooses among the priorities for good news, a new warning and a new error.
    pub(super) fn priority(&self, [good, warning, error]: [u8; 3]) -> u8 {
        worst(&self.change.new).map_or(good, |is_error| if is_error { error } else { warning })
    }

    /// Returns one line of ASCII, which is safe in the header of a mail or of an HTTP request.
    pub(super) fn title(&self) -> String {
        let news = match (self.change.new.first(), self.change.resolved.first()) {
            (Some(problem), _) => problem.text.clone(),
            (None, Some(problem)) => format!("Resolved: {}", problem.text),
            (None, None) => "Test of the alerts".into(),
        };
        let title = format!("[blockd {}] {news}", self.cluster);
        shorten(&title.replace(|c: char| !c.is_ascii_graphic(), " "), TITLE_MAX)
    }

    fn text(&self) -> String {
        let Change { new, resolved, open } = &self.change;
        let state = match worst(open) {
            _ if self.is_test() => "sends this message as a test",
            None => "is healthy",
            Some(false) => "needs attention",
            Some(true) => "has a serious problem",
        };
        let mut text = format!("Cluster {} {state}.", self.cluster);
        for problem in new {
            if problem.is_consequence && !problem.is_error {
                text += &format!("\nConsequence: {}.", problem.text);
            } else {
                text += &format!("\n{}: {}. Action: {}.", problem.code, problem.text, problem.action);
                text.extend(problem.details.iter().map(|line| format!("\n  {line}")));
            }
        }
        text.extend(resolved.iter().map(|old| format!("\nResolved: {}.", old.text)));
        text.extend(
            open.iter().filter(|old| !new.contains(old)).map(|old| format!("\nStill open: {}.", old.text)),
        );
        text
    }

    /// Returns the message as plain text.
    pub(super) fn body(&self) -> String {
        let paragraphs = self.text().replace('\n', "\n\n").replace("\n\n  ", "\n  ");
        format!("{paragraphs}\n\nSent by {} at {}.\n", self.sender, format_date(self.time_ms))
    }

    /// Returns the message for a webhook.
    pub(super) fn json(&self) -> Value {
        let one = |problem: &Problem| {
            let Problem { code, text, action, is_error, .. } = problem;
            json!({"code": code, "severity": severity(Some(*is_error)), "text": text, "action": action})
        };
        let list = |problems: &[Problem]| Vec::from_iter(problems.iter().map(one));
        let Change { new, resolved, open } = &self.change;
        let kind = if self.is_test() { "test" } else { "health" };
        json!({
            "kind": kind, "text": self.text(), "cluster": self.cluster, "sender": self.sender,
            "time_ms": self.time_ms, "health": severity(worst(open)),
            "problems": list(open), "new": list(new), "resolved": list(resolved),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_of_a_problem_cannot_add_a_header() {
        let problem = Problem { text: "x\r\nBcc: ä".repeat(50), ..Problem::default() };
        let change = Change { new: vec![problem], ..Change::default() };
        let title = Message { cluster: "lab".into(), change, ..Message::default() }.title();
        assert!(title.starts_with("[blockd lab] x  Bcc:  x") && title.len() == TITLE_MAX, "{title}");
        assert_eq!(shorten("ääää", 6), "ä...");
    }
}
