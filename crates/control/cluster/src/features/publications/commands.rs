//! The commands in `state.proto`, and the functions through which other commands keep the rows consistent.

use super::rows::HOST_MAX;
use crate::core::commands::answer::AdminResponse;
use crate::core::commands::op::{Apply, Decision, HoldRule};
use crate::core::sessions::in_use::Part;
use crate::features::projects;
use crate::state::MetaState;
use crate::stored::{
    Claim, Publication, Retired, VolumeClaim, VolumePublish, VolumeUnclaim, VolumeUnpublish,
};
use errors::{ErrorCode, Failure};
use proto::control::{MetaRefusal, MetaResponse};
use proto::{BranchId, LogIndex, NodeId, VolumeId};
use schema::event::{EventKind, ProvisioningEvent};
use schema::refusal::{AdminRefusal, ObjectKind};

fn split_ticket(export: &str) -> Option<(&str, u64)> {
    let (name, ticket) = export.split_once(':')?;
    Some((name, u64::from_str_radix(ticket, 16).ok()?))
}

/// Returns the hosts that may use the volume, if any. A claim that a rollback has ended is omitted.
pub fn publication(state: &MetaState, volume: VolumeId) -> Option<Publication> {
    let mut publication = state.features.publications.published.get(&volume)?.clone();
    publication.end_claims_if(|branch| branch != state.volumes()[&volume].branch);
    Some(publication)
}

/// Returns the name under which the volume was deleted, if it is retired.
pub fn retired_name(state: &MetaState, volume: VolumeId) -> Option<&str> {
    Some(&state.features.publications.retired.get(&volume)?.name)
}

