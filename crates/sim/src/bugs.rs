//! The catalog of seeded bugs.
//!
//! Each bug disables one rule in a state machine. The ordinary scenarios must then violate a property, which
//! shows that the simulator exercises and checks that rule. `seeds.txt` records a seed for each bug.

/// The bugs enabled in a run, by crate.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Bugs {
    /// Bugs in the drive's storage engine.
    pub store: store::Bugs,
    /// Bugs in the volume session.
    pub volume: volume::Bugs,
    /// Bugs in the node.
    pub node: node::Bugs,
    /// Bugs in the metadata state machine.
    pub meta: meta::Bugs,
}

/// One entry of the catalog.
pub struct Bug {
    /// The name that `--bug` accepts.
    pub name: &'static str,
    /// The incorrect behavior that the bug introduces.
    pub description: &'static str,
    set: fn(&mut Bugs),
}

impl Bug {
    /// Returns the set in which only this bug is enabled.
    pub fn bugs(&self) -> Bugs {
        let mut b = Bugs::default();
        (self.set)(&mut b);
        b
    }
}

/// Looks up a bug by name.
pub fn named(name: &str) -> Option<&'static Bug> {
    ALL.iter().find(|b| b.name == name)
}

macro_rules! bugs {
    ($($name:literal $($krate:ident.$bug:ident)+ $description:literal;)*) => {
        /// Every seeded bug.
        pub const ALL: &[Bug] = &[$(Bug { name: $name, description: $description, set: |b| { $(b.$krate.$bug = true;)+ } }),*];
    };
}

bugs! {
    "ack_before_journal" store.ack_before_journal "acknowledge a write before its journal entry is written";
    "ack_without_prefix" store.ack_without_prefix "acknowledge a journal batch while an earlier batch is incomplete";
    "writeback_before_flush" store.writeback_before_flush "write blocks back before their journal entry is flushed";
    "reuse_before_flush" store.reuse_before_flush "reuse a freed extent before the release is flushed";
    "page_ahead" store.page_ahead "write a table page ahead of its journal entry";
    "index_early" store.index_early "list unflushed entries in the journal index";
    "late_large_entry" store.late_large_entry "apply a large write's entry over a newer write";
    "ignore_doubt" store.ignore_doubt "do not put replicas in doubt after a power loss";
    "fetch_over_newer" store.fetch_over_newer "let a resync fetch overwrite writes made since the resync began";
    "skip_epoch_check" store.skip_epoch_check "accept requests from an old epoch";
    "forget_discards" store.forget_discards "omit an in-flight discard from the fence report";
    "write_into_sealed" store.write_into_sealed "write a new generation's data into a sealed extent";
    "supersede_sealed" store.supersede_sealed "let a newer generation supersede a sealed generation's journal entry";
    "free_retained" store.free_retained "free an extent that a snapshot references";
    "late_list_frees" store.late_list_frees "let a late retention list free generations that are newer than the list";
    "drop_hiding_zero" store.drop_hiding_zero "drop a zero that hides older data";
    "serve_incomplete" store.serve_incomplete "serve a view from a replica that is incomplete for it";
    "report_undrained" store.report_undrained "respond to a fence before older large writes have finished";
    "check_before_queue" store.check_before_queue "check a write's epoch before it enters a queue that a fence can overtake";
    "forget_doubt" store.forget_doubt "forget that a replica is in doubt after a second restart";
    "trust_unclean_mount" store.trust_unclean_mount "do not compare a drive's replicas after an unclean mount";
    "repair_over_newer" store.repair_over_newer "let a repair overwrite a newer write";
    "epoch_unflushed" store.epoch_unflushed "respond to a fence before its epoch is flushed";
    "replay_fetch_over_newer" store.replay_fetch_over_newer "let a resync fetch overwrite newer blocks during journal replay";
    "refuse_freed" store.refuse_freed "report a full drive although freed extents only await a flush";
    "forget_stale" volume.forget_stale "stop writing to a replica without marking it stale";
    "promote_early" volume.promote_early "promote a replica before the session requires its acknowledgements";
    "take_error_as_unchanged" volume.take_error_as_unchanged "assume that a failed or unanswered proposal changed nothing";
    "drop_without_evidence" volume.drop_without_evidence "drop a silent member although the session itself may be partitioned";
    "blame_drive_for_network" volume.blame_drive_for_network "count the time in the network as a drive's latency";
    "list_early" volume.list_early "list the resync source before older writes are acknowledged";
    "flush_misses_target" volume.flush_misses_target "omit the replica being promoted from a flush";
    "reconcile_lowest" volume.reconcile_lowest "reconcile to the lowest version instead of the highest";
    "serve_before_flush" volume.serve_before_flush "start serving before reconciled blocks are flushed";
    "read_unacknowledged" volume.read_unacknowledged "complete a read that overlaps an unacknowledged write";
    "no_range_lock" volume.no_range_lock "send overlapping writes concurrently";
    "no_lease_check" volume.no_lease_check "complete reads without checking leases";
    "seal_misses_write" volume.seal_misses_write "seal a snapshot that misses an acknowledged write";
    "reconcile_into_new" volume.reconcile_into_new "reconcile an earlier session's writes into the new generation";
    "seal_leaves_attempt" volume.seal_leaves_attempt "keep a resync attempt running across a seal";
    "parent_head" volume.parent_head "read a clone's absent blocks from the parent's head instead of its snapshot";
    "own_key_for_parent" volume.own_key_for_parent "decrypt a clone's inherited blocks with its own key";
    "full_replica_stays_in_sync" volume.full_replica_stays_in_sync "keep a replica in-sync after it refused a write for lack of space";
    "detach_under_snapshot" volume.detach_under_snapshot "detach a clone from its parent while one of its snapshots needs the parent";
    "grow_before_size_recorded" volume.grow_before_size_recorded "use a larger size before the drives of existing chunks have recorded it";
    "count_proposed" volume.count_proposed "count min_in_sync on a proposed configuration that is still undecided";
    "doubt_raises_watermark" volume.doubt_raises_watermark "let a member in doubt raise the durable watermark";
    "close_unflushed" volume.close_unflushed "hand a volume over without flushing it";
    "unlock_early" volume.unlock_early "let a newer write run between the parts of a write that the next session retries";
    "trust_flushes_in_doubt" volume.trust_flushes_in_doubt store.trust_unclean_mount "trust a drive that lost power although a majority did not";
    "lease_through_restart" node.lease_through_restart "forget granted leases across a restart";
    "fence_before_lease" node.fence_before_lease "respond to a fence before the older lease has expired";
    "old_connection" node.old_connection "process frames from a superseded connection";
    "equal_versions" node.equal_versions "assume that equal versions imply equal contents";
    "keep_absent" node.keep_absent "keep blocks on the resync target that the source does not have";
    "keep_attempt" node.keep_attempt "continue a resync attempt from its old position with a different source";
    "trust_failed_drive" node.trust_failed_drive "trust a drive that failed under the previous process";
    "share_with_outdated_peer" node.share_with_outdated_peer "hand a session over to a node that shared an older session";
    "apply_old_configuration" meta.apply_old_configuration "apply a proposal that is based on an old configuration";
    "apply_old_epoch" meta.apply_old_epoch "apply a command from a superseded session";
    "detach_old_epoch" meta.detach_old_epoch "accept a clean detach from a superseded session";
}
