//! The directed scenario of each seeded bug.
//!
//! Check a new or changed scenario with `sim --bugs rates --bug NAME` and `sim --bugs off --bug NAME`. At least one seed
//! in ten should detect the bug.

use super::Plan;
use super::script::Step::{self, *};
use super::script::Trigger::*;
use super::script::Who::{self, *};
use super::workload::Feature::{self, *};
use crate::counts::Fault;
use crate::workload::layout::Contents::Random;
use proto::bugs::Bug;

/// Lets the guest write enough for a fault to have something to damage.
const WARM_UP: Step = Wait(300, 800);
/// Lets the cluster act on a fault, and the periodic checks see the result.
const SETTLE: Step = Wait(600, 900);
const NO_CHANGES: Step = Changes { write: 0, discard: 0 };
const HALF_OF_32: Feature = StrictFill { extents: 32, percent: 50 };
const WRITES: Step = Changes { write: 60, discard: 0 };

impl Plan {
    /// Returns the scenario of `bug`.
    #[expect(clippy::too_many_lines, reason = "a table with one entry per bug")]
    pub fn of(bug: Bug) -> Plan {
        match bug {
            // The journal and the checkpoints.
            Bug::AckBeforeJournal => warm(&[]),
            Bug::AckWithoutPrefix => cold(&[Busy]).then(&[SlowDrive(Peer, 1500), Wait(1500, 1500)]),
            Bug::ReplayUnverified => {
                warm(&[NoFlushes, Extents(16)]).then(&[PowerLoss(All, 100), SETTLE]).rounds(3)
            }
            // The process dies after the header is written, while the data is still in flight.
            Bug::ReplayLargeUnverified => warm(&[LargeRequests, NoFlushes])
                .then(&[StallLargeWrites(Others, 150), Wait(150, 150), Kill(Others, 50), SETTLE])
                .rounds(3),
            Bug::ReuseBeforeCheckpoint => power_loss_at_the_switch(&[LargeRequests, NoFlushes, Busy], 300),
            Bug::CheckpointUnflushed => power_loss_at_the_switch(&[Busy, SmallJournals], 20).rounds(3),
            // The table must be larger than the last page of the log.
            Bug::LogTailEarly => cold(&[Extents(128), DeepQueue, Busy, SmallJournals]).then(&[
                Wait(2000, 2500),
                Kill(All, 50),
                SETTLE,
            ]),
            Bug::OneSuperblock => warm(&[Busy, SmallJournals])
                .then(&[DamageSuperblock(Others), Kill(Others, 50), SETTLE])
                .rounds(2),
            // The process ends after both copies of the page are written, and before the next checkpoint.
            Bug::ChecksumsAhead => warm(&[BlockMap(1024), Extents(8), Busy, SmallJournals])
                .then(&[Until(SwitchReached), Wait(20, 45), Kill(All, 50), SETTLE])
                .rounds(3),
            // Both copies are in flight, and they hold rows that the log no longer has.
            Bug::ChecksumCopiesTogether => warm(&[LargeRequests, Extents(32), Busy, SmallJournals])
                .then(&[Until(SwitchReached), PowerLoss(All, 100), SETTLE])
                .rounds(3),
            // A fetched extent waits for a batch, and the guest's write to that extent overtakes it.
            Bug::LateLargeEntry => resync(&[LargeRequests, NoFlushes, Busy, ShortSteps])
                .then(&[SlowDrive(All, 1000), Wait(1500, 1500)]),
            Bug::RepairOverNewer => {
                cold(&[Busy, FastScrub, SmallJournals]).then(&[Wait(100, 300), Corrupt(Guest)]).rounds(10)
            }

            // The erasure of replicas. The peers return after the corrupt replica has been copied in their place.
            Bug::EraseUnproven => warm(&[QuickRebuild, SmallJournals, Calm])
                .then(&[Snapshot, NO_CHANGES, Wait(4000, 4500), Corrupt(Guest)])
                .then(&[Kill(Peer, 18_000), Kill(OtherPeer, 18_000), Wait(21_000, 21_000)]),
            // The drive still cannot read when its only copy has been moved.
            Bug::EraseUnreadableDonor => warm(&[OneLocalCopy, Calm]).then(&[
                NO_CHANGES,
                FailReads(Guest, 27_000),
                Drain(Guest),
                Wait(28_000, 28_000),
            ]),

            // The cleaner.
            Bug::SettleBeforeCheckpoint => {
                power_loss_at_the_switch(&[BlockMap(1024), Extents(8), NoFlushes, Busy], 60).rounds(4)
            }
            Bug::SettleOverNewer => {
                warm(&[BlockMap(2048), Extents(8), Busy, SmallJournals]).then(&[Until(SwitchReached), SETTLE])
            }

            // Full drives. Large overwrites in flight hold the free extents while others are still unwritten.
            Bug::RefuseFreed => cold(&[Extents(24), TightDrives, DeepQueue, LargeRequests, NoFlushes, Busy])
                .then(&[SlowDrive(All, 2000), Wait(2000, 2000)]),
            Bug::FullReplicaStaysInSync => {
                cold(&[SmallDrives, LargeRequests, Busy]).then(&[Wait(150, 300), Snapshot]).rounds(8)
            }

            // Packing.
            Bug::PackOverNewer => {
                warm(&[Compression, SettleTime(10), FastDrives, Busy]).then(&[Until(SwitchReached), SETTLE])
            }
            // The snapshot has mostly discarded homes, and the head's layers get homes for lack of memory. The snapshot is
            // deleted just after its homes have settled, and the process ends before the next checkpoint.
            Bug::MergeThinnedEarly => cold(&[OnlyReads, SettleTime(3000), HistoryMemory(1024), Extents(8)])
                .then(&[Fill { first: 0, count: 8 }, Changes { write: 0, discard: 60 }, StartWriting])
                .then(&[Wait(800, 800), StopWriting, Snapshot, Wait(400, 400), FillPartly { count: 8 }])
                .then(&[Wait(4700, 5100), DeleteSnapshots, Until(SwitchReached)])
                .then(&[Wait(15, 60), Kill(All, 50), SETTLE]),
            // The drives are full, so each overwrite is probed and gets no credit. They then begin to pack.
            Bug::PackProbed => cold(&[OnlyReads, Extents(16), Busy, HALF_OF_32]).then(&[
                Fill { first: 0, count: 16 },
                SETTLE,
                StartWriting,
                WARM_UP,
                Compress,
                SETTLE,
            ]),
            // The random data does not fit.
            Bug::PackedHasRoom => {
                cold(&[OnlyReads, Compression, SettleTime(30), Extents(28), DeepQueue, Busy, HALF_OF_32])
                    .fill_slowly(28)
                    .then(&[WriteContents(Random), StartWriting, Wait(4000, 4000)])
            }
            // The random data fits only if it borrows from the headroom.
            Bug::RefusePackedOverwrite => {
                cold(&[OnlyReads, Compression, SettleTime(30), Extents(20), HALF_OF_32, DataFits])
                    .fill_slowly(20)
                    .then(&[SETTLE, WriteContents(Random)])
                    .fill_slowly(20)
            }
            // No checkpoint completes between the packing and the crash, and the guest asks for the saved space.
            Bug::SpendUncommittedSavings => cold(&[OnlyReads, Extents(28), FastDrives, HALF_OF_32])
                .then(&[Fill { first: 0, count: 15 }, SETTLE, SETTLE, StallFlushes(Peer, 900), Compress])
                .then(&[Wait(200, 300), WriteContents(Random), Fill { first: 15, count: 13 }])
                .then(&[Wait(300, 400), Kill(Peer, 50), SETTLE]),
            // The absent replica has room for the data only once that is packed.
            Bug::FetchOutrunsPacker => cold(&[
                OnlyReads,
                Compression,
                SettleTime(30),
                Extents(96),
                FastDrives,
                StrictFill { extents: 48, percent: 50 },
            ])
            .then(&[Kill(Peer, 7000), Fill { first: 0, count: 1 }, Wait(2000, 2000)])
            .fill_slowly(96)
            .then(&[Until(ResyncStarted), SETTLE, SETTLE]),

            // Flushes that are skipped.
            Bug::FuaWithoutPrefix => power_loss_at_the_switch(&[FastDrives, Flushes], 15),
            Bug::FuaForLargeWrite => power_loss_at_the_switch(&[FastDrives, Flushes, LargeRequests], 15),
            Bug::DurableAckFromCache => power_loss_at_the_switch(&[Flushes], 300),
            Bug::OneDurableAckForAll => {
                power_loss_at_the_switch(&[Flushes, OneWriteThroughDrive, Extents(16)], 600)
            }
            // The power fails between the detach and the next fence. If it failed everywhere, the next session would
            // reconcile despite the clean detach.
            Bug::CloseUnflushed => warm(&[NoFlushes, SlowMetad, Extents(16)])
                .then(&[Inject(Fault::CleanMove), Until(SwitchReached)])
                .then(&[Wait(150, 350), PowerLoss(Others, 100), SETTLE]),

            // Replicas that may have lost writes. The session must not drop them before the decisive step.
            Bug::IgnoreDoubt => warm(&[NoFlushes]).then(&[PowerLoss(Peer, 100), SETTLE]).rounds(2),
            Bug::ForgetDoubt => warm(&[NoFlushes])
                .then(&[PowerLoss(Peer, 100), Partition(Peer, 600)])
                .then(&[Wait(400, 400), Kill(Peer, 50), SETTLE]),
            Bug::TrustFailedDrive => warm(&[NoFlushes, Extents(16)])
                .then(&[CutOffMetad(Guest, 500), FailDrive(Peer), Wait(300, 400)])
                .then(&[Kill(Peer, 50), Kill(Guest, 50), SETTLE]),
            Bug::TrustRetriedDrive => warm(&[NoFlushes, Extents(16)])
                .then(&[CutOffMetad(Guest, 1600), FailDriveBriefly(Peer), Wait(1400, 1500)])
                .then(&[Kill(Guest, 50), SETTLE]),
            // A write fails while a flush hangs for longer than the delay of the retry.
            Bug::RetryWithIoInFlight => warm(&[Flushes, Busy, Extents(16)]).then(&[
                StallFlushes(Peer, 1800),
                Wait(0, 30),
                FailDriveBriefly(Peer),
                Wait(2500, 2500),
            ]),
            // Only the absent replicas have kept the unflushed writes, so the guest must wait for them.
            Bug::DoubtIsWitness => warm(&[NoFlushes]).then(&[
                FailDriveBriefly(Guest),
                Kill(Others, 6000),
                Wait(6000, 6000),
                SETTLE,
            ]),
            // The session cannot have the replica in doubt dropped, and the others have time to store the watermark.
            Bug::DoubtRaisesWatermark => warm(&[Extents(16), NoFlushes])
                .then(&[CutOffMetad(Guest, 9000), StopWriting, Wait(50, 100), PowerLoss(Peer, 100)])
                .then(&[Wait(5000, 6000), PowerLoss(Guest, 100), SETTLE]),
            // The guest outlasts the first power loss. The second one comes before the drives flush by themselves.
            Bug::ProofDespiteUnflushed => warm(&[RemoteGuest, NoFlushes])
                .then(&[StopWriting, Wait(5000, 6000), PowerLoss(Others, 100), Wait(14_000, 15_000)])
                .then(&[StartWriting, Wait(300, 700), StopWriting])
                .then(&[PowerLoss(Others, 100), Wait(8000, 8000)]),
            Bug::TrustUncleanMount => lost_flushed_writes(All),
            Bug::TrustFlushesInDoubt => {
                Plan { masked_by: Some(Bug::TrustUncleanMount), ..lost_flushed_writes(Guest) }
            }

            // The exhaustive model finds these. A run with one of them merely needs some scenario.
            Bug::TrustUnpromoted
            | Bug::KeepUnpromotedWrite
            | Bug::ReconcileFromOutdated
            | Bug::ReplaceFlushedWithOlder
            | Bug::WriteDespiteDoubt
            | Bug::WatermarkBeforeComparison
            | Bug::ReadBackInDoubt
            | Bug::UncomparedIsComplete => lost_flushed_writes(All),

            // A host that stays off.
            Bug::SkipAbsenceWait | Bug::LossUnrecorded => warm(&[ShortWait]).then(&[Blackout]),
            Bug::IgnoreSurvivorsDiffer => ignored_flushes(&[ShortWait, Flushes]).then(&[Blackout]),
            // The operator gives up the returned replica as soon as the script has ended.
            Bug::RefillUnexamined => {
                ignored_flushes(&[ShortWait, Flushes, TwoCopies]).then(&[Blackout, Wait(40_000, 40_000)])
            }
            // The first power loss exposes the drive. Its next mount must have left the cache before the second one.
            Bug::TrustKnownLiar => ignored_flushes(&[ShortWait, Flushes, TwoCopies]).then(&[
                PowerLoss(Guest, 100),
                Wait(25_000, 25_000),
                Blackout,
            ]),
            // The third replica is dropped just before the power fails, and returns as a stale one.
            Bug::IgnoreStaleWitness => ignored_flushes(&[ShortWait, Flushes]).then(&[
                Kill(OtherPeer, 5000),
                StartWriting,
                Wait(2500, 3000),
                Blackout,
            ]),

            // Writes and reads.
            Bug::NoRangeLock | Bug::KeepReplacedBlock => warm(&[SubBlockWrites]),
            // The guest reads writes that only the local replica has, and that replica then drops out.
            Bug::ReadUnacknowledged => warm(&[Reads, Busy, Extents(1)]).then(&[
                Mute(Guest, Others, 5000),
                Wait(200, 300),
                PowerLoss(Guest, 5000),
            ]),
            // FUA writes wait for their flush while newer writes complete. The next session retries them.
            Bug::UnlockEarly => warm(&[Flushes, Reads, Extents(8)])
                .then(&[StallFlushes(All, 700), Wait(400, 600), RenewSession, SETTLE])
                .rounds(2),
            Bug::OldConnection => warm(&[Extents(1)]).then(&[BreakLinksUnnoticed, Wait(1300, 1300)]),
            Bug::BlameDriveForNetwork => cold(&[Surge]),

            // Membership.
            Bug::ForgetStale => warm(&[SlowMetad]).then(&[Kill(Peer, 3000), Wait(3000, 3000)]),
            Bug::DropWithoutEvidence => warm(&[Calm]).then(&[Partition(Guest, 4000), Wait(4000, 4000)]),
            // One replica is left in-sync, and the promotion of a second one is undecided.
            Bug::CountProposed => cold(&[SlowMetad])
                .then(&[Kill(Peer, 5000), Kill(OtherPeer, 9000)])
                .then(&[Until(ResyncStarted), Until(SwitchReached), SETTLE]),
            Bug::TakeErrorAsUnchanged => {
                resync(&[]).then(&[Inject(Fault::ResponseLost), Until(SwitchReached), SETTLE])
            }
            Bug::ApplyOldConfiguration => cold(&[Calm])
                .then(&[Inject(Fault::CommandDuplicated), Kill(Peer, 3000), Wait(2000, 2000)])
                .then(&[Inject(Fault::CommandDuplicated), Wait(3000, 3000)]),
            // The old session's drop commits late. The replica is back by then, so the new session keeps it.
            Bug::ApplyOldEpoch => cold(&[])
                .then(&[Inject(Fault::CommandLate), Kill(OtherPeer, 450), Wait(400, 450)])
                .then(&[Takeover(Peer, 100), Wait(1500, 1500)])
                .rounds(3),
            Bug::DetachOldEpoch => cold(&[Calm])
                .then(&[Inject(Fault::CommandDuplicated), Inject(Fault::CleanMove), SETTLE])
                .rounds(3),

            // Resync.
            Bug::FetchOverNewer | Bug::ListEarly => {
                resync(&[]).then(&[SlowDrive(All, 1000), Wait(1500, 1500)])
            }
            Bug::ReplayFetchOverNewer => resync(&[])
                .then(&[SlowDrive(All, 2000), Until(SwitchReached)])
                .then(&[Wait(200, 500), Kill(Peer, 50), SETTLE]),
            // The first attempt cannot reach its source, but the guest's writes give the target the newest versions.
            Bug::EqualVersions => resync(&[RemoteGuest, Extents(16)])
                .then(&[Mute(Peer, Others, 600), Wait(500, 500)])
                .then(&[Kill(Peer, 50), Until(ResyncStarted), SETTLE]),
            // The volume is first written while the replica is away, which the next session does not know.
            Bug::SurveyIgnoresSource => warm(&[OnlyReads])
                .then(&[Kill(Peer, 2500), StartWriting, Wait(1200, 1500), StopWriting])
                .then(&[Wait(200, 200), RenewSession, Until(SwitchReached), SETTLE]),
            // The first writes complete between the responses of the source and the target.
            Bug::SurveyIgnoresWrites => warm(&[OnlyReads])
                .then(&[Kill(Peer, 1500), Until(SwitchReached), StallFlushes(Peer, 700)])
                .then(&[Wait(100, 200), StartWriting, Wait(200, 300), StopWriting, SETTLE, SETTLE]),
            Bug::KeepAbsent => resync(&[Discards, LargeRequests]).then(&[SETTLE]),
            // More extents differ than the target fetches at once, and the snapshot aborts the attempt.
            Bug::KeepAttempt | Bug::ResumePastUnfetched => missed_snapshot(&[Extents(128), Busy]).then(&[
                SlowDrive(All, 2000),
                Wait(700, 1300),
                Snapshot,
                Wait(2000, 2000),
            ]),
            // The source frees a discarded extent, and the guest then writes a part of it again.
            Bug::FetchOnlyChanged => warm(&[Discards, LargeRequests, Flushes, Extents(32)]).then(&[
                Kill(Peer, 4500),
                Wait(3500, 4000),
                Snapshot,
                Until(ResyncStarted),
                SETTLE,
            ]),
            // A false claim does harm only if its versions are not checked, and the check matters only for a false claim.
            Bug::ClaimMissedViews => {
                Plan { masked_by: Some(Bug::TrustResyncBase), ..snapshot_during_partition() }
            }
            Bug::TrustResyncBase => {
                Plan { masked_by: Some(Bug::ClaimMissedViews), ..snapshot_during_partition() }
            }
            Bug::ClaimUncomparedViews => {
                Plan { masked_by: Some(Bug::TrustResyncBase), ..warm(&[Flushes, Extents(16)]) }
                    .then(&[IgnoreFlushes(2000), Wait(500, 800), Snapshot, Wait(300, 500)])
                    .then(&[PowerLoss(All, 100), Until(ResyncStarted), SETTLE])
            }
            Bug::PromoteEarly => resync(&[NoFlushes])
                .then(&[Until(SwitchReached), StallFlushes(All, 500)])
                .then(&[Wait(20, 200), PowerLoss(All, 100), SETTLE]),
            Bug::FlushMissesTarget => resync(&[Flushes])
                .then(&[Until(SwitchReached), StallFlushes(Peer, 500)])
                .then(&[Wait(100, 400), PowerLoss(All, 100), SETTLE]),

            // Fences and leases.
            Bug::SkipEpochCheck => warm(&[]).fence_with_writes_in_flight(),
            // Each batch takes one large write, so several still wait when the fence is journaled.
            Bug::ReportUndrained => warm(&[LargeRequests, DeepQueue, Busy, Extents(32), ShortSteps])
                .then(&[SlowDrive(All, 1500)])
                .fence_with_writes_in_flight(),
            // The fence must overtake writes that wait longer than its flush, as they do for a full map.
            // Only one replica receives them, or another one would report their extents.
            Bug::CheckBeforeQueue => warm(&[RemoteGuest, DeepQueue, Busy, Extents(200), BlockMap(256)])
                .then(&[Mute(Guest, Peer, 3800), Mute(Guest, OtherPeer, 3800), Wait(30, 250)])
                .then(&[Takeover(Peer, 4000), Wait(4000, 4000)]),
            // The partition keeps the session from fencing the drive again before the check sees its epoch.
            Bug::EpochUnflushed => warm(&[Calm, NoFlushes])
                .then(&[StallFlushes(OtherPeer, 400), Takeover(Peer, 1), Wait(200, 300)])
                .then(&[PowerLoss(OtherPeer, 50), Partition(OtherPeer, 1000), SETTLE]),
            Bug::FenceBeforeLease => {
                warm(&[RemoteGuest]).then(&[Partition(Guest, 4000)]).unnoticed_takeover()
            }
            Bug::LeaseThroughRestart => warm(&[RemoteGuest])
                .then(&[Partition(Guest, 4000), Kill(Others, 50), Wait(100, 100)])
                .unnoticed_takeover(),
            Bug::NoLeaseCheck => warm(&[Reads, Calm]).then(&[Partition(Guest, 7000)]).unnoticed_takeover(),
            // The source restarts alone, and then with the target, which reconnects first.
            Bug::ForgetFollower | Bug::ReaderFencesSource => warm(&[Calm])
                .then(&[OpenStandby, Wait(500, 500), KeepClients])
                .then(&[Kill(Guest, 50), Wait(1000, 2000), Reconnect(Guest), Wait(4000, 5000)])
                .then(&[Kill(Guest, 50), Kill(Peer, 50), Wait(2000, 3000), Reconnect(Peer)])
                .then(&[Wait(500, 4000), Reconnect(Guest), Wait(6500, 6500), Reconnect(All), SETTLE])
                .then(&[PauseGuest, Wait(500, 500), MoveToStandby, Wait(2000, 2000), EndMigration]),
            // The migrated guest still reads through its old node, where a new guest then starts.
            Bug::ShareWithOutdatedPeer => warm(&[OnlyReads])
                .then(&[OpenStandby, Wait(200, 200), PauseGuest, Wait(200, 200), MoveToStandby])
                .then(&[CutOffMetad(Peer, 2000), Kill(Guest, 50), Wait(100, 100)])
                .then(&[Takeover(Guest, 2000), Wait(2000, 2000)]),

            // Reconciliation.
            Bug::ForgetDiscards => warm(&[Discards, Extents(16), Busy]).fence_with_writes_in_flight(),
            Bug::ServeBeforeFlush => interrupted_writes(&[]),
            Bug::ReconcileIntoNew => interrupted_writes(&[Snapshot, Wait(10, 50)]),
            // With only one replica that has kept its power, the other two take part in the reconciliation.
            Bug::ReconcileLowest => {
                warm(&[NoFlushes]).then(&[PowerLoss(Guest, 100), PowerLoss(Peer, 100), SETTLE]).rounds(2)
            }

            // Snapshots and clones.
            Bug::WriteIntoSealed | Bug::SupersedeSealed | Bug::FreeRetained => {
                warm(&[]).then(&[Snapshot, SETTLE]).rounds(2)
            }
            Bug::MergeOverNewer => {
                warm(&[Reads, Busy]).then(&[Snapshot, Wait(200, 400), DeleteSnapshots, SETTLE])
            }
            Bug::DropHidingZero => warm(&[Discards, LargeRequests]).then(&[Snapshot, SETTLE]).rounds(2),
            // The drive misses two lists, and its next mount collects garbage according to the old one.
            Bug::LateListFrees => cold(&[LargeRequests])
                .then(&[Snapshot, WARM_UP, CutOffMetad(Peer, 2500)])
                .then(&[Snapshot, Wait(300, 500), Snapshot, Wait(300, 500)])
                .then(&[Kill(Peer, 50), SETTLE]),
            Bug::ServeIncomplete => {
                warm(&[]).then(&[Partition(Peer, 5000), Wait(3000, 3000), Snapshot, Wait(2000, 2000)])
            }
            Bug::SealMissesWrite => cold(&[]).then(&[SlowDrive(Peer, 1000), WARM_UP, Snapshot]).rounds(3),
            Bug::SealLeavesAttempt => {
                resync(&[]).then(&[SlowDrive(Peer, 1000), Wait(0, 200), Snapshot, Wait(1500, 1500)])
            }
            Bug::ParentHead => warm(&[Reads]).then(&[CloneVolume, SETTLE]),
            Bug::OwnKeyForParent => warm(&[Reads, Encryption]).then(&[CloneVolume, SETTLE]),
            Bug::DetachUnderSnapshot => {
                warm(&[]).then(&[CloneVolume, Wait(200, 300), Snapshot, Wait(200, 300), Flatten, SETTLE])
            }

            // Idle minutes.
            Bug::IdleMissesDiscard => within_a_minute(&[Changes { write: 0, discard: 40 }]),
            Bug::IdleForgetsPredecessor => {
                within_a_minute(&[WRITES, WARM_UP, NO_CHANGES, SETTLE, RenewSession])
            }
            Bug::SilenceIsIdle => within_a_minute(&[WRITES, Wait(2500, 3000), CutOffMetad(Guest, 3500)]),

            // Creation.
            Bug::CommitUnreportedChunks => warm(&[Chunks(1100), FastDrives, Calm]),

            // Metadata loss.
            Bug::GrowBeforeSizeRecorded => warm(&[Growth])
                .then(&[BackUpMetadata, Grow, Until(SwitchReached), Wait(100, 300)])
                .then(&[RestoreMetadata, Kill(Guest, 50), SETTLE]),

            // Shards. With a second copy, the old session would lose that node's lease and stop anyway.
            Bug::NoLeaseFromSibling => warm(&[Shards, OneLocalCopy, Calm]).unnoticed_takeover(),
            Bug::AttachOnAnyShard => {
                cold(&[Shards, Calm]).then(&[Inject(Fault::CleanMove), WARM_UP]).rounds(2)
            }

            // The budget of work.
            Bug::RescanPerChunk => cold(&[Chunks(1024), FastDrives, Calm]),

            // The read cache.
            Bug::CacheIgnoresGeneration => remote_reader(&[RemoteGuest, Cache], &[]),
            Bug::SharedNameWithoutGeneration => remote_reader(&[RemoteGuest, SharedCache], &[]),
            // Only blocks that a checkpoint has recorded are corrupted.
            Bug::CacheKeepsBadBlock => {
                remote_reader(&[RemoteGuest, Cache, LargeRequests, SmallJournals], &[Corrupt(Peer)])
            }
        }
    }

