//! Sends the alerts that [`Tracker`] finds due, and stores the problems that each target knows of.
//!
//! A delivery is stored only after it has succeeded, so a crash can repeat a message but cannot suppress one. The
//! cluster's problems are stored in the metadata, for the next leader. An outage is stored in a local file, because
//! nothing can be committed during it.

use super::note;
use crate::rpc::members::Members;
use cluster::MetaState;
use cluster::features::alerts::{announced, targets};
use cluster::stored::{AlertsAnnounced, Announced};
use platform::locked;
use schema::json;
use schema::rows::{AlertTarget, Problem};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use web::monitor::View;
use web::monitor::alerts::{self, Message, Tracker, is_outage, problems, send};

/// The pause after a failure grows by this step, because mail servers lock out clients that keep failing to log in.
const RETRY_STEP: Duration = Duration::from_secs(30);
const RETRY_MAX: Duration = Duration::from_secs(300);
const COMMIT_TIMEOUT: Duration = Duration::from_secs(2);
/// The file in the state directory that holds [`Notifier::outages`].
const OUTAGES_FILE: &str = "alerts.json";

/// The replicated state of one target.
struct Stored {
    name: String,
    target: AlertTarget,
    /// Its revision is 0 if there is no row yet.
    announced: Announced,
}

/// Returns the name of the cluster and its targets.
fn read(state: &MetaState) -> (String, Vec<Stored>) {
    let all = targets(state).iter().map(|(name, target)| {
        let address = format!("{} {}", target.url, target.to.join(","));
        let audience = api::pki::Fingerprint::of(address.as_bytes()).to_string();
        let mut announced = announced(state, name).cloned().unwrap_or_default();
        if announced.audience != audience {
            announced.audience = audience;
            announced.problems.clear();
        }
        Stored { name: name.clone(), target: target.clone(), announced }
    });
    (state.header().cluster.as_ref().map(|cluster| cluster.name.clone()).unwrap_or_default(), all.collect())
}

/// Reads the outages that [`save_outages`] has stored.
fn load_outages(state_dir: &Path) -> Option<BTreeMap<String, Problem>> {
    let file = std::fs::read(state_dir.join(OUTAGES_FILE)).ok()?;
    let objects: BTreeMap<String, json::Object> = serde_json::from_slice(&file).ok()?;
    let mut outages = BTreeMap::new();
    for (target, object) in objects {
        let message = json::read(&schema::reflect::descriptor::<Problem>(), &object).ok()?;
        outages.insert(target, message.transcode_to::<Problem>().ok()?);
    }
    Some(outages)
}

fn save_outages(state_dir: &Path, outages: &BTreeMap<String, Problem>) -> std::io::Result<()> {
    let objects = outages.iter().map(|(target, outage)| (target.clone(), json::of(outage)));
    platform::files::replace(
        state_dir,
        OUTAGES_FILE,
        serde_json::Value::Object(objects.collect()).to_string(),
    )
}

/// The problems that a message leaves open, and the revision of the row from which they follow.
struct Sent {
    problems: Vec<Problem>,
    revision: u64,
}

/// The deliveries to one target. Each target has its own, so that a dead server delays no other.
#[derive(Default)]
struct Channel {
    target: AlertTarget,
    delivery: Option<(JoinHandle<Result<(), String>>, Sent)>,
    /// The latest successful delivery. It takes precedence over the row until that changes.
    sent: Option<Sent>,
    pause: Duration,
    retry_at: Option<Instant>,
}

struct Notifier {
    members: Members,
    state_dir: PathBuf,
    tracker: Tracker,
    /// The outage that this metad has announced to each target.
    outages: BTreeMap<String, Problem>,
}

