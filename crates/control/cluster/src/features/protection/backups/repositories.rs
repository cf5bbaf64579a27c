//! The calls about repositories.

use super::context::{BackupContext, check_name, invalid};
use super::transaction::Transaction;
use super::{kit, upkeep};
use crate::core::calls::call::Result;
use crate::core::commands::total;
use errors::{ErrorCode, Failure, exit};
use protection_rules::backups::scrub::ScrubPlan;
use protection_rules::backups::share::{SMB_SCHEME, Share};
use protection_rules::backups::state::{BackupState, Task};
use protection_rules::backups::volume_record_name;
use protection_rules::tiers::Tier;
use proto::compat::FeatureLevel;
use schedule::calendar::DAY;
use schema::rows::task_work::Work;
use schema::rows::{
    BackupPolicy, Catalog, ColdVolume, ConnectWork, LatestScrub, Need, ProposedAccess, RepositoryConfig,
    RepositorySecret, RepositoryStatus, ScanWork, Standby, StandbySource, StartUpkeep, TierConfig,
};
use schema::v1::{self, EventKind};

/// The durations of S3 Object Lock. A lock cannot be shortened, so a typing error must not last beyond ten years.
const LOCK_RANGE_MS: std::ops::RangeInclusive<u64> = 10_000..=3653 * 86_400_000;

/// The periods in which a repository's data can be read again, and for which an erased volume's backups can be kept.
const VERIFY_RANGE_MS: std::ops::RangeInclusive<u64> = DAY..=366 * DAY;
const KEEP_DELETED_RANGE_MS: std::ops::RangeInclusive<u64> = DAY..=36_525 * DAY;

/// Estimates the downloads of the scheduled verification. Before its first run, only the catalogs tell the size.
fn monthly_bytes(cx: &BackupContext, name: &str, plan: ScrubPlan, latest: Option<LatestScrub>) -> u64 {
    let backups = || cx.catalogs(name).flat_map(|catalog| &catalog.backups);
    let Some(latest) = latest else {
        let stored_bytes = total(backups().map(|backup| backup.uploaded_bytes));
        return plan.monthly_bytes(LatestScrub { stored_bytes, ..LatestScrub::default() }, 0);
    };
    let recent = backups().filter(|backup| cx.now_ms.saturating_sub(backup.taken_ms) < 30 * DAY);
    plan.monthly_bytes(latest, total(recent.map(|backup| backup.uploaded_bytes)))
}

/// Applies the periods of a request.
fn set_periods(config: &mut RepositoryConfig, request: &v1::SetRepositoryRequest) -> Result<()> {
    if request.verify_period_ms.is_some_and(|period| period != 0 && !VERIFY_RANGE_MS.contains(&period)) {
        return Err(invalid(
            "the period of the verification is out of range",
            "give between 1d and 366d, or sample",
        ));
    }
    if request.keep_deleted_ms.is_some_and(|period| period != 0 && !KEEP_DELETED_RANGE_MS.contains(&period)) {
        return Err(invalid(
            "the period for the backups of deleted volumes is out of range",
            "give between a day and a hundred years, or forever",
        ));
    }
    config.verify_period_ms = request.verify_period_ms.or(config.verify_period_ms);
    config.keep_deleted_ms = request.keep_deleted_ms.or(config.keep_deleted_ms).filter(|period| *period > 0);
    Ok(())
}

