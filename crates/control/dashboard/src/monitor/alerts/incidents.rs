//! Turns lasting problems into the incidents of one target, and decides when it needs a message.
//! It uses no I/O and no clock.
//!
//! # Invariants
//!
//! - An incident's `version` rises when it opens, gets another root cause or a new kind of error, and closes.
//! - An incident stays in the log until the target has received its last version, or is counted in `omitted`.
//! - The log's `changes` rises with every change that the next leader must know.

use super::message::{Kind, Message};
use super::tracker::Tracker;
use errors::health_codes as codes;
use schema::rows::{AlertIncident, IncidentLog, Problem};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A problem must last this long before it is announced. Restarts and elections cause shorter ones.
const SETTLE_TIME: Duration = Duration::from_secs(10);
const EXPLAINED_OUTAGE_MAX: Duration = Duration::from_secs(60);
const DAY_MS: u64 = 86_400_000;
/// The number of incidents that are kept for a target which has missed them entirely.
const MISSED_MAX: usize = 32;
/// An incident with more problems forgets the consequences that are over.
const PROBLEMS_KEPT: usize = 64;

/// Returns whether the problem always follows from another, even while the diagnosis cannot tell from which.
fn is_symptom(problem: &Problem) -> bool {
    const SYMPTOMS: [&str; 9] = [
        codes::AWAITING_ABSENT_HOST,
        codes::HOST_PROBLEM,
        codes::HOST_UNREPORTED,
        codes::COPY_UNCOMPARED,
        codes::VOLUME_BELOW_MIN,
        codes::VOLUME_DEGRADED,
        codes::VOLUME_SINGLE_COPY,
        codes::VOLUME_STALLED,
        codes::VOLUME_UNAVAILABLE,
    ];
    SYMPTOMS.contains(&problem.code.as_str())
}

/// Returns whether the problem takes replicas out of service.
fn is_outage(problem: &Problem) -> bool {
    [codes::DRIVE_DOWN, codes::DRIVE_SLOW, codes::LINK_DOWN, codes::HOST_DOWN]
        .contains(&problem.code.as_str())
}

pub(super) fn is_loss(problem: &Problem) -> bool {
    [codes::VOLUME_DAMAGED, codes::SNAPSHOT_DAMAGED].contains(&problem.code.as_str())
}

/// One lost block shows in its volume, in the clones and on the drive of each replica. Each needs its own repair, so
/// the diagnosis lists them all as causes. Those that appear together share an incident.
pub(super) fn is_damage(problem: &Problem) -> bool {
    !problem.is_consequence && (is_loss(problem) || problem.code == codes::DRIVE_ERRORS)
}

fn is_cause(problem: &Problem) -> bool {
    !problem.is_consequence && !is_symptom(problem)
}

/// Returns whether the `current` state of a problem adds nothing to the `recorded` one.
fn covers(recorded: &Problem, current: &Problem) -> bool {
    !recorded.is_over
        && (recorded.is_error || !current.is_error)
        && (is_cause(recorded) || !is_cause(current))
}

/// Returns the part of the key that names the problem's object.
fn object(problem: &Problem) -> Option<&str> {
    problem.key.split_once('/').map(|(_, object)| object)
}

/// Returns each cause together with its consequences.
fn groups(problems: &[Problem]) -> impl Iterator<Item = &[Problem]> {
    problems.chunk_by(|_, next| next.is_consequence)
}

