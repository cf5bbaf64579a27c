//! Recovers the journal of format 7 and empties it, with the same order of writes as release 0.1.0.

use super::chain::{Chain, Ring, physical_of, slot_of};
use super::device::{Io, Writer};
use super::replay::{Replay, Writeback};
use super::superblock::{EXTENTS_PER_PAGE, OldSuperblock, SLOTS_PER_PAGE, Stage};
use proto::record::Checksum;
use store::event::Failure;

/// The host's view of a drive.
#[derive(Clone, Copy)]
pub struct Host {
    /// The bytes from the start of the store to the end of its device.
    pub size: u64,
    /// The boot id as a mount would record it, or `None` if the drive has failed since its last mount.
    pub boot_id: Option<[u8; 16]>,
    pub volatile_cache: bool,
}

/// Takes a drive from [`Stage::Untouched`] or [`Stage::Marked`] to [`Stage::Checkpointed`]. All metadata is verified
/// before the first write.
pub fn empty_journal(io: Io<'_>, old: &mut OldSuperblock, host: Host) -> Result<(), Failure> {
    let chain = Chain::find(io, old)?;
    // A page that was written after the superblock reflects an entry that is still in the journal.
    let record_ends = chain.entries().filter_map(slot_of).map(|slot| slot / SLOTS_PER_PAGE + 1);
    old.raw.record_end = record_ends.fold(old.raw.record_end.get(), u32::max).into();
    let table_ends = chain.entries().filter_map(physical_of).map(|physical| physical / EXTENTS_PER_PAGE + 1);
    old.raw.table_end = table_ends.fold(old.raw.table_end.get(), u32::max).into();

    let mut replay = Replay::load(io, old, &chain)?;
    let last = old.successor();
    if !last.clean && host.boot_id != Some(last.boot_id) && (host.volatile_cache || !last.write_through) {
        replay.drop_lost_writes(old, &chain)?;
        old.raw.doubt_at = chain.next_seq().into();
    }
    let writebacks = replay.run(old, &chain)?;

    // A repeated recovery must come to the same decisions, although the writeback changes the data that they rest on.
    old.raw.mount_count = (chain.mount_count + 1).into();
    old.raw.chain_end = chain.next_seq().into();
    old.raw.flushed = (chain.next_seq() - 1).into();
    old.stage = Stage::Marked;
    old.commit(io)?;

    write_back(io, old, &writebacks)?;
    let written = replay.write_table(old)? + replay.records.write(io, old)?;
    old.raw.page_writes = replay.page_writes.wrapping_add(written).into();
    old.dropped.clear();
    old.stage = Stage::Checkpointed;
    old.commit(io)
}

/// A block that is corrupt in the journal is skipped. Its place in the data zone then fails the checksum in the table,
/// so the store has it repaired.
fn write_back(io: Io<'_>, old: &OldSuperblock, blocks: &[Writeback]) -> Result<(), Failure> {
    let mut ring = Ring::new(io, old);
    let mut writer = Writer::new(io);
    for block in blocks {
        if let Ok(page) = ring.page(block.position)?
            && Checksum::of(old.cluster(), page.bytes()).0 == block.checksum
        {
            writer.put(block.offset, page.bytes())?;
        }
    }
    writer.drain()?;
    io.flush()
}
