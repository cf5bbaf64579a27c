//! Describes the claim of a new volume in its labels.

use super::parameters::KUBERNETES_PREFIX;
use crate::access::{Access, FileSystem};
use crate::failover::Kubernetes;
use crate::v1::volume_capability::access_mode::Mode;
use crate::{Result, v1};
use schema::claim;
use std::collections::BTreeMap;
use std::sync::Arc;
use tonic::Status;

/// The claims of a namespace that share a value of this label are one guest.
const GUEST_LABEL: &str = "blockd.io/guest";
const READ_WRITE_MANY: &str = "ReadWriteMany";
const NOT_SHARED: &str = "ReadWriteMany with volumeMode Block is not a shared disk: a second pod that writes takes the volume from the first";

/// Returns the labels of a new volume. A raw device can be ReadWriteMany only with `live_migration`.
pub fn of_volume(
    request: &v1::CreateVolumeRequest,
    live_migration: bool,
) -> Result<BTreeMap<String, String>> {
    let mut labels = of_claim(request)?;
    let is_migratable = |capability| Access::parse(Some(capability)).is_ok_and(|access| access.migratable);
    if request.volume_capabilities.iter().any(is_migratable) {
        if !live_migration {
            return Err(Status::invalid_argument(format!(
                "{NOT_SHARED}; use ReadWriteOnce, or for a virtual machine a StorageClass with liveMigration: \"true\""
            )));
        }
        labels.insert(claim::ACCESS.into(), READ_WRITE_MANY.into());
    }
    Ok(labels)
}

/// Adds the guest of the claim that `labels` describe, if it names one. Fails if Kubernetes does not answer, because the
/// volume would otherwise be captured apart from its group without anyone noticing.
pub async fn add_guest(kubernetes: Arc<Kubernetes>, labels: &mut BTreeMap<String, String>) -> Result<()> {
    let (Some(namespace), Some(name)) =
        (labels.get(claim::NAMESPACE).cloned(), labels.get(claim::NAME).cloned())
    else {
        return Ok(());
    };
    let read = move || match kubernetes.claim_label(&namespace, &name, GUEST_LABEL) {
        // A namespace has no dot, so a claim cannot join the guest of another namespace.
        Ok(group) => Ok(group.filter(|group| !group.is_empty()).map(|group| format!("{namespace}.{group}"))),
        Err(error) => {
            Err(Status::unavailable(format!("cannot read the labels of claim {namespace}/{name}: {error:#}")))
        }
    };
    let guest =
        tokio::task::spawn_blocking(read).await.map_err(|error| Status::internal(error.to_string()))??;
    labels.extend(guest.map(|guest| (schema::guests::LABEL.to_owned(), guest)));
    Ok(())
}

/// Refuses ReadWriteMany for a volume that was not created for it, as a handwritten PersistentVolume may ask.
pub fn check_migratable(volume: &grpc::v1::Volume) -> Result<()> {
    if volume.labels.get(claim::ACCESS).is_some_and(|access| access == READ_WRITE_MANY) {
        return Ok(());
    }
    Err(Status::invalid_argument(format!(
        "{NOT_SHARED}; use ReadWriteOnce, or for a virtual machine run: blockctl volume label {} {}={READ_WRITE_MANY}",
        volume.name,
        claim::ACCESS
    )))
}

/// The result is empty unless the provisioner runs with `--extra-create-metadata`.
fn of_claim(request: &v1::CreateVolumeRequest) -> Result<BTreeMap<String, String>> {
    let parameter = |key: &str| request.parameters.get(&format!("{KUBERNETES_PREFIX}pvc/{key}"));
    let (Some(namespace), Some(name)) = (parameter("namespace"), parameter("name")) else {
        return Ok(BTreeMap::new());
    };
    let capability = request.volume_capabilities.first();
    let contents = match Access::parse(capability)?.mount {
        Some(mount) => mount.file_system.map_or(claim::ANY_FILE_SYSTEM, FileSystem::name),
        None => claim::BLOCK,
    };
    let access = match capability.and_then(|capability| capability.access_mode).map(|access| access.mode()) {
        Some(Mode::MultiNodeReaderOnly) => "ReadOnlyMany",
        Some(Mode::MultiNodeMultiWriter) => READ_WRITE_MANY,
        Some(Mode::SingleNodeSingleWriter) => "ReadWriteOncePod",
        _ => "ReadWriteOnce",
    };
    let labels = [
        (claim::NAMESPACE, namespace.as_str()),
        (claim::NAME, name.as_str()),
        (claim::CONTENTS, contents),
        (claim::ACCESS, access),
    ];
    Ok(labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into())
}