/// Opens, extends and closes incidents to match the tracker's latest poll.
pub fn update(log: &mut IncidentLog, tracker: &Tracker, wall_ms: u64) {
    let known = refresh(log, tracker);
    let mut owners = BTreeMap::new();
    for group in groups(tracker.present()) {
        let root = &group[0];
        if (group.len() == 1 && known.contains(&root.key)) || !has_settled(group, &known, tracker) {
            continue;
        }
        let index = find(log, group).or_else(|| find_new_loss(log, root, wall_ms)).unwrap_or_else(|| {
            let id = format!("{}@{wall_ms}", root.key);
            log.incidents.push(AlertIncident { id, opened_ms: wall_ms, ..AlertIncident::default() });
            log.opened += 1;
            log.incidents.len() - 1
        });
        let incident = &mut log.incidents[index];
        let version = incident.version + 1;
        for problem in group {
            let is_known = known.contains(&problem.key);
            let is_brief_error = problem.is_error && !is_known && tracker.age(problem) < SETTLE_TIME;
            if problem.is_same(root) || !is_brief_error {
                log.changes += u64::from(add(incident, problem, version, is_known));
                owners.insert(&problem.key, index);
            }
        }
    }
    for (index, incident) in log.incidents.iter_mut().enumerate() {
        // If two hosts are down, the degraded volumes must not keep the incident of the one that has returned open.
        let has_left = |problem: &Problem| {
            problem.is_over || owners.get(&problem.key).is_some_and(|owner| *owner != index)
        };
        let is_cause_over = incident.problems.first().is_none_or(|root| root.is_over);
        if incident.closed_ms.is_none() && is_cause_over && incident.problems.iter().all(has_left) {
            incident.closed_ms = Some(wall_ms);
            incident.version += 1;
            log.changes += 1;
        }
    }
    bound(log);
}

/// Updates the problems of the open incidents. Returns the keys of the present problems that these already cover.
fn refresh(log: &mut IncidentLog, tracker: &Tracker) -> BTreeSet<String> {
    let present =
        BTreeMap::from_iter(tracker.present().iter().map(|problem| (problem.key.as_str(), problem)));
    let mut known = BTreeSet::new();
    let open = log.incidents.iter_mut().filter(|incident| incident.closed_ms.is_none());
    for recorded in open.flat_map(|incident| &mut incident.problems).filter(|problem| !problem.is_over) {
        let current = present.get(recorded.key.as_str()).copied();
        recorded.is_present = current.is_some();
        if let Some(current) = current {
            recorded.text.clone_from(&current.text);
            recorded.action.clone_from(&current.action);
            recorded.details.clone_from(&current.details);
            if covers(recorded, current) {
                known.insert(current.key.clone());
            }
        } else if tracker.is_over(recorded) {
            recorded.is_over = true;
            log.changes += 1;
        }
    }
    known
}

/// A fault's cause and its errors appear within seconds of each other. They wait for each other to share one message,
/// but not for long, because the diagnosis may keep changing.
fn has_settled(group: &[Problem], known: &BTreeSet<String>, tracker: &Tracker) -> bool {
    let serious = group[..1].iter().chain(group[1..].iter().filter(|problem| problem.is_error));
    let is_new_loss = |problem: &Problem| is_loss(problem) && !known.contains(&problem.key);
    let mut related = Vec::new();
    if is_damage(&group[0]) && tracker.present().iter().any(is_new_loss) {
        related.extend(tracker.present().iter().filter(|problem| is_damage(problem)));
    }
    let news = serious.chain(related).filter(|problem| !known.contains(&problem.key));
    let ages = Vec::from_iter(news.map(|problem| tracker.age(problem)));
    ages.iter().all(|age| *age >= SETTLE_TIME) || ages.iter().any(|age| *age >= 2 * SETTLE_TIME)
}

/// Returns the index of the open incident that a cause and its consequences continue.
fn find(log: &IncidentLog, group: &[Problem]) -> Option<usize> {
    let root = &group[0];
    let open = || log.incidents.iter().enumerate().filter(|(_, incident)| incident.closed_ms.is_none());
    let with_cause = |test: &dyn Fn(&Problem) -> bool| {
        open().find(|(_, incident)| incident.problems.first().is_some_and(test)).map(|(index, _)| index)
    };
    let with_problem = |test: &dyn Fn(&Problem) -> bool| {
        let is_match = |old: &Problem| !old.is_over && test(old);
        open().find(|(_, incident)| incident.problems.iter().any(is_match)).map(|(index, _)| index)
    };
    let has_same_object = |old: &Problem| object(old).is_some() && object(old) == object(root);
    with_cause(&|old| old.is_same(root))
        .or_else(|| with_problem(&|old| old.is_same(root)))
        // The diagnosis has found a deeper cause, such as the broken link of a node that is down.
        .or_else(|| with_cause(&|old| !old.is_over && group.iter().any(|problem| old.is_same(problem))))
        // The code has changed, as when a drive that was filling up is full.
        .or_else(|| with_cause(&|old| !old.is_over && !old.is_present && has_same_object(old)))
        // A recovery has left the damage in a snapshot.
        .or_else(|| with_problem(&|old| is_loss(old) && is_loss(root) && has_same_object(old)))
        // The cause has appeared just after its symptoms, as when a hanging drive times out after the rebuild.
        .or_else(|| with_cause(&|old| !old.is_over && !old.is_present && is_symptom(old) && is_outage(root)))
        .or_else(|| with_problem(&|old| is_symptom(old) && is_symptom(root)))
}

