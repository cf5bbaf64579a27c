//! Which hosts of a container orchestrator may use a volume, and which of their block devices may write it.
//!
//! # Invariants
//!
//! - There is a target only beside a writer, and the two are on different hosts.
//! - A device that has lost its claim never resumes, so the right to write moves only from a writer to its target.

use proto::{BranchId, LogIndex, NodeId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The longest name of a host, in bytes. It is CSI's limit for a node ID.
pub const HOST_MAX: usize = 256;

/// The hosts that may use a volume.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Publication {
    /// The hosts' names. There is exactly one unless `read_only` or `migration` is set.
    pub hosts: BTreeSet<String>,
    /// Whether the hosts only read.
    pub read_only: bool,
    /// The log index at which the first of the hosts was added.
    pub round: LogIndex,
    /// The writer's block device, once it has claimed the volume.
    pub claim: Option<Claim>,
    /// Set if a second host may join for a live migration.
    pub migration: Option<Migration>,
    /// The log index at which the latest host or device was added.
    pub revision: LogIndex,
}

/// A block device's right to write a published volume.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Claim {
    /// Identifies the device.
    pub mapping: u64,
    /// Identifies its latest attempt to connect.
    pub ticket: u64,
    /// The branch that the device has seen. A rollback replaces it, and so ends the claim.
    pub branch: BranchId,
}

/// The state of a publication that admits two hosts. See `docs/decisions/0087-read-write-many.md`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Migration {
    /// The host of [`Publication::claim`], while that is set.
    writer: String,
    /// The newer of two devices.
    target: Option<Target>,
}

/// A device that reads through the writer's session, until its first write makes it the writer.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Target {
    /// The device's host.
    pub host: String,
    /// The device and its ticket.
    pub claim: Claim,
    /// The node through which it last tried to open the volume.
    pub node: Option<NodeId>,
}

impl Publication {
    /// Returns a publication that has no hosts yet.
    #[must_use]
    pub fn new(read_only: bool, migratable: bool, round: LogIndex) -> Publication {
        let migration = migratable.then(Migration::default);
        Publication { hosts: BTreeSet::new(), read_only, round, claim: None, migration, revision: round }
    }

    /// Invalidates the requests that were made before a host or device was added at `index`.
    pub fn revise(&mut self, index: LogIndex) {
        self.revision = index;
    }

    /// Returns the host whose device may write, if there is such a device.
    #[must_use]
    pub fn writer(&self) -> Option<&String> {
        let host = self.migration.as_ref().map(|migration| &migration.writer).or(self.hosts.first());
        self.claim.and(host)
    }

    /// Returns the target of the migration in progress.
    #[must_use]
    pub fn target(&self) -> Option<&Target> {
        self.migration.as_ref()?.target.as_ref()
    }

    /// Returns the claims of the writer and of the target.
    pub fn claims(&self) -> impl Iterator<Item = Claim> {
        self.claim.into_iter().chain(self.target().map(|target| target.claim))
    }

    /// Records a device's new ticket. An unknown device replaces the previous one of its host, and becomes the target
    /// if the other host has a device.
    pub fn set_claim(&mut self, host: &str, claim: Claim) {
        if let Some(own) = self.claim.as_mut().filter(|own| own.mapping == claim.mapping) {
            *own = claim;
            return;
        }
        self.end_claim_of(host);
        match &mut self.migration {
            Some(migration) if self.claim.is_some() => {
                migration.target = Some(Target { host: host.into(), claim, node: None });
            }
            Some(migration) => {
                migration.writer = host.into();
                self.claim = Some(claim);
            }
            None => self.claim = Some(claim),
        }
    }

    /// Records the node through which the target opens the volume.
    pub fn locate_target(&mut self, node: NodeId) {
        if let Some(Migration { target: Some(target), .. }) = &mut self.migration {
            target.node = Some(node);
        }
    }

    /// Ends the writer's claim. The target, if any, becomes the writer.
    pub fn promote_target(&mut self) {
        self.claim = self.migration.as_mut().and_then(|migration| {
            let target = migration.target.take()?;
            migration.writer = target.host;
            Some(target.claim)
        });
    }

    /// Ends the claim of a host's device.
    pub fn end_claim_of(&mut self, host: &str) {
        if self.writer().is_some_and(|writer| writer == host) {
            self.promote_target();
        } else if let Some(migration) = &mut self.migration {
            migration.target.take_if(|target| target.host == host);
        }
    }

    /// Ends the claim of the device `mapping`, if the publication is migratable.
    pub fn unclaim(&mut self, mapping: u64) {
        let Some(migration) = &mut self.migration else { return };
        migration.target.take_if(|target| target.claim.mapping == mapping);
        if self.claim.is_some_and(|claim| claim.mapping == mapping) {
            self.promote_target();
        }
    }

    /// Ends all claims if the branch that the devices have seen `has_changed`. Returns whether it has ended any.
    pub fn end_claims_if(&mut self, has_changed: impl FnOnce(BranchId) -> bool) -> bool {
        let ended = self.claim.take_if(|claim| has_changed(claim.branch)).is_some();
        if ended && let Some(migration) = &mut self.migration {
            migration.target = None;
        }
        ended
    }
}
