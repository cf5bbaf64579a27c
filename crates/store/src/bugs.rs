//! Seeded bugs. Each one disables a single rule of the store, so that tests can prove that the simulator
//! detects the resulting failure.

macro_rules! bugs {
    ($($(#[$doc:meta])* $name:ident;)*) => {
        /// The set of enabled seeded bugs. Without the `bugs` feature the store ignores this set.
        #[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
        pub struct Bugs { $($(#[$doc])* pub $name: bool),* }
        impl Bugs {
            /// No bug is enabled.
            pub const NONE: Bugs = Bugs { $($name: false),* };
            /// The names of all bugs, in declaration order.
            pub const NAMES: &[&str] = &[$(stringify!($name)),*];
            /// Returns a set with only the named bug enabled, or `None` if the name is unknown.
            pub fn named(name: &str) -> Option<Bugs> {
                match name { $(stringify!($name) => Some(Bugs { $name: true, ..Bugs::NONE }),)* _ => None }
            }
        }
    };
}

bugs! {
    /// Acknowledges a write before its journal write has completed.
    ack_before_journal;
    /// Acknowledges a batch while an earlier batch is still incomplete.
    ack_without_prefix;
    /// Writes a block back to the data zone before its journal entry is flushed.
    writeback_before_flush;
    /// Reuses a freed extent before the entry that frees it is flushed.
    reuse_before_flush;
    /// Writes a table page that reflects journal entries which are not flushed yet.
    page_ahead;
    /// Journals the entry of a cancelled large write, possibly after a newer write to the same extent.
    late_large_entry;
    /// Does not mark branches as in doubt after a power loss.
    ignore_doubt;
    /// Lets a resync fetch overwrite blocks that were written since the resync attempt began.
    fetch_over_newer;
    /// Admits writes from an older epoch.
    skip_epoch_check;
    /// Lists unflushed batches in the journal index.
    index_early;
    /// Omits discarded extents from the report that answers a fence.
    forget_discards;
    /// Directs a write to the newest physical extent, even if that belongs to a sealed generation.
    write_into_sealed;
    /// Lets a write evict overlay blocks of older generations.
    supersede_sealed;
    /// Frees extents that retained views need but the head does not.
    free_retained;
    /// Applies a retention list to generations that are newer than the list.
    late_list_frees;
    /// Drops a zero extent or zero marker although it hides an older generation or a parent branch.
    drop_hiding_zero;
    /// Serves views that the replica does not hold completely.
    serve_incomplete;
    /// Answers a fence before the new epoch is flushed.
    epoch_unflushed;
    /// Journals a resync fetch with blocks that were written since the attempt began, and skips them only in
    /// memory. The next replay then overwrites the newer data.
    replay_fetch_over_newer;
    /// Answers a fence while large writes of older sessions are still in flight.
    report_undrained;
    /// Lets a fence overtake writes that passed the epoch check and are queued for the journal.
    check_before_queue;
    /// Clears the in-doubt state at the next restart.
    forget_doubt;
    /// Does not mark branches as uncompared after an unclean mount.
    trust_unclean_mount;
    /// Admits a repair although the block has changed since it was found corrupt.
    repair_over_newer;
    /// Reports the drive as full although freed extents are only waiting for a flush.
    refuse_freed;
    /// Lets a FUA journal write stand in for a flush although earlier batches are not durable.
    fua_without_prefix;
}
