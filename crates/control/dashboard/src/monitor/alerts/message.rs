//! The words of an alert. `docs/reference/formats.md` describes its JSON.

use super::incidents::{is_damage, is_loss};
use os::local_time::localize;
use proto::text::{count, format_date, text_if};
use schema::as_sentence;
use schema::rows::{AlertIncident, Problem};
use serde::Serialize;
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// The most bytes of a title.
const TITLE_MAX: usize = 150;
/// The most bytes of the first line, so that a short message has room for the cause.
const IMPACT_MAX: usize = 600;
/// Discord refuses more characters than this, which is the lowest limit among the common chat servers.
const CHAT_MAX: usize = 2000;
/// The most bytes of a mail's text.
const BODY_MAX: usize = 32 << 10;
const SHORTENED: &str = "\nThis message is shortened. Run blockctl status for the rest.";

/// Stands in for the impact while the leader has not said what it is.
const UNKNOWN_IMPACT: &str = "No effect on your guests is known.";

/// The occasion of a message.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// An administrator tests the target.
    #[default]
    Test,
    /// An incident has news.
    Health,
    /// Incidents are still open a day after the latest message.
    Reminder,
    /// A week has passed.
    Summary,
}

/// The parts of a message about an incident, in the order of the text.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
enum State {
    Opened,
    Updated,
    Missed,
    Resolved,
    Open,
}

fn state(incident: &AlertIncident) -> State {
    match (incident.closed_ms, incident.delivered) {
        (Some(_), 0) => State::Missed,
        (Some(_), _) => State::Resolved,
        (None, 0) => State::Opened,
        (None, delivered) if delivered < incident.version => State::Updated,
        (None, _) => State::Open,
    }
}

/// The order in which lines get space in a short message.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Weight {
    Cause,
    Error,
    Detail,
    Context,
}

/// An alert, or a test of a target.
#[derive(Clone, Debug, Default)]
pub struct Message {
    /// Its occasion.
    pub kind: Kind,
    /// The name of the cluster.
    pub cluster: String,
    /// The name of the host that sends it.
    pub sender: String,
    /// When it is sent, in Unix milliseconds.
    pub time_ms: u64,
    /// The URL of a dashboard, without a final slash.
    pub dashboard: Option<String>,
    /// The present effect of all problems on the guests, as in the cluster's status.
    pub impact: Option<String>,
    /// The open incidents, and those whose end is news.
    pub incidents: Vec<AlertIncident>,
    /// The number of further incidents that the target has missed.
    pub omitted: u32,
    /// The figures of a summary, as sentences.
    pub figures: String,
}

/// Returns at most `max` bytes of `text`, and marks a cut.
pub(super) fn shorten(text: &str, max: usize) -> String {
    if text.len() <= max { text.into() } else { format!("{}...", &text[..text.floor_char_boundary(max - 3)]) }
}

/// Returns `None` for no problems, and otherwise whether one of them is an error.
fn worst<'a>(problems: impl IntoIterator<Item = &'a Problem>) -> Option<bool> {
    problems.into_iter().map(|problem| problem.is_error).max()
}

fn severity(worst: Option<bool>) -> &'static str {
    worst.map_or("ok", |is_error| if is_error { "error" } else { "warn" })
}

/// Returns the problems of an open incident that are not over.
fn open(incident: &AlertIncident) -> Vec<&Problem> {
    incident.problems.iter().filter(|problem| incident.closed_ms.is_none() && !problem.is_over).collect()
}

/// Returns the open problems that the latest diagnosis lists. The others may have been repaired, and following their
/// advice again could do harm: a second rollback undoes the writes since the first.
fn present(incident: &AlertIncident) -> Vec<&Problem> {
    open(incident).into_iter().filter(|problem| problem.is_present).collect()
}

/// Returns the problems that have not been sent to the target.
fn new(incident: &AlertIncident) -> Vec<&Problem> {
    let has_news = state(incident) < State::Resolved;
    incident.problems.iter().filter(|problem| has_news && problem.version > incident.delivered).collect()
}

fn resolved(incident: &AlertIncident) -> Vec<&Problem> {
    if incident.closed_ms.is_some() { incident.problems.iter().collect() } else { Vec::new() }
}

/// Returns the problem that stands for an incident. A resync, for example, outlasts its root cause.
fn headline(incident: &AlertIncident) -> Option<&Problem> {
    present(incident).first().copied().or(incident.problems.first())
}

