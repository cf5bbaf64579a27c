//! Read-only dump of a drive's metadata: the superblock, the records, a summary of the table, and the
//! journal.
//!
//! The structures are decoded directly, without mounting the store, so this also works on drives that blockd
//! rejects. `docs/internals/disk-format.md` describes them.

use crate::tools::format::drive_superblock;
use anyhow::Context;
use event_loop::device::Drive;
use event_loop::device::slices::{self, Reader};
use proto::limits::BLOCK;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::io;
use store::format::layout::{FIRST_PACKED, FIRST_SPARSE};
use store::format::log::LogRecord;
use store::format::slot::{BranchRecord, ReplicaRecord, RetentionWindow, Slot, ZeroWindow};
use store::format::superblock::Superblock;
use store::inspect::ReadFn;

/// Returns the metadata of one slice of the drive as JSON. The records and the table are those of the last
/// checkpoint. Pages of the table log that have no intact copy are listed in the result.
///
/// # Errors
/// Fails if the drive cannot be read or has no valid superblock.
pub fn inspect(drive: Drive, slice: u8) -> anyhow::Result<Value> {
    let first = drive_superblock(&drive)?;
    let size = drive.size;
    let drive = slices::split(drive, &first)?.into_iter().nth(slice.into());
    let drive = drive.with_context(|| {
        format!("there is no such slice; the drive has {}, and they are numbered from 0", first.slice_count())
    })?;
    let file = Reader::new(&drive)?;
    let superblock = drive_superblock(&drive)?;
    let read = &mut |offset, pages: u32| file.read_pages(offset, pages as usize).map(proto::PageBuf::freeze);
    let table = Table::read(&superblock, read);
    let on_device = |page: u64| drive.offset + page * BLOCK as u64;
    let regions = superblock.layout.regions.iter();
    let regions = Vec::from_iter(regions.map(|region| [region.start, region.end].map(on_device)));
    Ok(json!({
        "schema": "drive.inspect/2",
        "path": drive.path.display().to_string(),
        "size": size,
        "offset": drive.offset,
        "regions": regions,
        "superblock": describe_superblock(&superblock),
        "records": Vec::from_iter(table.slots.values().filter_map(record)),
        "table": table.describe(&superblock),
        "journal": journal(&superblock, read),
    }))
}

fn describe_superblock(superblock: &Superblock) -> Value {
    let layout = &superblock.layout;
    let log = layout.log.iter().map(|area| json!({ "starts": area.starts, "pages": area.pages }));
    let regions = layout.regions.iter().map(|region| {
        json!({ "checksums": region.checksums, "data_start": region.data_start, "extents": region.extents })
    });
    json!({
        "cluster": crate::state_dir::format_cluster(superblock.cluster),
        "node": superblock.node.0,
        "drive": superblock.drive.to_string(),
        "slice": superblock.slice.map_or(0, |slice| slice.index),
        "slices": superblock.slice_count(),
        "sequence": superblock.sequence,
        "clean": superblock.clean,
        "boot": hex::encode(superblock.boot_id),
        "mount_count": superblock.mount_count,
        "tail": { "position": superblock.tail, "batch": superblock.tail_seq },
        "log": { "tail": superblock.log_tail.position, "end": superblock.log_end.position },
        "doubt_at": superblock.doubt_at,
        "unclean_at": superblock.unclean_at,
        "confirmed_mount": superblock.confirmed.0,
        "mount_history": superblock.mounts.iter().map(|o| o.0).collect::<Vec<_>>(),
        "layout": {
            "pages": layout.pages,
            "journal_start": layout.journal_start,
            "journal_pages": layout.journal_pages,
            "log": Vec::from_iter(log),
            "regions": Vec::from_iter(regions),
            "slots": layout.slots,
            "extents": layout.extents,
        },
    })
}

fn record(slot: &Slot) -> Option<Value> {
    match slot {
        Slot::Empty => None,
        Slot::Branch(record) => Some(branch(record)),
        Slot::Replica(record) => Some(replica(record)),
        Slot::Retention(window) => Some(retention_window(window)),
        Slot::Zeroes(window) => Some(zeroes(window)),
    }
}

fn branch(record: &BranchRecord) -> Value {
    let version = |v: proto::Version| json!({ "epoch": v.epoch.0, "seq": v.seq });
    json!({
        "kind": "branch",
        "branch": record.branch.0,
        "name": record.label.name,
        "in_trash": record.label.in_trash(),
        "epoch": record.epoch.0,
        "holder": record.holder.0,
        "generation": record.generation.0,
        "committed": version(record.watermarks.committed),
        "durable": version(record.watermarks.durable),
        "doubt_cleared_at": record.clear_seq,
        "compared_at": record.compared_seq,
        "size": record.geometry.size,
        "chunk_bytes": record.geometry.chunk_bytes(),
        "parent": record.parent.map(|(p, g)| json!({ "branch": p.0, "generation": g.0 })),
        "relink": record.relink.map(|relink| json!({
            "from": relink.from.0,
            "parent": relink.parent.map(|p| json!({ "branch": p.branch.0, "generation": p.generation.0, "size": p.size })),
        })),
        "retention_list": json!({
            "index": record.retention.index.0,
            "first_unsealed": record.retention.first_unsealed.0,
            "head": record.retention.head.0,
            "last_incarnation": record.retention.last_incarnation.0,
            "has_volume": record.retention.has_volume,
        }),
    })
}