pub fn list_repositories(cx: &BackupContext, _: v1::ListRequest) -> Result<v1::Repositories> {
    let describe = |(name, config): (&str, &RepositoryConfig)| {
        let status: RepositoryStatus = cx.tables.value(name).unwrap_or_default();
        let lacking = cx.tables.lacking(&Need::repository(name)).into_iter();
        let is_scrubbed = !config.is_read_only() && cx.state.level() >= FeatureLevel::V0_4;
        let scrub = is_scrubbed.then(|| ScrubPlan::of(config));
        v1::Repository {
            verify_period_ms: scrub.and_then(|plan| plan.period_ms),
            verify_monthly_bytes: scrub.map(|plan| monthly_bytes(cx, name, plan, status.scrub)),
            keep_deleted_ms: config.keep_deleted_ms,
            name: name.into(),
            url: config.url.clone(),
            s3_endpoint: config.endpoint.clone(),
            s3_region: config.region.clone(),
            bwlimit: config.bwlimit,
            lock_ms: config.lock_ms,
            as_of_ms: config.as_of_ms,
            awaits_take_over: config.recovered_from.is_some(),
            connected: config.connected,
            repository_id: config.id.clone(),
            volumes: cx.catalogs(name).filter(|catalog| !catalog.is_metadata()).count() as u64,
            backups: cx.catalogs(name).map(|catalog| catalog.backups.len() as u64 + catalog.omitted).sum(),
            metadata_ms: status.metadata_ms,
            metadata_failure: status.metadata_failure.map(|failure| failure.message),
            pruned_ms: status.pruned_ms,
            verified_ms: status.verified_ms,
            damaged: status.damaged,
            node_failures: lacking.map(|(node, failure)| format!("{node}: {}", failure.summary())).collect(),
        }
    };
    Ok(v1::Repositories {
        repositories: cx.tables.named().map(describe).collect(),
        kit: Some(kit::status(cx.state)),
    })
}

fn load(cx: &BackupContext, name: Option<&str>) -> Result<(RepositoryConfig, RepositorySecret)> {
    let name = cx.repository(name)?;
    let missing = || {
        Failure::new(ErrorCode::UNKNOWN_REPOSITORY, format!("the cluster has no key for repository {name}"))
            .fix("remove the repository, and add it again")
    };
    Ok(cx.tables.value(&name).zip(cx.tables.value(&name)).ok_or_else(missing)?)
}

pub fn show_repository_access(
    cx: &BackupContext,
    request: v1::ShowRepositoryAccessRequest,
) -> Result<v1::RepositoryAccess> {
    let (config, secret) = load(cx, request.repository.as_deref())?;
    Ok(access_of(config, secret))
}

/// Returns everything that is needed to open a repository. A recovery kit stores exactly this.
pub(super) fn access_of(config: RepositoryConfig, secret: RepositorySecret) -> v1::RepositoryAccess {
    let RepositorySecret { key, access_key_id, secret_access_key, .. } = secret;
    v1::RepositoryAccess {
        url: config.url,
        key,
        s3_endpoint: config.endpoint,
        s3_region: config.region,
        ca_pem: config.ca_pem,
        allow_http: config.allow_http,
        as_of_ms: config.as_of_ms,
        recovered_from: config.recovered_from,
        credentials: (!access_key_id.is_empty())
            .then_some(v1::S3Credentials { access_key_id, secret_access_key }),
    }
}

pub fn add_repository<'a>(
    cx: &'a BackupContext,
    request: v1::AddRepositoryRequest,
) -> Result<Transaction<'a>> {
    let v1::AddRepositoryRequest { name, access, create, bwlimit, lock_ms, .. } = request;
    check_name(&name)?;
    if let Some(existing) = cx.tables.find::<RepositoryConfig>(&name) {
        let failure = Failure::new(ErrorCode::REPOSITORY_IN_USE, format!("repository {name} already exists"))
            .with_exit(exit::CONFLICT);
        return Err(failure.cause(format!("it is at {}", existing.url)).fix("choose another name").into());
    }
    let (config, secret) = RepositoryConfig::from_api(access.unwrap_or_default());
    check_urls(&config)?;
    Share::parse(&config.url, &secret.access_key_id)?;
    if lock_ms.is_some_and(|lock_ms| !LOCK_RANGE_MS.contains(&lock_ms)) {
        return Err(invalid("the duration of the lock is out of range", "give between 10s and 3653d"));
    }
    if config.as_of_ms.is_some() && (create || lock_ms.is_some()) {
        return Err(invalid(
            "an earlier state of a repository is read-only",
            "give --key-file, and omit --create and --lock",
        ));
    }
    if config.recovered_from.is_some() && create {
        return Err(invalid("a repository from a recovery kit must exist already", "omit --create"));
    }
    let transaction = match config.as_of_ms {
        None => Transaction::new(cx).put_schedule(upkeep::new_schedule(cx, &name)),
        // A read-only repository gets no upkeep, not even by the schedule of a failed addition under its name.
        Some(_) => Transaction::new(cx).remove_schedule::<StartUpkeep>(&name),
    };
    let transaction =
        transaction.put(&name, &RepositoryConfig { bwlimit, lock_ms, ..config }).put(&name, &secret);
    Ok(transaction.start([Work::Connect(ConnectWork { repository: name, create })]))
}

