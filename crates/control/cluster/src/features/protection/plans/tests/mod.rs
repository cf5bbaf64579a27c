//! Tests of plans.

mod guests;
mod identity;
mod shortening;

use crate::testing::fleet::Fleet;
use crate::testing::requests::row_request;
use proto::Span;
use schedule::calendar::MINUTE;
use schema::rows::{DaemonStatus, RepositoryConfig};
use schema::{rpc, v1};

const DISKS: [&str; 2] = ["vm-1-disk-0", "vm-1-disk-1"];

/// Returns a cluster with these volumes, the repository `r` and a daemon that claims nothing.
fn site(volumes: &[&str]) -> Fleet {
    let mut fleet = Fleet::new(3);
    for name in volumes {
        fleet.ready(name, 16);
    }
    fleet.admin(row_request("r", &RepositoryConfig { connected: true, ..Default::default() })).unwrap();
    fleet.admin(row_request("node-1", &DaemonStatus::default())).unwrap();
    fleet
}

/// Runs until the middle of a minute.
fn run_to(fleet: &mut Fleet, minute: u64) {
    fleet.run(Span::millis(minute * MINUTE + MINUTE / 2 - fleet.wall_ms()));
    assert!(crate::MetaState::load(fleet.state.rows()).unwrap() == fleet.state);
}

fn named(name: &str) -> v1::NameRequest {
    v1::NameRequest { name: name.into(), ..Default::default() }
}

fn listed(fleet: &mut Fleet, name: &str) -> v1::GuestSummary {
    fleet.read(rpc::ListGuests).guests.into_iter().find(|guest| guest.name == name).expect("the guest exists")
}
