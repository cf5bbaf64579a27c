//! Registers the calls in `tiers.proto`, and handles those about the tiers themselves.

use super::{Leader, cache, lifecycle, standbys};
use crate::core::calls::call::{Call, Reply, Result};
use crate::core::calls::finish;
use crate::core::calls::lookup::find_volume;
use crate::core::sessions::in_use::Part;
use crate::features::protection::backups::calls::{register_read, register_transaction};
use crate::features::protection::backups::context::{BackupContext, invalid};
use crate::features::protection::backups::transaction::{Transaction, accepted};
use crate::registry::{Context, Registry};
use crate::stored::TierMove;
use errors::{ErrorCode, Failure};
use protection_rules::backups::state::Task;
use protection_rules::tiers::Tier;
use proto::VolumeId;
use schema::roles::privileges::ERASE;
use schema::rows::task_work::Work;
use schema::rows::{AgeReset, ArchiveWork, ColdState, ColdVolume, RecallWork, RepositoryConfig, TierConfig};
use schema::rpc;
use schema::v1::{self, EventKind};

/// For how long a provisioner cannot repeat a recall that has failed. Each attempt may download the whole volume.
const RECALL_BACKOFF_MS: u64 = 15 * 60_000;

pub(super) fn register(registry: &mut Registry<Leader>) {
    register_read!(registry, rpc::ListTiers, list_tiers);
    register_read!(registry, rpc::ListVolumeTiers, list_volume_tiers);
    register_transaction!(registry, rpc::SetTier, set_tier);
    register_transaction!(registry, rpc::UnsetTier, unset_tier);
    registry.change(rpc::MoveToTier, move_to_tier, accepted).sees_dry_run();
    register_transaction!(registry, rpc::RecallVolume, recall_volume);

    register_read!(registry, rpc::ListStandbys, standbys::list_standbys);
    registry.change(rpc::AddStandbys, standbys::add_standbys, accepted).sees_dry_run();
    register_transaction!(registry, rpc::SyncStandbys, standbys::sync_standbys);
    register_transaction!(registry, rpc::PromoteStandbys, standbys::promote_standbys);
    register_transaction!(registry, rpc::RemoveStandbys, standbys::remove_standbys);

    register_read!(registry, rpc::ListLifecycleRules, lifecycle::list_lifecycle_rules);
    register_read!(registry, rpc::PlanLifecycle, lifecycle::plan_lifecycle);
    register_transaction!(registry, rpc::SetLifecycleRule, lifecycle::set_lifecycle_rule);
    register_transaction!(registry, rpc::EnableLifecycleRule, lifecycle::enable_lifecycle_rule);
    register_transaction!(registry, rpc::DeleteLifecycleRule, lifecycle::delete_lifecycle_rule);
    register_transaction!(registry, rpc::RunLifecycle, lifecycle::run_lifecycle);
    registry.change(rpc::DeleteByRule, lifecycle::delete_by_rule, finish::done).sees_dry_run();

    register_read!(registry, rpc::ShowCache, cache::show_cache);
    registry.change(rpc::SetCache, cache::set_cache, accepted).sees_dry_run();
    register_transaction!(registry, rpc::ClearCache, cache::clear_cache);
}

fn tier_of(level: v1::TierLevel) -> Result<Tier> {
    Tier::from_api(level).ok_or_else(|| invalid("the request names no tier", "choose hot, warm or cold"))
}

fn list_tiers(cx: &BackupContext, _: v1::ListRequest) -> Result<v1::Tiers> {
    let inventory = cx.inventory();
    let describe = |tier: Tier| {
        let config = inventory.config(tier)?;
        let (volumes, used_bytes) = inventory.usage(tier);
        Some(v1::Tier {
            tier: tier.to_api().into(),
            volumes: volumes as u64,
            used_bytes,
            max_bytes: config.max_bytes,
            cost_per_gb: config.cost_per_gb,
            cost_per_month: config.cost(used_bytes),
            location: config.location,
        })
    };
    Ok(v1::Tiers { tiers: Tier::ALL.into_iter().filter_map(describe).collect() })
}

