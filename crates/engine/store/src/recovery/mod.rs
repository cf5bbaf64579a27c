//! Mounting a drive, which includes recovery from a crash. The store drives a [`Recovery`] from its creation
//! until it serves.
//!
//! The drive holds the last *checkpoint* of the metadata, which consists of the *superblock* and the *table
//! log*, and a *journal* with the *batches* of changes since. After a crash, a mount can also put two marks
//! on the drive's branches (volumes), which a session must later clear:
//!
//! - *In doubt*: the drive may have lost its cache, and so acknowledged writes that were not flushed.
//! - *Uncompared*: the drive was not shut down cleanly. If it ignores flushes, it may have lost flushed
//!   writes too.
//!
//! *Salvage* is a mount that only reads, and skips whatever is damaged. A mount for a *rescue* goes back to an
//! earlier state instead ([`fallback`]), and pauses before it writes.
//!
//! A mount performs these steps in order:
//!
//! 1. Read the superblock and check that the drive belongs to this node.
//! 2. Find the valid batches of the journal ([`chain`]).
//! 3. Read the table log.
//! 4. Apply the journal in memory ([`replay`]).
//! 5. Flush, and run a checkpoint with the superblock for this mount.
//!
//! Nothing is written before the last step, so a failed mount leaves the drive unchanged. The flush makes
//! everything that was read from the drive's cache durable before the checkpoint overwrites what that has
//! replaced. The case analysis is in [`mod@decide`].

pub mod chain;
pub mod decide;
mod fallback;
pub mod replay;

use crate::checkpoint::log::LogWriter;
use crate::context::{Context, Job, Phase};
use crate::event::{Effect, Failure, IoOp, IoResult, MetadataKind, MountInfo, Notice};
use crate::format::layout::{Layout, SUPERBLOCK_PAGES};
use crate::format::log::{LogReader, LogRecord};
use crate::format::slot::Slot;
use crate::format::superblock::{self, Superblock};
use crate::ids::{LayerId, SlotIndex};
use crate::read::MEDIA_ERRORS;
use crate::recovery::chain::{Crash, Link, Step, Walk};
use crate::recovery::decide::{DOUBT, decide};
use crate::recovery::fallback::{Fallback, RowCheck};
use crate::recovery::replay::Replay;
use crate::state::Disk;
use crate::store::Store;
use proto::bugs::Bug;
use proto::limits::BLOCK;
use proto::{ClusterId, MountId, NodeId, Payload, Span, Time};
use std::collections::BTreeMap;

/// The delay between two steps of the replay, in which the node serves guests from other drives.
const STEP_INTERVAL: Span = Span::micros(50);

/// The reaction to finding that flushed metadata is missing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum OnLoss {
    /// The mount fails. The other replicas still have the data.
    Fail,
    /// The mount continues without the missing metadata and writes nothing, for salvage.
    Skip,
    /// The mount starts again with an earlier state of the drive, for a rescue.
    FallBack,
}

/// Whether a mount, or a part of one, needs further steps.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Progress {
    Unfinished,
    Finished,
}

/// The step of a mount that is in progress.
enum Stage {
    FirstSuperblock,
    /// The second copy is being read. This is the first.
    SecondSuperblock(Payload),
    Journal(Box<JournalRead>),
    /// The table log is being read. The journal's batches and the slots read so far wait for the replay.
    Log(Box<LogReader>, Vec<Link>, BTreeMap<SlotIndex, Slot>),
    /// The pages with the earlier superblocks are being read, for a rescue.
    EarlierSuperblocks,
    /// The checksum pages are being verified, for a rescue. The batches and slots still wait for the replay.
    Rows(Vec<Link>, BTreeMap<SlotIndex, Slot>),
    /// The replay continues at this time.
    Replay(Replay, Time),
    Flush,
    /// The checkpoint with this mount count is prepared, and waits until the damage has been accepted.
    Paused(u64),
    /// The mount ends when the superblock has this mount count.
    Checkpoint(u64),
}

/// The search for the journal's batches, with the superblock from whose tail it started.
struct JournalRead {
    walk: Walk,
    superblock: Superblock,
}

/// A mount in progress.
pub(crate) struct Recovery {
    params: MountParams,
    on_loss: OnLoss,
    stage: Stage,
    /// The copy that holds the newest superblock.
    copy: u8,
    replayed_bytes: u64,
    replayed_batches: u64,
    /// The replicas that the replay has listed.
    replicas: Vec<proto::control::StoredReplica>,
    /// The error of the last unreadable page.
    errno: Option<i32>,
    /// Present in a mount for a rescue, once the superblock has been read.
    fallback: Option<Fallback>,
}

