//! The warnings for the cluster's status.
//!
//! Each case is an incident of its own, so that a failure which is being ignored hides no later one. If many have one
//! cause, such as an outage of a repository, the diagnosis lists them as its consequences.

use super::{Overdue, TierUsage};
use crate::backups::plan_of_policy;
use crate::backups::state::{BackupState, Task};
use crate::tiers::StandbyLag;
use errors::health_codes;
use proto::text::{abbreviate, count, format_date, format_ms, format_size};
use schedule::calendar::MINUTE;
use schema::rows::{
    BackupPolicy, Catalog, ColdState, ColdVolume, DaemonStatus, DrillResult, Need, NeedKind, PolicyStatus,
    RepositoryStatus, Standby,
};
use schema::v1::{ErrorDetail, HealthCheck, JobState, ProblemSubject};
use std::collections::BTreeMap;

/// A daemon rewrites a running task every few seconds, and claims a queued one at once.
const STALLED_AFTER_MS: u64 = 2 * MINUTE;
/// Exceeds the longest pause before a failed task is retried.
const RETRY_STALLED_AFTER_MS: u64 = 12 * MINUTE;

/// Remembers when [`BackupState::warnings`] last saw that a daemon had worked on a task.
#[derive(Clone, Copy, Debug, Default)]
pub struct Progress {
    version: u64,
    seen_ms: u64,
}

/// Names the incident of a volume in a repository.
fn incident_of(volume: &str, repository: &str) -> String {
    format!("{volume} in {repository}")
}

fn describe_overdue(code: &'static str, noun: &str, overdue: &Overdue) -> HealthCheck {
    let plan = plan_of_policy(overdue.policy);
    let due = format_date(overdue.due_ms);
    let text = match overdue.volume {
        Some(volume) => format!("The {noun} of volume {volume} by plan {plan} was due at {due}"),
        None => format!("Plan {plan} has not started the {noun}s that were due at {due}"),
    };
    let action = "check that the service blockd-backup runs on the hosts; blockctl job list shows failed and slow jobs";
    HealthCheck::warning(code, text, action)
        .incident(incident_of(overdue.volume.unwrap_or(overdue.policy), overdue.repository))
        .since(overdue.due_ms)
}

impl BackupState {
    /// Returns the current warnings. `tiers` is the result of `tier_usage`.
    #[must_use]
    pub fn warnings(&self, tiers: &[TierUsage], progress: &mut Progress, now_ms: u64) -> Vec<HealthCheck> {
        let overdue = |code, noun, cases: Vec<Overdue>| {
            Vec::from_iter(cases.iter().map(|case| describe_overdue(code, noun, case)))
        };
        let all = [
            Vec::from_iter(self.stalled_tasks(progress, now_ms)),
            self.waiting_tasks(),
            self.backup_failures(),
            overdue(health_codes::BACKUP_OVERDUE, "backup", self.overdue_backups(now_ms)),
            self.damage(),
            self.drill_failures(),
            overdue(health_codes::RESTORE_TEST_OVERDUE, "restore test", self.overdue_drills(now_ms)),
            self.lag(now_ms),
            self.cold_conflicts(),
            Vec::from_iter(self.incompatible_proxmox()),
        ];
        let lacks = self.needs().into_keys().filter_map(|need| self.lack_of(&need));
        all.into_iter()
            .flatten()
            .chain(self.vanished_backups())
            .chain(lacks)
            .chain(tiers.iter().filter_map(overfull))
            .collect()
    }