/// Follows `view`, and sends the alerts. Never returns.
pub async fn run(members: Members, mut view: watch::Receiver<View>, state_dir: PathBuf) {
    // Without the file, at worst the end of an outage goes unannounced.
    let outages = load_outages(&state_dir).unwrap_or_default();
    let mut notifier = Notifier { members, state_dir, tracker: Tracker::new(Instant::now()), outages };
    let mut channels = BTreeMap::<String, Channel>::new();
    while view.changed().await.is_ok() {
        let View { sample, outage, .. } = view.borrow_and_update().clone();
        let Ok((cluster, all)) = notifier.members.driver.read(read).await else { break };
        let current = match (outage, sample.as_ref().and_then(|sample| sample.status.as_ref())) {
            (None, Some(status)) => problems(status),
            (outage, _) => Vec::from_iter(outage.map(alerts::outage)),
        };
        let is_leader = notifier.is_leader();
        notifier.tracker.observe(current, is_leader, Instant::now());

        let exists = |name: &str, target: &AlertTarget| {
            all.iter().any(|stored| stored.name == name && stored.target == *target)
        };
        channels.retain(|name, channel| exists(name, &channel.target));
        locked(&notifier.members.observer.alert_errors)
            .retain(|name, (target, _)| is_leader && exists(name, target));
        for stored in &all {
            let new = || Channel { target: stored.target.clone(), ..Channel::default() };
            let channel = channels.entry(stored.name.clone()).or_insert_with(new);
            notifier.collect(&stored.name, channel).await;
            notifier.advance(&cluster, stored, channel).await;
        }
    }
    std::future::pending().await
}

impl Notifier {
    fn is_leader(&self) -> bool {
        self.members.leadership.check().is_ok()
    }

    /// Takes the result of a delivery that has ended.
    async fn collect(&mut self, name: &str, channel: &mut Channel) {
        let Some((task, mut sent)) = channel.delivery.take_if(|(task, _)| task.is_finished()) else { return };
        let result = task.await.unwrap_or_else(|error| Err(error.to_string()));
        note(&self.members, name, &channel.target, &result);
        if let Err(error) = result {
            channel.pause = (channel.pause + RETRY_STEP).min(RETRY_MAX);
            channel.retry_at = Some(Instant::now() + channel.pause);
            tracing::warn!(to = name, %error, retry_secs = channel.pause.as_secs(), "cannot send an alert");
            return;
        }
        let outage = sent.problems.iter().position(is_outage).map(|index| sent.problems.remove(index));
        if self.outages.get(name) != outage.as_ref() {
            self.outages.remove(name);
            self.outages.extend(outage.map(|outage| (name.to_owned(), outage)));
            if let Err(error) = save_outages(&self.state_dir, &self.outages) {
                tracing::warn!(%error, "cannot save the state of the alerts in state_dir");
            }
        }
        channel.pause = Duration::ZERO;
        channel.sent = Some(sent);
    }

    /// Stores the latest delivery, or else starts the next one if it is due.
    async fn advance(&self, cluster: &str, stored: &Stored, channel: &mut Channel) {
        // The state of a metad that is not a voter may be arbitrarily old.
        if channel.delivery.is_some() || !self.members.is_voter() {
            return;
        }
        let sent = channel.sent.as_ref().filter(|sent| sent.revision == stored.announced.revision);
        let mut known = sent.map_or(&stored.announced.problems, |sent| &sent.problems).clone();
        if known != stored.announced.problems && self.is_leader() && self.store(stored, known.clone()).await {
            return;
        }
        known.extend(self.outages.get(&stored.name).cloned());
        let now = Instant::now();
        if channel.retry_at.is_none_or(|at| now >= at)
            && let Some(change) = self.tracker.due(&known, now)
        {
            let sent = Sent { problems: change.open.clone(), revision: stored.announced.revision };
            let sender = self.members.host_name();
            let message = Message { cluster: cluster.into(), sender, time_ms: platform::wall_ms(), change };
            channel.delivery = Some((tokio::spawn(send(stored.target.clone(), message)), sent));
        }
    }

    /// Returns whether the row was written. If not, the next poll tries again.
    async fn store(&self, stored: &Stored, problems: Vec<Problem>) -> bool {
        let announced = Announced { problems, ..stored.announced.clone() };
        let op = AlertsAnnounced { name: stored.name.clone(), announced };
        let request = self.members.driver.submit(None, None, op.into());
        matches!(tokio::time::timeout(COMMIT_TIMEOUT, request).await, Ok(Ok(Some(Ok(_)))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_announced_outage_survives_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let check = api::v1::HealthCheck {
            text: "no leader".into(),
            details: "m1 is down".into(),
            ..Default::default()
        };
        let outages = BTreeMap::from([("chat".to_owned(), alerts::outage(check))]);
        save_outages(dir.path(), &outages).unwrap();
        assert_eq!(load_outages(dir.path()), Some(outages));
    }
}
