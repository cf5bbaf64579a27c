//! Fuzz targets for the on-disk format. Most of them damage a valid drive image as the input directs.

use crate::input::split_prefix;
use bench::{Bench, SIZE, medium, params};
use fake_drive::Medium;
use proto::limits::BLOCK;
use proto::message::{BlockState, Reply, Request, View};
use proto::record::{Checksum, RECORD_BYTES};
use proto::{BlockRange, ChunkIndex, DriveId, PageBuf, Payload, Time};
use std::sync::OnceLock;
use store::Store;
use store::event::Event;
use store::format::entry;
use store::format::header::Header;
use store::format::packing::{Codec, Frame};
use store::format::superblock::Superblock;
use store::layout::{Layout, Page, Pages};
use store::view::BlockView;

#[allow(dead_code, reason = "the store's tests use the rest of this shared module")]
#[path = "../../../crates/engine/store/tests/all/mount/bench.rs"]
mod bench;

const DRIVE: DriveId = DriveId(3);
/// The offset of the checksum in a superblock.
const CRC_AT: usize = 8;

/// XORs the input into a valid superblock and fixes its checksum. Any superblock that decodes must
/// round-trip.
pub fn superblock(data: &[u8]) {
    let good = medium().get(0, 16);
    let mut bytes = good.bytes().to_vec();
    let changed = data.len().min(bytes.len());
    for (old, new) in bytes.iter_mut().zip(&data[..changed]) {
        *old ^= new;
    }
    let pages = usize::from(u16::from_le_bytes([bytes[14], bytes[15]])).clamp(1, 16);
    for len in [BLOCK, pages * BLOCK] {
        let mut bytes = bytes.clone();
        bytes[CRC_AT..CRC_AT + 4].fill(0);
        let checksum = crc32c::crc32c(&bytes[..len]);
        bytes[CRC_AT..CRC_AT + 4].copy_from_slice(&checksum.to_le_bytes());
        if let Some(Ok(found)) = Superblock::decode(&bytes) {
            let again = PageBuf::copy_of(found.encode().bytes());
            let mut buffer = vec![0; 16 * BLOCK];
            buffer[..again.bytes().len()].copy_from_slice(again.bytes());
            assert_eq!(Superblock::decode(&buffer), Some(Ok(found)));
        }
    }
}

/// Parses the input as the entries of a journal batch.
pub fn entries(data: &[u8]) {
    let _ = entry::parse(data, &test_superblock().layout);
}

/// Compresses a block that is made from the input, and then damages its frame as the input directs. The intact frame
/// must decode to the block wherever it lies in its pages, and the damaged one to a whole block or to nothing.
pub fn frames(data: &[u8]) {
    let ([start, changes], rest) = split_prefix(data);
    let (damage, text) = rest.split_at(rest.len().min(usize::from(changes) * 3));
    let mut block = Vec::from_iter(text.iter().copied().cycle().take(BLOCK));
    block.resize(BLOCK, 0);

    let mut codec = Codec::default();
    let offset = u16::from(start) * 16;
    let mut pages = vec![0; offset.into()];
    codec.encode(&block, &mut pages);
    let length = u16::try_from(pages.len()).unwrap() - offset;
    let second = (pages.len() > BLOCK).then(Page::default);
    let frame = Frame { first: Page::default(), second, offset, length, block: 0 };
    pages.resize(2 * BLOCK, 0);
    assert_eq!(codec.decode(frame, &pages[..BLOCK], &pages[BLOCK..]).unwrap().bytes(), block);

    for change in damage.as_chunks::<3>().0 {
        pages[usize::from(offset + u16::from_le_bytes([change[0], change[1]]) % length)] ^= change[2];
    }
    assert!(codec.decode(frame, &pages[..BLOCK], &pages[BLOCK..]).is_none_or(|found| found.len() == BLOCK));
}

/// The number of blocks written to the test drive.
const BLOCKS: u32 = 96;
/// The number of write rounds. Each round writes different contents.
const ROUNDS: u8 = 3;

fn content(block: u32, round: u8) -> Payload {
    let mut page = PageBuf::zeroed(1);
    page.bytes_mut()[..4].copy_from_slice(&block.to_le_bytes());
    page.bytes_mut()[4..].fill(round);
    page.freeze()
}

/// Returns a drive with plain and packed homes, loose blocks and a journal to replay, as a process crash would leave it.
fn test_drive() -> &'static Medium {
    static DRIVE_IMAGE: OnceLock<Medium> = OnceLock::new();
    DRIVE_IMAGE.get_or_init(|| {
        let mut b = Bench::with_replica();
        let mut seq = 0;
        for round in 1..=ROUNDS {
            for block in (0..BLOCKS).filter(|b| round == 1 || b % u32::from(round) == 0) {
                seq += 1;
                b.write_payload(seq, block, content(block, round));
            }
            b.request(0, bench::scope(), Request::Flush);
            if round < ROUNDS {
                if round == 2 {
                    pack(&mut b);
                    // This gives the last extent a plain home again.
                    seq += 1;
                    let blocks =
                        (BLOCKS - 16..BLOCKS).map(|block| content(block, 2 - u8::from(block % 2 == 1)));
                    let bytes = Vec::from_iter(blocks.flat_map(|block| block.bytes().to_vec()));
                    b.write_payload(seq, BLOCKS - 16, Payload::copy_of(&bytes));
                }
                b.pass(proto::Span::secs(5));
            }
        }
        b.medium
    })
}