fn list_volume_tiers(cx: &BackupContext, request: v1::ListByVolumeRequest) -> Result<v1::VolumeTiers> {
    let only = request.volume.map(|name| find_volume(cx.state, &name)).transpose()?;
    let inventory = cx.inventory();
    let describe = |volume: &v1::VolumeSummary| {
        let (tier, used_bytes) = inventory.placement(volume);
        v1::VolumeTier {
            volume: volume.name.clone(),
            tier: tier.map(Tier::to_api).unwrap_or_default().into(),
            pool: volume.pool.clone(),
            used_bytes,
            cold_state: inventory
                .cold_copy(volume)
                .map(|cold| cold.state().to_api())
                .unwrap_or_default()
                .into(),
            last_used_ms: volume.usage.as_ref().map_or(0, |usage| usage.last_used_ms),
            attached: volume.in_use,
        }
    };
    let volumes = inventory.volumes.iter().filter(|volume| only.is_none_or(|id| id.0 == volume.id));
    Ok(v1::VolumeTiers { volumes: volumes.map(describe).collect() })
}

fn set_tier<'a>(cx: &'a BackupContext, request: v1::SetTierRequest) -> Result<Transaction<'a>> {
    let tier = tier_of(request.tier())?;
    let kind = tier.location_kind();
    let old = cx.tables.value::<TierConfig>(tier.as_str()).unwrap_or_default();
    let config = TierConfig {
        location: request.location.unwrap_or(old.location),
        max_bytes: request.max_bytes.or(old.max_bytes).filter(|max| *max > 0),
        cost_per_gb: request.cost_per_gb.unwrap_or(old.cost_per_gb),
    };
    let refuse = |message: String, fix: String| {
        Err(Failure::new(ErrorCode::INVALID_TIER_OR_RULE, message).fix(fix).into())
    };
    let location = &config.location;
    let other = if tier == Tier::Hot { Tier::Warm } else { Tier::Hot };
    let transaction = if location.is_empty() {
        return refuse(format!("the {tier} tier is a {kind}"), format!("name it with --{kind}"));
    } else if !(0.0..1e15).contains(&config.cost_per_gb) {
        return refuse(
            format!("the price of the {tier} tier is not valid"),
            "give a price such as 0.03".into(),
        );
    } else if tier == Tier::Cold {
        Transaction::new(cx).depend_on::<RepositoryConfig>(&cx.repository(Some(location))?)
    } else if !cx.state.pool_exists(location) {
        return Err(Failure::new(ErrorCode::NOT_FOUND, format!("No such pool: {location}"))
            .fix("blockctl pool list")
            .into());
    } else if cx.tables.find::<TierConfig>(other.as_str()).is_some_and(|other| other.location == *location) {
        return refuse(
            format!("pool {location} is the {other} tier"),
            format!("use another pool, or run: blockctl tier remove {other}"),
        );
    } else {
        Transaction::new(cx).depend_on::<TierConfig>(other.as_str())
    };
    let message = format!("Set the {tier} tier to {kind} {location}");
    Ok(transaction.put(tier.as_str(), &config).report(EventKind::LifecycleTierSet, message))
}

fn unset_tier<'a>(cx: &'a BackupContext, request: v1::UnsetTierRequest) -> Result<Transaction<'a>> {
    let tier = tier_of(request.tier())?;
    Ok(Transaction::new(cx)
        .delete::<TierConfig>(tier.as_str())
        .report(EventKind::LifecycleTierSet, format!("Unset the {tier} tier")))
}

fn needs_recall(cx: &BackupContext, volume: VolumeId) -> bool {
    cx.tables
        .find::<ColdVolume>(&volume.0.to_string())
        .is_some_and(|cold| cold.state() != ColdState::Recalled)
}

