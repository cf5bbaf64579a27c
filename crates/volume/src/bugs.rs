//! Seeded bugs. Each disables one consistency rule, so that the simulator can prove that it detects the
//! violation.

/// The seeded bugs of a session, all off by default. They take effect only with the `bugs` feature, through
/// `Session::set_bugs`.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Bugs {
    /// Stops requiring a replica before metad has committed it as stale.
    pub forget_stale: bool,
    /// Proposes a resync target as in-sync before requiring its acknowledgements.
    pub promote_early: bool,
    /// Treats a failed proposal as proof that the configuration is unchanged.
    pub take_error_as_unchanged: bool,
    /// Drops an unresponsive replica even if the session itself may be cut off.
    pub drop_without_evidence: bool,
    /// Counts the time that a write spends in the network as the latency of the drive.
    pub blame_drive_for_network: bool,
    /// Lets a resync target list its source before the source has acknowledged the older writes.
    pub list_early: bool,
    /// Completes flushes without waiting for a replica that is being promoted.
    pub flush_misses_target: bool,
    /// Reconciles from the replica with the lowest version, regardless of doubt.
    pub reconcile_lowest: bool,
    /// Serves before the writes of reconciliation are flushed.
    pub serve_before_flush: bool,
    /// Completes a read without waiting for overlapping writes in flight.
    pub read_unacknowledged: bool,
    /// Sends overlapping writes concurrently.
    pub no_range_lock: bool,
    /// Completes reads without checking the leases.
    pub no_lease_check: bool,
    /// Seals a generation without draining and flushing it.
    pub seal_misses_write: bool,
    /// Reconciles the extents of a generation that is being sealed into the next generation.
    pub reconcile_into_new: bool,
    /// Lets resync attempts continue across a seal.
    pub seal_leaves_attempt: bool,
    /// Makes a clone read its parent's head instead of the generation that it was created from.
    pub parent_head: bool,
    /// Counts `min_in_sync` on the proposed set while the change is undecided.
    pub count_proposed: bool,
    /// Lets the flushes of a replica in doubt raise the durable watermark.
    pub doubt_raises_watermark: bool,
    /// Detaches cleanly without flushing.
    pub close_unflushed: bool,
    /// Counts a replica that refused a write for lack of space as having applied it.
    pub full_replica_stays_in_sync: bool,
    /// Reconciles with replicas in doubt even if a majority is not in doubt.
    pub trust_flushes_in_doubt: bool,
    /// Unlocks a request's blocks before the request completes, although the next session may repeat all of
    /// it.
    pub unlock_early: bool,
    /// Detaches a clone from its parent while a snapshot of the clone still reads from the parent.
    pub detach_under_snapshot: bool,
    /// Shows the guest a larger size before all drives have recorded it.
    pub grow_before_size_recorded: bool,
    /// Decrypts the blocks that a clone inherits with the clone's own key.
    pub own_key_for_parent: bool,
}

/// The enabled bugs. Without the `bugs` feature, every check compiles to `false`.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Seeded(Bugs);

impl Seeded {
    #[cfg(feature = "bugs")]
    pub(crate) fn new(bugs: Bugs) -> Seeded {
        Seeded(bugs)
    }
    pub(crate) fn has(self, bug: impl Fn(&Bugs) -> bool) -> bool {
        cfg!(feature = "bugs") && bug(&self.0)
    }
}
