//! metad's TCP port: TLS handshakes, and the separation of the cluster's members from everyone else.

use super::gate::{Peer, PeerInfo};
use crate::access::gate::admission::Gate;
use api::https::Stream;
use api::listener::{Connection, Listener};
use api::pki::Tls;
use std::io;
use std::sync::Arc;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_rustls::TlsAcceptor;
use tokio_stream::wrappers::ReceiverStream;

/// The connections for one gRPC server.
pub type Incoming = ReceiverStream<io::Result<Stream<Connection, PeerInfo>>>;

/// Accepts connections until a stream is dropped. The first stream yields the members of the cluster. The second
/// yields all other clients, which stay on probation (see [`api::listener`]).
pub fn accept(listener: TcpListener, tls: Tls, gate: Gate) -> (Incoming, Incoming) {
    let (members, of_members) = mpsc::channel(1);
    let (others, of_others) = mpsc::channel(1);
    let mut listener = Listener::new(listener);
    tokio::spawn(async move {
        loop {
            let connection = tokio::select! {
                connection = listener.accept() => connection,
                () = members.closed() => return,
            };
            let handshake = TlsAcceptor::from(tls.open_server()).accept(connection);
            let gate = gate.clone();
            let members = members.clone();
            let others = others.clone();
            tokio::spawn(async move {
                let stream = tokio::select! {
                    stream = handshake => stream,
                    () = members.closed() => return,
                };
                let Ok(mut stream) =
                    stream.inspect_err(|error| tracing::debug!(%error, "TLS handshake failed"))
                else {
                    return;
                };
                let peer = api::pki::peer(stream.get_ref().1).and_then(|certificate| {
                    let subject = certificate.identity()?.subject.clone();
                    Some(Arc::new(Peer { subject, key: certificate.key_id(), certificate }))
                });
                let is_member = peer.as_ref().is_some_and(|peer| gate.is_member(peer));
                if is_member {
                    stream.get_mut().0.end_probation();
                }
                let address = stream.get_ref().0.tcp().peer_addr().ok().map(|address| address.ip());
                let client = Stream { tls: stream, client: PeerInfo { peer, address }, before_io: |_, _| {} };
                let _ = if is_member { members } else { others }.send(Ok(client)).await;
            });
        }
    });
    (ReceiverStream::new(of_members), ReceiverStream::new(of_others))
}
