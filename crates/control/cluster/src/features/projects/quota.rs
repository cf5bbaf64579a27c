//! The names of volumes in projects, and the quotas.
//!
//! The checks run when a command is applied, not when it is proposed, so concurrent requests cannot exceed a quota
//! together.

use super::encryption::{check_encrypted, is_fully_encrypted};
use super::old_data::check_old_data;
use super::resolve::{layers, own_properties, project, volumes_of_project};
use crate::core::commands::validate::check_volume_name;
use crate::state::MetaState;
use crate::stored::VolumeCreate;
use errors::{ErrorCode, Failure};
use proto::compat::FeatureLevel;
use proto::limits::CHUNK_SHIFT_MIN;
use proto::names::project_of;
use proto::{Geometry, VolumeId};
use schema::catalog::{CatalogRefusal, Layers};
use schema::properties::Property;
use schema::refusal::AdminRefusal;
use schema::rows::Owner;
use schema::v1::HoldKind;

/// A project with a quota may have this many volumes, and one more for each GiB of it.
const VOLUMES_GRANTED: u64 = 1000;

/// A project with a quota may have one chunk for each this many bytes of it, and one for each volume that it may have. The
/// whole quota thus fits into the smallest chunks, and takes half of the records that a drive of 2 TiB has for that space.
const QUOTA_PER_CHUNK: u64 = 1 << CHUNK_SHIFT_MIN;

/// A finite resource of the cluster that a volume uses, and that a quota must bound.
#[derive(Clone, Copy)]
enum Resource {
    /// Space on the drives.
    Size,
    /// Rows of the metadata.
    Volumes,
    /// The drives' records of replicas, of which even an empty chunk takes one.
    Chunks,
}

/// A volume as a command would leave it.
pub(super) struct Demand<'a> {
    /// The volume, unless it is new.
    pub volume: Option<VolumeId>,
    pub name: &'a str,
    pub size: u64,
    /// The number of chunks that the command adds.
    pub added_chunks: u32,
    pub copies: u8,
    pub pool: &'a str,
    pub layers: Layers<'a>,
}

/// One of several volumes that a single command creates.
pub(crate) struct NewVolume<'a> {
    pub create: &'a VolumeCreate,
    pub pool: String,
}

/// Checks that a volume may get this name, which requires its project to exist.
pub fn check_new_name(state: &MetaState, name: &str) -> Result<(), AdminRefusal> {
    check_volume_name(name)?;
    match project_of(name).filter(|name| project(state, name).is_none()) {
        Some(project) => Err(CatalogRefusal::NotFound { owner: Owner::Project, name: project.into() }.into()),
        None => Ok(()),
    }
}

/// Checks that a live volume may get `name`. Within its project, it may even if the quota is exceeded.
pub(crate) fn check_rename(state: &MetaState, volume: VolumeId, name: &str) -> Result<(), AdminRefusal> {
    if !changes_project(state, volume, name) {
        return Ok(());
    }
    check_arrival(state, volume, name)
}

/// Checks that the project of `name` accepts a volume that comes from another project or from the trash.
pub(crate) fn check_arrival(state: &MetaState, volume: VolumeId, name: &str) -> Result<(), AdminRefusal> {
    // The volume's own project may be missing after a recovery from the drives.
    if changes_project(state, volume, name) {
        check_new_name(state, name)?;
    }
    check_encrypted(state, name, is_fully_encrypted(state, volume))?;
    check_change(state, volume, Some(name), state.size_of(volume))
}

fn changes_project(state: &MetaState, volume: VolumeId, name: &str) -> bool {
    project_of(name) != state.any_volume(volume).and_then(|row| project_of(&row.name))
}

/// Checks the quotas if `size` would make the volume larger.
pub(crate) fn check_growth(state: &MetaState, volume: VolumeId, size: u64) -> Result<(), AdminRefusal> {
    if size > state.size_of(volume) { check_change(state, volume, None, size) } else { Ok(()) }
}

