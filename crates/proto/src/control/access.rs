//! Who may use a node's TCP ports: the other nodes, and the users of NBD.
//!
//! A *key* here is the id of a certificate's public key. It excludes the certificates of an earlier host or user with
//! the same id or name.

use crate::ids::{NodeId, VolumeId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The current nodes and users.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct AccessList {
    /// The key of each node.
    pub nodes: BTreeMap<NodeId, u128>,
    /// The nodes that were removed. A node that is in neither list has not rejoined a restored metad yet.
    pub removed: BTreeSet<NodeId>,
    /// All users, including those without grants.
    pub users: Vec<UserAccess>,
}

/// A user and its grants.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct UserAccess {
    /// The user's name.
    pub name: String,
    /// The user's key.
    pub key: u128,
    /// The grants for volumes that are not in the trash.
    pub grants: Vec<Grant>,
}

/// The permission to open one volume and its snapshots.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Grant {
    /// The volume. A later volume with the same name has another id.
    pub volume: VolumeId,
    /// The volume's current name.
    pub name: String,
    /// Whether the user may only read.
    pub read_only: bool,
}
