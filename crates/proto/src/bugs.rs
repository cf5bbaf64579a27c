//! Seeded bugs: switches that each disable one safety rule, to prove that the tests notice its absence.
//!
//! The code that enforces a rule asks [`Bug::fires`] whether to break it. Without the cargo feature `bugs`, the
//! answer is the constant `false`, and the compiler removes the faulty code.
//!
//! With the feature, a test turns bugs on through `Switches`. The switches belong to the calling thread. A state
//! machine never leaves its thread, so it needs no field for them, and tests that run in parallel do not affect each
//! other.
//!
//! To add a bug, declare it below and call `fires` where the rule makes a difference. The simulator then fails to
//! compile until the bug has a scenario. See `docs/internals/simulator.md#seeded-bugs`.

/// The crate that contains a seeded bug.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Component {
    /// The storage engine of one drive.
    Store,
    /// The session of one volume.
    Volume,
    /// The data plane of one node.
    Node,
    /// The metadata state machine.
    Meta,
    /// A rule of recovery that matters only in rare orders of events. The exhaustive model finds these bugs, and the
    /// simulator does not look for them.
    Model,
}

macro_rules! bugs {
    ($($component:ident { $($bug:ident = $description:literal,)* })*) => {
        /// A seeded bug.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum Bug { $($(#[doc = concat!("If enabled: ", $description, ".")] $bug,)*)* }

        impl Bug {
            /// Every seeded bug, in declaration order.
            pub const ALL: &[Bug] = &[$($(Bug::$bug,)*)*];

            /// Returns the incorrect behaviour that the bug introduces.
            pub const fn description(self) -> &'static str {
                match self { $($(Bug::$bug => $description,)*)* }
            }

            /// Returns the crate that contains the bug.
            pub const fn component(self) -> Component {
                match self { $($(Bug::$bug)|* => Component::$component,)* }
            }
        }
    };
}

