//! The *forwarding methods*, through which the core or a lower feature asks a question that exactly one feature answers.
//!
//! The caller names neither that feature nor its tables. A fact that concerns any number of features goes through
//! `core/hooks.rs` instead. The methods that protection answers are in `protection/forwarding.rs`.

use super::{access, keys, projects, publications, shares, volumes};
use crate::core::commands::answer::Response;
use crate::core::commands::command::Command;
use crate::state::MetaState;
use crate::stored::Publication;
use proto::access::AccessList;
use proto::control::MetaResponse;
use proto::keys::{BranchKeys, DataKeyId};
use proto::qos::Limits;
use proto::{BranchId, DriveId, LogIndex, NodeId, Span, VolumeId};
use schema::catalog::Layers;
use schema::properties::Properties;
use schema::rows::Definition;
use std::collections::BTreeSet;

impl MetaState {
    /// Returns the cluster's authorities and the holders of its certificates.
    pub fn access(&self) -> &access::Tables {
        &self.features.access
    }

    /// Grants a new volume to the provisioner that has created it.
    pub(crate) fn grant_to_creator(&mut self, command: &Command, response: &Response) {
        access::grant_to_creator(self, command, response);
    }

    /// Returns the nodes and users whose connections a node accepts.
    pub fn access_list(&self) -> AccessList {
        access::access_list(self)
    }

    /// Returns the key with which the branch's own blocks are encrypted.
    pub fn key_of(&self, branch: BranchId) -> Option<DataKeyId> {
        keys::key_of(self, branch)
    }

    /// Returns the keys that reading the branch takes, or `None` if it takes none.
    pub fn keys_to_read(&self, branch: BranchId) -> Option<BranchKeys> {
        keys::keys_to_read(self, branch)
    }

    /// Marks a new or recovered branch as encrypted with `key`, if that is set.
    pub(crate) fn bind_key(&mut self, branch: BranchId, key: Option<DataKeyId>) {
        keys::bind_key(self, branch, key);
    }

    /// Looks up a project by name.
    pub fn project(&self, name: &str) -> Option<&Definition> {
        projects::project(self, name)
    }

    /// Returns the layers of a volume that has this name and these own properties.
    pub(crate) fn layers<'a>(&'a self, name: &'a str, local: Option<&'a Properties>) -> Layers<'a> {
        projects::layers(self, name, local)
    }

    /// Returns the layers from which the volume takes its properties.
    pub(crate) fn layers_of(&self, volume: VolumeId) -> Layers<'_> {
        projects::layers_of(self, volume)
    }

    /// Returns the limits on the volume's I/O.
    pub fn limits(&self, volume: VolumeId) -> Limits {
        projects::limits(self, volume)
    }

    /// Returns the node of the volume's guest and the value of `follow_after`, if the volume has both.
    pub fn followed_guest(&self, volume: VolumeId) -> Option<(NodeId, Span)> {
        projects::followed_guest(self, volume)
    }

    /// Returns the volume's `follow_after`, unless that is off.
    pub fn follow_after(&self, volume: VolumeId) -> Option<Span> {
        projects::follow_after(self, volume)
    }

    /// Returns the projects and classes that name the pool, as `project NAME` or `class NAME`.
    pub fn pool_users(&self, pool: &str) -> Vec<String> {
        projects::pool_users(self, pool)
    }

    /// Returns the hosts that may use the volume, if any.
    pub fn publication(&self, volume: VolumeId) -> Option<Publication> {
        publications::publication(self, volume)
    }

    /// Returns the branch that `NAME:TICKET` denotes, if that ticket is current.
    pub(crate) fn resolve_ticket(&self, export: &str) -> Option<BranchId> {
        publications::resolve_ticket(self, export)
    }

    /// Returns the response for a migration's target that has only read, or `None` if `export` is the writer's.
    pub(crate) fn admit_target(
        &mut self,
        at: u64,
        branch: BranchId,
        export: &str,
        node: NodeId,
        writes: bool,
    ) -> Option<MetaResponse> {
        publications::admit_target(self, at, branch, export, node, writes)
    }

    /// Returns a host to which the volume is published, which keeps other guests out.
    pub(crate) fn excluding_host(&self, volume: VolumeId) -> Option<String> {
        publications::excluding_host(self, volume)
    }

    /// Returns whether only the server of a share may open the volume.
    pub(crate) fn is_share(&self, volume: VolumeId) -> bool {
        shares::is_share(self, volume)
    }

    /// Ends the volume's publication or retirement.
    pub(crate) fn forget_usage(&mut self, volume: VolumeId) {
        publications::forget_usage(self, volume);
    }

    /// Returns the volumes in the trash that have replicas on the drive and may give way to a guest at the date `at`.
    pub fn evictable_trash(&self, at: u64, drive: DriveId) -> BTreeSet<(LogIndex, VolumeId)> {
        volumes::evictable_trash(self, at, drive)
    }
}