    /// Returns the warning that names the nodes that cannot use `need`, if there are any.
    #[must_use]
    pub fn lack_of(&self, need: &Need) -> Option<HealthCheck> {
        let lacking = self.lacking(need);
        let (_, failure) = lacking.first()?;
        let noun = if lacking.len() == 1 { "Host" } else { "Hosts" };
        let nodes = Vec::from_iter(lacking.iter().map(|(node, _)| *node)).join(", ");
        let text = format!("{noun} {nodes} cannot use {need}: {}", failure.summary());
        Some(HealthCheck {
            subject: (need.kind() == NeedKind::Repository).then(|| ProblemSubject::of_repository(&need.name)),
            instance: Some(need.to_string()),
            error: Some(ErrorDetail::clone(failure)),
            ..HealthCheck::warning(health_codes::HOST_CHECK_FAILED, text, failure.fix.clone())
        })
    }

    /// A stopped daemon counts too, because its host still has that version of Proxmox VE.
    fn incompatible_proxmox(&self) -> Option<HealthCheck> {
        let mut hosts_by_features = BTreeMap::<String, Vec<String>>::new();
        for (host, daemon) in self.named::<DaemonStatus>() {
            if !daemon.proxmox_incompatible.is_empty() {
                let features = daemon.proxmox_incompatible.join(", or to ");
                hosts_by_features.entry(features).or_default().push(host.to_owned());
            }
        }
        if hosts_by_features.is_empty() {
            return None;
        }
        let sentences = Vec::from_iter(hosts_by_features.iter().map(|(features, hosts)| {
            let hosts = abbreviate(hosts);
            format!("With the version of Proxmox VE on {hosts}, blockd may be unable to {features}")
        }));
        let action = "upgrade blockd; for the causes, run /usr/libexec/blockd-pve/check there";
        Some(HealthCheck::warning(health_codes::PROXMOX_INCOMPATIBLE, sentences.join(". "), action))
    }

    fn stalled_tasks(&self, progress: &mut Progress, now_ms: u64) -> Option<HealthCheck> {
        // The leader changes only tasks that no daemon has claimed, except when it cancels one.
        let claimed = self.tasks.values().filter(|task| task.attempts.claims > 0);
        let version = claimed.map(|task| task.version).max().unwrap_or(0);
        if version > progress.version {
            *progress = Progress { version, seen_ms: now_ms };
        }
        let is_pausing =
            self.pending_tasks().any(|task| task.state() == JobState::Queued && task.attempts.failures > 0);
        let limit = if is_pausing { RETRY_STALLED_AFTER_MS } else { STALLED_AFTER_MS };
        let since = |task: &Task| task.created_ms.max(progress.seen_ms);
        let stalled =
            Vec::from_iter(self.pending_tasks().filter(|task| now_ms.saturating_sub(since(task)) > limit));

        // This is one incident, because no daemon is working on any task.
        let oldest = stalled.iter().min_by_key(|task| since(task))?;
        let jobs =
            Vec::from_iter(stalled.iter().map(|task| format!("job {} ({})", task.id, task.work.describe())));
        let text = format!("No backup daemon is working on {}", abbreviate(&jobs));
        let action = "on each host: systemctl start blockd-backup";
        Some(HealthCheck::warning(health_codes::BACKUP_TASKS_STALLED, text, action).since(since(oldest)))
    }

    fn waiting_tasks(&self) -> Vec<HealthCheck> {
        Vec::from_iter(self.pending_tasks().filter(|task| task.attempts.waits > 0).filter_map(|task| {
            let failure = task.failure.as_ref()?;
            let id = task.id;
            let repository =
                task.work.repository().map(|name| format!(", repository {name}")).unwrap_or_default();
            let text =
                format!("Job {id} ({}{repository}) is waiting: {}", task.work.describe(), failure.summary());
            let action = format!("remove the cause, and the job continues; or run blockctl job cancel {id}");
            let subject = ProblemSubject {
                repository: task.work.repository().map(String::from),
                job: Some(id.0),
                ..ProblemSubject::default()
            };
            Some(
                HealthCheck::warning(health_codes::BACKUP_JOB_WAITING, text, action)
                    .about(subject)
                    .incident(id.to_string()),
            )
        }))
    }

