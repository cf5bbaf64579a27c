//! Administration of the cluster itself: nodes, drives, status and errors.

mod addresses;
mod bench;
mod blockd_memory;
pub mod certificates;
mod command_line;
mod declarative;
mod demo;
mod dev_cluster;
mod diagnostics;
mod drain;
mod drives;
pub mod growth;
mod guides;
mod health;
mod installation;
mod just_stopped;
mod metad_memory;
mod pools;
mod preflight;
mod procedures;
mod released;
mod restart;
mod shards;
mod share_commands;
mod slices;
mod upgrade;