/// Records that the volume was deleted under `name`, and remains for its snapshots under the name `to`.
pub(crate) fn mark_retired(state: &mut MetaState, at: u64, volume: VolumeId, name: String, to: String) {
    state.features.publications.retired.insert(volume, Retired { name: name.clone() });
    log_provisioning(state, at, ProvisioningEvent::Retired { name, to });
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
    let volume = state.branches()[&branch].volume;
    let (name, ticket) = split_ticket(export)?;
    let mut publication = publication(state, volume)?;
    let to = publication.target().filter(|target| target.claim.ticket == ticket)?.host.clone();
    if writes {
        let from = publication.writer().cloned().unwrap_or_default();
        log_provisioning(state, at, ProvisioningEvent::Migrated { name: name.into(), from, to });
        publication.promote_target();
    }
    publication.locate_target(node);
    set_publication(state, volume, publication);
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
pub(super) fn check_unpublished(state: &MetaState, volume: VolumeId) -> Result<(), AdminRefusal> {
    let Some(current) = publication(state, volume) else { return Ok(()) };
    Err(already_published(state.live_name(volume)?, current))
}

/// Returns the refusal of a host's name that is empty, too long or not printable.
pub(super) fn bad_host() -> AdminRefusal {
    Failure::new(ErrorCode::INVALID_NAME, "Invalid host name")
        .cause("a host name has 1 to 256 printable ASCII characters")
        .fix("use the name of the Kubernetes node")
        .into()
}

/// Refuses the volume of a share.
pub(super) fn check_not_share(state: &MetaState, volume: VolumeId) -> Result<(), AdminRefusal> {
    if !state.is_share(volume) {
        return Ok(());
    }
    let name = state.live_name(volume)?;
    let failure = Failure::new(ErrorCode::VOLUME_IS_SHARE, format!("Volume {name} is a share"));
    let failure = failure.cause("only its server can use it as a disk");
    Err(failure.fix("mount the share, or use a clone of the volume").into())
}

fn already_published(name: String, mut current: Publication) -> AdminRefusal {
    let host = current.hosts.pop_first().unwrap_or_default();
    let message = format!(
        "Volume {name} is published to host {host} for {}",
        if current.read_only { "reading" } else { "writing" }
    );
    let fix = format!(
        "stop its pods on that host; if Kubernetes no longer knows it, run \
         blockctl volume detach --kubernetes {name}"
    );
    Failure::new(ErrorCode::PUBLISHED, message)
        .cause("a volume can be used by one host that writes, or by several that read")
        .fix(fix)
        .into()
}

/// Prevents the writer's device from reconnecting, because the branch has changed behind it.
pub(super) fn end_claim(state: &mut MetaState, branch: BranchId) {
    let volume = state.branches()[&branch].volume;
    if let Some(publication) = state.features.publications.published.get_mut(&volume) {
        publication.end_claims_if(|seen| seen == branch);
    }
}

/// Ends the volume's publication or retirement.
pub(crate) fn forget_usage(state: &mut MetaState, volume: VolumeId) {
    state.features.publications.published.remove(&volume);
    state.features.publications.retired.remove(&volume);
}

/// Stores a publication, or ends it if no host is left.
fn set_publication(state: &mut MetaState, volume: VolumeId, publication: Publication) {
    let published = &mut state.features.publications.published;
    if publication.hosts.is_empty() {
        published.remove(&volume);
    } else {
        published.insert(volume, publication);
    }
}

/// Refuses a delayed request, which could fence a host or a device that was added after the revision `seen`.
fn check_revision(state: &MetaState, volume: VolumeId, seen: Option<LogIndex>) -> Result<(), AdminRefusal> {
    if let Some(seen) = seen
        && publication(state, volume).is_some_and(|current| current.revision != seen)
    {
        let name = state.live_name(volume)?;
        let message = format!("The publication of volume {name} has changed since the request was made");
        let failure = Failure::new(ErrorCode::RECORD_CHANGED, message)
            .cause("a host or a device was added, which the request might fence")
            .fix("read the publication again, and repeat the request if it still applies");
        return Err(failure.into());
    }
    Ok(())
}

/// Refuses a name that an orchestrator's host cannot have.
pub(crate) fn check_host_name(host: &str) -> Result<(), AdminRefusal> {
    let is_printable = host.bytes().all(|byte| (b' '..=b'~').contains(&byte));
    if (1..=HOST_MAX).contains(&host.len()) && is_printable { Ok(()) } else { Err(bad_host()) }
}

/// Ends the session of the live volume's guest, and makes the replicas reject it. A refusal changes nothing.
fn fence_writer(state: &mut MetaState, at: u64, volume: VolumeId) -> Result<(), AdminRefusal> {
    let branch = state.volumes()[&volume].branch;
    state.check_not_frozen(branch)?;
    let row = &state.branches()[&branch];
    if row.guest().is_some() {
        state.apply_release(at, branch, row.epoch);
    }
    state.invalidate_earlier_guests(branch);
    state.supersede_current_epoch(branch);
    Ok(())
}

/// Fences the writer of a live volume, and publishes the volume only to `host`, or to no host. A refusal changes
/// nothing.
pub(crate) fn replace_writer(
    state: &mut MetaState,
    at: u64,
    volume: VolumeId,
    host: Option<&str>,
) -> Result<(), AdminRefusal> {
    fence_writer(state, at, volume)?;
    let mut publication = Publication::new(false, false, state.applied());
    publication.hosts.extend(host.map(String::from));
    set_publication(state, volume, publication);
    match host {
        Some(_) => projects::end_unintended_expiry(state, volume),
        None => state.restart_age(volume),
    }
    Ok(())
}

impl Apply for VolumePublish {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Never(self.volume)
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let VolumePublish { volume, ref host, read_only, .. } = *self;
        let migratable = self.migratable && !read_only;
        let name = state.live_name(volume)?;
        check_host_name(host)?;
        check_not_share(state, volume)?;
        if retired_name(state, volume).is_some() {
            return Err(AdminRefusal::NotFound { noun: ObjectKind::Volume, name });
        }
        state.check_not_held(volume)?;
        let mut publication = match publication(state, volume) {
            Some(current) if current.read_only == read_only && current.hosts.contains(host) => {
                return Ok(AdminResponse::Done);
            }
            Some(current) if current.read_only && read_only => current,
            Some(current) if migratable && current.migration.is_some() => match current.hosts.len() {
                1 => current,
                _ => {
                    let hosts = Vec::from_iter(current.hosts);
                    let message =
                        format!("Volume {name} is already published to the hosts {}", hosts.join(" and "));
                    let failure = Failure::new(ErrorCode::PUBLISHED, message)
                        .cause("ReadWriteMany admits only the source and the target of one live migration")
                        .fix("wait until that migration has ended, or give each pod its own volume");
                    return Err(failure.into());
                }
            },
            Some(current) => return Err(already_published(name, current)),
            None => Publication::new(read_only, migratable, state.applied()),
        };
        // The writer's ticket would take the volume from a guest that the orchestrator knows nothing about.
        // A further reader joins a publication that already keeps such guests out.
        if publication.hosts.is_empty() {
            state.check_unused(volume, Part::Contents)?;
        }
        publication.hosts.insert(host.clone());
        publication.revise(state.applied());
        projects::end_unintended_expiry(state, volume);
        set_publication(state, volume, publication);
        log_provisioning(state, at, ProvisioningEvent::Published { name, host: host.clone(), read_only });
        Ok(AdminResponse::Done)
    }

    fn request_text(&self, _: &MetaState) -> Option<String> {
        None
    }
}