    fn backup_failures(&self) -> Vec<HealthCheck> {
        let volumes = self.failed_backups().filter_map(|status| {
            Some((Some(status.volume.as_str()), status.repository.as_str(), status.failure.as_ref()?))
        });
        let metadata = self
            .named::<RepositoryStatus>()
            .filter_map(|(name, status)| Some((None, name, status.metadata_failure.as_ref()?)));
        Vec::from_iter(volumes.chain(metadata).map(|(volume, repository, incident)| {
            let source = volume.map_or_else(|| "the metadata".into(), |volume| format!("volume {volume}"));
            let text = format!("The backup of {source} to {repository} failed: {}", incident.message);
            // A backup outside the plan would end the warning without the plan's hooks, and would never expire.
            let arguments = match volume.and_then(|volume| self.plan_that_backs_up(volume, repository)) {
                Some(plan) => format!("--plan {plan}"),
                None => format!("{} --repository {repository}", volume.unwrap_or("--metadata")),
            };
            let action = format!("remove the cause, and run blockctl backup create {arguments}");
            let subject = ProblemSubject {
                volume: volume.map(String::from),
                ..ProblemSubject::of_repository(repository)
            };
            HealthCheck::warning(health_codes::BACKUP_FAILED, text, action)
                .about(subject)
                .incident(incident_of(volume.unwrap_or("the metadata"), repository))
                .since(incident.time_ms)
        }))
    }

    /// Returns the plan whose latest run selected `volume` for a backup to `repository`.
    fn plan_that_backs_up(&self, volume: &str, repository: &str) -> Option<&str> {
        let has_selected = |policy: &str| {
            self.find::<PolicyStatus>(policy).is_some_and(|run| run.volumes.iter().any(|name| name == volume))
        };
        let mut policies = self.named::<BackupPolicy>();
        let (name, _) =
            policies.find(|(name, policy)| policy.repository == repository && has_selected(name))?;
        Some(plan_of_policy(name))
    }

    /// Returns a warning for each volume with damaged backups. One bad object can damage hundreds of them.
    fn damage(&self) -> Vec<HealthCheck> {
        let mut entries = BTreeMap::new();
        for catalog in self.values::<Catalog>() {
            entries.extend(catalog.backups.iter().map(|entry| ((&*catalog.repository, &*entry.id), entry)));
        }
        let mut by_volume = BTreeMap::<_, Vec<String>>::new();
        for (repository, status) in self.named::<RepositoryStatus>() {
            for id in &status.damaged {
                let entry = entries.get(&(repository, id.as_str()));
                if !entry.is_some_and(|entry| entry.is_missing()) {
                    // The catalog lacks a backup whose description is unreadable.
                    let volume = entry.map(|entry| entry.volume.as_str());
                    by_volume.entry((repository, volume.ok_or(id.as_str()))).or_default().push(id.clone());
                }
            }
        }

        let describe = |((repository, volume), ids): ((&str, Result<&str, &str>), Vec<String>)| {
            let (noun, verb) = if ids.len() == 1 { ("Backup", "is") } else { ("Backups", "are") };
            let of = volume.map(|name| format!(" of {name}")).unwrap_or_default();
            let text = format!("{noun} {}{of} in {repository} {verb} damaged", abbreviate(&ids));
            let action =
                format!("make new backups, and run blockctl backup verify --repository {repository}");
            HealthCheck::warning(health_codes::BACKUP_DAMAGED, text, action)
                .incident(incident_of(volume.unwrap_or_else(|id| id), repository))
        };
        by_volume.into_iter().map(describe).collect()
    }

