//! The TLS port for the relays of other hosts.
//!
//! Every certificate of the cluster completes the handshake. A connection reaches a share only while the leader's order
//! lists the certificate's key, so a revoked or detached host is cut off with the next order.

use super::messages::Peer;
use super::{Share, Shares};
use crate::daemon::ACCEPT_RETRY;
use crate::gate::Client;
use grpc::pki::{Subject, Tls};
use kernel_devices::host::shares::{Admission, Greeting, receive_line, send_line, tune};
use os::locked;
use std::io;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;

/// The limit for the handshake and the greeting together.
const GREETING_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a host keeps its locks after its relay has closed the connection. That outlasts the replacement of a pod. A
/// host that dies closes nothing, and loses its locks with its NFS lease.
const RELAY_ABSENCE_MAX: Duration = Duration::from_secs(300);

pub(super) async fn serve(shares: Shares, listener: TcpListener, tls: Tls) {
    loop {
        let Ok((stream, address)) = listener.accept().await else {
            sleep(ACCEPT_RETRY).await;
            continue;
        };
        let shares = shares.clone();
        let acceptor = TlsAcceptor::from(tls.server());
        tokio::spawn(async move {
            if let Err(error) = connect(&shares, stream, &acceptor).await {
                tracing::debug!(%address, %error, "the connection of a relay has failed");
            }
        });
    }
}

/// A host that has completed the handshake.
struct Visitor {
    key: u128,
    /// The name that it states. It is `None` for a storage host, whose key suffices.
    host: Option<String>,
}

impl Visitor {
    /// Returns the host's entry in the list, if that admits it.
    fn admitted_by(&self, peers: Option<&Vec<Peer>>) -> Option<Peer> {
        let mut peers = peers?.iter().filter(|peer| peer.key == self.key.to_be_bytes());
        peers.find(|peer| self.host.as_ref().is_none_or(|host| *host == peer.host)).cloned()
    }
}

/// Counts a host as connected until it is dropped.
struct Connected<'a> {
    share: &'a Share,
    host: &'a str,
}

impl<'a> Connected<'a> {
    fn new(share: &'a Share, host: &'a str) -> Connected<'a> {
        share.hosts.send_modify(|hosts| *hosts.entry(host.into()).or_default() += 1);
        Connected { share, host }
    }
}

impl Drop for Connected<'_> {
    fn drop(&mut self) {
        self.share.hosts.send_modify(|hosts| {
            hosts.entry(self.host.into()).and_modify(|count| *count -= 1);
            hosts.retain(|_, count| *count > 0);
        });
    }
}

async fn connect(shares: &Shares, stream: TcpStream, acceptor: &TlsAcceptor) -> io::Result<()> {
    tune(&stream)?;
    let greet = async {
        let mut stream = acceptor.accept(stream).await?;
        let greeting: Greeting = receive_line(&mut stream).await?;
        io::Result::Ok((stream, greeting))
    };
    let (mut stream, greeting) = timeout(GREETING_TIMEOUT, greet).await??;
    let certificate = grpc::pki::peer(stream.get_ref().1).ok_or(io::ErrorKind::PermissionDenied)?;
    let is_node = certificate.identity().is_some_and(|identity| matches!(identity.subject, Subject::Node(_)));
    let host = (!is_node).then(|| greeting.host.unwrap_or_default());
    let visitor = Visitor { key: certificate.key_id(), host };

    let share = locked(shares).get(&greeting.share).cloned();
    let Some(share) = share.filter(|share| share.peers.borrow().is_some()) else {
        return send_line(&mut stream, &Admission::NotServed).await;
    };
    let mut peers = share.peers.clone();
    let entry = visitor.admitted_by(peers.borrow().as_ref());
    let Some(entry) = entry else { return send_line(&mut stream, &Admission::Refused).await };

    let client = if entry.read_only { Client::Reader } else { Client::Authenticated };
    let serve = async {
        let connected = Connected::new(&share, &entry.host);
        send_line(&mut stream, &Admission::Admitted).await?;
        let Some(session) = share.gate.forward(stream, client).await? else { return Ok(()) };
        drop(connected);
        timeout(RELAY_ABSENCE_MAX, share.gate.keep_locks(session, client)).await?
    };
    let is_revoked = |peers: &Option<Vec<Peer>>| visitor.admitted_by(peers.as_ref()).as_ref() != Some(&entry);
    tokio::select! {
        result = serve => result,
        _ = async { peers.wait_for(is_revoked).await.is_ok() } => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_orchestrator_needs_both_its_key_and_an_attached_name() {
        let peer = |key: u128, host: &str| Peer {
            key: key.to_be_bytes().into(),
            host: host.into(),
            read_only: false,
        };
        let peers = vec![peer(1, "n1"), peer(2, "worker")];
        let admit = |key, host: Option<&str>| {
            Visitor { key, host: host.map(String::from) }.admitted_by(Some(&peers)).map(|peer| peer.host)
        };
        assert_eq!(admit(1, None).as_deref(), Some("n1"));
        assert_eq!(admit(2, Some("worker")).as_deref(), Some("worker"));
        assert_eq!(
            [admit(2, Some("n1")), admit(2, Some("")), admit(3, Some("worker")), admit(3, None)],
            [const { None }; 4]
        );
    }
}
