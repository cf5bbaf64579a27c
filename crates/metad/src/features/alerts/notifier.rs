//! Keeps the incidents of each target up to date, stores them, and sends the messages that are due.
//!
//! An incident is stored before its message is sent, and the delivery afterwards, so a crash can repeat a message but
//! cannot suppress one. If the metadata cannot be read or written in time, the message is sent all the same.

use super::outages::{Outages, is_reporter};
use super::{blank_message, note};
use crate::rpc::members::Members;
use cluster::MetaState;
use cluster::exports::alerts::{announced, targets};
use cluster::exports::hosts::procedure;
use cluster::stored::{AlertsAnnounced, Announced};
use dashboard::monitor::View;
use dashboard::monitor::alerts::{self, Kind, Message, PlannedWork, Tracker, incidents, send};
use grpc::v1::{AlertKind, ClusterSample, JobKind};
use os::{locked, wall_ms};
use proto::text::{count, format_size};
use schema::rows::{AlertTarget, DownCause, IncidentLog, ProcedureStage};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;

/// The pause after a failure grows by this step, because mail servers lock out clients that keep failing to log in.
const RETRY_STEP: Duration = Duration::from_secs(30);
const RETRY_MAX: Duration = Duration::from_secs(300);
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(60);
/// The number of heartbeats in a row that may fail without a warning. Among 1,440 a day, some always do.
const HEARTBEAT_FAILURES_MAX: u32 = 2;
/// After this time every voter reports an outage, because the chosen one may be unable to reach the targets.
const REPORTER_TIMEOUT: Duration = Duration::from_mins(10);
const METADATA_TIMEOUT: Duration = Duration::from_secs(2);

/// A copy of the metadata that the alerts need.
#[derive(Default)]
struct Stored {
    /// The term in which this metad led when it made the copy.
    term: Option<u64>,
    cluster: String,
    uptime_ms: u64,
    targets: BTreeMap<String, (AlertTarget, Announced)>,
    /// The work of the running jobs.
    work: PlannedWork,
}

fn read(state: &MetaState, term: Option<u64>) -> Stored {
    let mut work = PlannedWork { raising_since_ms: state.raising_copies_since(), ..PlannedWork::default() };
    for node in state.nodes().values() {
        if node.down.is_some_and(|down| down.cause() == DownCause::Stopped) {
            work.stopped.insert(node.name.clone());
        }
    }
    for job in procedure::running(state) {
        if job.stage() == ProcedureStage::Away {
            // A fire drill crashes its nodes without a maintenance.
            work.nodes.extend(job.current().iter().map(|target| target.name.clone()));
            work.is_shutdown |= job.kind() == JobKind::Shutdown;
        }
    }
    let all = targets(state).iter().map(|(name, target)| {
        (name.clone(), (target.clone(), announced(state, name).cloned().unwrap_or_default()))
    });
    let cluster = state.header().cluster.as_ref().map(|cluster| cluster.name.clone()).unwrap_or_default();
    Stored { term, cluster, uptime_ms: state.uptime_ms(), targets: all.collect(), work }
}

/// The deliveries to one target. Each target has its own, so that a dead server delays no other.
#[derive(Default)]
struct Channel {
    target: AlertTarget,
    /// The cluster's incidents. On the leader, they can be ahead of the row.
    log: IncidentLog,
    /// The row's revision and [`Stored::term`] at the previous poll.
    revision: u64,
    term: Option<u64>,
    delivery: Option<(JoinHandle<Result<(), String>>, Message)>,
    /// The number of deliveries in a row that have failed.
    failures: u32,
    paused_until: Option<Instant>,
}

impl Channel {
    /// Takes over the row if another leader may have written it.
    fn follow(&mut self, row: &Announced, term: Option<u64>) {
        if row.revision != self.revision && (term.is_none() || term != self.term) {
            self.log = row.log.clone();
        }
        self.revision = row.revision;
        self.term = term;
    }

