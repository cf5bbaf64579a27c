//! The incidents in which this metad cannot reach a leader. They are in a local file, because nothing can be committed.

use crate::rpc::members::Members;
use grpc::v1::{MetadInfo, MetadRole};
use schema::json;
use schema::rows::IncidentLog;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use tokio::task::JoinHandle;

/// The file in the state directory.
const FILE: &str = "alerts.json";

/// The outages, by the name of the target.
type Logs = BTreeMap<String, IncidentLog>;

pub(super) struct Outages {
    pub logs: Logs,
    state_dir: PathBuf,
    /// The sum of the logs' changes at the latest write.
    saved: u64,
    writing: Option<JoinHandle<()>>,
}

fn changes(logs: &Logs) -> u64 {
    logs.values().map(|log| log.changes).sum()
}

fn read(state_dir: &Path) -> Option<Logs> {
    let file = std::fs::read(state_dir.join(FILE)).ok()?;
    let objects: BTreeMap<String, json::Object> = serde_json::from_slice(&file).ok()?;
    let mut logs = Logs::new();
    for (target, object) in objects {
        let message = json::read(&schema::reflect::descriptor::<IncidentLog>(), &object).ok()?;
        logs.insert(target, message.transcode_to::<IncidentLog>().ok()?);
    }
    Some(logs)
}

impl Outages {
    pub fn load(state_dir: PathBuf) -> Outages {
        // Without the file, at worst the end of an outage goes unannounced.
        let logs = read(&state_dir).unwrap_or_default();
        Outages { saved: changes(&logs), logs, state_dir, writing: None }
    }

    /// Starts to write any changes. It does not wait, because a stalled system disk may be the cause of the outage.
    pub fn save(&mut self) {
        if changes(&self.logs) == self.saved || self.writing.as_ref().is_some_and(|task| !task.is_finished())
        {
            return;
        }
        self.saved = changes(&self.logs);
        let objects = self.logs.iter().map(|(target, log)| (target.clone(), json::of(log)));
        let text = serde_json::Value::Object(objects.collect()).to_string();
        let state_dir = self.state_dir.clone();
        self.writing = Some(tokio::task::spawn_blocking(move || {
            if let Err(error) = os::files::replace(&state_dir, FILE, text) {
                tracing::warn!(%error, "cannot save the state of the alerts in state_dir");
            }
        }));
    }
}

/// Returns whether this metad reports the outage for all voters that it can reach.
pub(super) async fn is_reporter(members: &Members) -> bool {
    // A quorum responds to this metad's checks, and reports the wrong date that keeps it from connecting.
    if members.leadership.is_date_ahead() {
        return false;
    }
    let voters = members.upstream.voters().into_iter().map(|voter| (voter.id, voter.address));
    let responses = members.contact(voters.collect()).await;
    choose_reporter(responses.into_values().flatten()).is_none_or(|id| id == members.id)
}

/// Prefers a leader, which reports the metads that it has lost, and then the lowest ID.
fn choose_reporter(voters: impl IntoIterator<Item = MetadInfo>) -> Option<u64> {
    voters.into_iter().min_by_key(|info| (info.role() != MetadRole::Leader, info.id)).map(|info| info.id)
}

#[cfg(test)]
mod tests {
    use super::*;
    use schema::rows::AlertIncident;

    #[tokio::test]
    async fn an_announced_outage_survives_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let check = grpc::v1::HealthCheck { text: "no leader".into(), ..Default::default() };
        let problems = vec![dashboard::monitor::alerts::outage(check)];
        let incidents =
            vec![AlertIncident { problems, version: 1, delivered: 1, ..AlertIncident::default() }];
        let mut outages = Outages::load(dir.path().into());
        outages.logs.insert("chat".into(), IncidentLog { incidents, changes: 1, ..IncidentLog::default() });
        outages.save();
        outages.writing.take().unwrap().await.unwrap();
        assert_eq!(Outages::load(dir.path().into()).logs, outages.logs);
    }

    #[test]
    fn voters_that_reach_each_other_choose_one_reporter() {
        let voter = |id: u64, role: MetadRole| MetadInfo { id, role: role.into(), ..MetadInfo::default() };
        assert_eq!(choose_reporter([voter(4, MetadRole::Candidate), voter(2, MetadRole::Follower)]), Some(2));
        assert_eq!(choose_reporter([voter(4, MetadRole::Leader), voter(2, MetadRole::Follower)]), Some(4));
    }
}
