//! Client library for blockd: the control-plane API, NBD URIs and a blocking NBD client.

pub mod control;
pub mod memory_server;
pub mod nbd_client;
pub mod uri;
