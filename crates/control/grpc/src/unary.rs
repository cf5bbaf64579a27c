//! Makes and serves the unary calls. The generated clients and servers use these functions.
//!
//! tonic's code is generic over the messages, and compiling it for each call would take a third of metad's build. Here
//! it sees only encoded messages, and so is compiled once.

use crate::codec::malformed;
use prost::Message;
use prost::bytes::{Buf, BufMut, Bytes};
use std::convert::Infallible;
use tonic::body::Body;
use tonic::client::{Grpc, GrpcService};
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::{Body as HttpBody, BoxFuture, StdError, http};
use tonic::{Request, Response, Status};

/// The codec that leaves messages encoded.
pub struct Raw;

impl Codec for Raw {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Raw;
    type Decoder = Raw;

    fn encoder(&mut self) -> Raw {
        Raw
    }

    fn decoder(&mut self) -> Raw {
        Raw
    }
}

impl Encoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&message);
        Ok(())
    }
}

impl Decoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}

fn encode(message: &impl Message) -> Bytes {
    message.encode_to_vec().into()
}

/// Decodes a message.
///
/// # Errors
///
/// Fails if it is malformed.
pub fn decode<M: Message + Default>(encoded: &[u8]) -> Result<M, Status> {
    M::decode(encoded).map_err(malformed)
}

pub(crate) async fn call<T, M: Message, R: Message + Default>(
    grpc: &mut Grpc<T>,
    path: &'static str,
    request: Request<M>,
) -> Result<Response<R>, Status>
where
    T: GrpcService<Body>,
    T::ResponseBody: Send + 'static,
    <T::ResponseBody as HttpBody>::Error: Into<StdError>,
{
    grpc.ready().await.map_err(not_ready)?;
    let (metadata, extensions, message) = request.into_parts();
    let request = Request::from_parts(metadata, extensions, encode(&message));
    let path = http::uri::PathAndQuery::from_static(path);
    let (metadata, encoded, extensions) = grpc.unary(request, path, Raw).await?.into_parts();
    Ok(Response::from_parts(metadata, decode(&encoded)?, extensions))
}

fn not_ready(error: impl Into<StdError>) -> Status {
    Status::unknown(format!("Service was not ready: {}", error.into()))
}

/// The most bytes of a request and of a response.
pub type Limits = (Option<usize>, Option<usize>);
/// Turns an encoded request into an encoded response.
pub type Handler = Box<dyn FnOnce(Request<Bytes>) -> BoxFuture<Response<Bytes>, Status> + Send>;
/// The HTTP response to a call.
pub type Served = BoxFuture<http::Response<Body>, Infallible>;

/// Serves one call with `handler`.
pub(crate) fn serve<
    M: Message + Default,
    R: Message,
    F: Future<Output = Result<Response<R>, Status>> + Send,
>(
    request: http::Request<Body>,
    limits: Limits,
    handler: impl FnOnce(Request<M>) -> F + Send + 'static,
) -> Served {
    let handler: Handler = Box::new(|request| {
        Box::pin(async move {
            let (metadata, extensions, encoded) = request.into_parts();
            let response = handler(Request::from_parts(metadata, extensions, decode(&encoded)?));
            let (metadata, message, extensions) = response.await?.into_parts();
            Ok(Response::from_parts(metadata, encode(&message), extensions))
        })
    });
    serve_encoded(request, limits, handler)
}

/// Serves one call with `handler`, and leaves the messages encoded.
///
/// # Panics
///
/// Never, because tonic calls the handler once.
pub fn serve_encoded(request: http::Request<Body>, limits: Limits, handler: Handler) -> Served {
    let mut handler = Some(handler);
    let service =
        tower::service_fn(move |request| handler.take().expect("the call has one request")(request));
    let mut grpc = tonic::server::Grpc::new(Raw).apply_max_message_size_config(limits.0, limits.1);
    Box::pin(async move { Ok(grpc.unary(service, request).await) })
}
