//! The volumes that users may open with NBD over TCP. The nodes enforce the grants.

use super::{Leader, conclude};
use crate::core::commands::answer::{AdminResponse, Response};
use crate::core::commands::command::Command;
use crate::core::commands::op::{Apply, Decision, HoldRule};
use crate::features::projects;
use crate::registry::Registry;
use crate::state::MetaState;
use crate::stored::{Grant, User, VolumeGrant, VolumeRevoke};
use errors::{ErrorCode, Failure};
use proto::VolumeId;
use proto::access::{self, AccessList, UserAccess};
use proto::compat::FeatureLevel;
use proto::names::project_of;
use proto::text::text_if;
use schema::access::{AccessEvent, AccessRefusal};
use schema::event::EventKind;
use schema::refusal::{AdminRefusal, ObjectKind};
use schema::roles::privileges::Privilege;
use schema::roles::{Callers, Role};
use schema::v1;
use std::collections::BTreeMap;

/// Opening a volume or snapshot with NBD over TCP although the user has no grant for it.
/// A role in the whole cluster is not enough, so that the certificate of a person or of a tool does not give access to
/// all data.
const OPEN_WITHOUT_GRANT: Privilege =
    Privilege { callers: Callers::PROJECT_OPERATORS, action: "open volumes without a grant" };

pub(super) fn register(registry: &mut Registry<Leader>) {
    registry.command::<VolumeGrant>();
    registry.command::<VolumeRevoke>();
}

impl Apply for VolumeGrant {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let VolumeGrant { volume, user, read_only } = self.clone();
        let id = check_names(state, &volume, &user)?;
        let before = state.features.access.grants.insert((id, user.clone()), Grant { read_only });
        // The volume becomes a Kubernetes claim, which may wait long for its first pod.
        if is_provisioner(state, &user) {
            projects::end_unintended_expiry(state, id);
        }
        if before == Some(Grant { read_only }) {
            return Ok(AdminResponse::Done);
        }
        conclude(state, at, AccessEvent::Granted { volume, user, read_only })
    }

    fn request_text(&self, _: &MetaState) -> Option<String> {
        None
    }

    fn audit_text(&self) -> (String, String) {
        (format!("{} user/{}", self.volume, self.user), text_if(self.read_only, "read-only"))
    }
}

impl Apply for VolumeRevoke {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let VolumeRevoke { volume, user } = self.clone();
        let id = check_names(state, &volume, &user)?;
        if state.features.access.grants.remove(&(id, user.clone())).is_none() {
            return Ok(AdminResponse::Done);
        }
        conclude(state, at, AccessEvent::Revoked { volume, user })
    }

    fn request_text(&self, _: &MetaState) -> Option<String> {
        None
    }

    fn audit_text(&self) -> (String, String) {
        (format!("{} user/{}", self.volume, self.user), String::new())
    }
}

/// Checks that the volume and the user exist, and returns the volume's ID.
fn check_names(state: &MetaState, volume: &str, user: &str) -> Result<VolumeId, AdminRefusal> {
    let Some((id, _)) = state.volume_named(volume) else {
        return Err(AdminRefusal::NotFound { noun: ObjectKind::Volume, name: volume.into() });
    };
    if !state.access().users.contains_key(user) {
        return Err(AccessRefusal::NoUser { name: user.into() }.into());
    }
    Ok(id)
}

/// Returns whether the user exists and has that role.
pub(crate) fn is_provisioner(state: &MetaState, name: &str) -> bool {
    state.access().users.get(name).is_some_and(|user| user.role.role == Role::Provisioner)
}

/// Grants a new volume to the provisioner that has created it.
pub(crate) fn grant_to_creator(state: &mut MetaState, command: &Command, response: &Response) {
    if let Some(name) = command.caller.as_ref().and_then(|caller| caller.user.as_deref())
        && is_provisioner(state, name)
        && let Response::Admin(Ok(output)) = response
        && let Ok(created) = output.get::<v1::VolumeCreated>()
    {
        state.features.access.grants.insert((VolumeId(created.id), name.into()), Grant { read_only: false });
    }
}

/// Removes the grants for an erased volume.
pub(super) fn forget_grants(state: &mut MetaState, volume: VolumeId) {
    for (user, _) in grants_for(state, volume) {
        state.features.access.grants.remove(&(volume, user));
    }
}