bugs! {
    Store {
        AckBeforeJournal = "acknowledge a write before its journal entry is written",
        AckWithoutPrefix = "acknowledge a journal batch while an earlier batch is incomplete",
        SettleBeforeCheckpoint = "overwrite a block in its home before a checkpoint has recorded its loose successor",
        ReuseBeforeCheckpoint = "reuse freed pages before a checkpoint has recorded the release",
        CheckpointUnflushed = "write the superblock before the table log is flushed",
        LogTailEarly = "move the table log's tail before the sweep has completed a lap",
        OneSuperblock = "complete a checkpoint after writing only one copy of the superblock",
        ChecksumsAhead = "write a row of checksums to its page before a checkpoint has logged it",
        ChecksumCopiesTogether = "write the second copy of a checksum page before the first is flushed",
        SettleOverNewer = "let the cleaner replace a block that was overwritten while it was copied",
        MergeOverNewer = "let a merge replace the newer layer's blocks with the older one's",
        PackOverNewer = "let the packer replace a block that was overwritten while it was compressed",
        PackProbed = "pack a layer after a probe has found that a write to it needs no space",
        PackedHasRoom = "admit an overwrite of packed data as if it needed no space",
        RefusePackedOverwrite = "keep an overwrite of packed data from borrowing the headroom",
        SpendUncommittedSavings = "promise the space that packing has saved before a checkpoint has recorded it",
        MergeThinnedEarly = "merge a layer that still has a home in the last checkpoint",
        FetchOutrunsPacker = "let a resync fill the drive while its data waits to be packed",
        ReplayUnverified = "replay an unflushed batch without verifying its data",
        ReplayLargeUnverified = "replay a large write without verifying its data after the process has died",
        LateLargeEntry = "apply a large write's entry over a newer write",
        IgnoreDoubt = "do not put replicas in doubt after a power loss",
        FetchOverNewer = "let a resync fetch overwrite writes made since the resync began",
        EqualVersions = "assume that equal versions imply equal contents",
        KeepAbsent = "keep blocks on the resync target that the source does not have",
        FetchOnlyChanged = "fetch only the source's changes of a view in which the target has blocks of its own",
        ClaimMissedViews = "let a resync skip the views that were sealed while its target was stale",
        ClaimUncomparedViews = "let a resync skip the views of a drive that may have lost flushed writes",
        SkipEpochCheck = "accept requests from an old epoch",
        ForgetDiscards = "omit an in-flight discard from the fence report",
        WriteIntoSealed = "write a new generation's data into a sealed extent",
        SupersedeSealed = "let a newer generation supersede a sealed generation's loose block",
        FreeRetained = "free an extent that a snapshot references",
        LateListFrees = "let a late retention list free generations that are newer than the list",
        DropHidingZero = "drop a zero that hides older data",
        ServeIncomplete = "serve a view from a replica that is incomplete for it",
        ReportUndrained = "respond to a fence while older large writes still wait for a batch",
        CheckBeforeQueue = "check a write's epoch before it enters a queue that a fence can overtake",
        ForgetDoubt = "forget that a replica is in doubt after a second restart",
        TrustUncleanMount = "do not compare a drive's replicas after an unclean mount",
        RepairOverNewer = "let a repair overwrite a newer write",
        EpochUnflushed = "respond to a fence before its epoch is flushed",
        ReplayFetchOverNewer = "let a resync fetch overwrite newer blocks during journal replay",
        RefuseFreed = "report a full drive although space is about to be freed",
        FuaWithoutPrefix = "let a FUA journal write replace a flush although earlier batches are not durable",
        FuaForLargeWrite = "omit FUA from the data of a large write whose batch replaces a flush",
        DurableAckFromCache = "mark acknowledgements as durable although the drive has a volatile cache",
    }
    Volume {
        ForgetStale = "stop writing to a replica without marking it stale",
        PromoteEarly = "promote a replica before the session requires its acknowledgements",
        TakeErrorAsUnchanged = "assume that a failed or unanswered proposal changed nothing",
        DoubtIsWitness = "drop an absent member on the word of a member in doubt",
        DropWithoutEvidence = "drop a silent member although the session itself may be partitioned",
        BlameDriveForNetwork = "count the time in the network as a drive's latency",
        ListEarly = "list the resync source before older writes are acknowledged",
        SurveyIgnoresSource = "promote an empty replica although its source has data",
        SurveyIgnoresWrites = "promote an empty replica although its chunk was written during the survey",
        FlushMissesTarget = "omit the replica being promoted from a flush",
        ReconcileLowest = "reconcile to the lowest version instead of the highest",
        ServeBeforeFlush = "start serving before reconciled blocks are flushed",
        ReadUnacknowledged = "complete a read that overlaps an unacknowledged write",
        NoRangeLock = "send overlapping writes concurrently",
        NoLeaseCheck = "complete reads without checking leases",
        SealMissesWrite = "seal a snapshot that misses an acknowledged write",
        IdleMissesDiscard = "report a volume as idle although its guest has discarded data",
        IdleForgetsPredecessor = "report a volume as idle although the previous session may have written",
        ReconcileIntoNew = "reconcile an earlier session's writes into the new generation",
        SealLeavesAttempt = "let a resync attempt continue to copy across a seal",
        ParentHead = "read a clone's absent blocks from the parent's head instead of its snapshot",
        OwnKeyForParent = "decrypt a clone's inherited blocks with its own key",
        FullReplicaStaysInSync = "keep a replica in-sync after it refused a write for lack of space",
        DetachUnderSnapshot = "detach a clone from its parent while one of its snapshots needs the parent",
        CommitUnreportedChunks = "commit all new chunks when the session has created only the first ones",
        GrowBeforeSizeRecorded = "use a larger size before the drives of existing chunks have recorded it",
        RescanPerChunk = "search all chunks for degraded ones whenever one chunk's configuration changes",
        CountProposed = "count min_in_sync on a proposed configuration that is still undecided",
        DoubtRaisesWatermark = "let a member in doubt raise the durable watermark",
        CloseUnflushed = "hand a volume over without flushing it",
        UnlockEarly = "let a newer write run between the parts of a write that the next session retries",
        KeepReplacedBlock = "merge a partial write with a kept block that another write has replaced",
        TrustFlushesInDoubt = "trust a drive that lost power although a majority did not",
        RefillUnexamined = "refill or erase a replica that was left behind after a power failure, unexamined",
        TrustKnownLiar = "go on without an absent replica from drives that have lost flushed data before",
        IgnoreStaleWitness = "go on without an absent replica although a stale one proves a loss",
        IgnoreSurvivorsDiffer = "drop an absent replica although a survivor has lost flushed data",
        LossUnrecorded = "end the doubt of all replicas of a chunk without recording the possible loss",
        ProofDespiteUnflushed = "let a guest continue on replicas in doubt although it had an unflushed write",
        OneDurableAckForAll = "skip the flushes of all drives because one of them is write-through",
    }
    Node {
        EraseUnreadableDonor = "take a removed replica for unneeded although it could not be read",
        LeaseThroughRestart = "forget granted leases across a restart",
        FenceBeforeLease = "respond to a fence before the older lease has expired",
        OldConnection = "process frames from a superseded connection",
        KeepAttempt = "take the head that an aborted resync attempt has copied for the view that was sealed from it",
        ResumePastUnfetched = "continue a resync behind extents that the aborted attempt has not fetched",
        TrustResyncBase = "skip the views that a resync target claims to hold although their versions differ",
        TrustFailedDrive = "trust a drive that failed under the previous process",
        TrustRetriedDrive = "trust a drive that is mounted again in the process in which it failed",
        RetryWithIoInFlight = "retry a drive while its failed mount still has I/O in flight",
        ShareWithOutdatedPeer = "hand a session over to a node that shared an older session",
        AttachOnAnyShard = "attach a branch on a shard that does not own it",
        NoLeaseFromSibling = "read without a lease from a drive on another shard of the same node",
        CacheIgnoresGeneration = "serve a snapshot from the cached blocks of an older one",
        SharedNameWithoutGeneration = "give the blocks of all snapshots the same names in the shared cache",
        CacheKeepsBadBlock = "cache a bad block as absent",
    }
    Meta {
        EraseUnproven = "erase a removed replica without reading back the replicas that stay",
        ApplyOldConfiguration = "apply a proposal that is based on an old configuration",
        ApplyOldEpoch = "apply a command from a superseded session",
        SkipAbsenceWait = "go on without a host that may still be booting after a power failure",
        SilenceIsIdle = "extend a rewind point although the session has not answered",
        DetachOldEpoch = "accept a clean detach from a superseded session",
        ForgetFollower = "fence the target of a migration once the source has a new session",
        ReaderFencesSource = "fence the source of a migration for a target that has only read",
    }
    Model {
        TrustUnpromoted = "trust the watermark of a replica whose drive has no record of its promotion",
        KeepUnpromotedWrite = "leave a write in place that only a replica without a record of its promotion has",
        ReconcileFromOutdated = "reconcile from an uncompared replica that is behind another's durable watermark",
        ReplaceFlushedWithOlder = "replace an unreadable flushed write with the older data of a replica that has lost it",
        WriteDespiteDoubt = "write to a replica in doubt until it is dropped",
        WatermarkBeforeComparison = "send the durable watermark to a drive that has not been compared",
        ReadBackInDoubt = "erase a removed replica after the read-back of a replica in doubt",
        UncomparedIsComplete = "remove the source of a move although its target has not been compared",
    }
}