fn retention_window(window: &RetentionWindow) -> Value {
    let ranges: Vec<Value> =
        window.retained.ranges().iter().map(|(first, last)| json!([first.0, last.0])).collect();
    json!({ "kind": "retention", "branch": window.branch.0, "window": window.window, "index": window.index.0, "generations": ranges })
}

fn zeroes(window: &ZeroWindow) -> Value {
    let extents: u32 = window.bits.iter().map(|word| word.count_ones()).sum();
    json!({
        "kind": "zeroes",
        "branch": window.branch.0,
        "chunk": window.chunk.0,
        "incarnation": window.incarnation.0,
        "generation": window.generation.0,
        "window": window.window,
        "version": window.version.to_string(),
        "extents": extents,
    })
}

fn replica(record: &ReplicaRecord) -> Value {
    let members: Vec<Value> = record
        .configuration
        .members
        .iter()
        .map(|m| json!({ "node": m.location.node.0, "drive": m.location.drive.to_string(), "state": format!("{:?}", m.state) }))
        .collect();
    json!({
        "kind": "replica",
        "branch": record.branch.0,
        "chunk": record.chunk.0,
        "incarnation": record.incarnation.0,
        "configuration": record.configuration.number.0,
        "complete": record.complete_through.0,
        "is_complete": record.is_complete,
        "members": members,
    })
}

/// The state that the table log describes.
struct Table {
    slots: BTreeMap<u32, Slot>,
    /// For each layer, the slot of its replica and the number of its loose blocks.
    layers: BTreeMap<u32, (u32, usize)>,
    /// The positions of the pages without an intact copy.
    damaged: Vec<u64>,
}

impl Table {
    fn read(superblock: &Superblock, read: ReadFn<'_, io::Error>) -> Table {
        let mut slots = BTreeMap::new();
        let mut layers = BTreeMap::new();
        let damaged = store::inspect::log(superblock, read, |record| match record {
            LogRecord::Slot(number, slot) => _ = slots.insert(number, slot),
            LogRecord::Layer(number, Some(layer)) => {
                _ = layers.insert(number, (layer.slot, layer.loose.len()))
            }
            LogRecord::Layer(number, None) => _ = layers.remove(&number),
        });
        Table { slots, layers, damaged }
    }

    /// Counts the layers of each branch. Those whose replica's record is lost appear under the branch `null`.
    fn describe(&self, superblock: &Superblock) -> Value {
        let mut per_branch: BTreeMap<Option<u64>, [usize; 3]> = BTreeMap::new();
        for (number, (slot, loose)) in &self.layers {
            let branch = match self.slots.get(slot) {
                Some(Slot::Replica(replica)) => Some(replica.branch.0),
                _ => None,
            };
            let [layers, homes, loose_blocks] = per_branch.entry(branch).or_default();
            *layers += 1;
            *homes += usize::from(*number < FIRST_PACKED);
            *loose_blocks += loose;
        }
        let branches = per_branch.iter().map(|(branch, [layers, homes, loose_blocks])| {
            json!({ "branch": branch, "layers": layers, "extents": homes, "loose_blocks": loose_blocks })
        });
        json!({
            "extents": superblock.layout.extents,
            "used": self.layers.range(..FIRST_PACKED).count(),
            "packed_layers": self.layers.range(FIRST_PACKED..FIRST_SPARSE).count(),
            "loose_blocks": self.layers.values().map(|(_, loose)| loose).sum::<usize>(),
            "branches": Vec::from_iter(branches),
            "damaged_pages": self.damaged,
        })
    }
}

/// Describes the batches that a mount after a power loss would replay.
fn journal(superblock: &Superblock, read: ReadFn<'_, io::Error>) -> Value {
    let found = match store::inspect::journal(superblock, read) {
        Ok(found) => found,
        Err(error) => return json!({ "tail": superblock.tail, "error": error.to_string() }),
    };
    let payload = found.batches.iter().flat_map(|batch| &batch.payload);
    json!({
        "tail": superblock.tail,
        "batches": found.batches.len(),
        "next_batch": found.next_seq,
        "flushed": found.flushed,
        "entries": found.batches.iter().map(|batch| batch.entries.len()).sum::<usize>(),
        "payload_blocks": payload.map(|pages| pages.count()).sum::<u64>(),
        "pages": found.end - superblock.tail,
        "lacks_flushed_batch": found.lost,
    })
}
