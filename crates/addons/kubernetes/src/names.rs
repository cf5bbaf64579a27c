//! The identifiers that Kubernetes stores. They must mean the same in every later release.
//!
//! | CSI | blockd |
//! | --- | --- |
//! | volume id | the volume's name, including any `PROJECT/` |
//! | snapshot id | the snapshot's id in hexadecimal, because deleting its volume changes its full name |
//! | group snapshot id | the name that all members have, `csi-group-HASH` |
//! | node id | `blockd:` and the name under which volumes are published to the host |

use crate::v1::Topology;
use aws_lc_rs::digest::{SHA256, digest};

/// The driver's name in Kubernetes.
pub const DRIVER: &str = "csi.blockd.io";
/// The entry of the publish context that names the snapshot which a reader maps.
pub const SNAPSHOT_KEY: &str = "snapshot";
/// The StorageClass parameter, and the entry of the volume context, with additional arguments for mkfs.
pub const MKFS_OPTIONS_KEY: &str = "mkfsOptions";
/// The StorageClass parameter that names the project of its volumes.
pub const PROJECT_KEY: &str = "project";
/// The longest name of a project with which every result of [`volume`] is a valid name.
pub const PROJECT_MAX: usize = proto::limits::NAME_MAX - VERBATIM_MAX - "/".len();
/// The entry of the volume context that says that the driver has created the volume empty, and for a file system.
/// Kubernetes never hands such a volume to a pod as a raw device.
pub const CREATED_EMPTY_KEY: &str = "createdEmpty";
/// The entry of the publish context that says that no client had opened the volume before this publication. The
/// publication keeps other clients out, so only this host can have written to it.
pub const UNTOUCHED_KEY: &str = "untouched";
/// The entry of the publish context that marks a share. Its value is [`SHARE_WRITABLE`] or [`SHARE_READ_ONLY`].
pub const SHARE_KEY: &str = "share";
pub const SHARE_WRITABLE: &str = "rw";
pub const SHARE_READ_ONLY: &str = "ro";

const TOPOLOGY_KEY: &str = "topology.blockd.io/node";
/// The topology of hosts that are not storage nodes.
const NO_NODE: &str = "none";
const NODE_ID_PREFIX: &str = "blockd:";
/// Every name that the driver invents starts with this prefix, and no name that it takes from a request does.
const RESERVED_PREFIX: &str = "csi-";
const GROUP_PREFIX: &str = "csi-group-";
const READERS_PREFIX: &str = "csi-readers-";
/// The cluster puts this into the name of a volume that it retires, so a requested name with it could collide.
const RETIRED_INFIX: &str = ".deleted-";
/// Longer names are hashed, which leaves space for suffixes.
const VERBATIM_MAX: usize = 63;

/// Returns whether this is a valid name without a project.
pub fn is_valid(name: &str) -> bool {
    proto::names::check(name).is_ok()
}

/// Returns whether a volume can have this name, which is `VOLUME` or `PROJECT/VOLUME`.
pub fn is_volume(name: &str) -> bool {
    name.len() <= proto::limits::NAME_MAX && name.splitn(2, '/').all(is_valid)
}

/// Returns the id of the volume that a request calls `name`. Only the StorageClass can choose a project.
pub fn volume(project: Option<&String>, name: &str) -> String {
    project.map_or_else(|| object(name), |project| format!("{project}/{}", object(name)))
}

/// Returns the name of the volume or snapshot that a request calls `name`, which may be any text.
pub fn object(name: &str) -> String {
    let is_reserved = name.starts_with(RESERVED_PREFIX) || name.contains(RETIRED_INFIX);
    match is_valid(name) && name.len() <= VERBATIM_MAX && !is_reserved {
        true => name.into(),
        false => format!("{RESERVED_PREFIX}{}", hash(name)),
    }
}

/// Returns the id of the group snapshot that a request calls `name`.
pub fn group(name: &str) -> String {
    format!("{GROUP_PREFIX}{}", hash(name))
}

/// Returns the name of the snapshot that the hosts of a read-only publication map.
pub fn readers(round: u64) -> String {
    format!("{READERS_PREFIX}{round}")
}

fn hash(name: &str) -> String {
    hex::encode(&digest(&SHA256, name.as_bytes()).as_ref()[..16])
}

pub fn node_id(host: &str) -> String {
    format!("{NODE_ID_PREFIX}{host}")
}

/// Returns the host with this node id, or `None` if no node plugin can have reported the id.
pub fn host(node_id: &str) -> Option<&str> {
    node_id.strip_prefix(NODE_ID_PREFIX).filter(|host| !host.is_empty())
}

/// Returns the topology of a storage node, or of all other hosts.
pub fn topology(node: Option<&str>) -> Topology {
    Topology { segments: [(TOPOLOGY_KEY.into(), node.unwrap_or(NO_NODE).into())].into() }
}

/// The inverse of [`topology`].
pub fn storage_node(topology: &Topology) -> Option<&str> {
    topology.segments.get(TOPOLOGY_KEY).map(String::as_str).filter(|node| *node != NO_NODE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_from_kubernetes_are_kept() {
        let name = "pvc-0b5ad7a2-3c1e-4a56-9d53-6f1f0d7c8e21";
        assert_eq!(object(name), name);
    }

    #[test]
    fn only_the_storage_class_chooses_the_project() {
        assert_eq!(volume(Some(&"lab".into()), "pvc-1"), "lab/pvc-1");
        assert!(is_valid(&volume(None, "lab/pvc-1")));
        assert!(is_volume(&volume(Some(&"p".repeat(PROJECT_MAX)), &"v".repeat(VERBATIM_MAX))));
        for id in ["/v", "lab/", "../v", "lab/..", "a/b/c", "lab/v@s"] {
            assert!(!is_volume(id), "{id}");
        }
    }

    #[test]
    fn the_hash_is_the_start_of_sha_256() {
        assert_eq!(group("abc"), "csi-group-ba7816bf8f01cfea414140de5dae2223");
    }

    #[test]
    fn other_names_become_valid_and_cannot_imitate_the_drivers_own() {
        let long = "x".repeat(128);
        for name in ["a b", "-a", "größe", "a.deleted-v1", &long, &readers(7), &group("g"), &object("a b")]
        {
            let mapped = object(name);
            assert!(is_valid(&mapped) && mapped != name, "{name}");
            assert!(!mapped.starts_with(READERS_PREFIX) && !mapped.starts_with(GROUP_PREFIX), "{name}");
        }
    }
}