    /// Takes the result of a delivery that has ended. Returns its message if the target has accepted it.
    async fn collect(&mut self, members: &Members, name: &str) -> Option<Message> {
        let (task, message) = self.delivery.take_if(|(task, _)| task.is_finished())?;
        let result = task.await.unwrap_or_else(|error| Err(error.to_string()));
        let is_heartbeat = self.target.kind() == AlertKind::Heartbeat;
        if !is_heartbeat || result.is_ok() || self.failures >= HEARTBEAT_FAILURES_MAX {
            note(members, name, &self.target, &result);
        }
        self.failures = if result.is_ok() { 0 } else { self.failures + 1 };
        let pause =
            if is_heartbeat { HEARTBEAT_INTERVAL } else { (RETRY_STEP * self.failures).min(RETRY_MAX) };
        self.paused_until = Some(Instant::now() + pause);
        if let Err(error) = result {
            tracing::warn!(to = name, %error, retry_secs = pause.as_secs(), "cannot send an alert");
            return None;
        }
        Some(message)
    }

    fn is_ready(&self) -> bool {
        self.delivery.is_none() && self.paused_until.is_none_or(|until| Instant::now() >= until)
    }

    fn start(&mut self, message: Message) {
        self.delivery = Some((tokio::spawn(send(self.target.clone(), message.clone())), message));
    }
}

/// The results of the latest poll, which all targets share.
struct Notifier {
    members: Members,
    stored: Stored,
    view: View,
    problems: Tracker,
    outage: Tracker,
    /// Whether this metad leads, and has a current sample.
    is_leader: bool,
    /// Whether another voter reports the current outage.
    defers_outage: bool,
}

/// Follows `views`, and sends the alerts. Never returns.
pub async fn run(members: Members, mut views: watch::Receiver<View>, state_dir: PathBuf) {
    let mut outages = Outages::load(state_dir);
    let mut channels = BTreeMap::<String, Channel>::new();
    let mut notifier = Notifier {
        members,
        stored: Stored::default(),
        view: View::default(),
        problems: Tracker::new(Instant::now()),
        outage: Tracker::new(Instant::now()),
        is_leader: false,
        defers_outage: false,
    };
    while views.changed().await.is_ok() {
        notifier.view = views.borrow_and_update().clone();
        notifier.observe().await;
        let Stored { targets, term, .. } = &notifier.stored;
        let exists =
            |name: &str, target: &AlertTarget| targets.get(name).is_some_and(|(now, _)| now == target);
        channels.retain(|name, channel| exists(name, &channel.target));
        locked(&notifier.members.observer.alert_errors)
            .retain(|name, (target, _)| term.is_some() && exists(name, target));
        // The state of a metad that is not a voter may be arbitrarily old.
        if notifier.stored.cluster.is_empty() || !notifier.members.is_voter() {
            continue;
        }
        outages.logs.retain(|name, _| targets.contains_key(name));
        for (name, (target, row)) in targets {
            let new = || Channel { target: target.clone(), ..Channel::default() };
            let channel = channels.entry(name.clone()).or_insert_with(new);
            if target.kind() == AlertKind::Heartbeat {
                notifier.beat(name, channel).await;
            } else {
                notifier.advance(name, row, channel, outages.logs.entry(name.clone()).or_default()).await;
            }
        }
        outages.save();
    }
    std::future::pending().await
}

impl Notifier {
    async fn observe(&mut self) {
        let leadership = &self.members.leadership;
        let term = leadership.check().is_ok().then(|| leadership.metrics().current_term);
        let reading = self.members.driver.read(move |state| read(state, term));
        if let Ok(Ok(stored)) = timeout(METADATA_TIMEOUT, reading).await {
            self.stored = stored;
        }
        let outage = self.view.outage.clone().map(alerts::outage);
        self.is_leader = term.is_some() && term == self.stored.term && outage.is_none();

        // The other voters measure the problems too, so that an election does not delay an alert.
        let now = Instant::now();
        let empty = ClusterSample::default();
        let sample = if outage.is_some() { &empty } else { self.view.sample.as_deref().unwrap_or(&empty) };
        let work = self.stored.work.clone().with_maintenance(sample);
        let current = sample.status.as_ref().map(alerts::problems).unwrap_or_default();
        self.problems.observe(current, &work, self.is_leader, now);
        for node in sample.nodes.iter().filter_map(|one| one.node.as_ref()).filter(|node| !node.up) {
            self.problems.note_down(&node.name);
        }

        self.outage.observe(Vec::from_iter(outage.clone()), &work, true, now);
        self.defers_outage = outage.is_some_and(|outage| self.outage.age(&outage) < REPORTER_TIMEOUT)
            && !self.stored.targets.is_empty()
            && !is_reporter(&self.members).await;
    }