/// A move into or out of the cold tier is a task. A move between two pools is the same job as for `MoveVolume`.
fn move_to_tier(
    _: &mut Leader,
    cx: &mut Context,
    call: &Call,
    request: v1::MoveToTierRequest,
) -> Result<Reply<v1::Accepted>> {
    let tier = tier_of(request.tier())?;
    let name = request.name;
    let id = find_volume(cx.state, &name)?;
    if let Some(until) = cx.core.wait_for_guests(cx.state, call, &[id], Part::Whole) {
        return Ok(Reply::Wait(until));
    }
    let cx = &BackupContext::new(cx.core, cx.state, Some(call));
    let inventory = cx.inventory();
    let (current, bytes) = inventory.placement(&cx.volume(id));
    let config = inventory
        .config(tier)
        .filter(|_| current == Some(tier))
        .map_or_else(|| inventory.admit(tier, bytes), Ok);
    let pool = config
        .map_err(|cause| Failure::new(ErrorCode::TIER_UNAVAILABLE, cause).fix("blockctl tier list"))?
        .location;
    let transaction = Transaction::new(cx);
    if tier == Tier::Cold {
        let fix = "detach the volume, flatten or delete its clones, and wait until none of its snapshots is protected";
        let failure =
            Failure::new(ErrorCode::CANNOT_GO_COLD, format!("volume {name} cannot go cold")).fix(fix);
        cx.check_unneeded(id).map_err(|refusal| failure.cause(refusal.failure().message))?;
        return transaction.start([Work::Archive(ArchiveWork { volume: name, rule: None })]).into_reply();
    } else if needs_recall(cx, id) {
        let work = RecallWork { volume: name, tier: Some(tier.to_api().into()), ..RecallWork::default() };
        return transaction.start([Work::Recall(work)]).into_reply();
    }
    let message = format!("Moving volume {name} to the {tier} tier (pool {pool})");
    let relocation = cx.core.plan_move(cx.state, id, Some(pool), None, None, cx.volume(id).used)?;
    // Otherwise a rule could move the volume back within the hour.
    let transaction = transaction.put(&id.0.to_string(), &AgeReset { since_ms: cx.now_ms });
    let change = transaction.report(EventKind::LifecycleMoved, message).into_change()?;
    Ok(Reply::Transaction(TierMove { change, relocation }.into()))
}

fn recall_volume<'a>(cx: &'a BackupContext, request: v1::RecallVolumeRequest) -> Result<Transaction<'a>> {
    let v1::RecallVolumeRequest { name: volume, abandon, skip_damaged, .. } = request;
    // These options give up the volume's cold data, or some of its snapshots.
    if abandon || skip_damaged {
        cx.require(ERASE)?;
    }
    let id = find_volume(cx.state, &volume)?;
    if !needs_recall(cx, id) {
        return Err(Failure::new(ErrorCode::NOT_COLD, format!("volume {volume} is not cold"))
            .fix("blockctl tier list --volumes")
            .into());
    }
    if cx.is_provisioner() {
        return recall_for_provisioner(cx, id, volume);
    }
    Ok(Transaction::new(cx).start([Work::Recall(RecallWork { volume, tier: None, abandon, skip_damaged })]))
}

/// A provisioner repeats its request until the volume is back, and no person looks at the situation first.
fn recall_for_provisioner<'a>(
    cx: &'a BackupContext,
    id: VolumeId,
    volume: String,
) -> Result<Transaction<'a>> {
    let refusal = Failure::new(ErrorCode::VOLUME_HELD, format!("volume {volume} cannot be recalled now"))
        .fix(format!("blockctl volume move --recall {volume}"));
    let is_recall =
        |task: &&Task| task.work.kind() == v1::JobKind::Recall && task.work.volumes().contains(&volume);
    match cx.backups().tasks.values().rfind(is_recall) {
        Some(task) if !task.has_ended() => {
            Ok(Transaction::new(cx).respond(format!("Job {} is recalling volume {volume}", task.id)))
        }
        _ if cx.state.is_paused() || cx.state.hold(id).is_none() => {
            Err(refusal.cause("the metadata was restored, so its cold copy may be outdated").into())
        }
        Some(task)
            if task.state() != v1::JobState::Done
                && cx.now_ms.abs_diff(task.ended_ms) < RECALL_BACKOFF_MS =>
        {
            let job = task.id;
            Err(refusal.cause(format!("its last recall, job {job}, has failed or was cancelled")).into())
        }
        _ => {
            let work = RecallWork { volume, ..RecallWork::default() };
            Ok(Transaction::new(cx).start([Work::Recall(work)]))
        }
    }
}
