//! The labels in which the CSI driver records the Kubernetes claim of a volume.
//!
//! They stay with the volume in the trash and in its backups, so the claim can be created again without its cluster.

use std::collections::BTreeMap;

/// The claim's namespace.
pub const NAMESPACE: &str = "kubernetes.namespace";
/// The claim's name.
pub const NAME: &str = "kubernetes.claim";
/// `ext4`, `xfs`, [`ANY_FILE_SYSTEM`] or [`BLOCK`].
pub const CONTENTS: &str = "kubernetes.contents";
/// The claim's access mode, such as `ReadWriteOnce`.
pub const ACCESS: &str = "kubernetes.access";
/// The [`CONTENTS`] of a raw block volume.
pub const BLOCK: &str = "block";
/// The [`CONTENTS`] of a volume whose StorageClass has left the file system to the driver.
pub const ANY_FILE_SYSTEM: &str = "filesystem";

/// Returns `NAMESPACE/NAME` if a volume with these labels belongs to a claim.
#[must_use]
pub fn of(labels: &BTreeMap<String, String>) -> Option<String> {
    Some(format!("{}/{}", labels.get(NAMESPACE)?, labels.get(NAME)?))
}

/// Returns whether a volume is named as Kubernetes names those of its claims.
#[must_use]
pub fn is_volume_name(name: &str) -> bool {
    name.split_once('/').map_or(name, |(_, own)| own).starts_with("pvc-")
}