impl Bug {
    /// Returns the name that documents and the command line use, such as `skip_epoch_check`.
    pub fn name(self) -> String {
        let mut name = String::new();
        for letter in format!("{self:?}").chars() {
            if letter.is_ascii_uppercase() && !name.is_empty() {
                name.push('_');
            }
            name.push(letter.to_ascii_lowercase());
        }
        name
    }

    /// Returns the bug with this [name](Self::name), if there is one.
    pub fn named(name: &str) -> Option<Bug> {
        Bug::ALL.iter().copied().find(|bug| bug.name() == name)
    }

    /// Records that the switch was reached, and returns whether the caller must break the rule.
    ///
    /// Call this only where the rule makes a difference, which usually means as the last operand of a condition.
    /// Otherwise a scenario that never needs the rule looks like a missing check.
    #[inline(always)]
    pub fn fires(self) -> bool {
        self.fires_if(|| true)
    }

    /// Like `matters() && self.fires()`, but evaluates `matters` only while a test watches this bug.
    #[inline(always)]
    pub fn fires_if(self, matters: impl FnOnce() -> bool) -> bool {
        if !(state().watched.contains(self) && matters()) {
            return false;
        }
        #[cfg(feature = "bugs")]
        STATE.set(State { reached: state().reached.with(self), ..state() });
        self.is_enabled()
    }

    /// Returns whether the bug is on, without recording anything. This is for code that only supports the bug, such as
    /// an assertion that would catch it before the check under test does.
    #[inline(always)]
    pub fn is_enabled(self) -> bool {
        state().enabled.contains(self)
    }
}

/// A set of seeded bugs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Bugs(u128);

const _: () = assert!(Bug::ALL.len() <= u128::BITS as usize, "each bug needs a bit in `Bugs`");