/// Returns the lines about an incident. Problems with the same code share one, because each volume can have its own.
fn describe(incident: &AlertIncident) -> Vec<(Weight, String)> {
    let mut lines = Vec::new();
    let mut described = BTreeSet::new();
    let has_ended = |problem: &Problem| problem.is_over || incident.closed_ms.is_some();
    let has_loss = incident.problems.iter().any(is_loss);
    let has_own_action = |problem: &Problem| has_loss && is_damage(problem);
    let line_of = |problem: &Problem| {
        let subject = if has_own_action(problem) { &problem.key } else { &problem.code };
        (subject.clone(), has_ended(problem), problem.is_present)
    };
    for (place, problem) in incident.problems.iter().enumerate() {
        let Problem { code, action, .. } = problem;
        let is_over = has_ended(problem);
        if !described.insert(line_of(problem)) {
            continue;
        }
        let more = incident.problems.iter().filter(|other| line_of(other) == line_of(problem)).count() - 1;
        let text = problem.text.clone() + &text_if(more > 0, format!(" (and {more} more like it)"));
        let weight = match place {
            0 => Weight::Cause,
            _ if problem.is_error || has_own_action(problem) => Weight::Error,
            _ => Weight::Detail,
        };
        if place == 0 && state(incident) == State::Missed {
            let from = format_date(incident.opened_ms);
            let to = format_date(incident.closed_ms.unwrap_or_default());
            lines.push((
                weight,
                format!(
                    "Resolved before it could be reported: {code}: {text}. It was open from {from} to {to}."
                ),
            ));
        } else if is_over {
            // A closed incident may have passed a consequence on to another one.
            if problem.is_over {
                lines.push((weight, format!("Resolved: {text}.")));
            }
        } else if !problem.is_present {
            lines.push((Weight::Context, format!("No longer reported: {text}.")));
        } else if weight == Weight::Detail {
            lines.push((weight, format!("Consequence: {text}.")));
        } else {
            lines.push((weight, format!("{text}.\n{}", as_sentence(action))));
            lines.push((Weight::Detail, format!("  Code: {code}")));
            lines.extend(problem.details.iter().map(|line| (Weight::Detail, format!("  {line}"))));
        }
    }
    lines
}

impl Message {
    pub(super) fn is_test(&self) -> bool {
        self.kind == Kind::Test
    }

    /// Chooses among the priorities for good news, a warning and an error.
    pub(super) fn priority(&self, [good, warning, error]: [u8; 3]) -> u8 {
        let urgent = self.incidents.iter().filter(|incident| self.is_about(incident)).flat_map(open);
        worst(urgent).map_or(good, |is_error| if is_error { error } else { warning })
    }

    /// Returns whether the message describes an incident in full, as opposed to listing it.
    fn is_about(&self, incident: &AlertIncident) -> bool {
        state(incident) != State::Open || matches!(self.kind, Kind::Reminder | Kind::Summary)
    }

    /// Returns the incidents, with open ones that have news first, and errors before warnings.
    fn ordered(&self) -> Vec<&AlertIncident> {
        let mut all = Vec::from_iter(&self.incidents);
        all.sort_by_key(|incident| {
            (
                state(incident).max(State::Updated),
                present(incident).is_empty(),
                worst(&incident.problems) != Some(true),
            )
        });
        all
    }

    fn impact(&self) -> &str {
        self.impact.as_deref().unwrap_or(UNKNOWN_IMPACT)
    }

    /// Returns one line of ASCII, which is safe in the header of a mail or of an HTTP request.
    ///
    /// It begins with the news, because a phone shows only its first few words.
    pub(super) fn title(&self) -> String {
        let first = self.ordered().first().copied();
        let text = first.and_then(headline).map_or("", |problem| problem.text.as_str());
        let news = match self.kind {
            Kind::Test => "Test of the alerts".into(),
            Kind::Summary => format!("Weekly summary: {}", self.impact()),
            Kind::Reminder => format!("Still open: {text}. {}", self.impact()),
            Kind::Health if first.is_some_and(|incident| incident.closed_ms.is_some()) => {
                format!("This problem has ended: {text}")
            }
            Kind::Health => format!("{text}. {}", self.impact()),
        };
        let ascii = |text: &str| text.replace(|c: char| !c.is_ascii_graphic(), " ");
        let source = ascii(&format!(" [cluster {:.40}]", self.cluster));
        shorten(&ascii(&localize(&news)), TITLE_MAX - source.len()) + &source
    }

    /// Returns the line above the incidents, of at most [`IMPACT_MAX`] bytes.
    fn first_line(&self) -> String {
        let Message { cluster, figures, .. } = self;
        let line = match self.kind {
            Kind::Test => format!("Cluster {cluster} sends this message as a test."),
            Kind::Health | Kind::Reminder => self.impact().to_owned(),
            Kind::Summary => format!("{} Weekly summary: {figures}", self.impact()),
        };
        shorten(&line, IMPACT_MAX)
    }