    /// Returns a warning for each volume whose backups have vanished, so that other damage does not hide it.
    fn vanished_backups(&self) -> Vec<HealthCheck> {
        let describe = |catalog: &Catalog| {
            let Catalog { repository, volume, backups, .. } = catalog;
            let missing = backups.iter().filter(|entry| entry.is_missing()).count();
            let text = format!(
                "Repository {repository} has lost {} of {volume}, which this cluster has not deleted",
                count(missing, "backup")
            );
            let action = format!(
                "check whether its storage was rolled back or cleaned, and make new backups; to give the lost ones up, \
                 run blockctl backup delete --missing --repository {repository}"
            );
            let warning = HealthCheck::warning(health_codes::BACKUP_DAMAGED, text, action)
                .about(ProblemSubject::of_repository(repository))
                .incident(format!("{volume} missing from {repository}"));
            (missing > 0).then_some(warning)
        };
        self.values::<Catalog>().filter_map(describe).collect()
    }

    fn drill_failures(&self) -> Vec<HealthCheck> {
        let failed = self.values::<DrillResult>().filter_map(|drill| Some((drill, drill.failure.as_ref()?)));
        Vec::from_iter(failed.map(|(drill, failure)| {
            let volume = &drill.volume;
            let repository = &drill.repository;
            let text = format!("The restore test of volume {volume} from {repository} failed: {failure}");
            let command = drill.command.as_ref().map(|name| format!(" --command {name}")).unwrap_or_default();
            let action = format!(
                "remove the cause, and run blockctl backup test {volume} --repository {repository}{command}"
            );
            HealthCheck::warning(health_codes::RESTORE_TEST_FAILED, text, action)
                .incident(incident_of(volume, repository))
                .since(drill.finished_ms)
        }))
    }

    fn lag(&self, now_ms: u64) -> Vec<HealthCheck> {
        let lagging = self.named::<Standby>().filter(|(_, standby)| standby.is_lagging(now_ms));
        Vec::from_iter(lagging.map(|(name, standby)| {
            if standby.replaced {
                let text = format!(
                    "Standby {name} is no longer updated, because its name now belongs to another volume"
                );
                let action = format!(
                    "to follow that one: blockctl standby remove {name}, rename the volume, and add the \
                     standby again"
                );
                return HealthCheck::warning(health_codes::STANDBY_LAGGING, text, action).incident(name);
            }
            let since = now_ms - (standby.lag_ms(now_ms) - standby.max_lag_ms);
            let limit = format_ms(standby.max_lag_ms);
            let (cause, action) = match &standby.failure {
                Some(failure) => {
                    (format!(": {}", failure.message), "remove the cause; the update is retried".into())
                }
                None => (
                    String::new(),
                    format!("check that the other cluster still backs it up to {}", standby.repository),
                ),
            };
            let text = format!("Standby {name} is more than {limit} behind{cause}");
            HealthCheck::warning(health_codes::STANDBY_LAGGING, text, action).incident(name).since(since)
        }))
    }

    fn cold_conflicts(&self) -> Vec<HealthCheck> {
        let mut cold = Vec::from_iter(self.values::<ColdVolume>());
        cold.sort_by_key(|cold| cold.since_ms);
        Vec::from_iter(cold.iter().filter(|cold| cold.state() == ColdState::Conflict).map(|cold| {
            let text = format!("Volume {} has been used although its data is in the cold tier", cold.volume);
            let action = format!(
                "stop its guest, and run blockctl volume move {} --recall, which keeps the new data in a snapshot",
                cold.volume
            );
            HealthCheck::warning(health_codes::TIER_CONFLICT, text, action).incident(&cold.volume)
        }))
    }
}

fn overfull(usage: &TierUsage) -> Option<HealthCheck> {
    let tier = usage.tier;
    let max = usage.config.max_bytes.filter(|max| usage.bytes > *max)?;
    let text = format!(
        "The {tier} tier holds {}, but its maximum is {}",
        format_size(usage.bytes),
        format_size(max)
    );
    let action = format!(
        "move volumes to another tier, or raise the limit with blockctl tier set {tier} --max-size SIZE"
    );
    Some(HealthCheck {
        instance: Some(tier.to_string()),
        ..HealthCheck::warning(health_codes::TIER_FULL, text, action)
    })
}
