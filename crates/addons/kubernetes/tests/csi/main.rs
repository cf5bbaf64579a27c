//! Drives `blockd-csi` over its sockets, against a development cluster, with mapping services and real mounts.

mod consistency;
mod failover;
mod failures;
mod harness;
mod health;
mod kubernetes;
mod lifecycle;
mod long;
mod migration;
mod objects;
mod projects;
mod protection;
mod requests;
mod shares;