impl Bugs {
    /// The empty set.
    pub const NONE: Bugs = Bugs(0);

    /// Returns this set with `bug` added.
    #[must_use]
    pub const fn with(self, bug: Bug) -> Bugs {
        Bugs(self.0 | 1 << bug as u32)
    }

    /// Returns whether `bug` is in the set.
    #[inline(always)]
    pub const fn contains(self, bug: Bug) -> bool {
        self.0 >> bug as u32 & 1 == 1
    }
}

impl From<Bug> for Bugs {
    fn from(bug: Bug) -> Bugs {
        Bugs::NONE.with(bug)
    }
}

#[derive(Clone, Copy)]
struct State {
    /// The bugs whose switches record that they were reached. This includes all enabled ones.
    watched: Bugs,
    enabled: Bugs,
    #[cfg(feature = "bugs")]
    reached: Bugs,
}

const OFF: State = State {
    watched: Bugs::NONE,
    enabled: Bugs::NONE,
    #[cfg(feature = "bugs")]
    reached: Bugs::NONE,
};

#[cfg(feature = "bugs")]
thread_local! {
    static STATE: std::cell::Cell<State> = const { std::cell::Cell::new(OFF) };
}

#[inline(always)]
fn state() -> State {
    #[cfg(feature = "bugs")]
    return STATE.get();
    #[cfg(not(feature = "bugs"))]
    OFF
}

/// Controls the seeded bugs of the current thread. Dropping it turns them all off.
#[cfg(feature = "bugs")]
#[derive(Debug)]
#[must_use = "dropping the switches turns the bugs off"]
pub struct Switches(std::marker::PhantomData<*const ()>);

#[cfg(feature = "bugs")]
impl Switches {
    /// Turns `bug` on.
    ///
    /// # Panics
    ///
    /// Panics if other `Switches` of this thread control any bug.
    pub fn enable(bug: Bug) -> Switches {
        Switches::new(bug.into(), Bugs::NONE)
    }

    /// Turns the `enabled` bugs on. The switches of the `watched` ones record that they were reached even if they
    /// are off.
    ///
    /// # Panics
    ///
    /// Panics if other `Switches` of this thread control any bug.
    pub fn new(enabled: Bugs, watched: Bugs) -> Switches {
        assert_eq!(state().watched, Bugs::NONE, "this thread's switches are already in use");
        STATE.set(State { watched: Bugs(watched.0 | enabled.0), enabled, ..OFF });
        Switches(std::marker::PhantomData)
    }

    /// Returns the bugs whose switches were reached since the previous call.
    pub fn take_reached(&self) -> Bugs {
        STATE.replace(State { reached: Bugs::NONE, ..state() }).reached
    }
}

#[cfg(feature = "bugs")]
impl Drop for Switches {
    fn drop(&mut self) {
        STATE.set(OFF);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_snake_case_and_identify_their_bug() {
        assert_eq!(Bug::SkipEpochCheck.name(), "skip_epoch_check");
        assert!(Bug::ALL.iter().all(|bug| Bug::named(&bug.name()) == Some(*bug)));
    }

    #[test]
    fn unwatched_bug_does_not_evaluate_its_condition() {
        assert!(!Bug::ChecksumsAhead.fires_if(|| unreachable!()));
    }

    #[cfg(feature = "bugs")]
    #[test]
    fn enabled_bug_fires_where_it_matters_until_the_switches_are_dropped() {
        let switches = Switches::enable(Bug::ChecksumsAhead);
        assert!(
            Bug::ChecksumsAhead.is_enabled()
                && !Bug::ChecksumsAhead.fires_if(|| false)
                && !Bug::ListEarly.fires()
        );
        assert_eq!(switches.take_reached(), Bugs::NONE);
        assert!(Bug::ChecksumsAhead.fires());
        assert_eq!(switches.take_reached(), Bug::ChecksumsAhead.into());
        drop(switches);
        assert!(!Bug::ChecksumsAhead.fires());
    }

    #[cfg(feature = "bugs")]
    #[test]
    fn watched_bug_is_reached_but_does_not_fire() {
        let switches = Switches::new(Bugs::NONE, Bug::ChecksumsAhead.into());
        assert!(!Bug::ChecksumsAhead.fires());
        assert_eq!(
            [switches.take_reached(), switches.take_reached()],
            [Bug::ChecksumsAhead.into(), Bugs::NONE]
        );
    }
}
