//! Sends requests to [`backup_helper`] from async code.

use crate::Options;
use backup_helper::Request;
use backup_helper::server::{self, Settings};
use os::channel::Channel;
use serde::de::DeserializeOwned;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;
use tokio::io::Interest;
use tokio::net::UnixDatagram;

/// A request that the helper works on.
pub struct Call(Channel);

impl Call {
    pub fn start(options: &Options, request: Request) -> io::Result<Call> {
        let own = || Settings {
            hooks_dir: options.hooks_dir.clone(),
            proxmox_program: options.proxmox_helper.clone(),
            sockets: Vec::new(),
        };
        server::send(request, own).map(Call)
    }

    /// Waits for the reply, and returns its value and its descriptor.
    pub async fn reply<T: DeserializeOwned>(&self) -> io::Result<(T, Option<OwnedFd>)> {
        // Tokio only watches this copy. `AsyncFd` would need unsafe code.
        let copy = std::os::unix::net::UnixDatagram::from(self.0.as_fd().try_clone_to_owned()?);
        copy.set_nonblocking(true)?;
        let is_ready =
            || if self.0.wait(Duration::ZERO) { Ok(()) } else { Err(io::ErrorKind::WouldBlock.into()) };
        UnixDatagram::from_std(copy)?.async_io(Interest::READABLE, is_ready).await?;
        backup_helper::receive(&self.0)
    }

    /// Blocks until the reply has come, as a destructor must. Returns its value, or `None` after `timeout`.
    pub fn reply_within<T: DeserializeOwned>(&self, timeout: Duration) -> Option<io::Result<T>> {
        self.0.wait(timeout).then(|| Ok(backup_helper::receive(&self.0)?.0))
    }

    /// Makes the helper kill the program that it runs for this call, and waits for up to `timeout` until it has.
    pub fn cancel(&self, timeout: Duration) {
        self.0.finish();
        if !self.0.wait(timeout) {
            tracing::warn!("the backup helper has not confirmed the end of a program");
        }
    }
}

/// Sends a request, and returns the value of its reply.
pub async fn ask<T: DeserializeOwned>(options: &Options, request: Request) -> io::Result<T> {
    Ok(Call::start(options, request)?.reply().await?.0)
}