    /// The guest writes this many extents, and leaves the drives time to pack them. A burst could exceed the fill level.
    fn fill_slowly(self, extents: u64) -> Plan {
        (0..extents).step_by(8).fold(self, |plan, first| {
            plan.then(&[Fill { first, count: (extents - first).min(8) }, Wait(300, 400)])
        })
    }

    /// Another guest takes the volume, and metad cannot tell the old session.
    fn unnoticed_takeover(self) -> Plan {
        self.then(&[CutOffMetad(Guest, 7000), Takeover(Peer, 7000), Wait(6000, 6000)])
    }

    /// Another guest takes the volume while the old session's writes to `OtherPeer` are held back. They arrive after the
    /// old lease has expired.
    fn fence_with_writes_in_flight(self) -> Plan {
        self.then(&[Mute(Guest, OtherPeer, 3800), Wait(100, 300), Takeover(Peer, 4000), Wait(4000, 4000)])
    }
}

/// Starts a plan whose steps begin as soon as the guest is attached.
fn cold(workload: &'static [Feature]) -> Plan {
    Plan { workload, steps: Vec::new(), rounds: 1, masked_by: None }
}

/// Starts a plan in which the guest runs undisturbed for a while.
fn warm(workload: &'static [Feature]) -> Plan {
    cold(workload).then(&[WARM_UP])
}

