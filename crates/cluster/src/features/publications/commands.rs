//! The handlers of [`Action`], and the calls through which other commands keep the rows consistent.

use super::{Action, Claim, ProvisioningEvent, ProvisioningRefusal, Publication, Usage};
use crate::core::commands::answer::AdminResponse;
use crate::core::commands::dispatch::Decision;
use crate::core::sessions::in_use::Part;
use crate::core::tables::Key;
use crate::features::{projects, snapshots, volumes};
use crate::state::MetaState;
use proto::control::{MetaRefusal, MetaResponse};
use proto::limits::NAME_MAX;
use proto::{BranchId, NodeId, VolumeId};
use schema::event::EventKind;
use schema::properties::{Property, Value};
use schema::publication::HOST_MAX;
use schema::refusal::{AdminRefusal, ObjectKind};

fn split_ticket(export: &str) -> Option<(&str, u64)> {
    let (name, ticket) = export.split_once(':')?;
    Some((name, u64::from_str_radix(ticket, 16).ok()?))
}

/// Returns the hosts that may use the volume, if any. A claim that a rollback has ended is omitted.
pub fn publication(state: &MetaState, volume: VolumeId) -> Option<Publication> {
    let Usage::Published(publication) = state.usages.get(&volume)? else { return None };
    let mut publication = publication.clone();
    publication.end_claims_if(|branch| branch != state.volumes[&volume].branch);
    Some(publication)
}

/// Returns the name under which the volume was deleted, if it is retired.
pub fn retired_name(state: &MetaState, volume: VolumeId) -> Option<&str> {
    if let Usage::Retired(name) = state.usages.get(&volume)? { Some(name) } else { None }
}

/// Returns the branch that `NAME:TICKET` denotes, if that ticket is current.
pub(crate) fn resolve_ticket(state: &MetaState, export: &str) -> Option<BranchId> {
    let (name, ticket) = split_ticket(export)?;
    let (volume, row) = state.volume_named(name)?;
    let is_current = match state.hold(volume) {
        Some(hold) => hold.ticket == ticket,
        None => publication(state, volume)?.claims().any(|claim| claim.ticket == ticket),
    };
    is_current.then_some(row.branch)
}

/// Returns the response for a migration's target that has only read, or `None` if `export` is the writer's. A
/// target that `writes` becomes the writer, which ends the previous writer's claim for good.
pub(crate) fn admit_target(
    state: &mut MetaState,
    at: u64,
    branch: BranchId,
    export: &str,
    node: NodeId,
    writes: bool,
) -> Option<MetaResponse> {
    let volume = state.branches[&branch].volume;
    let (name, ticket) = split_ticket(export)?;
    let mut publication = publication(state, volume)?;
    let to = publication.target().filter(|target| target.claim.ticket == ticket)?.host.clone();
    if writes {
        let from = publication.writer().cloned().unwrap_or_default();
        log_provisioning(state, at, ProvisioningEvent::Migrated { name: name.into(), from, to });
        publication.promote_target();
    }
    publication.locate_target(node);
    set_usage(state, volume, Some(Usage::Published(publication)));
    // A writer without a session may be reconnecting, and a node cannot forward reads to itself.
    let session = state.remote_session(branch).filter(|session| session.node != node);
    (!writes)
        .then(|| session.map_or(MetaResponse::Refused(MetaRefusal::NotReady), MetaResponse::RemoteSession))
}

/// Returns a host to which the volume is published, which keeps other guests out. That includes readers: they map
/// a snapshot, and would miss the writes of such a guest.
pub(crate) fn excluding_host(state: &MetaState, volume: VolumeId) -> Option<String> {
    publication(state, volume)?.hosts.pop_first()
}

/// Refuses a volume that is published.
pub(crate) fn check_unpublished(state: &MetaState, volume: VolumeId) -> Result<(), AdminRefusal> {
    let Some(Publication { mut hosts, read_only, .. }) = publication(state, volume) else { return Ok(()) };
    let name = state.live_name(volume)?;
    let host = hosts.pop_first().unwrap_or_default();
    Err(ProvisioningRefusal::Published { name, host, read_only }.into())
}

/// Prevents the writer's device from reconnecting, because the branch has changed behind it.
pub(crate) fn end_claim(state: &mut MetaState, branch: BranchId) {
    let volume = state.branches[&branch].volume;
    if let Some(Usage::Published(publication)) = state.usages.get_mut(&volume)
        && publication.end_claims_if(|seen| seen == branch)
    {
        state.mark_dirty(Key::Usage(volume));
    }
}