/// Revokes the grants of a volume that has become a standby. It gets the data of another cluster, which has only the
/// volume's name and its own word to show that the data is the same.
pub(super) fn revoke_from_standby(state: &mut MetaState, at: u64, id: VolumeId) {
    if state.level() < FeatureLevel::V0_4 {
        return;
    }
    let volume = state.any_volume(id).map(|row| row.name.clone()).unwrap_or_default();
    for (user, _) in grants_for(state, id) {
        state.log_event(at, EventKind::Access(AccessEvent::Revoked { volume: volume.clone(), user }));
    }
    forget_grants(state, id);
}

/// Refuses a volume that would keep its grants as a standby, as it does at level 14.
pub(crate) fn check_may_become_standby(state: &MetaState, volume: VolumeId) -> Result<(), AdminRefusal> {
    if state.level() >= FeatureLevel::V0_4 {
        return Ok(());
    }
    let Some((user, _)) = grants_for(state, volume).pop() else { return Ok(()) };
    let name = state.live_name(volume)?;
    let message = format!("Volume {name} cannot become a standby before the upgrade is finished");
    let failure = Failure::new(ErrorCode::FEATURE_LEVEL_TOO_LOW, message)
        .cause(format!("user {user} could read the other cluster's data"));
    Err(failure.fix(format!("finish the upgrade, or run `blockctl volume revoke {name} {user}`")).into())
}

/// Passes the grants of a volume to the volume that has replaced it.
pub(crate) fn move_grants(state: &mut MetaState, from: VolumeId, to: VolumeId) {
    for (user, read_only) in grants_for(state, from) {
        state.features.access.grants.insert((to, user), Grant { read_only });
    }
    forget_grants(state, from);
}

/// Returns the users that have a grant for the volume, each with whether it is read-only.
pub fn grants_for(state: &MetaState, volume: VolumeId) -> Vec<(String, bool)> {
    let onwards = state.access().grants.range((volume, String::new())..);
    let own = onwards.take_while(|((id, _), _)| *id == volume);
    own.map(|((_, user), grant)| (user.clone(), grant.read_only)).collect()
}

/// The volumes that one user may open, each with whether it may only read.
type Openable = BTreeMap<VolumeId, bool>;

/// Adapts a user's stored grants to its role.
fn effective_grants(state: &MetaState, user: &User, mut grants: Openable) -> Openable {
    let rights = &user.role;
    if let Some(project) = rights.project.as_deref().filter(|_| rights.role == Role::Provisioner) {
        // It received most of its grants by creating the volumes, so an administrator would not think of revoking them.
        let project_of = |volume: &VolumeId| project_of(&state.volumes().get(volume)?.name);
        grants.retain(|volume, _| project_of(volume) == Some(project));
    }
    if let Some(project) = rights.project.as_ref().filter(|_| rights.allow(OPEN_WITHOUT_GRANT)) {
        grants.extend(projects::volumes_of_project(state, project).map(|volume| (volume, false)));
    }
    grants
}

/// Returns the key ID of the user's certificate, if the user may write to the volume from another machine.
pub(crate) fn writer_key(state: &MetaState, name: &str, volume: VolumeId) -> Option<u128> {
    let tables = state.access();
    let user = tables.users.get(name)?;
    let stored = tables.grants.get(&(volume, name.to_owned())).map(|grant| (volume, grant.read_only));
    let grants = effective_grants(state, user, Openable::from_iter(stored));
    (grants.get(&volume) == Some(&false)).then_some(user.key.0)
}

/// Returns the nodes and users whose connections a node accepts.
pub fn access_list(state: &MetaState) -> AccessList {
    let tables = state.access();
    let mut by_user = BTreeMap::<&str, Openable>::new();
    for ((volume, user), grant) in &tables.grants {
        by_user.entry(user.as_str()).or_default().insert(*volume, grant.read_only);
    }
    let grant = |(volume, read_only): (VolumeId, bool)| {
        // A storage host mounts the volume of a share, so no user may write to it, even with its ticket.
        let read_only = read_only || state.is_share(volume);
        Some(access::Grant { volume, name: state.volumes().get(&volume)?.name.clone(), read_only })
    };
    let user = |(name, user): (&String, &User)| {
        let stored = by_user.remove(name.as_str()).unwrap_or_default();
        let grants = effective_grants(state, user, stored).into_iter().filter_map(grant).collect();
        UserAccess { name: name.clone(), key: user.key.0, grants }
    };
    AccessList {
        nodes: state.nodes().iter().map(|(id, node)| (*id, node.identity.0)).collect(),
        removed: tables.trust.removed_nodes.0.clone(),
        users: tables.users.iter().map(user).collect(),
    }
}
