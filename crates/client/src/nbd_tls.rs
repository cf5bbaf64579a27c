//! TLS for the blocking NBD client.
//!
//! rustls's own stream type finishes writing before it reads. That would deadlock with a server that waits for its
//! replies to be read, so here the two directions are independent, and either may time out and be repeated.

use crate::discovery::CREDENTIAL_FILES;
use grpc::pki::rustls::ClientConnection;
use grpc::pki::{Credential, Subject, Tls};
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::time::Duration;

/// A TLS connection without its socket.
pub(crate) struct Session(ClientConnection);

impl Session {
    /// Performs the handshake with a node of the cluster, with the files in `certificates`.
    pub fn connect(socket: &mut TcpStream, certificates: &Path, timeout: Duration) -> io::Result<Session> {
        let read = |name| {
            let path = certificates.join(name);
            std::fs::read_to_string(&path)
                .map_err(|e| io::Error::new(e.kind(), format!("{}: {e}", path.display())))
        };
        let pem = CREDENTIAL_FILES.into_iter().map(read).collect::<io::Result<Vec<_>>>()?.join("\n");
        let tls = Credential::from_pem(&pem).and_then(Tls::new).map_err(io::Error::other)?;
        let mut connection =
            ClientConnection::new(tls.client(), grpc::pki::server_name()).map_err(io::Error::other)?;
        socket.set_read_timeout(Some(timeout))?;
        while connection.is_handshaking() {
            connection.complete_io(socket)?;
        }
        match grpc::pki::peer(&connection)
            .and_then(|peer| peer.identity().map(|identity| identity.subject.clone()))
        {
            Some(Subject::Node(_)) => Ok(Session(connection)),
            _ => Err(io::Error::other("the server's certificate is not that of a storage host")),
        }
    }

    /// Reads plaintext. Returns 0 at the end of the stream, which NBD's framing makes safe even without an alert.
    pub fn read(&mut self, socket: &mut TcpStream, buffer: &mut [u8]) -> io::Result<usize> {
        while self.0.wants_read() {
            if self.0.read_tls(socket)? == 0 {
                return Ok(0);
            }
            self.0.process_new_packets().map_err(io::Error::other)?;
        }
        self.0.reader().read(buffer)
    }

    /// Sends the earlier records, and then encrypts a prefix of `bytes`. Returns its length.
    pub fn write(&mut self, socket: &mut TcpStream, bytes: &[u8]) -> io::Result<usize> {
        while self.has_unsent() {
            self.0.write_tls(socket)?;
        }
        self.0.writer().write(bytes)
    }

    /// Returns whether [`Session::write`] must be called again, even without more bytes.
    pub fn has_unsent(&self) -> bool {
        self.0.wants_write()
    }
}
