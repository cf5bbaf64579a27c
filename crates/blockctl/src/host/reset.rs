//! `blockctl host reset`.

use super::credential_of;
use crate::host::installation::{Daemon, Installation};
use crate::prelude::*;
use client::control::DEFAULT_TIMEOUT;
use grpc::pki::Subject;
use os::state_dir::CLONE_FILE;
use proto::limits::DRIVE_MIN;
use std::io;

/// Make this host forget its cluster, so that it can join one again.
///
/// Run this on a host after `host remove`, or on a refused clone of a host. It stops the daemons, and deletes
/// their configuration files, keys and state. It does not read or write any drive.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("host reset", "host reset --abandon"))]
pub struct Reset {
    /// Reset the host even if it is still a member, or if the cluster cannot be asked. If it can, the host's metadata server
    /// leaves it first, so that the others keep their quorum. On the last active metadata server, this destroys the cluster's metadata.
    #[arg(long = "abandon")]
    force: bool,
    #[command(flatten)]
    installation: Installation,
}

impl Reset {
    pub async fn run(self, context: &Context) -> Result<Output> {
        if context.names_cluster() {
            return Err(Failure::usage("host reset applies to this host only", "omit --dir and --endpoint"));
        }
        let [metad, blockd] = self.installation.daemons()?;
        if !self.force {
            check_removed(&metad, &blockd).await?;
        }
        let name = blockd.setting("name").or_else(os::host_name).unwrap_or_default();
        if let Some(preview) =
            context.confirm(&format!("delete the configuration, keys and state of {name}"), &name)?
        {
            return Ok(preview);
        }
        let changed = metad.is_configured() || blockd.is_configured();
        // The metad of a clone has the ID of the original, which must stay in the cluster.
        if self.force && !is_clone(&metad) && !is_clone(&blockd) {
            leave(&metad).await?;
        }
        blockd.stop()?;
        metad.stop()?;
        // This may be the last copy of the wrapping keys, so only the operator deletes it.
        let mut kept = Vec::from_iter(Some(metad.key_file()).filter(|path| path.exists()));
        // A large file in blockd's directory is a drive. metad's database may be as large.
        for (daemon, keep_from) in [(blockd, DRIVE_MIN), (metad, u64::MAX)] {
            let directory = daemon.state_dir();
            if directory.exists() {
                empty(&directory, keep_from, &mut kept)
                    .map_err(|error| Failure::io(directory.display(), &error))?;
            }
            daemon.unconfigure()?;
        }
        let kept: Vec<String> = kept.iter().map(|path| path.display().to_string()).collect();
        let text = format!(
            "Reset host {name}. It can now create or join a cluster\n{}\
             Its drives are unchanged. To erase and reuse one: blockctl drive add PATH --force=REASON",
            text_if(!kept.is_empty(), format!("Kept {}\n", list(&kept)))
        );
        Ok(Output::new("node.reset/1", json!({"node": name, "changed": changed, "kept": kept}), text))
    }
}

fn is_clone(daemon: &Daemon) -> bool {
    daemon.state_dir().join(CLONE_FILE).exists()
}

/// Fails unless the cluster can do without this host's state.
async fn check_removed(metad: &Daemon, blockd: &Daemon) -> Result<()> {
    let refuse = |message: &str, fix: &str| Err(Failure::new(ErrorCode::HOST_NOT_REMOVED, message).fix(fix));
    let remove = if is_clone(metad) {
        "this host is a clone; stop its blockd, and try again"
    } else {
        "run blockctl host remove HOST on another host first, or add --abandon"
    };
    if credential_of(metad)?.is_none() || is_clone(metad) {
        // A node can only be removed while it is down.
        let in_service = credential_of(blockd)?.is_some() && blockd.is_running() && !is_clone(blockd);
        return if in_service { refuse("blockd is enrolled and running", remove) } else { Ok(()) };
    }
    if is_clone(blockd) {
        return refuse(
            "blockd on this host is a clone, but its metadata server may be the original",
            "if the other host runs the metadata server too, add --abandon",
        );
    }
    let control = Control::new(vec![metad.admin_socket().display().to_string()], DEFAULT_TIMEOUT)?;
    match control.call(v1::ListMetadsRequest {}, Rpc::list_metads).await {
        Err(error) if error.is(ErrorCode::CERTIFICATE_REVOKED) => Ok(()),
        Ok(_) => refuse("this host is still a member of its cluster", remove),
        Err(error) => refuse("cannot verify that this host was removed", "start metad, or add --abandon")
            .map_err(|refusal| refusal.cause(error.to_string())),
    }
}

/// Removes this host's metad from a cluster that is reachable and has another voter.
async fn leave(metad: &Daemon) -> Result<()> {
    let Some(Subject::Metad(id)) = credential_of(metad)?.map(|own| own.identity().subject.clone()) else {
        return Ok(());
    };
    let control = Control::new(vec![metad.admin_socket().display().to_string()], DEFAULT_TIMEOUT)?;
    if control.call(v1::ListMetadsRequest {}, Rpc::list_metads).await.is_err() {
        return Ok(());
    }
    match control.call(v1::RemoveMetadRequest { id, demote: false }, Rpc::remove_metad).await {
        // The user is giving the cluster up.
        Err(error) if error.is(ErrorCode::LAST_METAD) => Ok(()),
        // A leader that removes itself repeats the request with its revoked certificate.
        Err(error) if error.is(ErrorCode::CERTIFICATE_REVOKED) => Ok(()),
        result => Ok(result.map(drop)?),
    }
}

/// Deletes the contents of `directory`, except for files of at least `keep_from` bytes. Links are not followed.
fn empty(directory: &Path, keep_from: u64, kept: &mut Vec<PathBuf>) -> io::Result<()> {
    for entry in std::fs::read_dir(directory)? {
        let entry = entry?;
        let path = entry.path();
        let meta = entry.metadata()?;
        let before = kept.len();
        if meta.is_dir() {
            empty(&path, keep_from, kept)?;
            if kept.len() == before {
                std::fs::remove_dir(path)?;
            }
        } else if meta.len() >= keep_from {
            kept.push(path);
        } else {
            std::fs::remove_file(path)?;
        }
    }
    Ok(())
}
