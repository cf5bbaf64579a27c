//! Which hosts of a container orchestrator may use a volume, and which of their block devices may write it.
//!
//! # Invariants
//!
//! - There is a target only beside a writer, and the two are on different hosts.
//! - A device that has lost its claim never resumes, so the right to write moves only from a writer to its target.

use crate::stored::{Claim, Migration, MigrationTarget, Publication};
use proto::{BranchId, LogIndex, NodeId};

/// The longest name of a host, in bytes. It is CSI's limit for a node ID.
pub(super) const HOST_MAX: usize = 256;

impl Publication {
    /// Returns a publication that has no hosts yet.
    #[must_use]
    pub(super) fn new(read_only: bool, migratable: bool, round: LogIndex) -> Publication {
        let migration = migratable.then(Migration::default);
        Publication { read_only, round, migration, revision: round, ..Publication::default() }
    }

    /// Invalidates the requests that were made before a host or device was added at `index`.
    pub(super) fn revise(&mut self, index: LogIndex) {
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
    pub fn target(&self) -> Option<&MigrationTarget> {
        self.migration.as_ref()?.target.as_ref()
    }

    /// Returns the claims of the writer and of the target.
    pub fn claims(&self) -> impl Iterator<Item = Claim> {
        self.claim.into_iter().chain(self.target().map(|target| target.claim))
    }

    /// Records a device's new ticket. An unknown device replaces the previous one of its host, and becomes the target
    /// if the other host has a device.
    pub(super) fn set_claim(&mut self, host: &str, claim: Claim) {
        if let Some(own) = self.claim.as_mut().filter(|own| own.mapping == claim.mapping) {
            *own = claim;
            return;
        }
        self.end_claim_of(host);
        match &mut self.migration {
            Some(migration) if self.claim.is_some() => {
                migration.target = Some(MigrationTarget { host: host.into(), claim, node: None });
            }
            Some(migration) => {
                migration.writer = host.into();
                self.claim = Some(claim);
            }
            None => self.claim = Some(claim),
        }
    }

    /// Records the node through which the target opens the volume.
    pub(super) fn locate_target(&mut self, node: NodeId) {
        if let Some(Migration { target: Some(target), .. }) = &mut self.migration {
            target.node = Some(node);
        }
    }

    /// Ends the writer's claim. The target, if any, becomes the writer.
    pub(super) fn promote_target(&mut self) {
        self.claim = self.migration.as_mut().and_then(|migration| {
            let target = migration.target.take()?;
            migration.writer = target.host;
            Some(target.claim)
        });
    }

    /// Ends the claim of a host's device.
    pub(super) fn end_claim_of(&mut self, host: &str) {
        if self.writer().is_some_and(|writer| writer == host) {
            self.promote_target();
        } else if let Some(migration) = &mut self.migration {
            migration.target.take_if(|target| target.host == host);
        }
    }

    /// Ends the claim of the device `mapping`, if the publication is migratable.
    pub(super) fn unclaim(&mut self, mapping: u64) {
        let Some(migration) = &mut self.migration else { return };
        migration.target.take_if(|target| target.claim.mapping == mapping);
        if self.claim.is_some_and(|claim| claim.mapping == mapping) {
            self.promote_target();
        }
    }

    /// Ends all claims if the branch that the devices have seen `has_changed`.
    pub(super) fn end_claims_if(&mut self, has_changed: impl FnOnce(BranchId) -> bool) {
        let ended = self.claim.take_if(|claim| has_changed(claim.branch)).is_some();
        if ended && let Some(migration) = &mut self.migration {
            migration.target = None;
        }
    }
}
