//! Renews the NFS lease of a client whose relay is not running, or that waits for a slow commit.
//!
//! The kernel's client cannot renew its own lease while its host's mapping service restarts. nfs-ganesha would then give
//! its locks away, and its programs would get I/O errors. The formats are those of RFC 5531 and RFC 8881.

use crate::calls::{CALL, op};
use crate::ganesha::LEASE_SECS;
use crate::xdr::{REPLY_BYTES_MAX, read_record, record_of};
use std::io;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

pub(crate) const RENEWAL_INTERVAL: Duration = Duration::from_secs(LEASE_SECS as u64 / 6);
const NFS4ERR_BADSLOT: u32 = 10053;

/// The ID of an NFS session.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Session(pub(crate) [u8; 16]);

impl Session {
    /// Renews the client's lease over a connection to nfs-ganesha, until the session no longer exists.
    pub(crate) async fn keep_alive(self, mut server: TcpStream) -> io::Result<()> {
        let call = self.renewal();
        loop {
            server.write_all(&call).await?;
            let mut reply = Vec::new();
            read_record(&mut server, &mut reply, REPLY_BYTES_MAX).await?;
            // The reply ends with the status of its only operation.
            if !reply.ends_with(&NFS4ERR_BADSLOT.to_be_bytes()) {
                return Ok(());
            }
            tokio::time::sleep(RENEWAL_INTERVAL).await;
        }
    }

    /// Returns a record with a `SEQUENCE` on a slot that does not exist.
    ///
    /// A valid slot would get out of step with the client. nfs-ganesha renews the lease before it checks the slot, which
    /// the suite `shares` verifies for each version.
    fn renewal(self) -> Vec<u8> {
        const NFS_PROGRAM: u32 = 100_003;
        const NO_SLOT: u32 = 1 << 30;
        // The transaction ID, CALL, RPC version 2, NFS version 4, and the procedure COMPOUND.
        let call = [1, CALL, 2, NFS_PROGRAM, 4, 1];
        // AUTH_SYS with 20 bytes for root, and an empty verifier.
        let credential = [1, 20, 0, 0, 0, 0, 0, 0, 0];
        // No tag, minor version 1, and one operation.
        let compound = [0, 1, 1, op::SEQUENCE];
        // The sequence ID, the slot, the highest slot, and no caching of the reply.
        let slot = [0, NO_SLOT, NO_SLOT, 0];
        let id = Vec::from_iter(self.0.as_chunks().0.iter().copied().map(u32::from_be_bytes));
        record_of(&[&call[..], &credential, &compound, &id, &slot].concat())
    }
}
