//! Seeded bugs. Each one disables a safety rule, to prove that the simulator detects the violation.

/// Selects seeded bugs. All are off by default, and only `Node::set_bugs` (feature `bugs`) can enable them.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Bugs {
    /// After a restart, fences do not wait for the leases that the previous process may have granted.
    pub lease_through_restart: bool,
    /// A fence is processed before the leases of older sessions have expired.
    pub fence_before_lease: bool,
    /// A connection stays in use although the same peer has opened a newer one.
    pub old_connection: bool,
    /// A resync assumes that extents with equal versions have equal contents.
    pub equal_versions: bool,
    /// A resync keeps the extents that the source does not have.
    pub keep_absent: bool,
    /// A new resync attempt continues from the position of an aborted one instead of comparing again.
    pub keep_attempt: bool,
    /// A drive that failed under an earlier process is mounted as if it had kept its unflushed writes.
    pub trust_failed_drive: bool,
    /// A session serves, and is handed over to, a remote attachment that was paired with an older session.
    pub share_with_outdated_peer: bool,
}

/// The enabled bugs. Without the feature `bugs`, every check is constantly false and is compiled out.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct SeededBugs(Bugs);

impl SeededBugs {
    #[cfg(any(feature = "bugs", test))]
    pub(crate) fn new(bugs: Bugs) -> SeededBugs {
        SeededBugs(bugs)
    }

    pub(crate) fn has(self, bug: impl Fn(&Bugs) -> bool) -> bool {
        cfg!(any(feature = "bugs", test)) && bug(&self.0)
    }
}