/// Checks the quotas for an existing volume that gets `size`, and optionally another name.
fn check_change(
    state: &MetaState,
    volume: VolumeId,
    name: Option<&str>,
    size: u64,
) -> Result<(), AdminRefusal> {
    let Some(row) = state.any_volume(volume) else { return Ok(()) };
    let name = name.unwrap_or(&row.name);
    let copies = state.branches()[&row.branch].class.copies();
    let layers = layers(state, name, own_properties(state, volume));
    let geometry = state.branches()[&row.branch].geometry;
    let added_chunks = Geometry { size, ..geometry }.chunks().saturating_sub(geometry.chunks());
    let pool = &state.placement(volume).pool;
    check_demand(state, &Demand { volume: Some(volume), name, size, added_chunks, copies, pool, layers })
}

/// Checks the limits of its project on the size of a new volume whose other settings are not known yet.
pub fn check_new_size(state: &MetaState, name: &str, size: u64) -> Result<(), AdminRefusal> {
    // Without copies and a pool, the volume adds nothing to the overcommitment.
    check_demand(
        state,
        &Demand {
            volume: None,
            name,
            size,
            added_chunks: 0,
            copies: 0,
            pool: "",
            layers: layers(state, name, None),
        },
    )
}

/// Checks the quotas for a new volume as if the `earlier` ones of its command existed already.
pub(crate) fn check_joint_demand(
    state: &MetaState,
    new: &NewVolume,
    earlier: &[NewVolume],
) -> Result<(), AdminRefusal> {
    let VolumeCreate { name, geometry, class, config, .. } = new.create;
    let layers = layers(state, name, Some(&config.local));
    let demand = Demand {
        volume: None,
        name,
        size: geometry.size,
        added_chunks: geometry.chunks(),
        copies: class.copies(),
        pool: &new.pool,
        layers,
    };
    check_demand_after(state, &demand, earlier)
}

pub(super) fn check_demand(state: &MetaState, demand: &Demand) -> Result<(), AdminRefusal> {
    check_demand_after(state, demand, &[])
}

fn check_demand_after(state: &MetaState, demand: &Demand, earlier: &[NewVolume]) -> Result<(), AdminRefusal> {
    let Demand { name, size, pool, ref layers, .. } = *demand;
    let project = project_of(name).unwrap_or_default().to_owned();
    let is_other = |volume: &VolumeId| Some(*volume) != demand.volume;
    if let Some((limit, source)) = layers.number(Property::MaxVolumeSize).filter(|(limit, _)| size > *limit) {
        return Err(CatalogRefusal::TooLarge { name: name.into(), size, limit, source }.into());
    }
    if let Some((quota, _)) = layers.number(Property::Quota) {
        for resource in [Resource::Size, Resource::Volumes, Resource::Chunks] {
            match resource {
                Resource::Size => check_size(state, &project, quota, demand, earlier)?,
                Resource::Volumes if demand.volume.is_some() => {}
                Resource::Volumes => check_count(state, &project, quota, earlier.len())?,
                // The effect of the commands at level 14 is frozen.
                Resource::Chunks if demand.added_chunks == 0 || state.level() < FeatureLevel::V0_4 => {}
                Resource::Chunks => {
                    let added =
                        earlier.iter().map(|new| new.create.geometry.chunks()).chain([demand.added_chunks]);
                    check_chunks(state, &project, max_chunks(quota), added.map(u64::from).sum())?;
                }
            }
        }
    }
    if demand.volume.is_none() {
        check_old_data(state, project_of(name))?;
    }
    if let Some((limit, _)) = layers.number(Property::Overcommit) {
        let is_scratch = |id| state.hold(id).is_some_and(|hold| hold.kind() == HoldKind::Drill);
        let others = state
            .volumes()
            .iter()
            .filter(|(id, _)| is_other(id) && !is_scratch(**id) && state.placement(**id).pool == pool);
        let others = others
            .map(|(_, row)| &state.branches()[&row.branch])
            .map(|row| (row.geometry.size, row.class.copies()));
        let in_pool = earlier.iter().filter(|new| new.pool == pool);
        let others = others.chain(in_pool.map(|new| (new.create.geometry.size, new.create.class.copies())));
        let raw =
            others.chain([(size, demand.copies)]).map(|(size, copies)| u128::from(size) * u128::from(copies));
        let drives = state
            .drives()
            .iter()
            .filter(|(id, drive)| state.is_in_service(drive) && state.pool_of(**id) == pool);
        let capacity: u128 = drives.map(|(_, drive)| u128::from(drive.capacity)).sum();
        let percent = u64::try_from((raw.sum::<u128>() * 100).div_ceil(capacity.max(1))).unwrap_or(u64::MAX);
        if percent > limit {
            return Err(CatalogRefusal::Overcommitted { project, pool: pool.into(), percent, limit }.into());
        }
    }
    Ok(())
}