pub(crate) fn set_usage(state: &mut MetaState, volume: VolumeId, usage: Option<Usage>) {
    let is_change = match usage {
        Some(usage) => state.usages.insert(volume, usage.clone()) != Some(usage),
        None => state.usages.remove(&volume).is_some(),
    };
    if is_change {
        state.mark_dirty(Key::Usage(volume));
    }
}

pub(crate) fn dispatch_provisioning(
    state: &mut MetaState,
    at: u64,
    volume: VolumeId,
    action: &Action,
) -> Decision {
    let name = state.live_name(volume)?;
    match action {
        Action::Publish { host, read_only } => {
            apply_publish(state, at, volume, name, host, *read_only, false)?
        }
        Action::PublishMigratable { host } => apply_publish(state, at, volume, name, host, false, true)?,
        Action::Unclaim { mapping } => {
            if let Some(mut publication) = publication(state, volume) {
                publication.unclaim(*mapping);
                set_usage(state, volume, Some(Usage::Published(publication)));
            }
        }
        Action::ClaimAt { revision, .. } | Action::UnpublishAt { revision, .. }
            if publication(state, volume).is_some_and(|current| current.revision != *revision) =>
        {
            return Err(ProvisioningRefusal::Outdated { name }.into());
        }
        Action::Unpublish { host } | Action::UnpublishAt { host, .. } => {
            apply_unpublish(state, at, volume, &name, host.as_ref())?
        }
        Action::Claim { host, mapping, ticket, .. } | Action::ClaimAt { host, mapping, ticket, .. } => {
            let claim = Claim { mapping: *mapping, ticket: *ticket, branch: state.volumes[&volume].branch };
            apply_claim(
                state,
                volume,
                name,
                host,
                claim,
                matches!(action, Action::Claim { resume: true, .. }),
            )?;
        }
        Action::Retire => apply_retire(state, at, volume, name)?,
        Action::ReleaseSnapshot { name: snapshot } => {
            let missing =
                || AdminRefusal::NotFound { noun: ObjectKind::Snapshot, name: format!("{name}@{snapshot}") };
            let (key, _) = state.snapshot_named(volume, snapshot).ok_or_else(missing)?;
            snapshots::apply_snapshot_delete(state, at, key, snapshot, true)?;
        }
    }
    Ok(AdminResponse::Done)
}

fn apply_publish(
    state: &mut MetaState,
    at: u64,
    volume: VolumeId,
    name: String,
    host: &str,
    read_only: bool,
    migratable: bool,
) -> Result<(), AdminRefusal> {
    if !(1..=HOST_MAX).contains(&host.len()) || !host.bytes().all(|byte| (b' '..=b'~').contains(&byte)) {
        return Err(ProvisioningRefusal::BadHost.into());
    }
    if retired_name(state, volume).is_some() {
        return Err(AdminRefusal::NotFound { noun: ObjectKind::Volume, name });
    }
    state.check_not_held(volume)?;
    let mut publication = match publication(state, volume) {
        Some(current) if current.read_only == read_only && current.hosts.contains(host) => return Ok(()),
        Some(current) if current.read_only && read_only => current,
        Some(current) if migratable && current.migration.is_some() => match current.hosts.len() {
            1 => current,
            _ => {
                return Err(
                    ProvisioningRefusal::TwoHosts { name, hosts: Vec::from_iter(current.hosts) }.into()
                );
            }
        },
        Some(_) => return check_unpublished(state, volume),
        None => Publication::new(read_only, migratable, state.applied()),
    };
    // The writer's ticket would take the volume from a guest that the orchestrator knows nothing about.
    // A further reader joins a publication that already keeps such guests out.
    if publication.hosts.is_empty() {
        state.check_unused(volume, Part::Contents)?;
    }
    publication.hosts.insert(host.into());
    publication.revise(state.applied());
    projects::end_unintended_expiry(state, volume);
    set_usage(state, volume, Some(Usage::Published(publication)));
    log_provisioning(state, at, ProvisioningEvent::Published { name, host: host.into(), read_only });
    Ok(())
}