fn read(cx: &mut Context, offset: u64, blocks: u32) {
    cx.submit(Job::Mount, IoOp::Read { offset, blocks });
}

impl Recovery {
    /// Submits the read of the superblock.
    pub fn start(cx: &mut Context, params: MountParams, on_loss: OnLoss) -> Recovery {
        if params.size < 2 * SUPERBLOCK_PAGES * BLOCK as u64 {
            cx.fail(Failure::NoSuperblock);
        } else {
            read(cx, Layout::superblock(0), 1);
        }
        Recovery {
            params,
            on_loss,
            stage: Stage::FirstSuperblock,
            copy: 0,
            replayed_bytes: 0,
            replayed_batches: 0,
            replicas: Vec::new(),
            errno: None,
            fallback: None,
        }
    }

    pub fn is_paused(&self) -> bool {
        matches!(self.stage, Stage::Paused(_))
    }

    /// Lets a paused mount write its checkpoint.
    pub fn resume(&mut self) {
        if let Stage::Paused(count) = self.stage {
            self.stage = Stage::Checkpoint(count);
        }
    }

    /// Returns the reason why an ordinary mount would have failed, if a mount for a rescue has found one.
    fn damage(&self) -> Option<&Failure> {
        self.fallback.as_ref()?.damage.as_ref()
    }

    /// Records a loss in a mount for a rescue, and returns its attempts. The loss ends any other mount.
    fn note_damage(&mut self, failure: Failure) -> Result<&mut Fallback, Failure> {
        let Some(fallback) = &mut self.fallback else { return Err(failure) };
        fallback.damage.get_or_insert(failure);
        Ok(fallback)
    }

    /// Starts the journal's walk again, with the checkpoint and the limit of the next attempt.
    fn attempt_again(&mut self, store: &mut Store) -> Result<Stage, Failure> {
        let fallback = self.fallback.as_mut().expect("only a mount for a rescue has further attempts");
        fallback.rows = RowCheck::default();
        let walk = Walk::after_loss(fallback.attempt(), fallback.batch_limit);
        let superblock = fallback.merged();

        store.forget_replay();
        self.continue_walk(store, Box::new(JournalRead { walk, superblock }))
    }

    /// Gives up the checkpoint of the current attempt. The first time, that needs a search for the earlier ones.
    fn give_up_checkpoint(&mut self, store: &mut Store) -> Result<Stage, Failure> {
        let fallback = self.fallback.as_mut().expect("only a mount for a rescue has further attempts");
        if let Some(offset) = fallback.next_read() {
            read(&mut store.cx, offset, 1);
            return Ok(Stage::EarlierSuperblocks);
        }
        if !fallback.use_earlier_checkpoint() {
            return Err(fallback.damage.clone().expect("the first attempt has failed"));
        }
        self.attempt_again(store)
    }

    pub fn deadline(&self) -> Time {
        if let Stage::Replay(_, time) = self.stage { time } else { Time::NEVER }
    }

