//! A gRPC connection within one process.

use hyper_util::rt::TokioIo;
use std::io;
use tonic::transport::{Channel, Endpoint, Server};

const BUFFER_BYTES: usize = 64 << 10;

/// Returns a channel whose requests go to `routes`. No other process can reach them, because there is no socket.
///
/// The handlers run on the current Tokio runtime, whichever thread uses the channel.
#[must_use]
pub fn channel(routes: axum::Router) -> Channel {
    let endpoint =
        Endpoint::from_static("http://loopback").initial_connection_window_size(crate::CONNECTION_WINDOW);
    endpoint.connect_with_connector_lazy(tower::service_fn(move |_| {
        let (client, server) = tokio::io::duplex(BUFFER_BYTES);
        let incoming = tokio_stream::once(io::Result::Ok(server));
        tokio::spawn(Server::builder().add_routes(routes.clone().into()).serve_with_incoming(incoming));
        std::future::ready(io::Result::Ok(TokioIo::new(client)))
    }))
}