impl Apply for VolumeUnpublish {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let volume = self.volume;
        let host = self.host.as_ref();
        let name = state.live_name(volume)?;
        check_not_share(state, volume)?;
        check_revision(state, volume, self.revision)?;
        let Some(mut publication) = publication(state, volume) else { return Ok(AdminResponse::Done) };
        let is_writer = publication.writer().is_none_or(|writer| host.is_none_or(|host| host == writer));
        let removed =
            Vec::from_iter(publication.hosts.extract_if(.., |known| host.is_none_or(|host| host == known)));
        if is_writer && !publication.read_only && !removed.is_empty() {
            fence_writer(state, at, volume)?;
        }
        // This copy still has the claim of a migration's target, which has seen every write and continues.
        removed.iter().for_each(|host| publication.end_claim_of(host));
        set_publication(state, volume, publication);
        for host in removed {
            state.restart_age(volume);
            log_provisioning(state, at, ProvisioningEvent::Unpublished { name: name.clone(), host });
        }
        Ok(AdminResponse::Done)
    }

    fn request_text(&self, _: &MetaState) -> Option<String> {
        None
    }
}

impl Apply for VolumeClaim {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, _: u64) -> Decision {
        let VolumeClaim { volume, ref host, mapping, ticket, resume, revision } = *self;
        let name = state.live_name(volume)?;
        if !resume {
            check_revision(state, volume, revision)?;
        }
        let is_writer =
            |publication: &Publication| !publication.read_only && publication.hosts.contains(host);
        let Some(mut publication) = publication(state, volume).filter(is_writer) else {
            let host: String = host.chars().take(HOST_MAX).collect();
            let message = format!("Volume {name} is not published to host {host} for writing");
            let failure = Failure::new(ErrorCode::NOT_PUBLISHED, message)
                .cause("it was never attached to that host, or has been detached from it")
                .fix("delete the pod, so that Kubernetes attaches the volume again");
            return Err(failure.into());
        };
        if !resume {
            publication.revise(state.applied());
        } else if publication.claims().all(|current| current.mapping != mapping) {
            let failure =
                Failure::new(ErrorCode::CLAIM_LOST, format!("The device for volume {name} is fenced"))
                    .cause("the volume may have changed since the device last used it")
                    .fix("delete the pod, so that the volume is mounted again");
            return Err(failure.into());
        }
        publication.set_claim(host, Claim { mapping, ticket, branch: state.volumes()[&volume].branch });
        set_publication(state, volume, publication);
        Ok(AdminResponse::Done)
    }

    fn request_text(&self, _: &MetaState) -> Option<String> {
        None
    }
}

impl Apply for VolumeUnclaim {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, _: u64) -> Decision {
        state.live_volume(self.volume)?;
        if let Some(mut publication) = publication(state, self.volume) {
            publication.unclaim(self.mapping);
            set_publication(state, self.volume, publication);
        }
        Ok(AdminResponse::Done)
    }

    fn request_text(&self, _: &MetaState) -> Option<String> {
        None
    }
}

fn log_provisioning(state: &mut MetaState, at: u64, event: ProvisioningEvent) {
    state.log_event(at, EventKind::Provisioning(event));
}
