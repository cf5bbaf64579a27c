//! Tests of the journal: how much a mount reads, and how it treats damaged headers and data.
//!
//! The tests use [`Bench`](super::bench::Bench), a store on a simulated drive.

use super::bench::{Bench, SIZE, params, refusal, scope, write_record};
use super::tools::{Damage, block_of, remount, superblock};
use crate::common::formatted;
use fake_drive::Medium;
use proto::message::{BlockState, Reply, Request};
use proto::*;
use store::event::Failure;

/// Writes and flushes eight batches of fifteen blocks. The header of one more batch records that flush.
fn eight_long_batches() -> Bench {
    let mut bench = Bench::with_replica();
    for i in 0..8_u8 {
        assert_eq!(refusal(&bench.write(1 + u64::from(i), u32::from(i) * 16, 1 + i, 15)), None);
    }
    assert_eq!(bench.request(2, scope(), Request::Flush), [Reply::Flushed]);
    bench.write(9, 200, 99, 1);
    bench
}

fn assert_holds_all(bench: &mut Bench) {
    for i in 0..8_u8 {
        assert_eq!(bench.fills(u32::from(i) * 16, 15), [Some(1 + i); 15]);
    }
    assert_eq!(bench.fills(200, 1), [Some(99)]);
}

#[test]
fn a_mount_reads_the_data_of_unflushed_batches_only() {
    let headers_only = remount(&Bench::with_replica().medium).opened().replayed_bytes;
    let mut bench = remount(&eight_long_batches().medium);
    assert_eq!(bench.opened().replayed_bytes, headers_only + 4096);
    assert_holds_all(&mut bench);
    bench.rest();
    assert_holds_all(&mut bench);
}

#[test]
fn a_mount_after_a_clean_stop_reads_only_the_superblocks_and_the_log() {
    let medium = eight_long_batches().close();
    let log_pages = superblock(&medium).log_end.position - superblock(&medium).log_tail.position;
    let mut bench = remount(&medium);
    assert_eq!(bench.store.usage().mount_read_bytes, (2 + log_pages) * 4096);
    assert_holds_all(&mut bench);
}

#[test]
fn an_unflushed_batch_is_dropped_if_its_data_is_wrong_but_not_if_it_is_unreadable() {
    let mut bench = eight_long_batches();
    bench.fill(0, 100, 2);
    let offset = bench.offset(1);
    Damage::Corrupt.inflict(&mut bench.medium, offset);
    assert_holds_all(&mut remount(&bench.medium));
    Damage::Unreadable.inflict(&mut bench.medium, offset);
    assert_eq!(remount(&bench.medium).failure(), Some(&Failure::Io { errno: 5, offset }));
}

#[test]
fn a_corrupt_flushed_block_does_not_affect_its_neighbors() {
    for unreadable in [false, true] {
        let bench = eight_long_batches();
        let mut medium = bench.medium;
        let wanted = Payload::copy_of(&[5; 4096]);
        let at = (0..SIZE).step_by(4096).filter(|at| medium.get(*at, 1) == wanted).nth(3).unwrap();
        if unreadable {
            medium.make_unreadable(at)
        } else {
            medium.flip_bit(at, 77)
        }
        let mut remounted = Bench::open(medium, params(1, 11));
        assert_eq!(remounted.failure(), None);
        let (runs, payload) = remounted.read(4 * 16, 15);
        assert_eq!(runs, [(3, BlockState::Data), (1, BlockState::Bad), (11, BlockState::Data)]);
        assert_eq!(payload.blocks(), 14);
        remounted.pass(Span::secs(60));
        assert!(remounted.store.is_idle(), "the bad block does not stall the checkpoint");
        assert_eq!(remounted.read(4 * 16, 15).0, runs, "the block stays bad until it is repaired");
        assert_eq!(remounted.read(0, 15).0, [(15, BlockState::Data)]);
    }
}

#[test]
fn the_smallest_ring_never_stalls_at_any_wrap_position() {
    for before in 0..33 {
        let mut bench = Bench::with_replica_on(formatted(SIZE, Some(32 * 4096), true));
        (0..before).for_each(|_| bench.fill(0, 1, 1));
        // Empty the ring at a position where the next header may not fit before its end.
        bench.rest();
        for fill in 2..12 {
            // These entries need a header of four pages.
            for block in 0..100 {
                let payload = block_of(fill);
                let record = write_record(fill.into(), block, &payload);
                bench.submit(0, scope(), Request::Write { record, payload, has_credit: true });
                bench.collect_effects();
            }
            bench.fill(100, fill, 1);
        }
        assert_eq!(remount(&bench.medium).fills(0, 101), [Some(11); 101], "after {before} short headers");
    }
}

/// Returns the byte offsets of the journal's header pages.
fn headers(medium: &Medium) -> Vec<u64> {
    let superblock = superblock(medium);
    let ring =
        superblock.layout.journal_start..superblock.layout.journal_start + superblock.layout.journal_pages;
    ring.map(|p| p * 4096).filter(|at| medium.get(*at, 1).bytes().starts_with(b"BLOCKDJR")).collect()
}

#[test]
fn an_unreadable_header_fails_the_mount_instead_of_ending_the_chain() {
    let mut bench = Bench::with_replica();
    bench.write(1, 0, 5, 1);
    assert_eq!(bench.request(2, scope(), Request::Flush), [Reply::Flushed]);
    let intact = bench.medium;
    let mut medium = intact.clone();
    // No later header records this batch as flushed, so its absence would look like a normal end of the
    // chain.
    let last = *headers(&medium).last().unwrap();
    medium.make_unreadable(last);
    let remounted = Bench::open(medium, params(1, 11));
    assert_eq!(remounted.failure(), Some(&Failure::Io { errno: 5, offset: last }));
    let mut remounted = Bench::open(intact, params(1, 11));
    assert_eq!(remounted.read(0, 1).0, [(1, BlockState::Data)]);
}

#[test]
fn a_mount_fails_if_a_flushed_header_is_lost() {
    let intact = eight_long_batches().medium;
    let headers = headers(&intact);
    assert_eq!(headers.len(), 10);
    for damage in Damage::ALL {
        for offset in &headers[..9] {
            let mut medium = intact.clone();
            damage.inflict(&mut medium, *offset);
            let bench = remount(&medium);
            let expected = if matches!(damage, Damage::Unreadable) {
                Failure::Io { errno: 5, offset: *offset }
            } else {
                Failure::JournalLost
            };
            assert_eq!(bench.failure(), Some(&expected), "{damage:?} at {offset}");
            assert_eq!(bench.medium.content_hash(), medium.content_hash(), "a failed mount writes nothing");
        }
    }
}

#[test]
fn headers_are_not_needed_after_a_checkpoint() {
    for damage in Damage::ALL {
        let mut bench = eight_long_batches();
        bench.rest();
        headers(&bench.medium).into_iter().for_each(|offset| damage.inflict(&mut bench.medium, offset));
        assert_holds_all(&mut remount(&bench.medium));
    }
}

#[test]
fn a_mount_replays_the_journal_if_the_superblocks_of_a_checkpoint_are_missing() {
    let mut bench = eight_long_batches();
    let superblocks = bench.medium.get(0, 32);
    bench.rest();
    bench.medium.put(0, &superblocks);
    let mut bench = remount(&bench.medium);
    assert_holds_all(&mut bench);
    // The log continues over the pages that were never committed.
    bench.fill(300, 100, 1);
    let mut bench = remount(&bench.close());
    assert_holds_all(&mut bench);
    assert_eq!(bench.fills(300, 1), [Some(100)]);
}
