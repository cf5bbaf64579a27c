//! Describes the claim of a new volume in its labels.

use super::parameters::KUBERNETES_PREFIX;
use crate::access::{Access, FileSystem};
use crate::v1::volume_capability::access_mode::Mode;
use crate::{Result, v1};
use schema::claim;
use std::collections::BTreeMap;

/// The result is empty unless the provisioner runs with `--extra-create-metadata`.
pub fn of_claim(request: &v1::CreateVolumeRequest) -> Result<BTreeMap<String, String>> {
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
        Some(Mode::MultiNodeMultiWriter) => "ReadWriteMany",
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
