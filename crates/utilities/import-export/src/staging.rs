//! Creates a volume under a temporary name, and renames it once it is complete.
//!
//! An import that is killed cannot clean up. The temporary name keeps a guest, or a script that checks whether the
//! volume exists, from taking the remains for the volume. The name is always the same, so a repeated import reports
//! the remains instead of adding to them.

use crate::cluster::Cluster;
use crate::{Result, interrupt};
use client::control::{Rpc, request_id};
use errors::{ErrorCode, Failure};
use grpc::v1;
use proto::limits::NAME_MAX;

const SUFFIX: &str = ".importing";

/// Shortens a long name to make room for the suffix. The project stays, because the volume inherits its properties.
fn temporary_name(name: &str) -> String {
    let kept = (NAME_MAX - SUFFIX.len()).max(name.find('/').map_or(0, |slash| slash + 2));
    name.chars().take(kept).chain(SUFFIX.chars()).collect()
}

/// Creates the volume of `request`. `fill` gets its temporary name, and must flush and disconnect. If `fill` fails,
/// the volume is deleted.
pub fn create<T>(
    cluster: &Cluster,
    request: v1::CreateVolumeRequest,
    fill: impl FnOnce(&str) -> Result<T>,
) -> Result<T> {
    // A name that is taken must be reported before a pipe is read, so that the caller can try another.
    cluster.check(request.clone(), Rpc::create_volume)?;
    let name = request.name.clone();
    let temporary = temporary_name(&name);
    let request = v1::CreateVolumeRequest { name: temporary.clone(), request_id: request_id(), ..request };
    interrupt::defer();
    // If this fails, nothing must be deleted: the name may belong to an import that is still running.
    let created = cluster.call(request, Rpc::create_volume).map_err(|error| match error.code {
        ErrorCode::NAME_IN_USE => error
            .cause("another import is running, or was killed")
            .fix(format!("if none is running: blockctl volume delete {temporary} --with-snapshots")),
        _ => error,
    })?;
    let filled =
        fill(&temporary).map_err(|error| cluster.delete_incomplete(&temporary, created.id, error))?;
    rename(cluster, created.id, &temporary, &name).map_err(|error| {
        // The usual remedy would put another volume into service.
        if error.code == ErrorCode::VOLUME_CHANGED {
            let message = format!("another volume has taken the name {temporary} during the import");
            return Failure::new(ErrorCode::IMPORT_FAILED, message).fix("run the command again");
        }
        Failure::new(
            ErrorCode::IMPORT_FAILED,
            format!("volume {temporary} is complete, but renaming it failed"),
        )
        .cause(error.summary())
        .fix(format!("blockctl volume rename {temporary} {name}"))
    })?;
    Ok(filled)
}

fn rename(cluster: &Cluster, id: u64, from: &str, to: &str) -> Result<()> {
    cluster.runtime.block_on(cluster.control.wait_for(from, v1::WaitFor::Detached, Cluster::TIMEOUT))?;
    let request = v1::RenameVolumeRequest {
        name: from.into(),
        to: to.into(),
        expected_id: Some(id),
        request_id: request_id(),
    };
    cluster.call(request, Rpc::rename_volume).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_temporary_name_fits_and_stays_in_its_project() {
        assert_eq!(temporary_name("shop/web"), "shop/web.importing");
        assert_eq!(temporary_name(&"v".repeat(NAME_MAX)).len(), NAME_MAX);
        let project = "p".repeat(NAME_MAX - 4);
        assert_eq!(temporary_name(&format!("{project}/web")), format!("{project}/w.importing"));
    }
}
