//! Converts a drive or slice from format 7, which release 0.1.0 wrote, to format 8.
//!
//! The extents stay where they are, and only the metadata in front of them is rewritten:
//!
//! 1. Recover the journal in memory, as a mount of 0.1.0 would. Then mark the superblocks, so that 0.1.0 refuses them.
//! 2. Write a last checkpoint in format 7, which frees the journal.
//! 3. Move the newer copy of each table page into the first half of the table zone, which frees the second half.
//! 4. Write copy B of the table log and of the checksums into the freed space, which frees the table and the records.
//! 5. Duplicate copy B as copy A, and write the superblocks of format 8.
//!
//! No step overwrites its own input, so each can be repeated after a crash. Both superblocks record the end of a step
//! before the next one begins. The conversion is not a mount: the store still finds the mount history, the boot id and
//! the flags that 0.1.0 left. See `docs/decisions/0074-converting-drives.md`.

mod chain;
mod checkpoint;
mod device;
mod pages;
mod records;
mod replay;
mod superblock;
#[cfg(test)]
mod tests;
mod translate;

use crate::state_dir::boot_id;
use checkpoint::Host;
use device::{Device, Io, Overlay};
use proto::{ClusterId, NodeId, Payload};
use shard::device::Drive;
use shard::device::slices::Reader;
use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::io;
use std::time::Instant;
use store::event::Failure;
use store::format::superblock::Superblock;
use superblock::{OldSuperblock, Stage};

/// Identifies a drive whose conversion has not finished, by the superblock that it will have. Only the positions in the
/// journal and the table log are not final. Returns `None` for any other drive.
pub(crate) fn unconverted(reader: &Reader) -> Option<Superblock> {
    OldSuperblock::find(reader).map(|old| old.successor())
}

/// Converts a locked drive or slice that belongs to `owner`, unless it has format 8. This may block for minutes.
///
/// # Errors
/// The inner error says that the drive has another owner, has lost metadata or has failed. In the first two cases,
/// the conversion does not begin. The outer error is not the drive's fault.
pub(crate) fn convert(drive: &Drive, owner: (ClusterId, NodeId)) -> io::Result<Result<(), Failure>> {
    let reader = Reader::new(drive)?;
    let Some(old) = OldSuperblock::find(&reader) else { return Ok(Ok(())) };
    let started = Instant::now();
    tracing::warn!(
        drive = %drive.id,
        path = %drive.path.display(),
        "converting the drive to format 8; release 0.1.0 cannot use it afterwards"
    );
    let result = run(&reader, old, owner, host_of(drive)?);
    Ok(result.inspect(
        |()| tracing::info!(drive = %drive.id, seconds = started.elapsed().as_secs(), "drive converted"),
    ))
}

fn run(
    device: &dyn Device,
    mut old: OldSuperblock,
    owner: (ClusterId, NodeId),
    host: Host,
) -> Result<(), Failure> {
    old.successor().check_owner(owner.0, owner.1, host.size)?;
    let io = Io { device, damage: None };
    begin(io, &mut old, host)?;
    if old.stage == Stage::Checkpointed {
        translate::compact(io, &mut old)?;
    }
    finish(io, io, old)
}

/// Performs steps 1 and 2, as far as they remain.
fn begin(io: Io<'_>, old: &mut OldSuperblock, host: Host) -> Result<(), Failure> {
    match old.stage {
        // The unreadable copy may be the newer one, and the journal behind the older one's tail may be overwritten.
        Stage::Untouched => old.read_error.take().map_or(Ok(()), |failure| io.report(failure))?,
        Stage::Committed(_) => {}
        // A crash may have left one copy a step behind.
        _ => old.commit(io)?,
    }
    if matches!(old.stage, Stage::Untouched | Stage::Marked) {
        checkpoint::empty_journal(io, old, host)?;
    }
    Ok(())
}

/// Performs steps 4 and 5, as far as they remain. The old table and records are read from `source`.
fn finish(source: Io<'_>, target: Io<'_>, mut old: OldSuperblock) -> Result<(), Failure> {
    if old.stage == Stage::Checkpointed {
        translate::write_copy_b(source, target, &mut old)?;
    }
    if old.stage == Stage::Translated {
        translate::write_copy_a(target, &old)?;
    }
    old.replace(target)
}

/// Returns a reader that shows a drive or slice in format 8, without writing to it. If the drive is not converted yet,
/// its new metadata is kept in memory. Damaged parts are then left out, and the first damage is returned too.
///
/// # Errors
/// Fails if the descriptor cannot be duplicated or the kernel's boot id cannot be read.
pub(crate) fn preview(drive: &Drive) -> io::Result<(Reader, Option<Failure>)> {
    let reader = Reader::new(drive)?;
    let Some(old) = OldSuperblock::find(&reader) else { return Ok((reader, None)) };
    let (overlay, damage) = run_in_memory(&reader, old, host_of(drive)?);
    Ok((Reader { overlay, ..reader }, damage))
}

/// Returns the changed pages by their byte offsets. Step 3 is unnecessary, because `new` does not overwrite `recovered`.
fn run_in_memory(
    device: &dyn Device,
    mut old: OldSuperblock,
    host: Host,
) -> (BTreeMap<u64, Payload>, Option<Failure>) {
    let damage = OnceCell::new();
    let recovered = Overlay::new(device);
    let new = Overlay::new(&recovered);
    let source = Io { device: &recovered, damage: Some(&damage) };
    let target = Io { device: &new, damage: Some(&damage) };
    let result = begin(source, &mut old, host).and_then(|()| finish(source, target, old));
    let mut pages = recovered.take_pages();
    pages.append(&mut new.take_pages());
    (pages, result.err().or(damage.into_inner()))
}

fn host_of(drive: &Drive) -> io::Result<Host> {
    // Release 0.1.0 mixed in the disk's sequence number, so that unplugging a disk counts as a power failure.
    let mut boot = boot_id()?;
    boot.iter_mut().zip(drive.disk.to_le_bytes()).for_each(|(byte, mask)| *byte ^= mask);
    Ok(Host {
        size: drive.reach,
        boot_id: (!drive.failed).then_some(boot),
        volatile_cache: drive.volatile_cache,
    })
}