/// Starts a plan in which `Peer` is down until its replica is stale. Further steps follow when its resync has started.
fn resync(workload: &'static [Feature]) -> Plan {
    warm(workload).then(&[Kill(Peer, 1500), Until(ResyncStarted)])
}

/// Like [`resync`], with a snapshot while `Peer` is down.
fn missed_snapshot(workload: &'static [Feature]) -> Plan {
    warm(workload).then(&[Kill(Peer, 2000), Wait(1200, 1400), Snapshot, Until(ResyncStarted)])
}

/// `Peer` misses writes and a snapshot, but stays mounted and receives the retention list.
fn snapshot_during_partition() -> Plan {
    warm(&[]).then(&[Partition(Peer, 4500), Wait(3000, 3500), Snapshot, Until(ResyncStarted), SETTLE])
}

/// All hosts lose power at most `within` milliseconds after the switch was reached. No new flush completes in between.
fn power_loss_at_the_switch(workload: &'static [Feature], within: u64) -> Plan {
    warm(workload)
        .then(&[Until(SwitchReached), StallFlushes(All, within)])
        .then(&[Wait(within / 4, within), PowerLoss(All, 100), SETTLE])
        .rounds(2)
}

/// The drive on the guest's host loses writes that it has reported as flushed.
fn lost_flushed_writes(who: Who) -> Plan {
    warm(&[Flushes, Extents(16)]).then(&[IgnoreFlushes(2000), Wait(1000, 1500), PowerLoss(who, 300), SETTLE])
}

