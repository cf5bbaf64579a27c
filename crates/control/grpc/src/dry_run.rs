//! Dry runs: calls that the server validates without changing anything.
//!
//! A client marks a call with the header `blockd-dry-run`. The server handles it as usual up to its first
//! change. It then responds with the call's real error, or else with [`passed`], because the response message
//! would have to describe objects that do not exist.
//!
//! The header's value identifies the dry run with 32 hexadecimal digits. metad evaluates a call as if the
//! earlier calls of the same dry run had taken effect.

use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Code, Request, Response, Status};

/// The name of the header.
pub const HEADER: &str = "blockd-dry-run";

/// Builds a request, and marks it as part of the dry run `run` if that is given.
pub fn request<R>(message: R, run: Option<u128>) -> Request<R> {
    let mut request = Request::new(message);
    mark(&mut request, run);
    request
}

/// Marks a request as part of the dry run `run` if that is given.
///
/// # Panics
///
/// Never, because hexadecimal digits are a valid header value.
pub fn mark<R>(request: &mut Request<R>, run: Option<u128>) {
    if let Some(run) = run {
        request.metadata_mut().insert(HEADER, format!("{run:032x}").parse().expect("the value is ASCII"));
    }
}

/// Returns the dry run that a header value identifies. A malformed value still marks a dry run.
#[must_use]
pub fn parse(value: &[u8]) -> u128 {
    str::from_utf8(value).ok().and_then(|text| u128::from_str_radix(text, 16).ok()).unwrap_or(0)
}

/// Builds the status that ends a dry run which found no obstacle.
#[must_use]
pub fn passed() -> Status {
    let mut metadata = MetadataMap::new();
    metadata.insert(HEADER, MetadataValue::from_static("passed"));
    Status::with_metadata(Code::Aborted, "the dry run passed, and nothing was changed", metadata)
}

/// Converts the status [`passed`] into a response without a message.
///
/// # Errors
///
/// Returns any other status unchanged.
pub fn outcome<T>(result: Result<Response<T>, Status>) -> Result<Response<Option<T>>, Status> {
    match result {
        Err(status) if status.metadata().contains_key(HEADER) => Ok(Response::new(None)),
        result => Ok(result?.map(Some)),
    }
}
