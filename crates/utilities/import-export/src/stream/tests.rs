//! Round trips of streams, and the detection of every truncation and bit flip.

use super::frame::SECTOR;
use super::*;
use proptest::prelude::*;
use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::{Rng, SeedableRng};

const SIZE: u64 = 64 << 20;

fn begin() -> Begin {
    let point = |name: &str, id| SnapshotRef { name: name.into(), id, created_ms: 1_700_000_000_000 };
    Begin {
        format: FORMAT,
        requires: vec![],
        cluster: "lab".into(),
        volume: "web".into(),
        size: SIZE,
        chunk_shift: 28,
        from: Some(point("monday", "0".repeat(32))),
        to: point("tuesday", "1".repeat(32)),
    }
}

/// A range to generate: the blocks to skip, its length in blocks, and a fill. Fill 0 is a zero range, even
/// fills compress well, and odd fills are incompressible.
type Piece = (u64, u64, u8);

fn bytes_of(blocks: u64, fill: u8) -> Vec<u8> {
    let mut bytes = vec![fill; usize::try_from(blocks * SECTOR).unwrap()];
    if !fill.is_multiple_of(2) {
        Xoshiro256PlusPlus::seed_from_u64(fill.into()).fill_bytes(&mut bytes);
    }
    bytes
}

fn items(pieces: &[Piece]) -> Vec<Item> {
    let mut at = 0;
    let mut out = vec![];
    for (skip, blocks, fill) in pieces {
        at += skip * SECTOR;
        out.push(match fill {
            0 => Item::Zero { offset: at, length: blocks * SECTOR },
            _ => Item::Data { offset: at, bytes: bytes_of(*blocks, *fill) },
        });
        at += blocks * SECTOR;
    }
    out
}

fn write_item(writer: &mut Writer, out: &mut Vec<u8>, item: &Item) {
    match item {
        Item::Zero { offset, length } => writer.zero(out, *offset, *length),
        Item::Data { offset, bytes } => writer.data(out, *offset, bytes),
        Item::Begin(_) | Item::End(_) => {}
    }
}

fn encode(items: &[Item]) -> Vec<u8> {
    let mut out = vec![];
    let mut writer = Writer::begin(&mut out, &begin());
    items.iter().for_each(|i| write_item(&mut writer, &mut out, i));
    writer.end(&mut out);
    out
}

/// Reads `bytes` in pieces of `step` bytes. Returns the items, the reader, and whether the stream was
/// complete.
fn read(bytes: &[u8], step: usize) -> (Vec<Item>, Reader, Result<(), StreamError>) {
    let mut r = Reader::new();
    let mut got = vec![];
    for mut piece in bytes.chunks(step.max(1)) {
        loop {
            match r.next(&mut piece) {
                Ok(Some(item)) => got.push(item),
                Ok(None) => break,
                Err(e) => return (got, r, Err(e)),
            }
        }
    }
    let end = r.finish();
    (got, r, end)
}

fn pieces() -> impl Strategy<Value = Vec<Piece>> {
    prop::collection::vec((0..9u64, 1..40u64, 0..9u8), 0..12)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn streams_round_trip(pieces in pieces(), step in 1..70_000usize) {
        let all = items(&pieces);
        let (got, reader, end) = read(&encode(&all), step);
        prop_assert_eq!(end, Ok(()));
        prop_assert_eq!(&got[0], &Item::Begin(Box::new(begin())));
        prop_assert_eq!(&got[1..=all.len()], &all[..]);
        let Item::End(totals) = got.last().unwrap() else { panic!("{:?}", got.last()) };
        prop_assert_eq!(totals.frames, all.len() as u64 + 1);
        prop_assert_eq!(reader.resume_point().bytes, encode(&all).len() as u64);
    }

    /// A writer that resumes after the last complete frame produces the same bytes as an uninterrupted one.
    #[test]
    fn a_truncated_stream_can_be_resumed(pieces in pieces(), truncate_at in any::<prop::sample::Index>()) {
        let all = items(&pieces);
        let complete = encode(&all);
        let (got, reader, end) = read(&complete[..truncate_at.index(complete.len())], 4096);
        prop_assert!(end.is_err());
        let good = reader.resume_point();
        if !got.is_empty() {
            let mut out = complete[..usize::try_from(good.bytes).unwrap()].to_vec();
            let mut writer = Writer::resume(&begin(), &good);
            all[got.len() - 1..].iter().for_each(|i| write_item(&mut writer, &mut out, i));
            writer.end(&mut out);
            prop_assert_eq!(out, complete);
        }
    }

    #[test]
    fn random_input_is_rejected_without_panic(mut bytes in prop::collection::vec(any::<u8>(), 0..4000), with_magic in any::<bool>()) {
        if with_magic {
            bytes.splice(0..0, MAGIC);
        }
        prop_assert!(read(&bytes, 700).2.is_err());
    }
}

