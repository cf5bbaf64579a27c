//! Read-only dump of a drive's metadata: the superblock, the records, a summary of the extent table, and the
//! journal.
//!
//! The structures are decoded directly, without mounting the store, so this also works on drives that blockd
//! rejects. `docs/internals/disk-format.md` describes them.

use crate::tools::format::drive_superblock;
use anyhow::Context;
use proto::limits::BLOCK;
use serde_json::{Value, json};
use shard::device::Drive;
use shard::device::slices::{self, Reader};
use std::collections::BTreeMap;
use std::io;
use store::format::entry;
use store::format::header::{HEADER_PAGES_MAX, Header};
use store::format::page::{
    BranchRecord, RECORDS_PER_PAGE, ReplicaRecord, RetentionWindow, Slot, TABLE_PER_PAGE, ZeroWindow, Zone,
    extent_at, newest_slot, slot_at,
};
use store::format::superblock::Superblock;

/// Number of table or record pages read per I/O. Each page has two slots on disk.
const READ_BATCH_PAGES: usize = 128;

/// Returns the metadata of one slice of the drive as JSON. Damaged record and table pages are listed in the result.
///
/// # Errors
/// Fails if the drive cannot be read or has no valid superblock.
pub fn inspect(drive: Drive, slice: u8) -> anyhow::Result<Value> {
    let (first, size) = (drive_superblock(&drive)?, drive.size);
    let drive = slices::split(drive, &first)?.into_iter().nth(slice.into());
    let drive = drive.with_context(|| {
        format!("there is no such slice; the drive has {}, and they are numbered from 0", first.slice_count())
    })?;
    let (file, superblock) = (Reader::new(&drive)?, drive_superblock(&drive)?);
    let (records, bad_records) = records(&file, &superblock)?;
    Ok(json!({
        "schema": "drive.inspect/1",
        "path": drive.path.display().to_string(),
        "size": size,
        "offset": drive.offset,
        "superblock": describe_superblock(&superblock),
        "records": records,
        "damaged_record_pages": bad_records,
        "table": table(&file, &superblock)?,
        "journal": journal(&file, &superblock)?,
    }))
}

fn describe_superblock(superblock: &Superblock) -> Value {
    let layout = &superblock.layout;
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
        "chain_end": superblock.chain_end,
        "flushed": superblock.flushed,
        "doubt_at": superblock.doubt_at,
        "unclean_at": superblock.unclean_at,
        "confirmed_mount": superblock.confirmed.0,
        "mount_history": superblock.mounts.iter().map(|o| o.0).collect::<Vec<_>>(),
        "dropped": superblock.dropped.len(),
        "layout": {
            "pages": layout.pages,
            "journal_start": layout.journal_start,
            "journal_pages": layout.journal_pages,
            "records_start": layout.records_start,
            "record_pages": layout.record_pages,
            "table_start": layout.table_start,
            "table_pages": layout.table_pages,
            "data_start": layout.data_start,
            "extents": layout.extents,
        },
    })
}

/// Calls `each` for every page of a zone with the page's index and the body of its newest slot. Returns the indexes
/// of the pages in which both slots are damaged.
fn pages(
    file: &Reader,
    superblock: &Superblock,
    zone: Zone,
    mut each: impl FnMut(u64, &[u8]),
) -> io::Result<Vec<u64>> {
    let layout = &superblock.layout;
    let count = if zone == Zone::Table { layout.table_pages } else { layout.record_pages };
    let mut damaged = Vec::new();
    for page in (0..count).step_by(READ_BATCH_PAGES) {
        let buf =
            file.read_pages(layout.page(zone, page, 0), 2 * (page..count).take(READ_BATCH_PAGES).count())?;
        for (index, both) in (page..).zip(buf.bytes().chunks_exact(2 * BLOCK)) {
            match newest_slot(both, zone, superblock.drive, index) {
                Some((_, _, body)) => each(index, body),
                None => damaged.push(index),
            }
        }
    }
    Ok(damaged)
}