    /// Processes the result of the current stage's I/O and submits the next one.
    pub fn on_io(&mut self, store: &mut Store, offset: Option<u64>, result: IoResult) -> Result<(), Failure> {
        let bytes = match result {
            IoResult::Read(bytes) => bytes,
            // Each stage has a way around an unreadable sector.
            IoResult::Failed(errno) if offset.is_some() && MEDIA_ERRORS.contains(&errno) => {
                self.errno = Some(errno);
                Payload::empty()
            }
            IoResult::Failed(errno) => return Err(Failure::from_io(offset, errno)),
            _ => Payload::empty(),
        };
        store.mount_read_bytes += bytes.len() as u64;

        // Up to its checkpoint, a mount has one I/O in flight at a time, so the stage identifies the result.
        self.stage = match std::mem::replace(&mut self.stage, Stage::Flush) {
            Stage::FirstSuperblock => {
                read(&mut store.cx, Layout::superblock(1), 1);
                Stage::SecondSuperblock(bytes)
            }
            Stage::SecondSuperblock(first) => {
                let superblock = self.choose_superblock([first.bytes(), bytes.bytes()])?;
                if self.on_loss == OnLoss::FallBack {
                    self.fallback = Some(Fallback::new(&superblock));
                }

                let walk = Walk::new(&superblock, self.kind_of_crash(&superblock));
                self.continue_walk(store, Box::new(JournalRead { walk, superblock }))?
            }
            Stage::Journal(mut state) => {
                self.replayed_bytes += bytes.len() as u64;
                state.walk.supply(bytes);
                self.continue_walk(store, state)?
            }
            Stage::Log(mut reader, links, mut slots) => {
                let disk = store.cx.disk_mut();
                let mut rows = self.fallback.as_mut().map(|fallback| &mut fallback.rows);
                let loaded = reader.supply(&bytes, |position, record| {
                    load(disk, &mut slots, rows.as_deref_mut(), position, record)
                });
                match loaded {
                    Err(position) if self.on_loss != OnLoss::Skip => {
                        // Neither copy of the page is usable. `errno` may be left over from an earlier read,
                        // so it is the cause only if this read has failed too.
                        self.note_damage(match self.errno {
                            Some(errno) if bytes.is_empty() => Failure::from_io(offset, errno),
                            _ => Failure::TableLost(position),
                        })?;
                        self.give_up_checkpoint(store)?
                    }
                    _ => self.continue_log(&mut store.cx, reader, links, slots),
                }
            }
            Stage::EarlierSuperblocks => {
                self.fallback.as_mut().expect("the mount is for a rescue").supply(&bytes);
                self.give_up_checkpoint(store)?
            }
            Stage::Rows(links, slots) => {
                let fallback = self.fallback.as_mut().expect("the mount is for a rescue");
                if let Err(failure) = fallback.rows.supply(store.cx.disk_mut(), &bytes) {
                    self.note_damage(failure)?;
                }
                self.continue_rows(&mut store.cx, links, slots)
            }
            Stage::Flush => self.commit(store),
            Stage::Replay(..) | Stage::Paused(_) | Stage::Checkpoint(_) => {
                unreachable!("the mount has no I/O in flight")
            }
        };
        Ok(())
    }

    /// Returns how the last mount may have ended. That decides which batches must be complete, and which data
    /// is verified.
    fn kind_of_crash(&self, superblock: &Superblock) -> Crash {
        if self.may_have_lost_writes(superblock) {
            Crash::CacheLost
        } else if self.params.is_same_boot(superblock.boot_id) {
            Crash::Process
        } else {
            Crash::Reboot
        }
    }

    /// Returns the newest valid copy, unless the drive belongs to another node or has shrunk.
    fn choose_superblock(&mut self, copies: [&[u8]; 2]) -> Result<Superblock, Failure> {
        let (copy, superblock) =
            superblock::newest(copies).map_err(|failure| match (failure, self.errno) {
                // An unreadable drive must not look like a blank one, which an operator might format.
                (Failure::NoSuperblock, Some(errno)) => Failure::Io { errno, offset: 0 },
                (failure, _) => failure,
            })?;
        superblock.check_owner(self.params.cluster, self.params.node, self.params.size)?;
        self.copy = copy;
        Ok(superblock)
    }

    /// Submits the next read of the journal, or the first read of the table log once the journal's end is
    /// known.
    fn continue_walk(&mut self, store: &mut Store, mut state: Box<JournalRead>) -> Result<Stage, Failure> {
        loop {
            let failure = match state.walk.step() {
                Step::Read { offset, blocks } => {
                    read(&mut store.cx, offset, blocks);
                    return Ok(Stage::Journal(state));
                }
                Step::Lost => Failure::JournalLost,
                Step::Unreadable(offset) => Failure::Io { errno: self.errno.unwrap_or_default(), offset },
                Step::End => break,
            };

            // Salvage and the later attempts of a rescue use the chain up to the gap.
            if self.on_loss != OnLoss::Skip && self.damage().is_none() {
                self.note_damage(failure)?;
                return self.attempt_again(store);
            }
        }

        // The batches are kept for later, because they apply on top of the checkpoint in the table log.
        let JournalRead { walk, superblock } = *state;
        let reader =
            LogReader::new(&superblock.layout, superblock.drive, superblock.log_tail, superblock.log_end);
        self.replayed_batches = walk.links.len() as u64;
        store.cx.disk = Some(Disk::new(superblock, walk.end()));
        Ok(self.continue_log(&mut store.cx, Box::new(reader), walk.links, BTreeMap::new()))
    }

