//! Encrypts and decrypts recovery kits. The passphrase reaches neither the leader's service nor Raft.

use crate::access::refuse;
use crate::rpc::execute::ClusterRpc;
use crate::rpc::internal;
use cluster::exports::backups::kit::{contents, lacking};
use errors::ErrorCode;
use grpc::error::refusal;
use grpc::v1;
use tokio::sync::Semaphore;
use tonic::Status;

/// Passphrases are stretched one at a time, because each takes 256 MiB.
static TURN: Semaphore = Semaphore::const_new(1);

/// Runs `work` without taking time from Raft's threads.
async fn stretch<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, Status> {
    let turn = TURN.acquire().await.map_err(internal)?;
    let task = tokio::task::spawn_blocking(move || {
        // The work goes on if the client disconnects, and must keep its turn.
        let _turn = turn;
        os::priority::at_normal_priority(work)
    });
    task.await.map_err(internal)
}

fn incomplete(cause: &str) -> Status {
    let fix = "repair the key file on the hosts that `blockctl key status` names";
    refuse(ErrorCode::KEY_UNAVAILABLE, ["the recovery kit would be incomplete", cause, fix])
}

pub(super) async fn save(metad: ClusterRpc, request: v1::SaveKitRequest) -> Result<v1::KitFile, Status> {
    recovery_kit::check_passphrase(&request.passphrase).map_err(refusal)?;
    metad.leadership.confirm().await?;
    let (names, wrapping_secrets) =
        metad.members.keys.names_and_secrets().await.map_err(|cause| incomplete(&cause))?;
    let read = metad.driver.read_with_time(move |state, saved_ms| {
        let gathered = v1::KitContents { saved_ms, wrapping_secrets, ..contents(state, names) };
        (lacking(state, &gathered.parts.clone().into_iter().collect()), gathered)
    });
    let (missing, gathered) = read.await?;
    if !missing.is_empty() {
        return Err(incomplete(&format!("the leading host lacks {}", missing.join(", "))));
    }
    if gathered.parts.is_empty() {
        let text = [
            "a recovery kit would be empty",
            "the cluster has neither a backup repository nor a wrapping key",
            "blockctl repository add NAME URL",
        ];
        return Err(refuse(ErrorCode::UNKNOWN_REPOSITORY, text));
    }
    stretch(move || v1::KitFile {
        text: recovery_kit::seal(&gathered, &request.passphrase),
        parts: gathered.parts,
    })
    .await
}

pub(super) async fn open(_: ClusterRpc, request: v1::OpenKitRequest) -> Result<v1::KitContents, Status> {
    let opened = stretch(move || recovery_kit::open(request.text.as_bytes(), &request.passphrase)).await?;
    // A browser has no use for these.
    Ok(v1::KitContents {
        metadata_key: String::new(),
        wrapping_secrets: Vec::new(),
        ..opened.map_err(refusal)?
    })
}
