//! The directed scenario of each seeded bug.
//!
//! Check a new or changed scenario with `sim --bugs rates --bug NAME` and `sim --bugs off --bug NAME`. At least one seed
//! in ten should detect the bug.

use super::Plan;
use super::script::Step::{self, *};
use super::script::Trigger::*;
use super::script::Who::*;
use super::workload::Feature::{self, *};
use crate::counts::Fault;
use proto::bugs::Bug;

/// Lets the guest write enough for a fault to have something to damage.
const WARM_UP: Step = Wait(300, 800);
/// Lets the cluster act on a fault, and the periodic checks see the result.
const SETTLE: Step = Wait(600, 900);

impl Plan {
    /// Returns the scenario of `bug`.
    #[expect(clippy::too_many_lines, reason = "a table with one entry per bug")]
    pub fn of(bug: Bug) -> Plan {
        match bug {
            // The journal and the checkpoints.
            Bug::AckBeforeJournal => Plan::new(&[], &[WARM_UP]),
            Bug::AckWithoutPrefix => Plan::new(&[Busy], &[SlowDrive(Peer, 1500), Wait(1500, 1500)]),
            Bug::WritebackBeforeFlush => Plan::new(
                &[Extents(1), NoFlushes],
                &[Wait(800, 1000), StallFlushes(All, 300), Wait(250, 300), PowerLoss(All, 100)],
            )
            .rounds(3),
            Bug::ReuseBeforeFlush => power_loss_at_the_switch(&[LargeRequests, NoFlushes], 300),
            Bug::PageAhead => power_loss_at_the_switch(&[LargeRequests, Busy, SmallJournals], 10),
            Bug::IndexEarly => power_loss_at_the_switch(&[Busy, NoFlushes, Extents(16), LargeRequests], 40),
            Bug::LateLargeEntry => Plan::new(
                &[LargeRequests, NoFlushes],
                &[
                    WARM_UP,
                    StallLargeWrites(Others, 150),
                    Wait(150, 150),
                    BreakLinksUnnoticed,
                    Wait(1300, 1300),
                ],
            ),
            Bug::RepairOverNewer => {
                Plan::new(&[Busy, FastScrub, SmallJournals], &[Wait(100, 300), Corrupt(Guest)]).rounds(10)
            }
            Bug::RefuseFreed => Plan::new(
                &[Extents(24), TightDrives, LargeRequests, NoFlushes, Busy],
                &[StallFlushes(All, 1200), Wait(1200, 1200)],
            ),
            Bug::FullReplicaStaysInSync => {
                Plan::new(&[SmallDrives, LargeRequests, Busy], &[Wait(150, 300), Snapshot]).rounds(8)
            }

            // Flushes that are skipped.
            Bug::FuaWithoutPrefix => power_loss_at_the_switch(&[FastDrives, Flushes], 15),
            Bug::FuaForLargeWrite => power_loss_at_the_switch(&[FastDrives, Flushes, LargeRequests], 15),
            Bug::DurableAckFromCache => power_loss_at_the_switch(&[Flushes], 300),
            Bug::OneDurableAckForAll => {
                power_loss_at_the_switch(&[Flushes, OneWriteThroughDrive, Extents(16)], 600)
            }
            Bug::CloseUnflushed => Plan::new(
                &[NoFlushes, SlowMetad, Extents(16)],
                &[
                    WARM_UP,
                    Inject(Fault::CleanMove),
                    Until(SwitchReached),
                    Wait(150, 350),
                    PowerLoss(Others, 100),
                    SETTLE,
                ],
            ),

            // Replicas that may have lost writes.
            Bug::IgnoreDoubt => Plan::new(&[NoFlushes], &[WARM_UP, PowerLoss(Peer, 100), SETTLE]).rounds(2),
            Bug::ForgetDoubt => Plan::new(
                &[NoFlushes],
                &[
                    WARM_UP,
                    PowerLoss(Peer, 100),
                    Partition(Peer, 600),
                    Wait(400, 400),
                    Kill(Peer, 50),
                    SETTLE,
                ],
            ),
            Bug::TrustFailedDrive => Plan::new(
                &[NoFlushes, Extents(16)],
                &[
                    WARM_UP,
                    CutOffMetad(Guest, 500),
                    FailDrive(Peer),
                    Wait(300, 400),
                    Kill(Peer, 50),
                    Kill(Guest, 50),
                    SETTLE,
                ],
            ),
            Bug::DoubtRaisesWatermark => Plan::new(
                &[Extents(16)],
                &[
                    WARM_UP,
                    LoseLeader(6000),
                    PowerLoss(Peer, 100),
                    Until(SwitchReached),
                    Wait(1500, 2000),
                    PowerLoss(Guest, 100),
                    SETTLE,
                ],
            ),
            Bug::TrustUncleanMount => lost_flushed_writes(true),
            Bug::TrustFlushesInDoubt => {
                Plan { masked_by: Some(Bug::TrustUncleanMount), ..lost_flushed_writes(false) }
            }

            // Writes and reads.
            Bug::NoRangeLock => Plan::new(&[SubBlockWrites], &[WARM_UP]),
            Bug::ReadUnacknowledged => Plan::new(
                &[Reads, Busy, Extents(1)],
                &[WARM_UP, Mute(Guest, Others, 5000), Wait(200, 300), PowerLoss(Guest, 5000)],
            ),
            Bug::UnlockEarly => Plan::new(
                &[Flushes, Reads, Extents(8)],
                &[WARM_UP, StallFlushes(All, 700), Wait(400, 600), RenewSession, SETTLE],
            )
            .rounds(2),
            Bug::OldConnection => Plan::new(&[Extents(1)], &[WARM_UP, BreakLinksUnnoticed, Wait(1300, 1300)]),
            Bug::BlameDriveForNetwork => Plan::new(&[Surge], &[]),

            // Membership.
            Bug::ForgetStale => Plan::new(&[SlowMetad], &[WARM_UP, Kill(Peer, 3000), Wait(3000, 3000)]),
            Bug::DropWithoutEvidence => {
                Plan::new(&[Calm], &[WARM_UP, Partition(Guest, 4000), Wait(4000, 4000)])
            }
            Bug::CountProposed => Plan::new(
                &[SlowMetad],
                &[Kill(Peer, 5000), Kill(OtherPeer, 9000), Wait(5000, 5000), Until(SwitchReached), SETTLE],
            ),
            Bug::TakeErrorAsUnchanged => {
                resync(&[], &[Inject(Fault::ResponseLost), Until(SwitchReached), SETTLE])
            }
            Bug::ApplyOldConfiguration => Plan::new(
                &[Calm],
                &[
                    Inject(Fault::CommandDuplicated),
                    Kill(Peer, 3000),
                    Wait(2000, 2000),
                    Inject(Fault::CommandDuplicated),
                    Wait(3000, 3000),
                ],
            ),
            Bug::ApplyOldEpoch => Plan::new(
                &[],
                &[
                    Inject(Fault::CommandLate),
                    Kill(OtherPeer, 450),
                    Wait(400, 450),
                    Takeover(Peer, 100),
                    Wait(1500, 1500),
                ],
            )
            .rounds(3),
            Bug::DetachOldEpoch => {
                Plan::new(&[Calm], &[Inject(Fault::CommandDuplicated), Inject(Fault::CleanMove), SETTLE])
                    .rounds(3)
            }

            // Resync.
            Bug::PromoteEarly => resync(
                &[NoFlushes],
                &[Until(SwitchReached), StallFlushes(All, 500), Wait(20, 200), PowerLoss(All, 100), SETTLE],
            ),
            Bug::FetchOverNewer | Bug::ListEarly => resync(&[], &[SlowDrive(All, 1000), Wait(1500, 1500)]),
            Bug::ReplayFetchOverNewer => resync(
                &[],
                &[SlowDrive(All, 2000), Until(SwitchReached), Wait(200, 500), Kill(Peer, 50), SETTLE],
            ),
            Bug::EqualVersions => resync(
                &[RemoteGuest, Extents(16)],
                &[Mute(Peer, Others, 600), Wait(500, 500), Kill(Peer, 50), Until(ResyncStarted), SETTLE],
            ),
            Bug::KeepAbsent => resync(&[Discards, LargeRequests], &[SETTLE]),
            Bug::KeepAttempt => {
                resync(&[Extents(128), Busy], &[SlowDrive(All, 1200), Wait(400, 900), Snapshot, SETTLE])
            }
            Bug::FlushMissesTarget => resync(
                &[Flushes],
                &[Until(SwitchReached), StallFlushes(Peer, 500), Wait(100, 400), PowerLoss(All, 100), SETTLE],
            ),

            // Fences and leases.
            Bug::SkipEpochCheck => fence_with_writes_in_flight(&[], &[]),
            Bug::ReportUndrained => {
                fence_with_writes_in_flight(&[LargeRequests], &[StallLargeWrites(All, 300)])
            }
            Bug::CheckBeforeQueue => fence_with_writes_in_flight(
                &[DeepQueue, Busy, Extents(32), SmallJournals],
                &[SlowDrive(All, 1500)],
            ),
            Bug::EpochUnflushed => Plan::new(
                &[Calm, NoFlushes],
                &[
                    WARM_UP,
                    StallFlushes(OtherPeer, 400),
                    Takeover(Peer, 1),
                    Wait(200, 300),
                    PowerLoss(OtherPeer, 50),
                    Partition(OtherPeer, 1000),
                    SETTLE,
                ],
            ),
            Bug::FenceBeforeLease => unnoticed_takeover(&[RemoteGuest], &[Partition(Guest, 4000)]),
            Bug::LeaseThroughRestart => unnoticed_takeover(
                &[RemoteGuest],
                &[Partition(Guest, 4000), Kill(Others, 50), Wait(100, 100)],
            ),
            Bug::NoLeaseCheck => unnoticed_takeover(&[Reads, Calm], &[Partition(Guest, 7000)]),
            Bug::ShareWithOutdatedPeer => Plan::new(
                &[OnlyReads],
                &[
                    OpenStandby,
                    WARM_UP,
                    PauseGuest,
                    Wait(200, 200),
                    CutOffMetad(Peer, 2000),
                    MoveToStandby,
                    Kill(Guest, 50),
                    Wait(100, 100),
                    Takeover(Guest, 2000),
                    Wait(2000, 2000),
                ],
            ),

            // Reconciliation.
            Bug::ForgetDiscards => fence_with_writes_in_flight(&[Discards, Extents(16), Busy], &[]),
            Bug::ServeBeforeFlush => interrupted_writes(&[], &[]),
            Bug::ReconcileIntoNew => interrupted_writes(&[], &[Snapshot, Wait(10, 50)]),
            Bug::ReconcileLowest => {
                Plan::new(&[NoFlushes], &[WARM_UP, PowerLoss(Guest, 100), PowerLoss(Peer, 100), SETTLE])
                    .rounds(2)
            }

            // Snapshots and clones.
            Bug::WriteIntoSealed | Bug::SupersedeSealed | Bug::FreeRetained => snapshots(&[]),
            Bug::LateListFrees => Plan::new(
                &[LargeRequests],
                &[
                    Snapshot,
                    WARM_UP,
                    CutOffMetad(Peer, 2500),
                    Snapshot,
                    Wait(300, 500),
                    Snapshot,
                    Wait(300, 500),
                    Kill(Peer, 50),
                    SETTLE,
                ],
            ),
            Bug::DropHidingZero => snapshots(&[Discards, LargeRequests]),
            Bug::ServeIncomplete => Plan::new(
                &[],
                &[WARM_UP, Partition(Peer, 5000), Wait(3000, 3000), Snapshot, Wait(2000, 2000)],
            ),
            Bug::SealMissesWrite => Plan::new(&[], &[SlowDrive(Peer, 1000), WARM_UP, Snapshot]).rounds(3),
            Bug::SealLeavesAttempt => {
                resync(&[], &[SlowDrive(Peer, 1000), Wait(0, 200), Snapshot, Wait(1500, 1500)])
            }
            Bug::ParentHead => Plan::new(&[Reads], &[WARM_UP, CloneVolume, SETTLE]),
            Bug::OwnKeyForParent => Plan::new(&[Reads, Encryption], &[WARM_UP, CloneVolume, SETTLE]),
            Bug::DetachUnderSnapshot => Plan::new(
                &[],
                &[WARM_UP, CloneVolume, Wait(200, 300), Snapshot, Wait(200, 300), Flatten, SETTLE],
            ),
            Bug::GrowBeforeSizeRecorded => Plan::new(
                &[Growth],
                &[
                    WARM_UP,
                    BackUpMetadata,
                    Grow,
                    Until(SwitchReached),
                    Wait(100, 300),
                    RestoreMetadata,
                    Kill(Guest, 50),
                    SETTLE,
                ],
            ),

            // Shards.
            Bug::AttachOnAnyShard => {
                Plan::new(&[Shards, Calm], &[Inject(Fault::CleanMove), WARM_UP]).rounds(2)
            }
            Bug::NoLeaseFromSibling => unnoticed_takeover(&[Shards, OneLocalCopy, Calm], &[]),

            // The read cache.
            Bug::CacheIgnoresGeneration => remote_readers(&[RemoteGuest, Cache], &[]),
            Bug::SharedNameWithoutGeneration => remote_readers(&[RemoteGuest, SharedCache], &[]),
            Bug::CacheKeepsBadBlock => remote_readers(&[RemoteGuest, Cache, LargeRequests], &[Corrupt(Peer)]),
        }
    }
}

