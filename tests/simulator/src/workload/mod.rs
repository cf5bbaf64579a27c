//! The simulated users of the cluster.
//!
//! `guest` generates requests within the region that `layout` defines, and `driver` submits them and keeps the
//! guests attached. `migration` moves guests between nodes. `operator`, `offline`, `rewind`, `follow` and `pools` issue admin requests,
//! `lineage` follows the resulting clones and rollbacks, and `readers` reads snapshots. `publications` and `freeze` play
//! Kubernetes and its hosts, and `shares` plays the share daemons.

pub mod ageing;
pub mod cipher;
mod compression;
mod drive_growth;
pub mod driver;
pub mod encryption;
mod follow;
mod freeze;
pub mod guest;
mod last_resorts;
pub mod layout;
mod lineage;
mod low_latency;
mod migration;
mod offline;
pub mod operator;
mod pools;
pub mod publications;
pub mod readers;
mod rescue;
mod rewind;
pub mod shares;
