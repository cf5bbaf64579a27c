//! `blockctl volume verify`.
//!
//! The volume's session performs the verification. The command sends the request to metad, which forwards it
//! to the session's node and opens a maintenance session if there is none. The command then polls that node's
//! admin socket for the result, identifying the verification by its request ID.

use super::show::NodeNames;
use crate::admin;
use crate::context::Context;
use crate::error::{CliError, Result, exit};
use crate::output::{Output, count};
use crate::progress::Progress;
use crate::values;
use api::v1;
use api::v1::blockd_admin_client::BlockdAdminClient;
use api::v1::blockd_verify_client::BlockdVerifyClient;
use client::control::{Control, Rpc, request_id};
use proto::text::{format_duration, format_size};
use serde_json::json;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tonic::transport::Channel;

/// The error code with which metad reports that the volume has no session yet. It then assigns one.
const NOT_READY: u32 = 1204;
/// The time allowed for a session to open and accept the request.
const SESSION_TIMEOUT: Duration = Duration::from_secs(30);
/// The time after which a request that has not reached the session is sent again.
const RESEND_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Read all in-sync replicas of a volume from their drives and compare them.
///
/// The volume can stay in use. Run the command on the node that holds the volume's session, which
/// `volume show` names. Exits with 1 if replicas differ or have bad blocks.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("volume verify web"))]
pub struct Verify {
    /// Name of the volume.
    volume: String,
    /// Maximum time to wait for the result.
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = values::duration)]
    timeout: Duration,
    /// Path of blockd's admin socket. Not used with `--dir`.
    #[arg(long, value_name = "PATH", default_value = admin::DEFAULT_SOCKET)]
    socket: PathBuf,
}

