//! `blockd-map serve`: the service through which a container orchestrator maps volumes and mounts shares on this host.
//!
//! [`kernel_devices::host`] defines its calls. `server` handles them, and starts one mapper for each device. `relays`,
//! `connection` and `tunnels` carry the host's NFS traffic to a share. `container` runs the service on a host without the package.

mod connection;
mod container;
mod relays;
mod server;
pub mod tunnels;

pub use container::supervise;
pub use server::Server;
