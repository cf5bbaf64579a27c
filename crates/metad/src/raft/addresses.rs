//! Addresses of members that have moved, for as long as the Raft log does not record them.
//!
//! The members' addresses are part of the replicated membership, and changing it needs a quorum. If a majority
//! has moved, the members must first find each other at the new addresses. These overrides are neither stored
//! nor permanent, so they cannot hide a later change. They are safe because every Raft message names the
//! member and the cluster that it is meant for.

use super::types::MetadId;
use os::locked;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// How long an override lasts. The command that set it renews it with every retry.
const LIFETIME: Duration = Duration::from_secs(30);

/// The temporary addresses, each with the time at which it was set. Clones share them.
#[derive(Clone, Default)]
pub struct Addresses(Arc<Mutex<BTreeMap<MetadId, (String, Instant)>>>);

impl Addresses {
    /// Overrides the addresses of these members.
    pub fn set(&self, addresses: BTreeMap<MetadId, String>) {
        let now = Instant::now();
        locked(&self.0).extend(addresses.into_iter().map(|(id, address)| (id, (address, now))));
    }

    /// Returns the override for a member, if there is one.
    pub fn get(&self, id: MetadId) -> Option<String> {
        locked(&self.0).get(&id).filter(|(_, at)| at.elapsed() < LIFETIME).map(|(address, _)| address.clone())
    }

    /// Returns the address to use for a member whose address in the membership is `listed`.
    pub fn resolve(&self, id: MetadId, listed: &str) -> String {
        self.get(id).unwrap_or_else(|| listed.to_owned())
    }
}