/// Turns compression on, and waits until all data is packed.
fn pack(b: &mut Bench) {
    let mut request =
        crate::common::create(proto::Geometry { size: 16 << 20, chunk_shift: 24 }, None, 1, &[7]);
    if let Request::Create { info, .. } = &mut request {
        info.label = crate::common::label(true, 1);
    }
    b.request(1, bench::scope(), request);
    b.pass(proto::Span::secs(5));
    assert_eq!(b.store.usage().packed_layers, u64::from(BLOCKS / 16));
}

/// Flips bits in blocks, zeroes them or misplaces them. The drive must mount or report a failure, and every
/// block that it returns must have been written to that address.
pub fn damaged(mut data: &[u8]) {
    let mut medium = test_drive().clone();
    while !data.is_empty() {
        let ([how, at0, at1, x0, x1], rest) = split_prefix(data);
        data = rest;
        let sector = |a, b| u64::from(u16::from_le_bytes([a, b])) % (SIZE / BLOCK as u64) * BLOCK as u64;
        let at = sector(at0, at1);
        let other = u16::from_le_bytes([x0, x1]);
        match how % 4 {
            0 | 1 => medium.flip_bit(at, u32::from(other)),
            2 => {
                medium.replace(at, &PageBuf::zeroed(1).freeze());
            }
            _ => {
                let bytes = medium.get(sector(x0, x1), 1);
                medium.replace(at, &bytes);
            }
        }
    }
    salvage(medium.clone());
    read(medium);
}

fn test_superblock() -> Superblock {
    Superblock::decode(test_drive().get(0, 1).bytes()).unwrap().unwrap()
}

/// Modifies the records of the table log and fixes its checksum chain, as faulty memory or a software bug could.
pub fn tampered_pages(data: &[u8]) {
    exercise(with_tampered_log(data));
}

fn with_tampered_log(mut data: &[u8]) -> Medium {
    let mut medium = test_drive().clone();
    let mut superblock = test_superblock();
    let mut pages = Vec::new();
    let mut point = superblock.log_tail;
    while point != superblock.log_end {
        let page = medium.get(superblock.layout.log_page(point.index, 0).0, 1);
        let (body, next) = point.open(DRIVE, page.bytes()).unwrap();
        pages.push((body.to_vec(), next));
        point = next;
    }
    while !data.is_empty() {
        let ([which, at0, at1, change], rest) = split_prefix(data);
        data = rest;
        let page = usize::from(which) % pages.len();
        let body = &mut pages[page].0;
        let at = usize::from(u16::from_le_bytes([at0, at1])) % body.len();
        body[at] ^= change;
    }
    point = superblock.log_tail;
    for (body, next) in pages {
        let (page, next) = point.seal(DRIVE, &body, next.index, next.sweep);
        (0..2).for_each(|copy| medium.put(superblock.layout.log_page(point.index, copy).0, &page));
        point = next;
    }
    superblock.log_end = point;
    (0..2).for_each(|copy| medium.put(Layout::superblock(copy), &superblock.encode()));
    medium
}

/// Returns the sequence number and offset of each of the newest journal batches, oldest first.
fn batches() -> &'static [(u64, u64)] {
    static BATCHES: OnceLock<Vec<(u64, u64)>> = OnceLock::new();
    BATCHES.get_or_init(|| {
        let number = |at: u64| Some((batch(test_drive(), at)?.0.seq, at));
        let mut all: Vec<(u64, u64)> = (0..SIZE).step_by(BLOCK).filter_map(number).collect();
        all.sort_unstable();
        all.split_off(all.len().saturating_sub(BATCHES_MAX))
    })
}
const BATCHES_MAX: usize = 16;

/// Decodes the header, the entry bytes and the data pages of the batch at offset `at`.
fn batch(medium: &Medium, at: u64) -> Option<(Header, Vec<u8>, Vec<Pages>)> {
    let pages = Header::claimed_pages(medium.get(at, 1).bytes(), DRIVE)?;
    let bytes = medium.get(at, u32::try_from(pages).unwrap());
    Header::decode(bytes.bytes(), DRIVE).map(|found| (found.header, found.units.to_vec(), found.payload))
}