fn apply_unpublish(
    state: &mut MetaState,
    at: u64,
    volume: VolumeId,
    name: &str,
    host: Option<&String>,
) -> Result<(), AdminRefusal> {
    let Some(mut publication) = publication(state, volume) else { return Ok(()) };
    let is_writer = publication.writer().is_none_or(|writer| host.is_none_or(|host| host == writer));
    let removed =
        Vec::from_iter(publication.hosts.extract_if(.., |known| host.is_none_or(|host| host == known)));
    if is_writer && !publication.read_only && !removed.is_empty() {
        let branch = state.volumes[&volume].branch;
        state.check_not_frozen(branch)?;
        let row = &state.branches[&branch];
        if row.guest().is_some() {
            state.apply_release(at, branch, row.epoch);
        }
        state.invalidate_earlier_guests(branch);
        state.supersede_current_epoch(branch);
    }
    // This copy still has the claim of a migration's target, which has seen every write and continues.
    removed.iter().for_each(|host| publication.end_claim_of(host));
    set_usage(state, volume, (!publication.hosts.is_empty()).then_some(Usage::Published(publication)));
    for host in removed {
        state.restart_age(volume);
        log_provisioning(state, at, ProvisioningEvent::Unpublished { name: name.into(), host });
    }
    Ok(())
}

fn apply_claim(
    state: &mut MetaState,
    volume: VolumeId,
    name: String,
    host: &str,
    claim: Claim,
    resume: bool,
) -> Result<(), AdminRefusal> {
    let is_writer = |publication: &Publication| !publication.read_only && publication.hosts.contains(host);
    let Some(mut publication) = publication(state, volume).filter(is_writer) else {
        let host = host.chars().take(HOST_MAX).collect();
        return Err(ProvisioningRefusal::NotPublished { name, host }.into());
    };
    if !resume {
        publication.revise(state.applied());
    } else if publication.claims().all(|current| current.mapping != claim.mapping) {
        return Err(ProvisioningRefusal::Fenced { name }.into());
    }
    publication.set_claim(host, claim);
    set_usage(state, volume, Some(Usage::Published(publication)));
    Ok(())
}

fn apply_retire(state: &mut MetaState, at: u64, volume: VolumeId, name: String) -> Result<(), AdminRefusal> {
    check_unpublished(state, volume)?;
    if !has_manual_snapshots(state, volume) {
        return trash_retired(state, at, volume);
    }
    if retired_name(state, volume).is_some() {
        return Ok(());
    }
    let suffix = format!(".deleted-{volume}");
    let (project, own) = name.split_at(name.find('/').map_or(0, |slash| slash + 1));
    // A project's name must stay whole. If it leaves no room, the rename refuses the result as too long.
    let kept = NAME_MAX.saturating_sub(project.len() + suffix.len()).max(1);
    let to = format!("{project}{}{suffix}", &own[..own.len().min(kept)]);
    volumes::apply_volume_rename(state, at, volume, &name, &to)?;
    snapshots::forget_policies(state, volume);
    set_usage(state, volume, Some(Usage::Retired(name.clone())));
    log_provisioning(state, at, ProvisioningEvent::Retired { name, to });
    Ok(())
}

/// Even with `claim_trash=off`, the volume passes through the trash, which keeps it for as long as it has clones.
fn trash_retired(state: &mut MetaState, at: u64, volume: VolumeId) -> Result<(), AdminRefusal> {
    let branch = volumes::check_delete(state, at, volume, None, true, true)?;
    let choice =
        projects::catalog_entry(state, volume).and_then(|entry| entry.local.get(&Property::ClaimTrash));
    let retention_ms = if choice == Some(&Value::switch(false)) { 0 } else { state.settings.trash_ms };
    volumes::move_to_trash(state, at, volume, branch, None, retention_ms);
    Ok(())
}

fn has_manual_snapshots(state: &MetaState, volume: VolumeId) -> bool {
    let has_cold = state.backups().cold_snapshots(volume).is_none_or(|cold| !cold.is_empty());
    has_cold
        || state.snapshots_of(volume).any(|(_, snapshot)| {
            snapshot.policy.is_none() && !snapshot.labels.contains_key(schema::marks::POLICY)
        })
}

/// Moves a retired volume to the trash if it has lost its last snapshot.
pub(crate) fn finish_retirement(state: &mut MetaState, at: u64, volume: VolumeId) {
    if retired_name(state, volume).is_some() && !has_manual_snapshots(state, volume) {
        // A reader only postpones this. If an administrator has attached the volume, or has protected a snapshot of
        // its former policy, the volume stays until that administrator deletes it.
        let _ = trash_retired(state, at, volume);
    }
}

fn log_provisioning(state: &mut MetaState, at: u64, event: ProvisioningEvent) {
    state.log_event(at, EventKind::Provisioning(event));
}