/// All hosts lose power at most `within` milliseconds after one of them has reached the switch. No new flush completes
/// in between.
fn power_loss_at_the_switch(workload: &'static [Feature], within: u64) -> Plan {
    Plan::new(
        workload,
        &[
            WARM_UP,
            Until(SwitchReached),
            StallFlushes(All, within),
            Wait(within / 4, within),
            PowerLoss(All, 100),
            SETTLE,
        ],
    )
    .rounds(2)
}

/// The drive on the guest's host loses writes that it has reported as flushed.
fn lost_flushed_writes(everywhere: bool) -> Plan {
    Plan::new(
        &[Flushes, Extents(16)],
        &[WARM_UP, IgnoreFlushes, Wait(1000, 1500), LoseFlushedWrites { everywhere }, SETTLE],
    )
}

/// `Peer` is down until its replica is stale. `then` follows when its resync has started.
fn resync(workload: &'static [Feature], then: &[Step]) -> Plan {
    Plan::new(workload, &[&[WARM_UP, Kill(Peer, 1500), Until(ResyncStarted)], then].concat())
}

/// After `first`, another guest takes the volume, and metad cannot tell the old session.
fn unnoticed_takeover(workload: &'static [Feature], first: &[Step]) -> Plan {
    Plan::new(
        workload,
        &[&[WARM_UP, CutOffMetad(Guest, 7000)], first, &[Takeover(Peer, 7000), Wait(6000, 6000)]].concat(),
    )
}

