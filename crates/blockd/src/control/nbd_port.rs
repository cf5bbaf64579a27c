//! The TCP port for remote NBD clients.
//!
//! A node with `nbd_tcp` keeps that port open. Any other node follows the cluster setting `remote_nbd`, which metad
//! sends with each response to a report. The node does not store the setting, because it admits no remote client before
//! it has reached metad anyway.

use crate::config::Config;
use event_loop::net::Handshaker;
use os::{Address, locked};
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::Mutex;

/// The port that IANA has assigned to NBD.
const NBD_PORT: u16 = 10809;

/// Opens and closes the port, and knows its address.
pub struct NbdPort {
    handshaker: Handshaker,
    /// The address that the setting opens, or `None` if `nbd_tcp` overrides the setting.
    automatic: Option<SocketAddr>,
    /// The host under which clients reach the port. The node's certificate names it.
    host: Address,
    state: Mutex<State>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Closed,
    Open(u16),
    /// The port should be open, and the error has been logged.
    Failed,
}

impl NbdPort {
    /// `configured` is the bound `nbd_tcp`, and `data` is the address to which the data port is bound.
    ///
    /// # Errors
    /// Fails if the listener cannot be registered.
    pub fn new(
        config: &Config,
        configured: Option<TcpListener>,
        data: SocketAddr,
        handshaker: Handshaker,
    ) -> io::Result<NbdPort> {
        // Nodes that let the kernel choose their data port usually share a host.
        let mut automatic = data;
        automatic.set_port(if config.data_address.port() == 0 { 0 } else { NBD_PORT });
        let host = config.nbd_tcp.as_ref().filter(|address| !address.is_wildcard());
        let port = NbdPort {
            handshaker,
            automatic: configured.is_none().then_some(automatic),
            host: host.unwrap_or(&config.data_address).clone(),
            state: Mutex::new(State::Closed),
        };
        port.replace(configured)?;
        Ok(port)
    }

    /// Returns the `host:port` at which clients reach the node, or an empty string while the port is closed.
    #[must_use]
    pub fn address(&self) -> String {
        match *locked(&self.state) {
            State::Open(port) => self.host.with_port(port).to_string(),
            State::Closed | State::Failed => String::new(),
        }
    }

    /// Applies the setting `remote_nbd`. If another program has the port, the next call tries again.
    pub fn follow(&self, remote_nbd: bool) {
        let Some(address) = self.automatic else { return };
        let state = *locked(&self.state);
        if matches!((state, remote_nbd), (State::Open(_), true) | (State::Closed, false)) {
            return;
        }
        let bound = remote_nbd.then(|| TcpListener::bind(address)).transpose();
        match bound.and_then(|listener| self.replace(listener)) {
            Ok(()) => tracing::info!(remote_nbd, address = self.address(), "the NBD port has changed"),
            Err(_) if state == State::Failed => {}
            Err(error) => {
                tracing::error!(%address, %error, "cannot open the NBD port; free it, or set nbd_tcp to another");
                *locked(&self.state) = State::Failed;
            }
        }
    }

    fn replace(&self, listener: Option<TcpListener>) -> io::Result<()> {
        let bound = listener.as_ref().map(TcpListener::local_addr).transpose()?;
        self.handshaker.set_nbd_port(listener)?;
        *locked(&self.state) = bound.map_or(State::Closed, |bound| State::Open(bound.port()));
        Ok(())
    }
}