/// Returns all records, and the indexes of the damaged record pages.
fn records(file: &Reader, superblock: &Superblock) -> io::Result<(Vec<Value>, Vec<u64>)> {
    let mut found = Vec::new();
    let damaged = pages(file, superblock, Zone::Records, |index, body| {
        for at in 0..RECORDS_PER_PAGE {
            match slot_at(body, at) {
                Some(Slot::Empty) => {}
                Some(Slot::Branch(record)) => found.push(branch(&record)),
                Some(Slot::Replica(record)) => found.push(replica(&record)),
                Some(Slot::Retention(window)) => found.push(retention_window(&window)),
                Some(Slot::Zeroes(window)) => found.push(zeroes(&window)),
                None => found.push(json!({ "kind": "unknown", "page": index, "slot": at })),
            }
        }
    })?;
    Ok((found, damaged))
}

fn branch(record: &BranchRecord) -> Value {
    let version = |v: proto::Version| json!({ "epoch": v.epoch.0, "seq": v.seq });
    json!({
        "kind": "branch",
        "branch": record.branch.0,
        "name": record.label.name,
        "in_trash": record.label.in_trash,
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

fn table(file: &Reader, superblock: &Superblock) -> io::Result<Value> {
    let mut per_branch: BTreeMap<u64, u64> = BTreeMap::new();
    let damaged = pages(file, superblock, Zone::Table, |_, body| {
        for extent in (0..TABLE_PER_PAGE).map(|at| extent_at(body, at)).filter(|extent| !extent.is_free()) {
            *per_branch.entry(extent.branch.get()).or_default() += 1;
        }
    })?;
    let branches = per_branch.iter().map(|(branch, extents)| json!({ "branch": branch, "extents": extents }));
    Ok(json!({
        "extents": superblock.layout.extents,
        "used": per_branch.values().sum::<u64>(),
        "branches": Vec::from_iter(branches),
        "damaged_pages": damaged,
    }))
}

/// Follows the chain of batches from the journal's tail and reports where it ends. Unlike recovery, it does
/// not check the payloads.
fn journal(file: &Reader, superblock: &Superblock) -> io::Result<Value> {
    let layout = &superblock.layout;
    let (mut position, mut seq, mut prev) = (superblock.tail, superblock.tail_seq, superblock.tail_prev);
    let (mut batches, mut entries, mut blocks) = (0_u64, 0_u64, 0_u64);
    let end = loop {
        position = layout.batch_start(position);
        let first = file.read_pages(layout.journal(position), 1)?;
        let Some(page_count) = Header::claimed_pages(first.bytes(), superblock.drive) else {
            break "no header";
        };
        let left = usize::try_from(layout.journal_pages - layout.ring(position)).unwrap_or(HEADER_PAGES_MAX);
        if page_count > left {
            break "a header that crosses the end of the ring";
        }
        let header_pages = file.read_pages(layout.journal(position), page_count)?;
        let Some((header, crc, units)) = Header::decode(header_pages.bytes(), superblock.drive) else {
            break "a damaged header";
        };
        if header.seq != seq || header.position != position || header.prev != prev {
            break "an older header";
        }
        if header.seq >= superblock.chain_end && header.mount_count < superblock.mount_count {
            break "a header from an earlier mount";
        }
        let Some(list) = entry::parse(units) else { break "malformed entries" };
        batches += 1;
        entries += list.len() as u64;
        blocks += u64::from(header.payload_blocks);
        position += page_count as u64 + u64::from(header.payload_blocks);
        (seq, prev) = (seq + 1, crc);
        if position - superblock.tail > layout.journal_pages {
            break "a full pass around the ring";
        }
    };
    Ok(json!({
        "tail": superblock.tail,
        "batches": batches,
        "next_batch": seq,
        "entries": entries,
        "payload_blocks": blocks,
        "pages": position - superblock.tail,
        "ends_at": end,
    }))
}
