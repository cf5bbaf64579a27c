//! Checks that this node can use everything that every node needs, and announces the results for the cluster's status.
//!
//! A need is checked when the daemon starts, when its settings change, and periodically. The announcement is written
//! only if it changes.

use crate::{Daemon, Error, Result, hooks, repositories};
use client::backup_rows;
use errors::{ErrorCode, Failure};
use grpc::v1::{ErrorDetail, HealthCheck, JobState};
use protection_rules::backups::state::BackupState;
use schema::rows::task_work::Work;
use schema::rows::{DaemonStatus, HostCheck, Need, NeedKind, ReadCacheSecret, RepositoryConfig};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::timeout;

const INTERVAL: Duration = Duration::from_secs(15);
/// S3 charges for each request.
const S3_INTERVAL: Duration = Duration::from_secs(900);
/// Opening a repository may have to stretch a passphrase.
const REPOSITORY_INTERVAL: Duration = Duration::from_secs(45);
const REDIS_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the addition of a repository waits for the results of the nodes. Some may be down.
const RESULTS_TIMEOUT: Duration = Duration::from_secs(5);

/// Never returns.
pub(crate) async fn run(daemon: &Daemon) {
    let mut changes = daemon.state.subscribe();
    // The latest result for each need, and when the next check is due.
    let mut results = BTreeMap::<Need, (HostCheck, Instant)>::new();
    loop {
        let state = daemon.state();
        let watched = state.needs();
        let mut needs = watched.clone();
        results.retain(|need, _| needs.contains_key(need));
        needs.retain(|need, version| {
            results.get(need).is_none_or(|(old, due)| old.version != *version || *due <= Instant::now())
        });
        let outcomes = futures_util::future::join_all(needs.keys().map(|need| check(daemon, need))).await;
        for ((need, version), outcome) in needs.into_iter().zip(outcomes) {
            let due = Instant::now() + pause(&state, &need, outcome.is_ok());
            let failure = outcome.err().map(|error| ErrorDetail::from(error.failure().clone()));
            // Without metad, the check says nothing about the need.
            if failure.as_ref().is_none_or(|failure| failure.error_code() != ErrorCode::NO_LEADER) {
                results.insert(need.clone(), (HostCheck { need, version, failure }, due));
            }
        }
        let mut checks = Vec::from_iter(results.values().map(|(check, _)| check.clone()));
        for check in &mut checks {
            if check.need.kind() == NeedKind::Repository && check.failure.is_none() {
                check.failure = missed_renewal(&state, &check.need.name).map(ErrorDetail::from);
            }
        }
        publish(daemon, checks).await;
        let _ = timeout(INTERVAL, changes.wait_for(|state| state.needs() != watched)).await;
    }
}

async fn publish(daemon: &Daemon, checks: Vec<HostCheck>) {
    let has_changed =
        daemon.state().find::<DaemonStatus>(&daemon.node).is_some_and(|own| own.checks != checks);
    if has_changed && let Err(error) = daemon.announce(|status| status.checks.clone_from(&checks)).await {
        tracing::warn!(%error, "cannot store the results of this host's checks");
    }
}

/// Returns the least time until the next check.
fn pause(state: &BackupState, need: &Need, has_passed: bool) -> Duration {
    if need.kind() != NeedKind::Repository {
        return Duration::ZERO;
    }
    let is_s3 =
        state.find::<RepositoryConfig>(&need.name).is_some_and(|config| config.url.starts_with("s3://"));
    match (is_s3, has_passed) {
        (true, true) => S3_INTERVAL,
        (false, false) => Duration::ZERO,
        _ => REPOSITORY_INTERVAL,
    }
}

async fn check(daemon: &Daemon, need: &Need) -> Result<()> {
    match need.kind() {
        NeedKind::Repository => check_repository(daemon, &need.name).await,
        NeedKind::Hook => hooks::check(&daemon.options, &need.name).await,
        NeedKind::Redis => check_redis(daemon, need.name.clone()).await,
    }
}

async fn check_repository(daemon: &Daemon, name: &str) -> Result<()> {
    let repo = repositories::open(daemon, name).await?;
    if repo.config.witness == 0 || repo.witness(&repo.cluster).await? >= repo.config.witness {
        return Ok(());
    }
    let url = repo.url();
    Err(Error::new(
        ErrorCode::WRONG_REPOSITORY,
        format!("{url} is a copy that lacks the cluster's latest writes"),
    )
    .fix(format!("mount one file system on all hosts, then run: blockctl repository set {name} --url {url}")))
}

/// Reports a locked repository whose latest prune, which renews the locks, has failed or was cancelled.
fn missed_renewal(state: &BackupState, name: &str) -> Option<Failure> {
    state.find::<RepositoryConfig>(name)?.lock_ms?;
    // The prune of one volume can be refused for reasons that do not concern the repository.
    let prunes = Vec::from_iter(state.tasks.values().filter(
        |task| matches!(&task.work, Work::Prune(work) if work.repository == name && work.volume.is_none()),
    ));
    let latest = prunes.iter().rfind(|task| task.has_ended());
    let is_missed = match latest {
        Some(task) => task.state() != JobState::Done,
        // Later prunes of other repositories or of single volumes may have displaced the task.
        None => prunes.is_empty() && state.owes_prune(name),
    };
    let mut failure = Failure::new(
        ErrorCode::REPOSITORY_UNAVAILABLE,
        "its locks may expire, because the prune that renews them did not finish",
    );
    if let Some(cause) = latest.and_then(|task| task.failure.as_ref()) {
        failure = failure.cause(cause.summary());
    }
    is_missed
        .then(|| failure.fix(format!("remove the cause, and run blockctl backup prune --repository {name}")))
}

async fn check_redis(daemon: &Daemon, host: String) -> Result<()> {
    let secret = backup_rows::get::<ReadCacheSecret>(&daemon.control, "").await?;
    let password = secret.map(|secret| secret.value.redis_password).unwrap_or_default();
    let answer =
        tokio::task::spawn_blocking(move || redis_cache::ping(&host, &password, REDIS_TIMEOUT)).await;
    answer.unwrap_or_else(|error| Err(error.into())).map_err(|error| {
        Error::io("PING", &error)
            .fix("check the server, the firewall and the password of `blockctl cache set`")
    })
}

/// Waits briefly until all nodes have checked a repository, and returns the warning about those that cannot use it.
pub(crate) async fn wait_for_nodes(daemon: &Daemon, name: &str) -> Result<Option<HealthCheck>> {
    let need = Need::repository(name);
    let version =
        backup_rows::get::<RepositoryConfig>(&daemon.control, name).await?.map_or(0, |stored| stored.version);
    let is_current = |check: &HostCheck| check.need == need && check.version >= version;
    let is_complete = |state: &Arc<BackupState>| {
        state.values::<DaemonStatus>().all(|node| node.stopped || node.checks.iter().any(is_current))
    };
    let _ = timeout(RESULTS_TIMEOUT, daemon.state.subscribe().wait_for(is_complete)).await;
    Ok(daemon.state().lack_of(&need))
}
