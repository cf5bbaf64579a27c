//! Parses ids, and describes the replicas of a chunk.

use api::v1;
use cluster::{AdminRefusal, AdminResponse};
use errors::Failure;
use proto::{ChunkIndex, Configuration, MemberState, RequestId};
use schema::marks;
use std::collections::{BTreeMap, BTreeSet};
use tonic::Status;

/// Parses a 16-byte id. `field` names it in the error.
pub fn parse_id(field: &str, bytes: &[u8]) -> Result<[u8; 16], Status> {
    bytes.try_into().map_err(|_| Status::invalid_argument(format!("{field} must be 16 bytes long")))
}

/// Parses a request id. An empty field means that the request has none.
pub fn request_id(bytes: &[u8]) -> Result<Option<RequestId>, Status> {
    if bytes.is_empty() {
        return Ok(None);
    }
    Ok(Some(RequestId(u128::from_be_bytes(parse_id("request", bytes)?))))
}

pub fn chunk(state: &cluster::MetaState, index: ChunkIndex, c: &Configuration) -> v1::Chunk {
    let replica = |m: &proto::Member| v1::Replica {
        node: m.location.node.0,
        drive: state.whole_drive(m.location.drive).0,
        incarnation: m.location.incarnation.0,
        state: match m.state {
            MemberState::InSync => v1::ReplicaState::InSync,
            MemberState::Stale => v1::ReplicaState::Stale,
            MemberState::Leaving => v1::ReplicaState::Leaving,
        }
        .into(),
        up: !state.drive_down(m.location.drive),
        node_name: state.node_name(m.location.node),
    };
    v1::Chunk {
        index: index.0,
        configuration_number: c.number.0,
        replicas: c.members.iter().map(replica).collect(),
    }
}

/// Converts a refusal into a gRPC status with an `ErrorDetail`.
pub fn refused(refusal: &AdminRefusal) -> Status {
    api::error::refusal(refusal.failure())
}

pub fn unexpected(response: &AdminResponse) -> Status {
    Status::internal(format!("unexpected response from the metadata service: {response:?}"))
}

/// Combines the labels and the marks of a request into their stored form.
pub fn stored_labels(
    labels: BTreeMap<String, String>,
    marks: Option<&v1::Marks>,
) -> Result<BTreeMap<String, String>, Status> {
    let Some(key) = labels.keys().find(|key| marks::is_mark(key)) else {
        return Ok(marks::encode(labels, marks));
    };
    let failure = AdminRefusal::BadLabel { key: format!("{key:.80}") }.failure();
    Err(api::error::refusal(Failure {
        cause: "the key is reserved for the backup daemons".into(),
        ..failure
    }))
}

/// Like [`stored_labels`], for the labels and the marks to remove.
pub fn stored_keys(keys: &[String], marks: Option<&v1::Marks>) -> Result<BTreeSet<String>, Status> {
    Ok(stored_labels(keys.iter().map(|key| (key.clone(), String::new())).collect(), marks)?
        .into_keys()
        .collect())
}