fn small() -> Vec<u8> {
    encode(&items(&[(1, 1, 0), (0, 2, 2), (3, 1, 3), (0, 1, 0)]))
}

#[test]
fn any_truncation_is_detected() {
    let complete = small();
    for end in 0..complete.len() {
        let (_, _, result) = read(&complete[..end], complete.len());
        assert!(result.is_err(), "truncated at {end}");
    }
}

#[test]
fn any_bit_flip_is_detected() {
    let complete = small();
    for at in 0..complete.len() {
        for bit in 0..8 {
            let mut bad = complete.clone();
            bad[at] ^= 1 << bit;
            let (got, _, result) = read(&bad, complete.len());
            assert!(result.is_err(), "byte {at}, bit {bit}");
            let (good, _, _) = read(&complete, complete.len());
            assert!(good.starts_with(&got), "byte {at}, bit {bit}: earlier items must be intact");
        }
    }
}

#[test]
fn reordered_missing_and_repeated_frames_are_detected() {
    let all = items(&[(0, 1, 2), (0, 1, 2), (0, 1, 4)]);
    let complete = encode(&all);
    let mut ends = vec![];
    let mut r = Reader::new();
    let mut input = &complete[..];
    while let Some(_item) = r.next(&mut input).unwrap() {
        ends.push(usize::try_from(r.resume_point().bytes).unwrap());
    }
    let frame = |i: usize| complete[ends[i - 1]..ends[i]].to_vec();
    let with = |frames: &[usize]| {
        let mut bytes = complete[..ends[0]].to_vec();
        frames.iter().for_each(|i| bytes.extend(frame(*i)));
        read(&bytes, bytes.len()).2
    };
    assert_eq!(with(&[1, 2, 3, 4]), Ok(()));
    assert_eq!(with(&[2, 1, 3, 4]), Err(StreamError::Chain(1)), "swapped");
    assert_eq!(with(&[1, 3, 4]), Err(StreamError::Chain(2)), "left out");
    assert_eq!(with(&[1, 1, 2, 3, 4]), Err(StreamError::Chain(2)), "twice");
    assert_eq!(with(&[1, 2, 3, 4, 4]), Err(StreamError::Trailing));
    assert_eq!(with(&[1, 2, 3]), Err(StreamError::Truncated(4)));
}

#[test]
fn unsupported_formats_and_features_are_named() {
    let of = |change: fn(&mut Begin)| {
        let mut b = begin();
        change(&mut b);
        let mut out = vec![];
        Writer::begin(&mut out, &b).end(&mut out);
        read(&out, 100).2.unwrap_err()
    };
    assert_eq!(of(|b| b.format = 2), StreamError::Format(2));
    assert_eq!(of(|b| b.requires = vec!["keys".into()]), StreamError::Requires("keys".into()));
    assert!(matches!(of(|b| b.size = 77), StreamError::Malformed(0, _)));
}

#[test]
#[should_panic(expected = "increasing order")]
fn writing_out_of_order_panics() {
    let mut out = vec![];
    let mut writer = Writer::begin(&mut out, &begin());
    writer.zero(&mut out, 8192, 4096);
    writer.zero(&mut out, 4096, 4096);
}
