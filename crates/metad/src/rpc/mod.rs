//! metad's gRPC services: `routes` and `local` for operators, `node` for blockd and `raft` for other metads.
//!
//! The services pass requests on to `cluster`, or redirect them to the leader. Raft membership and backups of the
//! metadata are handled here, because they lie outside the replicated state.

pub mod backup;
mod cache;
mod capacity;
pub mod convert;
pub mod dry_run;
pub mod execute;
pub mod leadership;
pub mod local;
pub mod members;
pub mod node;
mod operations;
pub mod pools;
pub mod provisioning;
pub mod quorum;
pub mod raft;
pub mod routes;
pub(crate) mod watch;

use tonic::Status;

pub type RpcResult<T> = Result<tonic::Response<T>, Status>;

/// Reports an unexpected failure to the client.
pub fn internal(error: impl std::fmt::Display) -> Status {
    Status::internal(error.to_string())
}