    /// Submits the next read of the table log, or goes on after the last one.
    fn continue_log(
        &mut self,
        cx: &mut Context,
        reader: Box<LogReader>,
        links: Vec<Link>,
        slots: BTreeMap<SlotIndex, Slot>,
    ) -> Stage {
        if let Some((offset, blocks)) = reader.next_read() {
            read(cx, offset, blocks);
            return Stage::Log(reader, links, slots);
        }

        // A damaged copy is not rewritten in place. The writer sweeps until the tail has passed its page.
        if let Some(page) = reader.damaged {
            cx.notice(Notice::BadPage { kind: MetadataKind::Log, page });
        }

        let disk = cx.disk_mut();
        disk.log = LogWriter::new(&disk.superblock, reader.pages, reader.damaged);
        self.continue_rows(cx, links, slots)
    }

    /// Submits the next read of a checksum page in a mount for a rescue, or else prepares the replay.
    fn continue_rows(
        &mut self,
        cx: &mut Context,
        links: Vec<Link>,
        slots: BTreeMap<SlotIndex, Slot>,
    ) -> Stage {
        if let Some(fallback) = &mut self.fallback
            && let Some(offset) = fallback.rows.next_read(cx.disk())
        {
            read(cx, offset, 1);
            return Stage::Rows(links, slots);
        }

        let disk = cx.disk_mut();
        let (replay, records) = Replay::new(links, slots, disk.layout.slots);
        disk.records = records;
        Stage::Replay(replay, Time::ZERO)
    }

    /// Starts the next attempt after the replay has failed in `batch`, or in the checkpoint if that is `None`.
    fn on_replay_failed(
        &mut self,
        store: &mut Store,
        batch: Option<u64>,
        failure: Failure,
    ) -> Result<Stage, Failure> {
        let fallback = self.note_damage(failure)?;
        let Some(batch) = batch else { return self.give_up_checkpoint(store) };

        // The batch reuses pages that a lost checkpoint had freed.
        fallback.batch_limit = batch;
        self.attempt_again(store)
    }

    /// Continues the replay if that is due, and returns the progress of the whole mount.
    pub fn advance(&mut self, store: &mut Store) -> Result<Progress, Failure> {
        match &mut self.stage {
            Stage::Replay(replay, _) if self.on_loss == OnLoss::Skip => {
                // A failed step has consumed the layer or batch that caused it, so this loop ends. Salvage
                // never advances the checkpoint that `commit` prepares, and so writes nothing.
                while replay.step(store, &mut self.replicas) != Ok(Progress::Finished) {}
                self.commit(store);
                return Ok(Progress::Finished);
            }
            Stage::Replay(replay, time) if *time <= store.cx.now => {
                *time = store.cx.now + STEP_INTERVAL;
                match replay.step(store, &mut self.replicas) {
                    Ok(Progress::Unfinished) => {}
                    Ok(Progress::Finished) => {
                        // After a process crash, the superblock and the batches may be only in the drive's cache.
                        // They must be durable before anything that they have replaced is overwritten.
                        self.stage = Stage::Flush;
                        store.cx.submit(Job::Mount, IoOp::Flush);
                    }
                    Err(failure) => {
                        let batch = replay.batch;
                        self.stage = self.on_replay_failed(store, batch, failure)?;
                    }
                }
            }
            // New batches carry the new mount count, and a later mount accepts them only if the superblock
            // has it too. The drive therefore serves only once the checkpoint is committed.
            Stage::Checkpoint(count) if store.cx.disk().superblock.mount_count == *count => {
                return Ok(Progress::Finished);
            }
            _ => {}
        }
        Ok(Progress::Unfinished)
    }

    /// Returns true if completed but unflushed writes may have been lost. The cache setting of the previous
    /// mount counts too, because the cache may have been disabled since.
    fn may_have_lost_writes(&self, old: &Superblock) -> bool {
        let cached = self.params.volatile_cache || !old.write_through;
        decide(DOUBT, [old.clean, self.params.is_same_boot(old.boot_id), cached])
    }

    /// Returns true if the mount puts the drive's branches in doubt. A replica that is not in doubt overrules
    /// its peers, so the drive's own claim to have no cache counts only if the operator has `declared` it as
    /// protected.
    fn raises_doubt(&self, old: &Superblock, declared: bool) -> bool {
        self.may_have_lost_writes(old)
            || decide(DOUBT, [old.clean, self.params.is_same_boot(old.boot_id), !declared])
    }

