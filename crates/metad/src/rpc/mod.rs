//! metad's gRPC services: `cluster` and `local` for operators, `node` for blockd and `raft` for other metads.
//!
//! The services convert between protobuf and `cluster`'s types and redirect requests to the leader. Only Raft
//! membership and backups are handled here, because they lie outside the replicated state.

pub mod backup;
mod cache;
mod capacity;
mod catalog;
pub mod cluster;
pub mod convert;
pub mod dry_run;
pub mod execute;
pub mod leadership;
pub mod local;
pub mod members;
pub mod node;
mod operations;
pub mod pools;
mod protection;
pub mod provisioning;
pub mod quorum;
pub mod raft;
mod records;
mod snapshots;
mod watch;

use tonic::Status;

pub type RpcResult<T> = Result<tonic::Response<T>, Status>;

/// Reports an unexpected failure to the client.
pub fn internal(error: impl std::fmt::Display) -> Status {
    Status::internal(error.to_string())
}

/// Generates a cluster id or a snapshot id.
fn random_id() -> Result<u128, Status> {
    platform::random_u128().map_err(internal)
}