/// Refuses credentials in the URLs, which viewers of the cluster can read.
fn check_urls(config: &RepositoryConfig) -> Result<()> {
    let has_user =
        |url: &String| !url.starts_with('/') && url.split('/').nth(2).is_some_and(|host| host.contains('@'));
    if config.endpoint.iter().chain([&config.url]).any(has_user) {
        return Err(invalid("a URL must not contain credentials", "use --credentials-file"));
    }
    Ok(())
}

/// Applies the part of a request that says where the repository is. Returns whether it has such a part.
fn set_address(config: &mut RepositoryConfig, request: &v1::SetRepositoryRequest) -> Result<bool> {
    if let Some(url) = &request.url {
        config.url.clone_from(url);
    }
    let is_s3 = config.url.starts_with("s3://");
    let mut has_s3_option = request.allow_http.is_some();
    for (field, new) in [
        (&mut config.endpoint, &request.s3_endpoint),
        (&mut config.region, &request.s3_region),
        (&mut config.ca_pem, &request.ca_pem),
    ] {
        has_s3_option |= new.is_some();
        *field = new.clone().or(field.take()).filter(|value| is_s3 && !value.is_empty());
    }
    config.allow_http = is_s3 && request.allow_http.unwrap_or(config.allow_http);
    check_urls(config)?;
    if !is_s3 && has_s3_option {
        return Err(invalid(format!("{} is not on S3", config.url), "omit the options for S3"));
    }
    if !is_s3 && !config.url.starts_with(SMB_SCHEME) && request.credentials.is_some() {
        return Err(invalid(format!("{} takes no credentials", config.url), "omit them"));
    }
    Ok(has_s3_option || request.url.is_some())
}

pub fn set_repository<'a>(
    cx: &'a BackupContext,
    request: v1::SetRepositoryRequest,
) -> Result<Transaction<'a>> {
    let name = &request.name;
    let (mut config, secret) = load(cx, Some(name))?;
    if cx.backups().is_connecting(name) {
        let failure = Failure::new(
            ErrorCode::REPOSITORY_IN_USE,
            format!("a job is checking the address of repository {name}"),
        );
        return Err(failure.fix("wait for that job, or cancel it: blockctl job list").into());
    }
    config.bwlimit = request.bwlimit.or(config.bwlimit).filter(|limit| *limit > 0);
    set_periods(&mut config, &request)?;
    let was_smb = config.url.starts_with(SMB_SCHEME);
    let has_address = set_address(&mut config, &request)?;
    if request.take_over && config.recovered_from.take().is_none() {
        return Err(invalid(format!("repository {name} does not wait to be taken over"), "omit --take-over"));
    }
    if has_address || request.credentials.is_some() || request.take_over {
        let (access_key_id, secret_access_key) = match request.credentials.clone() {
            Some(new) => (new.access_key_id, new.secret_access_key),
            // A secret for S3 must not be tried as a password, nor the reverse.
            None if was_smb != config.url.starts_with(SMB_SCHEME) => (String::new(), String::new()),
            None => (secret.access_key_id.clone(), secret.secret_access_key.clone()),
        };
        Share::parse(&config.url, &access_key_id)?;
        let proposed =
            Some(ProposedAccess { config, force: request.force, access_key_id, secret_access_key });
        let transaction = Transaction::new(cx).put(name, &RepositorySecret { proposed, ..secret });
        return Ok(
            transaction.start([Work::Connect(ConnectWork { repository: name.clone(), create: false })])
        );
    }
    Ok(Transaction::new(cx)
        .put(name, &config)
        .put(name, &RepositorySecret { proposed: None, ..secret })
        .report(EventKind::RepositoryChanged, format!("Changed repository {name}")))
}