/// Modifies the entries and page lists of the newest journal batches and fixes their checksum chain.
pub fn tampered_batches(mut data: &[u8]) {
    let mut medium = test_drive().clone();
    let mut all: Vec<_> = batches().iter().map(|(_, at)| batch(&medium, *at).unwrap()).collect();
    while !data.is_empty() {
        let ([which, at0, at1, change], rest) = split_prefix(data);
        data = rest;
        let (_, units, payload) = &mut all[usize::from(which) % BATCHES_MAX];
        let at = usize::from(u16::from_le_bytes([at0, at1])) % (units.len() + 2 * payload.len());
        match at.checked_sub(units.len()) {
            None => units[at] ^= change,
            Some(field) if field.is_multiple_of(2) => payload[field / 2].physical ^= u32::from(change),
            Some(field) => payload[field / 2].mask = payload[field / 2].mask.rotate_left(change.into()),
        }
    }
    let mut prev = all[0].0.prev;
    for ((_, at), (h, units, payload)) in batches().iter().zip(all) {
        let fill = |buffer: &mut [u8]| buffer.copy_from_slice(&units);
        let (bytes, checksum) =
            Header { prev, ..h }.encode(DRIVE, units.len() / RECORD_BYTES, &payload, fill);
        prev = checksum;
        for i in 0..bytes.blocks() {
            medium.replace(at + (i * BLOCK) as u64, &bytes.slice(i, 1));
        }
    }
    exercise(medium);
}

/// Salvages and mounts the drive, and reads, writes and flushes if the mount succeeds. Nothing may panic.
fn exercise(medium: Medium) {
    salvaged(medium.clone());
    let mut b = Bench::open(medium, params(1, 11));
    if b.failure().is_some() {
        return;
    }
    b.event(Event::Confirmed);
    b.pass(proto::Span::secs(2));
    for first in (0..BLOCKS).step_by(16) {
        let range = BlockRange::new(first, 16);
        b.request(
            9,
            bench::scope(),
            Request::Read { view: View::Head, range, bypass_cache: false, source_process: None },
        );
    }
    b.write_payload(1000, 5, content(5, 1));
    b.request(0, bench::scope(), Request::Flush);
    b.pass(proto::Span::secs(2));
}

fn salvaged(medium: Medium) -> Bench {
    let store = Store::salvage(params(1, 11));
    let mut b = Bench { medium, store, now: Time(1), seen: Vec::new() };
    b.settle();
    b
}

/// Returns the intact blocks that salvage finds, each with the round that wrote it.
fn salvage(medium: Medium) -> Vec<(u32, u8)> {
    let b = salvaged(medium);
    let mut found = Vec::new();
    for block in 0..BLOCKS {
        let seen = b.store.block(bench::BRANCH, ChunkIndex(0), block, View::Head, &b.medium);
        let Some((BlockView::Data(checksum), _)) = seen else { continue };
        let bytes = b.store.read_block(bench::BRANCH, ChunkIndex(0), block, View::Head, &b.medium);
        let Some(bytes) = bytes else { continue };
        if Checksum::of(params(1, 11).cluster, bytes.bytes()) == checksum {
            found.push((block, round_of(block, bytes.bytes())));
        }
    }
    found
}

/// Returns the round in which these bytes were written to a block. Panics if they never were.
fn round_of(block: u32, bytes: &[u8]) -> u8 {
    let round = (1..=ROUNDS).find(|t| content(block, *t).bytes() == bytes);
    round.unwrap_or_else(|| panic!("block {block} holds data that was never written to it"))
}

/// Returns the blocks that the mounted drive serves, each with the round that wrote it. The list is empty if
/// the mount fails.
fn read(medium: Medium) -> Vec<(u32, u8)> {
    let mut b = Bench::open(medium, params(1, 11));
    if b.failure().is_some() {
        return Vec::new();
    }
    b.event(Event::Confirmed);
    b.pass(proto::Span::secs(2));
    let mut found = Vec::new();
    for first in (0..BLOCKS).step_by(16) {
        let range = BlockRange::new(first, 16);
        let request = Request::Read { view: View::Head, range, bypass_cache: false, source_process: None };
        for reply in b.request(9, bench::scope(), request) {
            if let Reply::ReadDone { runs, payload, .. } = reply {
                collect_rounds(first, &runs, &payload, &mut found);
            }
        }
    }
    found
}

fn collect_rounds(
    mut block: u32,
    runs: &[proto::message::Run],
    payload: &Payload,
    found: &mut Vec<(u32, u8)>,
) {
    let mut at = 0;
    for run in runs {
        for _ in 0..run.count {
            if run.state == BlockState::Data {
                found.push((block, round_of(block, payload.block(at))));
                at += 1;
            }
            block += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn undamaged_drive_returns_the_newest_data() {
        let newest =
            |b: u32| (1..=ROUNDS).rev().find(|t| *t == 1 || b.is_multiple_of(u32::from(*t))).unwrap();
        let all: Vec<(u32, u8)> = (0..BLOCKS).map(|b| (b, newest(b))).collect();
        assert_eq!(read(test_drive().clone()), all);
        assert_eq!(salvage(test_drive().clone()), all);
    }

    /// Otherwise the mount would refuse every tampered log before it has decoded a record.
    #[test]
    fn a_log_whose_changes_cancel_out_is_resealed_intact() {
        assert_eq!(read(with_tampered_log(&[0, 9, 0, 1, 0, 9, 0, 1])).len(), BLOCKS as usize);
        assert_ne!(with_tampered_log(&[0, 9, 0, 1]).content_hash(), test_drive().content_hash());
    }
}