    /// Starts the checkpoint that records this mount, and marks the branches as in doubt or uncompared if
    /// necessary.
    fn commit(&self, store: &mut Store) -> Stage {
        assert!(!store.cx.is_replayed, "a mount must be recorded only once");

        let declared = store.cx.durability.is_declared_protected();
        let disk = store.cx.disk_mut();
        let mut next = disk.superblock.clone();
        let next_seq = disk.journal.next_seq();

        // The doubt goes into the same superblock as the new boot id. Otherwise a second restart would find
        // an unchanged boot id, and forget the power loss.
        if self.raises_doubt(&next, declared) && !Bug::IgnoreDoubt.fires() {
            next.doubt_at = next_seq;
        } else if next.doubt_at != 0 && Bug::ForgetDoubt.fires() {
            next.doubt_at = 0;
        }

        // Only a comparison with the other replicas can show whether the drive has kept its flushed writes.
        if !next.clean && !Bug::TrustUncleanMount.fires() {
            next.unclean_at = next_seq;
        }

        if self.damage().is_some() {
            next.doubt_at = next_seq;
            next.unclean_at = next_seq;
        }

        next.clean = false;

        // After a reboot, the drive may be an older image of itself, so metad must confirm it again.
        next.trusted &= self.params.is_same_boot(next.boot_id);
        next.boot_id = self.params.boot_id;
        next.write_through = !self.params.volatile_cache;

        // Intact headers may lie beyond the end of the chain. The new count keeps them from ever joining it.
        next.mount_count += 1;
        next.add_mount(self.params.mount_id);

        // The mount's own flush has covered all replayed batches.
        disk.journal.flush_to(next_seq - 1);
        disk.records.on_mounted(next.doubt_at, next.unclean_at, disk.superblock.unclean_at);
        disk.space.assume_undiscarded(next.high_water);
        store.cx.is_replayed = true;
        let count = next.mount_count;
        store.checkpointer.start(next, self.copy);

        let Some(damage) = self.damage() else { return Stage::Checkpoint(count) };
        store.cx.emit(Effect::Paused(damage.clone()));
        Stage::Paused(count)
    }

    /// Announces the mount.
    pub fn finish(self, cx: &mut Context) {
        assert!(cx.is_replayed, "guests would read from an incomplete table");

        cx.phase = Phase::Running;
        let Disk { superblock, records, layout, drive, .. } = cx.disk();
        let info = MountInfo {
            drive: *drive,
            capacity: layout.capacity(),
            mounts: superblock.mounts.to_vec(),
            replicas: self.replicas,
            in_doubt: records.branches_in_doubt(),
            replayed_bytes: self.replayed_bytes,
            same_boot: superblock.trusted,
        };
        if self.replayed_batches > 0 {
            cx.notice(Notice::Recovered { batches: self.replayed_batches, bytes: self.replayed_bytes });
        }
        cx.emit(Effect::Mounted(Box::new(info)));
    }
}

/// Applies a record from the log page at `position`. `check` is present in a mount for a rescue.
fn load(
    disk: &mut Disk,
    slots: &mut BTreeMap<SlotIndex, Slot>,
    check: Option<&mut RowCheck>,
    position: u64,
    record: LogRecord,
) {
    match record {
        LogRecord::Slot(number, slot) => {
            slots.insert(SlotIndex(number), slot);
        }
        LogRecord::Layer(number, record) => {
            disk.table.load(LayerId(number), record.as_ref());

            // The rows of earlier rounds are in both checksum pages, and need no memory.
            match record.and_then(|record| record.row) {
                Some(row) if position >= disk.superblock.rows_from => {
                    disk.rows.insert(LayerId(number), row, disk.round, None)
                }
                row => {
                    disk.rows.remove(LayerId(number));
                    if let Some((check, row)) = check.zip(row) {
                        check.note_row(disk, position, LayerId(number), row);
                    }
                }
            }
        }
    }
}

/// The parameters for mounting a drive.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MountParams {
    /// The current size of the drive in bytes.
    pub size: u64,
    /// The kernel's boot id. A change since the last mount means that the drive's cache may have been lost.
    pub boot_id: [u8; 16],
    /// Whether the drive has failed since its last mount. That counts as a power loss, even within one boot.
    pub has_failed: bool,
    /// The cluster that the drive must belong to.
    pub cluster: ClusterId,
    /// The node that the drive must belong to.
    pub node: NodeId,
    /// The id of this mount, chosen at random by the caller.
    pub mount_id: MountId,
    /// False for a block device that reports no volatile write cache, where completed writes are durable.
    pub volatile_cache: bool,
    /// The current time.
    pub now: Time,
}

impl MountParams {
    /// Returns whether the drive has kept working, and has kept its power, since a mount with `boot_id`.
    fn is_same_boot(&self, boot_id: [u8; 16]) -> bool {
        boot_id == self.boot_id && !self.has_failed
    }
}