/// Refuses work that would change a repository from a recovery kit. The daemons would refuse it too, but only after
/// they have taken snapshots for it.
pub(super) fn check_taken_over(cx: &BackupContext, name: &str, work: &Work) -> Result<()> {
    let writes = matches!(work, Work::Backup(_) | Work::Metadata(_) | Work::Prune(_) | Work::Delete(_));
    if writes { check_writable(cx, name) } else { Ok(()) }
}

/// Refuses a repository from a recovery kit until it has been taken over.
pub(crate) fn check_writable(cx: &BackupContext, name: &str) -> Result<()> {
    let config = cx.tables.find::<RepositoryConfig>(name);
    if config.is_some_and(|config| config.recovered_from.is_some()) {
        let failure =
            Failure::new(ErrorCode::REPOSITORY_NOT_TAKEN_OVER, format!("repository {name} is read-only"))
                .cause("it comes from a recovery kit, and the old site may still be using it")
                .fix(format!("if that site is gone, run: blockctl repository set {name} --take-over"));
        return Err(failure.into());
    }
    Ok(())
}

/// Describes everything that still needs the repository `name`.
fn users(backups: &BackupState, name: &str) -> Vec<String> {
    let policies = backups.named::<BackupPolicy>().filter(|(_, policy)| policy.repository == name);
    let standbys = backups.named::<Standby>().filter(|(_, standby)| standby.repository == name);
    let patterns = backups.find::<StandbySource>(name).into_iter().flat_map(|source| &source.patterns);
    let cold = backups.values::<ColdVolume>().filter(|cold| cold.repository == name);
    let tier = backups.find::<TierConfig>(Tier::Cold.as_str()).filter(|tier| tier.location == name);
    // A move to the cold tier chooses its repository only when it runs.
    let may_use =
        |task: &&Task| task.work.repository() == Some(name) || task.work.kind() == v1::JobKind::Archive;
    policies
        .map(|(name, _)| format!("plan {}", protection_rules::backups::plan_of_policy(name)))
        .chain(standbys.map(|(name, _)| format!("standby {name}")))
        .chain(patterns.map(|pattern| format!("standby {pattern}")))
        .chain(cold.map(|cold| format!("cold volume {}", cold.volume)))
        .chain(tier.map(|_| "the cold tier".into()))
        .chain(backups.pending_tasks().filter(may_use).map(|task| format!("job {}", task.id)))
        .collect()
}

/// The housekeeping later removes the results of the repository's backups and drills.
pub fn remove_repository<'a>(cx: &'a BackupContext, request: v1::NameRequest) -> Result<Transaction<'a>> {
    let name = &cx.repository(Some(&request.name))?;
    let users = users(cx.backups(), name).join(", ");
    if !users.is_empty() {
        let failure = Failure::new(ErrorCode::REPOSITORY_IN_USE, format!("repository {name} is in use"));
        let fix = format!(
            "for each plan, run `blockctl plan set PLAN --repository {name} --backups none`. Delete any standby, recall \
             any cold volume, unset the tier, and wait for the jobs"
        );
        return Err(failure.cause(format!("it is needed by {users}")).fix(fix).into());
    }
    let url = cx.tables.value::<RepositoryConfig>(name).unwrap_or_default().url;
    let transaction = Transaction::new(cx)
        .delete::<RepositoryConfig>(name)
        .delete::<RepositorySecret>(name)
        .delete::<RepositoryStatus>(name)
        .remove_schedule::<StartUpkeep>(name);
    let transaction = cx.catalogs(name).fold(transaction, |transaction, catalog| {
        transaction.delete::<Catalog>(&volume_record_name(name, &catalog.volume))
    });
    Ok(transaction.report(
        EventKind::RepositoryRemoved,
        format!("Removed repository {name}; its backups remain at {url}"),
    ))
}

pub fn scan_repository<'a>(cx: &'a BackupContext, request: v1::NameRequest) -> Result<Transaction<'a>> {
    Ok(Transaction::new(cx).start([Work::Scan(ScanWork { repository: cx.repository(Some(&request.name))? })]))
}