    /// Returns the line below the incidents, which names the cluster.
    fn total(&self) -> String {
        let open = self.incidents.iter().filter(|incident| incident.closed_ms.is_none()).count();
        let total = if open == 0 { "no open incident".into() } else { count(open, "open incident") };
        format!("Cluster {} has {total}.", self.cluster)
    }

    fn lines(&self) -> Vec<(Weight, String)> {
        let mut lines = Vec::new();
        for incident in self.ordered() {
            if self.is_about(incident) {
                lines.extend(describe(incident));
            } else if let Some(problem) = headline(incident) {
                let label = if problem.is_present { "Still open" } else { "No longer reported" };
                lines.push((Weight::Context, format!("{label}: {}.", problem.text)));
            }
        }
        if self.omitted > 0 {
            let more = count(self.omitted, "more incident");
            lines.push((Weight::Cause, format!("{more} began and ended while this target was unreachable.")));
        }
        lines
    }

    /// Returns plain text of at most `max` bytes, which must be 500 or more. The first line, the cluster and the link always
    /// remain.
    pub(super) fn text(&self, max: usize) -> String {
        let mut text = self.first_line();
        let link = self.dashboard.as_ref().map(|url| format!("\nDashboard: {url}/")).unwrap_or_default();
        let footer = if self.is_test() { link } else { format!("\n{}{link}", self.total()) };
        let mut room = max.saturating_sub(text.len() + SHORTENED.len() + footer.len());
        // The reader's zone is unknown, but it is most likely that of the hosts.
        let lines = self.lines().into_iter().map(|(weight, line)| (weight, localize(&line)));
        let mut lines = Vec::from_iter(lines.enumerate());
        lines.sort_by_key(|(_, (weight, _))| *weight);
        let mut kept = Vec::new();
        let mut is_shortened = false;
        for (place, (_, line)) in lines {
            if line.len() >= room {
                // A command that is cut off could do something else, so only the root cause is ever cut.
                if kept.is_empty() && room > 4 {
                    kept.push((place, shorten(&line, room - 1)));
                }
                is_shortened = true;
                break;
            }
            room -= line.len() + 1;
            kept.push((place, line));
        }
        kept.sort();
        text.extend(kept.into_iter().map(|(_, line)| format!("\n{line}")));
        text += &text_if(is_shortened, SHORTENED);
        shorten(&text, max.saturating_sub(footer.len()).max(TITLE_MAX)) + &footer
    }

    /// Returns the text of a mail.
    pub(super) fn body(&self) -> String {
        let paragraphs = self.text(BODY_MAX).replace('\n', "\n\n").replace("\n\n  ", "\n  ");
        let time = localize(&format_date(self.time_ms));
        format!("{paragraphs}\n\nSent by {} at {time}.\n", self.sender)
    }

    /// Returns the message for a webhook.
    pub(super) fn json(&self) -> Value {
        let list = |select: fn(&AlertIncident) -> Vec<&Problem>| {
            let mut all = Vec::new();
            for incident in self.ordered() {
                for Problem { code, text, action, is_error, is_present, .. } in select(incident) {
                    let action = if *is_present { action.as_str() } else { "" };
                    let severity = severity(Some(*is_error));
                    all.push(json!({
                        "code": code, "severity": severity, "text": text, "action": action, "incident": incident.id,
                    }));
                }
            }
            all
        };
        let incidents = Vec::from_iter(self.ordered().into_iter().filter_map(|incident| {
            let Problem { code, key, text, .. } = incident.problems.first()?;
            Some(json!({
                "id": incident.id, "state": state(incident), "code": code, "key": key, "text": text,
                "severity": severity(worst(&incident.problems)), "opened_ms": incident.opened_ms,
            }))
        }));
        let text = self.text(CHAT_MAX);
        let health = severity(worst(self.incidents.iter().flat_map(open)));
        json!({
            "kind": self.kind, "text": text, "content": text, "impact": self.impact(), "dashboard": self.dashboard,
            "cluster": self.cluster, "sender": self.sender, "time_ms": self.time_ms, "health": health,
            "incidents": incidents, "problems": list(open), "new": list(new), "resolved": list(resolved),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_of_a_problem_cannot_add_a_header_or_displace_the_link() {
        let problem = Problem { text: "x\r\nBcc: ä".repeat(500), is_present: true, ..Problem::default() };
        let incidents = vec![AlertIncident { problems: vec![problem], ..AlertIncident::default() }];
        let dashboard = Some("https://lab".into());
        let message = Message { kind: Kind::Health, incidents, dashboard, ..Message::default() };
        let title = message.title();
        assert!(title.contains("x  Bcc:  x") && title.len() == TITLE_MAX, "{title}");
        let text = message.text(500);
        assert!(text.len() <= 500 && text.contains("Bcc") && text.ends_with("https://lab/"), "{text}");
        assert_eq!(shorten("ääää", 6), "ä...");
    }
}