/// After `first`, another guest takes the volume while the old session's writes to `OtherPeer` are held back. They arrive
/// when the old lease has expired.
fn fence_with_writes_in_flight(workload: &'static [Feature], first: &[Step]) -> Plan {
    let takeover = [Mute(Guest, OtherPeer, 3800), Wait(100, 300), Takeover(Peer, 4000), Wait(4000, 4000)];
    Plan::new(workload, &[&[WARM_UP], first, &takeover].concat())
}

/// After `last`, the session dies while `Peer` lacks writes that the other replicas have.
fn interrupted_writes(workload: &'static [Feature], last: &[Step]) -> Plan {
    let lag = [WARM_UP, Mute(Guest, Peer, 400), Wait(100, 200)];
    Plan::new(workload, &[&lag, last, &[Kill(Guest, 50), Kill(Peer, 50), SETTLE]].concat()).rounds(2)
}

/// The guest keeps writing between snapshots.
fn snapshots(workload: &'static [Feature]) -> Plan {
    Plan::new(workload, &[WARM_UP, Snapshot, SETTLE]).rounds(2)
}

/// The guest's host reads a series of snapshots, each after `first`.
fn remote_readers(workload: &'static [Feature], first: &[Step]) -> Plan {
    let take = [Wait(200, 400), Snapshot, Wait(200, 300)];
    Plan::new(workload, &[&take, first, &[ReadSnapshot(Guest), Wait(100, 100)]].concat()).rounds(3)
}