/// Returns the index of the incident that this poll has opened for lost data, if `root` belongs to it.
fn find_new_loss(log: &IncidentLog, root: &Problem, wall_ms: u64) -> Option<usize> {
    log.incidents.iter().position(|incident| {
        let is_new = incident.opened_ms == wall_ms && incident.closed_ms.is_none();
        is_new && is_damage(root) && incident.problems.first().is_some_and(is_loss)
    })
}

/// Records a problem, and returns whether that has changed the incident. If it is news, the incident gets `version`.
fn add(incident: &mut AlertIncident, problem: &Problem, version: u32, is_known: bool) -> bool {
    let problems = &mut incident.problems;
    let place = problems.iter().position(|old| old.is_same(problem));
    if place.is_some_and(|place| covers(&problems[place], problem)) {
        return false;
    }
    let is_same_error = |old: &Problem| !old.is_over && old.is_error && old.code == problem.code;
    let is_worse = problem.is_error && !is_known && !problems.iter().any(is_same_error);
    if problems.is_empty() || is_cause(problem) || is_worse {
        incident.version = version;
    }
    problems.retain(|old| !old.is_same(problem));
    let follows_loss = incident.delivered == 0
        && is_damage(problem)
        && problems.first().is_some_and(|root| is_loss(root) && root.is_present);
    let place = if is_cause(problem) && !follows_loss { 0 } else { place.unwrap_or(problems.len()) };
    problems.insert(place, Problem { version, ..problem.clone() });
    true
}

/// Keeps the log small while its target is unreachable, or an incident lasts for months.
fn bound(log: &mut IncidentLog) {
    for incident in log.incidents.iter_mut().filter(|incident| incident.problems.len() > PROBLEMS_KEPT) {
        let rest = incident.problems.split_off(PROBLEMS_KEPT);
        incident.problems.extend(rest.into_iter().filter(|problem| !problem.is_over));
    }
    let mut missed = 0;
    log.incidents.retain(|incident| {
        if incident.closed_ms.is_none() || incident.delivered > 0 {
            return true;
        }
        missed += 1;
        log.omitted += u32::from(missed > MISSED_MAX);
        missed <= MISSED_MAX
    });
}

/// Returns the incidents for the next message. One that seems to have ended before its first delivery waits until it is
/// closed, so that it takes one message instead of two.
pub fn reportable(log: &IncidentLog) -> impl Iterator<Item = &AlertIncident> {
    log.incidents.iter().filter(|incident| {
        incident.delivered > 0
            || incident.closed_ms.is_some()
            || incident.problems.iter().any(|problem| problem.is_present)
    })
}

/// Returns the open incidents without their news, for a message from a metad that does not lead.
///
/// That metad's copy of the log may be outdated. If it listed an incident that the leader has since resolved, no later
/// message would resolve it again. So it lists only the incidents that the `tracker`'s latest poll confirms.
pub fn announced(log: &IncidentLog, tracker: &Tracker) -> impl Iterator<Item = AlertIncident> {
    let is_confirmed = |incident: &&AlertIncident| {
        // A consequence such as degraded volumes may have another cause by now, so only the first problem counts.
        let first = incident.problems.iter().find(|problem| !problem.is_over);
        first.is_some_and(|first| tracker.present().iter().any(|problem| problem.is_same(first)))
    };
    let open = log.incidents.iter().filter(|incident| incident.delivered > 0 && incident.closed_ms.is_none());
    open.filter(is_confirmed)
        .map(|incident| AlertIncident { version: incident.delivered, ..incident.clone() })
}

