//! The volumes that users may open with NBD over TCP. The nodes enforce the grants.

use super::{AccessEvent, User};
use crate::core::commands::answer::{AdminResponse, Response};
use crate::core::commands::command::Command;
use crate::core::tables::Key;
use crate::features::projects;
use crate::state::MetaState;
use proto::VolumeId;
use proto::access::{AccessList, Grant, UserAccess};
use proto::names::project_of;
use schema::refusal::{AdminRefusal, ObjectKind};
use schema::roles::Role;
use schema::roles::privileges::OPEN_WITHOUT_GRANT;
use std::collections::BTreeMap;

/// Sets whether the user's grant is read-only, or with `None` removes it. Returns an event if that is a change.
pub(super) fn apply_grant(
    state: &mut MetaState,
    volume: &str,
    user: &str,
    read_only: Option<bool>,
) -> Result<Option<AccessEvent>, AdminRefusal> {
    let volume = volume.to_owned();
    let user = user.to_owned();
    let Some((id, _)) = state.volume_named(&volume) else {
        return Err(AdminRefusal::NotFound { noun: ObjectKind::Volume, name: volume });
    };
    let is_change = state.access.set_grant(user.clone(), id, read_only)?;
    // The volume becomes a Kubernetes claim, which may wait long for its first pod.
    if read_only.is_some() && is_provisioner(state, &user) {
        projects::end_unintended_expiry(state, id);
    }
    Ok(is_change.then_some(match read_only {
        Some(read_only) => AccessEvent::Granted { volume, user, read_only },
        None => AccessEvent::Revoked { volume, user },
    }))
}

fn is_provisioner(state: &MetaState, name: &str) -> bool {
    state.access.users().get(name).is_some_and(|user| user.role.role == Role::Provisioner)
}

/// Grants a new volume to the provisioner that has created it.
pub(crate) fn grant_to_creator(state: &mut MetaState, command: &Command, response: &Response) {
    if let Response::Admin(Ok(AdminResponse::VolumeCreated { volume })) = response
        && let Some(name) = command.caller.as_deref().and_then(|caller| caller.strip_prefix("user/"))
        && is_provisioner(state, name)
    {
        state.access.set_grant(name.into(), *volume, Some(false)).expect("the user exists");
        state.mark_dirty(Key::Access);
    }
}

/// Removes the grants for an erased volume.
pub(crate) fn forget_grants(state: &mut MetaState, volume: VolumeId) {
    if state.access.forget_volume(volume) {
        state.mark_dirty(Key::Access);
    }
}

/// Returns the users that have a grant for the volume, each with whether it is read-only.
pub fn grants_for(state: &MetaState, volume: VolumeId) -> Vec<(String, bool)> {
    state
        .access
        .grants()
        .iter()
        .filter_map(|(user, grants)| Some((user.clone(), *grants.get(&volume)?)))
        .collect()
}

/// Returns the volumes that a user may open, each with whether it may only read.
fn effective_grants(state: &MetaState, name: &str, user: &User) -> BTreeMap<VolumeId, bool> {
    let mut grants = state.access.grants().get(name).cloned().unwrap_or_default();
    let rights = &user.role;
    if let Some(project) = rights.project.as_deref().filter(|_| rights.role == Role::Provisioner) {
        // It received most of its grants by creating the volumes, so an administrator would not think of revoking them.
        let project_of = |volume: &VolumeId| project_of(&state.volumes.get(volume)?.name);
        grants.retain(|volume, _| project_of(volume) == Some(project));
    }
    if let Some(project) = rights.project.as_ref().filter(|_| rights.allow(OPEN_WITHOUT_GRANT)) {
        grants.extend(projects::volumes_of_project(state, project).map(|volume| (volume, false)));
    }
    grants
}

/// Returns the nodes and users whose connections a node accepts.
pub fn access_list(state: &MetaState) -> AccessList {
    let grant = |(volume, read_only): (VolumeId, bool)| {
        Some(Grant { volume, name: state.volumes.get(&volume)?.name.clone(), read_only })
    };
    let user = |(name, user): (&String, &User)| {
        let grants = effective_grants(state, name, user).into_iter().filter_map(grant).collect();
        UserAccess { name: name.clone(), key: user.key, grants }
    };
    AccessList {
        nodes: state.nodes.iter().map(|(id, node)| (*id, node.identity)).collect(),
        removed: state.access.removed_nodes().clone(),
        users: state.access.users().iter().map(user).collect(),
    }
}