fn check_size(
    state: &MetaState,
    project: &str,
    quota: u64,
    demand: &Demand,
    earlier: &[NewVolume],
) -> Result<(), AdminRefusal> {
    let Demand { name, size, .. } = *demand;
    let others = volumes_of_project(state, project).filter(|volume| Some(*volume) != demand.volume);
    let in_project = earlier.iter().filter(|new| project_of(&new.create.name) == Some(project));
    let sizes =
        others.map(|volume| state.size_of(volume)).chain(in_project.map(|new| new.create.geometry.size));
    let others = sizes.fold(0, u64::saturating_add);
    if others.saturating_add(size) <= quota {
        return Ok(());
    }
    Err(CatalogRefusal::QuotaExceeded { name: name.into(), size, project: project.into(), others, quota }
        .into())
}

fn max_chunks(quota: u64) -> u64 {
    quota / QUOTA_PER_CHUNK + VOLUMES_GRANTED + (quota >> 30)
}

/// Bounds the chunks of a project, including those of its deleted and rolled-back volumes, which need hold no data.
fn check_chunks(state: &MetaState, project: &str, max: u64, added: u64) -> Result<(), AdminRefusal> {
    let trashed = state.trash().iter().filter(|(_, row)| project_of(&row.volume.name) == Some(project));
    let volumes = volumes_of_project(state, project).chain(trashed.map(|(volume, _)| *volume));
    let layouts =
        volumes.flat_map(|volume| state.branches_of(volume)).filter_map(|branch| state.chunks(branch));
    let present: u64 = layouts.map(|chunks| u64::from(chunks.count())).sum();
    if present + added <= max {
        return Ok(());
    }
    Err(Failure::new(ErrorCode::PROJECT_QUOTA, format!("Project {project} has too many chunks"))
        .cause(format!("its quota allows {max}, and it has {present}, including those of the trash and from before rollbacks"))
        .fix("purge the trash, delete old snapshots, choose a larger chunk size, or raise the quota")
        .into())
}

/// Refuses to roll a volume back, which adds all its chunks again, if its project has far too many. The limit is higher
/// than for a new volume, so that a project at its quota can still restore.
pub(crate) fn check_rollback_chunks(state: &MetaState, volume: VolumeId) -> Result<(), AdminRefusal> {
    let row = &state.volumes()[&volume];
    let quota = layers(state, &row.name, None).number(Property::Quota);
    let Some((project, (quota, _))) = project_of(&row.name).zip(quota) else { return Ok(()) };
    check_chunks(
        state,
        project,
        2 * max_chunks(quota),
        state.branches()[&row.branch].geometry.chunks().into(),
    )
}