impl Verify {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let start = Instant::now();
        let control = context.control()?;
        if context.dir.is_none() {
            // Do not start reading the entire volume if this machine cannot fetch the result.
            let session = super::fetch(&control, &self.volume).await?.session;
            if let Some(session) = session.filter(|session| session.node_up) {
                self.connect(context, &control, session.node).await?;
            }
        }
        loop {
            let state = self.verify_once(context, &control, start).await?;
            if state.error.is_empty() || start.elapsed() > self.timeout.min(SESSION_TIMEOUT) {
                return Ok(format_result(&self.volume, &state, start.elapsed()));
            }
            // The session ended early, usually because its guest disconnected. Try again with the next
            // session.
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Starts one verification and polls it until it finishes.
    async fn verify_once(
        &self,
        context: &Context,
        control: &Control,
        start: Instant,
    ) -> Result<v1::VerificationState> {
        let (volume, request) = (&self.volume, request_id());
        let mut progress = Progress::new();
        // A session that is still opening, or has moved, misses the request. The ID makes resending it safe.
        loop {
            let node = self.send_request(control, &request, start).await?;
            let mut blockd = BlockdVerifyClient::new(self.connect(context, control, node).await?);
            let sent = Instant::now();
            loop {
                let poll = v1::VerificationRequest { request_id: request.clone() };
                let state = blockd.verification(poll).await?.into_inner();
                if state.finished {
                    return Ok(state);
                }
                let (done, total) = (state.checked_bytes, state.total_bytes);
                let status = format!("verified {} of {}", format_size(done), format_size(total));
                if start.elapsed() > self.timeout {
                    let timeout = format_duration(self.timeout);
                    let message = format!("volume {volume} is still being verified after {timeout}");
                    let error = CliError::new(1213, exit::UNKNOWN_OUTCOME, message);
                    return Err(error.cause(status).fix("use a longer --timeout"));
                }
                if state.known {
                    progress.report(done, total, || status);
                } else if start.elapsed() > SESSION_TIMEOUT {
                    let node = NodeNames::fetch(control).await?.get(node);
                    let message = format!("node {node} did not start verifying volume {volume}");
                    return Err(CliError::new(1214, exit::FAILURE, message)
                        .cause("the request did not reach the volume's session")
                        .fix("run the command again"));
                } else if sent.elapsed() > RESEND_INTERVAL {
                    break;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// Sends the request to metad until the volume has a session, and returns the ID of that session's node.
    async fn send_request(&self, control: &Control, id: &[u8], start: Instant) -> Result<u32> {
        let request = v1::VerifyVolumeRequest { name: self.volume.clone(), request_id: id.to_vec() };
        loop {
            match control.call(request.clone(), Rpc::verify_volume).await.map_err(CliError::from) {
                Ok(response) => return Ok(response.node),
                Err(error) if error.code != NOT_READY || start.elapsed() > SESSION_TIMEOUT => {
                    return Err(error);
                }
                Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
            }
        }
    }

    /// Connects to the admin socket of `node`. Outside a development cluster, that must be the local node.
    async fn connect(&self, context: &Context, control: &Control, node: u32) -> Result<Channel> {
        // Search the list by ID. `ShowNode` with "n3" could find another node that is named "n3".
        let nodes = control.call(v1::ListNodesRequest {}, Rpc::list_nodes).await?.nodes;
        let unknown = || v1::Node { name: format!("n{node}"), ..Default::default() };
        let v1::Node { name, data_address, .. } =
            nodes.into_iter().find(|n| n.id == node).unwrap_or_else(unknown);
        let cause = match admin::connect(context, Some(&name), &self.socket).await {
            result if context.dir.is_some() => return result,
            // Without permission, it is unknown whether this is the right node.
            Err(error) if error.exit == exit::PERMISSION => return Err(error),
            Err(error) => error.message,
            Ok(channel) => match BlockdAdminClient::new(channel.clone())
                .status(v1::BlockdStatusRequest {})
                .await
            {
                Ok(status) if status.get_ref().node == node => return Ok(channel),
                Ok(status) => format!("{} belongs to node {}", self.socket.display(), status.get_ref().name),
                Err(status) => CliError::from(status).message,
            },
        };
        let message = format!("the session of volume {} is on node {name} ({data_address})", self.volume);
        Err(CliError::new(1215, exit::PRECONDITION, message)
            .cause(cause)
            .fix(format!("run this on {name}: blockctl volume verify {}", self.volume)))
    }
}

fn format_result(name: &str, state: &v1::VerificationState, elapsed: Duration) -> Output {
    let (seconds, checked) = (elapsed.as_secs_f64(), format_size(state.checked_bytes));
    let clean = state.differing_offsets.is_empty() && state.error.is_empty();
    let text = match state.differing_offsets.first() {
        _ if clean => {
            format!("Volume {name} is clean: all in-sync replicas match ({checked} in {seconds:.1}s)")
        }
        Some(offset) => {
            let extents = count(state.differing_offsets.len(), "extent");
            format!(
                "Volume {name} FAILED verification: \
                 replicas differ in {extents} of 64 KiB, first at byte {offset}"
            )
        }
        None => format!("Verification of volume {name} stopped after {checked}: {}", state.error),
    };
    let json = json!({
        "name": name, "clean": clean, "checked_bytes": state.checked_bytes, "total_bytes": state.total_bytes,
        "differing": state.differing_offsets, "error": state.error, "seconds": seconds,
    });
    Output::new("volume.verify/1", json, text).fail_unless(clean)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_verification_without_differences_succeeds() {
        let exit_code = |differing_offsets, error: &str| {
            let state = v1::VerificationState {
                finished: true,
                differing_offsets,
                error: error.into(),
                ..Default::default()
            };
            format_result("v", &state, Duration::from_secs(1)).exit
        };
        assert_eq!(exit_code(vec![65536], ""), exit::FAILURE);
        assert_eq!(exit_code(vec![], ""), 0);
        assert_eq!(exit_code(vec![], "fenced"), exit::FAILURE);
    }
}
