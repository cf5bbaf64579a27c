//! The calls about repositories.

use super::context::{Context, Result, check_name, invalid};
use super::plan::Plan;
use backup::tiers::{ColdVolume, Standby, StandbySource, Tier, TierConfig};
use backup::{
    Catalog, METADATA_PREFIX, Policy, Records, RepositoryConfig, RepositorySecret, RepositoryStatus, Task,
    Work, volume_record_name,
};
use proto::error::{ErrorCode, Failure};
use proto::exit;
use schema::v1;
use schema::v1::EventKind;

pub fn list_repositories(cx: &Context, _: v1::ListRequest) -> Result<v1::Repositories> {
    let describe = |(name, config): (&str, &RepositoryConfig)| {
        let status: RepositoryStatus = cx.records.value(name).unwrap_or_default();
        v1::Repository {
            name: name.into(),
            url: config.url.clone(),
            s3_endpoint: config.endpoint.clone(),
            s3_region: config.region.clone(),
            bwlimit: config.bwlimit,
            connected: config.connected,
            volumes: cx.catalogs(name).filter(|catalog| !catalog.volume.starts_with(METADATA_PREFIX)).count()
                as u64,
            backups: cx.catalogs(name).map(|catalog| catalog.backups.len() as u64 + catalog.omitted).sum(),
            metadata_ms: status.metadata_ms,
            metadata_failure: status.metadata_failure.map(|failure| failure.message),
            pruned_ms: status.pruned_ms,
            verified_ms: status.verified_ms,
            damaged: status.damaged,
        }
    };
    Ok(v1::Repositories { repositories: cx.records.named().map(describe).collect() })
}

fn load(cx: &Context, name: Option<&str>) -> Result<(RepositoryConfig, RepositorySecret)> {
    let name = cx.repository(name)?;
    let missing = || {
        Failure::new(ErrorCode::UNKNOWN_REPOSITORY, format!("the cluster has no key for repository {name}"))
            .fix("remove the repository, and add it again")
    };
    Ok(cx.records.value(&name).zip(cx.records.value(&name)).ok_or_else(missing)?)
}

pub fn show_repository_access(
    cx: &Context,
    request: v1::ShowRepositoryAccessRequest,
) -> Result<v1::RepositoryAccess> {
    let (config, RepositorySecret { key, access_key_id, secret_access_key }) =
        load(cx, request.repository.as_deref())?;
    Ok(v1::RepositoryAccess {
        url: config.url,
        key,
        s3_endpoint: config.endpoint,
        s3_region: config.region,
        ca_pem: config.ca_pem,
        allow_http: config.allow_http,
        credentials: (!access_key_id.is_empty())
            .then_some(v1::S3Credentials { access_key_id, secret_access_key }),
    })
}

pub fn add_repository<'a>(cx: &'a Context, request: v1::AddRepositoryRequest) -> Result<Plan<'a>> {
    let v1::AddRepositoryRequest { name, access, create, bwlimit, .. } = request;
    check_name(&name)?;
    if let Some(existing) = cx.records.find::<RepositoryConfig>(&name) {
        let failure = Failure::new(ErrorCode::REPOSITORY_IN_USE, format!("repository {name} already exists"))
            .with_exit(exit::CONFLICT);
        return Err(failure.cause(format!("it is at {}", existing.url)).fix("choose another name").into());
    }
    let (config, secret) = RepositoryConfig::from_api(access.unwrap_or_default());
    // Viewers of the cluster can read the URLs.
    let has_user =
        |url: &String| !url.starts_with('/') && url.split('/').nth(2).is_some_and(|host| host.contains('@'));
    if config.endpoint.iter().chain([&config.url]).any(has_user) {
        return Err(invalid("a URL must not contain credentials", "use --credentials-file"));
    }
    let plan = Plan::new(cx)
        .put(&name, &RepositoryConfig { bwlimit, added_ms: cx.now_ms, ..config })
        .put(&name, &secret);
    Ok(plan.start([Work::Connect { repository: name, create }]))
}

pub fn set_repository<'a>(cx: &'a Context, request: v1::SetRepositoryRequest) -> Result<Plan<'a>> {
    let name = &request.name;
    let (mut config, mut secret) = load(cx, Some(name))?;
    config.bwlimit = request.bwlimit.or(config.bwlimit).filter(|limit| *limit > 0);
    if let Some(new) = request.credentials {
        (secret.access_key_id, secret.secret_access_key) = (new.access_key_id, new.secret_access_key);
    }
    Ok(Plan::new(cx)
        .put(name, &config)
        .put(name, &secret)
        .report(EventKind::RepositoryChanged, format!("Changed repository {name}")))
}

/// Describes everything that still needs the repository `name`.
fn users(records: &Records, name: &str) -> Vec<String> {
    let policies = records.named::<Policy>().filter(|(_, policy)| policy.repository == name);
    let standbys = records.named::<Standby>().filter(|(_, standby)| standby.repository == name);
    let patterns = records.find::<StandbySource>(name).into_iter().flat_map(|source| &source.patterns);
    let cold = records.values::<ColdVolume>().filter(|cold| cold.repository == name);
    let tier = records.find::<TierConfig>(Tier::Cold.as_str()).filter(|tier| tier.location == name);
    // A move to the cold tier chooses its repository only when it runs.
    let may_use =
        |task: &&Task| task.work.repository() == Some(name) || task.work.kind() == v1::JobKind::Archive;
    policies
        .map(|(name, _)| format!("policy {name}"))
        .chain(standbys.map(|(name, _)| format!("standby {name}")))
        .chain(patterns.map(|pattern| format!("standby {pattern}")))
        .chain(cold.map(|cold| format!("cold volume {}", cold.volume)))
        .chain(tier.map(|_| "the cold tier".into()))
        .chain(records.pending_tasks().filter(may_use).map(|task| format!("job {}", records.job_id(task.id))))
        .collect()
}

/// The scheduler later removes the results of the repository's backups and drills.
pub fn remove_repository<'a>(cx: &'a Context, request: v1::NameRequest) -> Result<Plan<'a>> {
    let name = &cx.repository(Some(&request.name))?;
    let users = users(cx.records, name).join(", ");
    if !users.is_empty() {
        let failure = Failure::new(ErrorCode::REPOSITORY_IN_USE, format!("repository {name} is in use"));
        let fix = "delete its policies and standbys, recall its cold volumes, unset its tier, and wait for its jobs";
        return Err(failure.cause(format!("it is needed by {users}")).fix(fix).into());
    }
    let url = cx.records.value::<RepositoryConfig>(name).unwrap_or_default().url;
    let plan = Plan::new(cx)
        .delete::<RepositoryConfig>(name)
        .delete::<RepositorySecret>(name)
        .delete::<RepositoryStatus>(name);
    let plan = cx
        .catalogs(name)
        .fold(plan, |plan, catalog| plan.delete::<Catalog>(&volume_record_name(name, &catalog.volume)));
    Ok(plan.report(
        EventKind::RepositoryRemoved,
        format!("Removed repository {name}; its backups remain at {url}"),
    ))
}

pub fn scan_repository<'a>(cx: &'a Context, request: v1::NameRequest) -> Result<Plan<'a>> {
    Ok(Plan::new(cx).start([Work::Scan { repository: cx.repository(Some(&request.name))? }]))
}
