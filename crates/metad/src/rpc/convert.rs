//! Parses ids, and converts the leader's refusals.

use cluster::{AdminRefusal, AdminResponse};
use proto::RequestId;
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

/// Converts a refusal into a gRPC status with an `ErrorDetail`.
pub fn refused(refusal: &AdminRefusal) -> Status {
    grpc::error::refusal(refusal.failure())
}

pub fn unexpected(response: &AdminResponse) -> Status {
    Status::internal(format!("unexpected response from the metadata service: {response:?}"))
}
