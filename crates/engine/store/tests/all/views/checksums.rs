//! Tests of reads, manifests and fetches whose checksums are not in memory.
//!
//! The tests use [`Bench`](super::bench::Bench), a store with one replica on a simulated drive whose I/O
//! completes immediately.

use super::bench::{Bench, checksum, g, list, read, refused, set};
use crate::common::{manifest, pages};
use proto::message::{Reply, Request, View, ViewEntry};
use proto::{Epoch, Refusal, Span, Version};
use store::Event;

/// The homes need three checksum pages.
const HOMES: u32 = 130;

fn head_manifest() -> Request {
    manifest(0, &set(&[]))
}

fn values(extent: u32) -> [u64; 16] {
    std::array::from_fn(|block| u64::from(extent) * 16 + block as u64 + 1)
}

/// The reference hash. It must not change, because different builds compare their replicas during an upgrade.
fn hash(words: impl IntoIterator<Item = u64>) -> u64 {
    words.into_iter().fold(0, |hash, word| proto::checksum::xxh3(hash, &word.to_le_bytes()))
}

fn data_word(value: u64) -> u64 {
    1 << 32 | u64::from(checksum(value).unwrap().0)
}

fn entry(extent: u32, seq: u64, words: [u64; 16]) -> ViewEntry {
    ViewEntry {
        extent,
        view: View::Head,
        blocks: u16::MAX,
        version: Version::new(Epoch(1), seq),
        hash: hash(words),
    }
}

fn homes(parent: bool) -> Bench {
    let mut bench = Bench::new(parent);
    (0..HOMES).for_each(|extent| assert_eq!(bench.write(1, 1, extent * 16, &values(extent)), []));
    bench
}

/// Returns a store with extents in every representation, and the manifest of its head.
fn mixed(parent: bool) -> (Bench, Vec<ViewEntry>) {
    let mut bench = homes(parent);
    let mut entries = Vec::new();
    for extent in 0..HOMES {
        let mut words = values(extent).map(data_word);
        let generation = 1 + extent % 2;
        match extent % 15 {
            0 => {
                bench.write(generation, 2, extent * 16 + 3, &[9000]);
                words[3] = data_word(9000);
            }
            9 => {
                bench.zero(generation, 2, extent * 16 + 3, 1);
                words[3] = if parent { 2 << 32 } else { 0 };
            }
            _ => {}
        }
        entries.push(entry(extent, if words == values(extent).map(data_word) { 1 } else { 2 }, words));
    }
    bench.write(2, 3, HOMES * 16, &[7]);
    let words = std::array::from_fn(|block| if block == 0 { data_word(7) } else { 0 });
    entries.push(ViewEntry { blocks: 1, ..entry(HOMES, 3, words) });
    // The cleaner gives this extent its home.
    bench.write(2, 4, (HOMES + 1) * 16, &values(0)[..8]);
    bench.write(2, 5, (HOMES + 1) * 16 + 8, &values(0)[8..]);
    entries.push(entry(HOMES + 1, 5, values(0).map(data_word)));
    (bench, entries)
}

#[test]
fn a_read_loads_one_copy_of_a_checksum_page_once() {
    let mut bench = homes(false);
    bench.empty_cache();
    for (extent, reads) in [(0, 1), (62, 1), (63, 2), (128, 3), (0, 3)] {
        let replies = bench.request(read(View::Head, extent * 16, 32));
        let [Reply::ReadDone { payload, checksums, .. }] = &replies[..] else { panic!("{replies:?}") };
        let expected = [values(extent), values(extent + 1)].concat();
        assert!(*payload == pages(&expected));
        assert_eq!(*checksums, Vec::from_iter(expected.into_iter().filter_map(checksum)));
        assert_eq!(bench.store.usage().checksum_reads, reads);
    }
}

#[test]
fn a_read_may_need_more_pages_than_the_cache_holds() {
    let mut bench = homes(false);
    bench.empty_cache();
    bench.event(Event::MapLimit { bytes: 16 << 10 });
    for _ in 0..2 {
        let replies = bench.request(Request::Verify { view: View::Head, first_extent: 0, extents: HOMES });
        assert!(matches!(&replies[..], [Reply::Verified { bad, .. }] if bad.is_empty()));
    }
    assert_eq!(bench.store.usage().checksum_reads, 5, "only the newest page stays");
}

#[test]
fn the_manifest_of_whole_homes_needs_no_checksum_pages() {
    let mut bench = homes(false);
    bench.empty_cache();
    let entries = (0..HOMES).map(|extent| entry(extent, 1, values(extent).map(data_word))).collect();
    assert_eq!(bench.request(head_manifest()), [Reply::Manifest { entries, end: 1 << 16 }]);
    assert_eq!(bench.store.usage().checksum_reads, 0);
}

#[test]
fn manifests_and_fingerprints_have_the_reference_hashes_with_any_cache() {
    for parent in [false, true] {
        let (mut bench, entries) = mixed(parent);
        let fingerprint =
            hash(entries.iter().flat_map(|entry| [entry.extent.into(), u32::MAX.into(), entry.hash]));
        for memory in [None, Some(1 << 20), Some(16 << 10)] {
            let mut ask = |request| {
                if let Some(bytes) = memory {
                    bench.empty_cache();
                    bench.event(Event::MapLimit { bytes });
                }
                let replies = bench.request(request);
                assert!(memory.is_none() || bench.store.usage().checksum_reads == 3);
                replies
            };
            assert_eq!(ask(head_manifest()), [Reply::Manifest { entries: entries.clone(), end: 1 << 16 }]);
            let replies = ask(Request::Fingerprint {
                views: set(&[]),
                include_head: true,
                first_unsealed: g(1),
                unflushed: vec![],
            });
            assert!(matches!(&replies[..], [Reply::Fingerprint(found)] if found.hash == fingerprint));
        }
    }
}

#[test]
fn a_manifest_uses_the_second_copies_if_the_first_are_unreadable() {
    for bytes in [1 << 20, 16 << 10] {
        let (mut bench, entries) = mixed(false);
        bench.empty_cache();
        bench.event(Event::MapLimit { bytes });
        for page in 0..3 {
            bench.medium.make_unreadable(bench.store.layout().unwrap().checksum_page(page, 0));
        }
        assert_eq!(bench.request(head_manifest()), [Reply::Manifest { entries, end: 1 << 16 }]);
    }
}

#[test]
fn a_manifest_is_refused_if_its_view_is_withdrawn_while_it_waits() {
    let (mut bench, _) = mixed(false);
    bench.apply_list(list(1, 2, 2, &[1]));
    bench.empty_cache();
    bench.stalls = true;
    assert_eq!(bench.request(manifest(0, &set(&[1]))), []);
    bench.apply_list(list(2, 2, 2, &[]));
    bench.stalls = false;
    bench.settle();
    assert_eq!(bench.replies(), refused(Refusal::UnknownView));
}

#[test]
fn a_fetch_loads_checksums_to_keep_a_block_that_its_source_has_lost() {
    let mut source = homes(false);
    source.advance(Span::secs(3));
    source.medium.flip_bit(source.offsets(View::Head)[5].unwrap(), 9);
    let mut target = homes(false);
    target.empty_cache();
    target.begin_attempt(1, 1, &set(&[]));
    assert!(target.fetch(&mut source, 1, (View::Head, 0, 1), 0));
    assert_eq!(target.store.usage().checksum_reads, 1);
    target.assert_reads(View::Head, &values(0));
}