/// Bounds the metadata of a project, which the sizes of tiny or deleted volumes would not.
fn check_count(state: &MetaState, project: &str, quota: u64, earlier: usize) -> Result<(), AdminRefusal> {
    let trashed = state.trash().values().filter(|row| project_of(&row.volume.name) == Some(project));
    let count = (volumes_of_project(state, project).count() + trashed.count() + earlier) as u64;
    let max = VOLUMES_GRANTED + (quota >> 30);
    if count < max {
        return Ok(());
    }
    Err(Failure::new(ErrorCode::PROJECT_QUOTA, format!("Project {project} has too many volumes"))
        .cause(format!("its quota allows {max}, including those in the trash"))
        .fix("purge the trash, erase volumes, or raise the quota")
        .into())
}

/// Refuses to give a share the name `name` if that moves it into a project which has as many as its quota allows.
///
/// Only the leader checks this, because a metad of 0.3.0 would apply the command without the check.
pub(crate) fn check_share_arrival(
    state: &MetaState,
    volume: VolumeId,
    name: &str,
) -> Result<(), AdminRefusal> {
    if state.is_share(volume) && changes_project(state, volume, name) {
        check_share_count(state, name)?;
    }
    Ok(())
}

/// Refuses to make the volume `name` a share if its project has as many as its quota allows.
///
/// Each share costs a host a server process and a device, however small it is. All projects' servers have one memory limit.
pub(crate) fn check_share_count(state: &MetaState, name: &str) -> Result<(), AdminRefusal> {
    const SHARES_GRANTED: u64 = 8;
    const QUOTA_PER_SHARE: u64 = 4 << 30;

    let quota = layers(state, name, None).number(Property::Quota);
    let Some((project, (quota, _))) = project_of(name).zip(quota) else { return Ok(()) };
    let trashed = state.trash().iter().filter(|(_, row)| project_of(&row.volume.name) == Some(project));
    let volumes = volumes_of_project(state, project).chain(trashed.map(|(volume, _)| *volume));
    let max = SHARES_GRANTED + quota / QUOTA_PER_SHARE;
    if (volumes.filter(|volume| state.is_share(*volume)).count() as u64) < max {
        return Ok(());
    }
    Err(Failure::new(ErrorCode::PROJECT_QUOTA, format!("Project {project} has too many shares"))
        .cause(format!("its quota allows {max}, including those in the trash"))
        .fix("delete shares and purge the trash, or raise the quota by 4 GiB for each further share")
        .into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::fleet::Fleet;
    use crate::testing::requests::{create_request, delete_request};

    #[test]
    fn empty_volumes_in_the_trash_cannot_use_up_the_records_of_the_drives() {
        let mut fleet = Fleet::new(3);
        fleet.raise_level();
        fleet.define(Owner::Project, "ci", "quota=16GiB").unwrap();
        let create = |fleet: &mut Fleet, name: &str| fleet.code(create_request(name, 16 << 30, Some(24), 3));
        create(&mut fleet, "ci/empty").unwrap();
        fleet.run(proto::Span::secs(10));
        fleet.code(delete_request("ci/empty", false, false)).unwrap();
        assert_eq!(create(&mut fleet, "ci/empty").unwrap_err(), ErrorCode::PROJECT_QUOTA);
        create(&mut fleet, "other").unwrap();
    }

    #[test]
    fn a_quota_bounds_the_number_of_live_and_deleted_volumes() {
        let mut fleet = Fleet::new(3);
        fleet.define(Owner::Project, "lab", "quota=2GiB").unwrap();
        for name in ["other", "lab/live", "lab/deleted"] {
            fleet.ready(name, 1);
        }
        fleet.code(delete_request("lab/deleted", false, false)).unwrap();
        let create = VolumeCreate { name: "lab/new".into(), ..Default::default() };
        let new = || NewVolume { create: &create, pool: String::new() };
        let earlier = Vec::from_iter(std::iter::repeat_with(new).take(1000));
        check_joint_demand(&fleet.state, &earlier[0], &earlier[1..]).unwrap();
        let refusal = check_joint_demand(&fleet.state, &earlier[0], &earlier).unwrap_err();
        assert!(refusal.failure().message.contains("too many volumes"));
    }
}
