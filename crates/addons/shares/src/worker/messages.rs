//! The messages between the daemon and its worker.
//!
//! The worker's own link carries [`Command`]s, and a sign of life in the other direction. Each server has a further link for
//! [`Update`]s and [`Report`]s. The end of that link closes the server's gate.

use crate::clock::WallClock;
use crate::gate::Client;
use crate::keeper::Task;
use crate::lease::Lease;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// How often the worker sends a sign of life, which is an empty message.
pub(crate) const PULSE_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Serialize, Deserialize)]
pub(crate) enum Command {
    /// Carries the TLS port. It has the host's credential in PEM.
    Listen(String),
    /// Replaces the credential.
    Renew(String),
    /// Carries the link of a new server, of the share with this ID.
    Serve(u64),
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Update {
    Permit(Permit),
    /// The hosts that the leader's order admits.
    Peers(Vec<Peer>),
    /// Carries a link for a connection to the floating address. The connection follows on that link, and ends with it.
    Connection(Client),
    /// Answers the request with this number. If it has asked for a socket and `is_done`, this carries the socket.
    Answer {
        number: u64,
        is_done: bool,
    },
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Report {
    Request {
        number: u64,
        need: Need,
    },
    /// The names of the hosts that are connected to the TLS port.
    Hosts(Vec<String>),
}

/// Something that only the daemon can provide.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Need {
    /// A socket in the network namespace of nfs-ganesha.
    Socket,
    Task(Task),
}

/// The part of a server's [state](crate::server::State) by which its gate decides.
///
/// The lease has absolute times, so an update that arrives late can only pause the gate.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Permit {
    pub lease: Lease,
    pub clock: WallClock,
    pub has_full_reserve: bool,
}

/// A host that may connect to the TLS port.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Peer {
    /// The ID of its certificate's key, in 16 bytes.
    pub key: Vec<u8>,
    pub host: String,
    pub read_only: bool,
}