/// The drive on the guest's host has flushed writes only in its cache. The others have had time to store a durable
/// watermark above them.
fn ignored_flushes(workload: &'static [Feature]) -> Plan {
    warm(workload).then(&[SETTLE, IgnoreFlushes(15_000), Wait(1000, 1500), StopWriting, Wait(6000, 8000)])
}

/// After `last`, the session dies while `Peer` lacks writes that the other replicas have.
fn interrupted_writes(last: &[Step]) -> Plan {
    warm(&[])
        .then(&[Mute(Guest, Peer, 400), Wait(100, 200)])
        .then(last)
        .then(&[Kill(Guest, 50), Kill(Peer, 50), SETTLE])
        .rounds(2)
}

/// An idle volume gets a rewind point, and `steps` follow before the next minute.
fn within_a_minute(steps: &[Step]) -> Plan {
    warm(&[])
        .then(&[History(true), NO_CHANGES, Wait(300, 300), Until(MinuteBegun), Wait(400, 400)])
        .then(steps)
        .then(&[Until(MinuteBegun), Wait(2500, 2500), History(false)])
}

/// The guest's host reads a series of snapshots, each after `first`.
fn remote_reader(workload: &'static [Feature], first: &[Step]) -> Plan {
    warm(workload).then(&[Snapshot, Wait(200, 300)]).then(first).then(&[ReadSnapshot(Guest)]).rounds(3)
}
