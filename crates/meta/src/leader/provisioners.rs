//! Confines users with the role `provisioner` to the volumes that are granted to them.
//!
//! metad's gate has already limited them to a few calls. The volumes are checked here, against the same state that
//! resolves their names, so that a name cannot change hands in between.

use crate::api::admin::{AdminRequest, AdminResponse};
use crate::api::refusal::{AdminRefusal, ObjectKind};
use crate::state::MetaState;
use crate::state::provisioning::ProvisioningRefusal;

fn owns(state: &MetaState, user: &str, volume: &str) -> bool {
    state.volume_named(volume).is_some_and(|(id, _)| state.access().may_write(user, id))
}

/// Checks that the provisioner `user` may make the request. Other volumes are reported as missing.
pub(crate) fn authorize(state: &MetaState, user: &str, request: &AdminRequest) -> Result<(), AdminRefusal> {
    let check = |name: &String| match owns(state, user, name) {
        true => Ok(()),
        false => Err(AdminRefusal::NotFound { noun: ObjectKind::Volume, name: name.clone() }),
    };
    match request {
        AdminRequest::VolumeCreate { .. }
        | AdminRequest::VolumeList
        | AdminRequest::SnapshotList { volume: None }
        | AdminRequest::NodeList => Ok(()),
        AdminRequest::VolumeShow { name }
        | AdminRequest::VolumeWait { name, .. }
        | AdminRequest::VolumeGrow { name, .. }
        | AdminRequest::VolumeResize { name, shrink: None, .. }
        | AdminRequest::VolumeClone { source: name, .. }
        | AdminRequest::SnapshotList { volume: Some(name) }
        | AdminRequest::Provision { name, .. } => check(name),
        AdminRequest::SnapshotShow { name } => check(&name.volume),
        AdminRequest::SnapshotCreate { items, protect_until_ms: 0, .. } => {
            items.iter().try_for_each(|item| check(&item.name.volume))
        }
        _ => Err(ProvisioningRefusal::Forbidden { user: user.into() }.into()),
    }
}

/// Removes the volumes and snapshots that the provisioner `user` may not see from a list.
pub(crate) fn hide_others(state: &MetaState, user: &str, response: &mut AdminResponse) {
    match response {
        AdminResponse::Volumes(volumes) => volumes.retain(|volume| owns(state, user, &volume.name)),
        AdminResponse::Snapshots(snapshots) => {
            snapshots.retain(|snapshot| owns(state, user, &snapshot.volume))
        }
        _ => {}
    }
}
