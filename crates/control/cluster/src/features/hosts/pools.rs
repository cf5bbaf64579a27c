//! The calls for pools, and the warnings about volumes that are in the wrong one.

use super::Leader;
use crate::core::calls::call::{Call, Reply, Result, non_empty};
use crate::core::calls::finish;
use crate::core::placement::pools::rules::Placements;
use crate::features::projects;
use crate::registry::{Context, Registry, View};
use crate::state::MetaState;
use crate::stored::{DriveMediaSet, PoolAssign, PoolDelete};
use errors::health_codes;
use protection_rules::tiers::Tier;
use proto::text::{abbreviate, count as counted};
use proto::{DriveId, SortedSet};
use schema::refusal::PoolRefusal;
use schema::rows::TierConfig;
use schema::rpc;
use schema::v1::{self, Health, HealthCheck};

pub(super) fn register(registry: &mut Registry<Leader>) {
    registry.read(rpc::ListPools, list);
    registry.change(rpc::AssignDrives, assign, finish::drain);
    registry.change(rpc::DeletePool, delete, finish::done);
    registry.change(rpc::SetDriveMedia, set_media, finish::done);
}

fn list(view: &View, _: &Call, _: v1::ListPoolsRequest) -> Result<v1::Pools> {
    Ok(v1::Pools { pools: view.state.pool_views() })
}

fn assign(
    _: &mut Leader,
    cx: &mut Context,
    _: &Call,
    request: v1::AssignDrivesRequest,
) -> Result<Reply<v1::DrainResponse>> {
    let mut drives = SortedSet::<DriveId>::new();
    for drive in request.drives.into_iter().map(DriveId) {
        // An unknown drive has no slices, but must reach the check that refuses it.
        drives.insert(drive);
        drives.extend(cx.state.slices_of(drive));
    }
    let op = PoolAssign {
        pool: request.pool,
        create: request.create,
        from: non_empty(request.from),
        drives,
        keep_data: request.keep_data,
    };
    cx.state.check_pool_assign(&op)?;
    if !op.keep_data {
        cx.core.check_displaced(cx.state, &op.pool, &op.drives)?;
    }
    Ok(Reply::propose(op))
}

fn delete(
    _: &mut Leader,
    _: &mut Context,
    _: &Call,
    request: v1::DeletePoolRequest,
) -> Result<Reply<v1::Done>> {
    Ok(Reply::propose(PoolDelete { pool: request.name }))
}

fn set_media(
    _: &mut Leader,
    _: &mut Context,
    _: &Call,
    request: v1::SetDriveMediaRequest,
) -> Result<Reply<v1::Done>> {
    let media = match v1::Media::try_from(request.media) {
        Ok(v1::Media::Unspecified) => None,
        Ok(_) => Some(request.media),
        Err(_) => return Err(PoolRefusal::BadMedia { word: "unknown".into() }.into()),
    };
    Ok(Reply::propose(DriveMediaSet { drive: DriveId(request.drive), media }))
}

/// Warns of replicas that violate their volume's placement and that no job is moving. Volumes in the trash are left
/// out, because they cannot be moved.
pub(crate) fn misplaced_check(state: &MetaState, placements: &Placements) -> Option<HealthCheck> {
    let volumes =
        state.misplaced_volumes(placements).into_iter().filter_map(|volume| state.volumes().get(&volume));
    let names: Vec<String> = volumes.map(|row| row.name.clone()).collect();
    Some(HealthCheck {
        health: Health::Warn.into(),
        code: health_codes::VOLUME_MISPLACED.into(),
        action: format!("move them with blockctl volume move {}", names.first()?),
        text: format!(
            "{} with copies in the wrong pool or zone: {}",
            counted(names.len(), "volume"),
            abbreviate(&names)
        ),
        ..Default::default()
    })
}

/// Warns of volumes that are on hard disks against their class or project. The warm tier is meant to be slow.
pub(crate) fn media_check(state: &MetaState) -> Option<HealthCheck> {
    let warm = state.backups().find::<TierConfig>(Tier::Warm.as_str());
    let mut volumes = projects::volumes_on_slow_media(state);
    volumes.retain(|volume| warm.is_none_or(|warm| warm.location != state.placement(*volume).pool));
    let names = Vec::from_iter(volumes.iter().map(|volume| state.volumes()[volume].name.clone()));
    Some(HealthCheck {
        health: Health::Warn.into(),
        code: health_codes::VOLUME_ON_SLOW_MEDIA.into(),
        action: format!(
            "run blockctl volume move {} --pool POOL, or choose another class; if the drives are not hard disks, \
             run blockctl drive set DRIVE --media ssd",
            names.first()?
        ),
        text: format!(
            "{} for fast media in a pool with hard disks: {}",
            counted(names.len(), "volume"),
            abbreviate(&names)
        ),
        ..Default::default()
    })
}