/// Presents the current problems as incidents without an ID and without news, for a test message.
#[must_use]
pub fn preview(problems: &[Problem]) -> Vec<AlertIncident> {
    let known = AlertIncident { version: 1, delivered: 1, ..AlertIncident::default() };
    groups(problems).map(|group| AlertIncident { problems: group.to_vec(), ..known.clone() }).collect()
}

/// Returns whether the target needs news or a reminder at `now_ms` on the log's clock.
#[must_use]
pub fn due(log: &IncidentLog, now_ms: u64) -> Option<Kind> {
    if reportable(log).any(|incident| incident.version > incident.delivered) {
        return Some(Kind::Health);
    }
    (reportable(log).next().is_some() && now_ms.abs_diff(log.sent_ms) >= DAY_MS).then_some(Kind::Reminder)
}

/// Like [`due`], but includes the weekly summary, which replaces that day's reminder.
#[must_use]
pub fn due_or_summary(log: &IncidentLog, now_ms: u64) -> Option<Kind> {
    match due(log, now_ms) {
        None | Some(Kind::Reminder) if now_ms.abs_diff(log.summarized_ms) >= 7 * DAY_MS => {
            Some(Kind::Summary)
        }
        kind => kind,
    }
}

/// Records that the target has accepted `message`. The log may have changed since the message was made.
pub fn confirm(log: &mut IncidentLog, message: &Message, now_ms: u64) {
    for incident in &mut log.incidents {
        if let Some(sent) = message.incidents.iter().find(|sent| sent.id == incident.id) {
            incident.delivered = incident.delivered.max(sent.version);
        }
    }
    log.incidents.retain(|incident| incident.closed_ms.is_none() || incident.delivered < incident.version);
    log.omitted = log.omitted.saturating_sub(message.omitted);
    log.sent_ms = now_ms;
    if message.kind == Kind::Summary {
        log.summarized_ms = now_ms;
        log.opened = 0;
    }
    log.changes += 1;
}

/// Returns whether the cluster's log explains why the metad on `host` has been without a leader for `lasted`.
///
/// The brief outages of a host with a flapping port add up to an incident, although the leader has reported that host.
/// A longer outage is never explained, because the other voters may have failed since.
#[must_use]
pub fn explains_outage(cluster: &IncidentLog, host: &str, lasted: Duration) -> bool {
    let own_keys = [codes::HOST_DOWN, codes::HOST_FLAPPING].map(|code| format!("{code}/{host}"));
    let mut problems = cluster.incidents.iter().flat_map(|incident| &incident.problems);
    lasted < EXPLAINED_OUTAGE_MAX && problems.any(|old| !old.is_over && own_keys.contains(&old.key))
}

/// Leaves the outages that `metad` could not deliver to the leader, once there is one again. After a failure of the whole
/// network, each voter would otherwise report the same outage.
pub fn hand_over(outages: &mut IncidentLog, cluster: &mut IncidentLog, metad: u64, is_leader: bool) {
    let own_keys = [codes::METADATA_SERVER_DOWN, codes::METADATA_NOT_REPLICATING, codes::METADATA_DISK_SLOW]
        .map(|code| format!("{code}/metadata server {metad}"));
    let mut problems = cluster.incidents.iter().flat_map(|incident| &incident.problems);
    let is_reported = problems
        .any(|old| !old.is_over && (own_keys.contains(&old.key) || old.code == codes::METADATA_NO_QUORUM));
    if !is_reported && !is_leader {
        return;
    }
    for incident in outages.incidents.extract_if(.., |incident| incident.delivered == 0) {
        outages.changes += 1;
        if !is_reported {
            cluster.incidents.push(incident);
            cluster.opened += 1;
            cluster.changes += 1;
        }
    }
}