    /// Sends a heartbeat if an incident would now reach every other target.
    async fn beat(&self, name: &str, channel: &mut Channel) {
        channel.collect(&self.members, name).await;
        let errors = locked(&self.members.observer.alert_errors);
        let can_alert = errors.values().all(|(target, _)| target.kind() == AlertKind::Heartbeat);
        if self.is_leader && can_alert && channel.is_ready() {
            channel.start(Message::default());
        }
    }

    /// Updates and stores the incidents of one target, and starts a delivery if one is due.
    async fn advance(&self, name: &str, row: &Announced, channel: &mut Channel, outages: &mut IncidentLog) {
        channel.follow(row, self.stored.term);
        if let Some(message) = channel.collect(&self.members, name).await {
            incidents::confirm(&mut channel.log, &message, self.stored.uptime_ms);
            if !outages.incidents.is_empty() {
                incidents::confirm(outages, &message, wall_ms());
            }
        }
        let is_explained =
            self.view.outage.as_ref().and_then(|outage| outage.since_ms).is_some_and(|since_ms| {
                let lasted = Duration::from_millis(wall_ms().abs_diff(since_ms));
                incidents::explains_outage(&channel.log, &self.members.host_name(), lasted)
            });
        if !self.defers_outage && !is_explained {
            incidents::update(outages, &self.outage, wall_ms());
        }
        if self.view.outage.is_none() && channel.delivery.is_none() {
            incidents::hand_over(outages, &mut channel.log, self.members.id, self.is_leader);
        }
        if self.is_leader {
            incidents::update(&mut channel.log, &self.problems, wall_ms());
            if channel.log.changes != row.log.changes {
                let announced = Announced { log: channel.log.clone(), revision: row.revision };
                let op = AlertsAnnounced { name: name.into(), announced };
                // After a failure, the next poll finds the same difference.
                let _ = timeout(METADATA_TIMEOUT, self.members.driver.submit(None, None, op.into())).await;
            }
        }
        if channel.is_ready()
            && let Some(message) = self.compose(&channel.log, outages)
        {
            channel.start(message);
        }
    }

    /// Returns the message that is due.
    fn compose(&self, log: &IncidentLog, outages: &IncidentLog) -> Option<Message> {
        let of_cluster =
            if self.is_leader { incidents::due_or_summary(log, self.stored.uptime_ms) } else { None };
        let kind = incidents::due(outages, wall_ms()).or(of_cluster)?;
        let sample = self.view.sample.as_deref();
        let mut message = blank_message(&self.members, kind, &self.stored.cluster, sample);
        message.incidents.extend(incidents::reportable(outages).cloned());
        message.omitted = outages.omitted;
        message.impact = self.view.impact().map(|impact| impact.text);
        if self.is_leader {
            message.incidents.extend(incidents::reportable(log).cloned());
            message.omitted += log.omitted;
        } else {
            message.incidents.extend(incidents::announced(log, &self.problems));
        }
        if kind == Kind::Summary {
            message.figures = sample.and_then(|sample| figures(sample, log)).unwrap_or_default();
        }
        Some(message)
    }
}

fn figures(sample: &ClusterSample, log: &IncidentLog) -> Option<String> {
    let status = sample.status.as_ref()?;
    let capacity = sample.capacity.as_ref()?;
    Some(format!(
        "The week had {}. Hosts up: {} of {}. Drives up: {} of {}. Used: {} of {}.",
        count(log.opened, "incident"),
        status.nodes_up,
        status.nodes,
        status.drives_up,
        status.drives,
        format_size(capacity.stored),
        format_size(capacity.usable),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_another_leader_replaces_the_incidents_in_memory() {
        let row = |revision: u64| Announced {
            log: IncidentLog { changes: revision, ..IncidentLog::default() },
            revision,
        };
        let mut channel = Channel::default();
        channel.follow(&row(1), Some(5));
        assert_eq!(channel.log.changes, 1);
        channel.log.changes = 9;
        // The leader's own command arrives late, and it then loses and wins an election.
        for term in [Some(5), None, Some(6)] {
            channel.follow(&row(2), term);
            assert_eq!(channel.log.changes, 9);
        }
        channel.follow(&row(3), Some(8));
        assert_eq!(channel.log.changes, 3);
    }
}
