//! Reads of data that has changed in places since a snapshot.

use super::bench::{BLOCKS, Bench, EXTENTS, g, read, scope};
use crate::common::pages;
use proto::message::{Reply, View};

/// Writes all blocks, and then every fourth in a new generation. Returns the store, and the values of its head.
fn fragmented() -> (Bench, Vec<u64>) {
    let mut bench = Bench::new(false);
    for extent in 0..EXTENTS {
        bench.write_filler(1, u64::from(extent) + 1, extent);
    }
    let mut values = Vec::from_iter((0..BLOCKS).map(|block| u64::from(block / 16) + 1));
    for (seq, block) in (10..).zip((1..BLOCKS).step_by(4)) {
        bench.write(2, seq, block, &[seq]);
        values[block as usize] = seq;
    }
    (bench, values)
}

#[test]
fn a_scan_reads_the_old_data_in_long_pieces() {
    let (mut bench, _) = fragmented();
    bench.stalls = true;
    bench.submit(1, scope(), read(View::Head, 0, BLOCKS));
    let reads = bench.medium.in_flight().count();
    assert!(reads <= (EXTENTS + BLOCKS / 4) as usize, "{reads} reads");
}

#[test]
fn a_bad_sector_in_a_gap_does_not_affect_the_scan() {
    for is_unreadable in [false, true] {
        let (mut bench, values) = fragmented();
        let hidden = bench.offsets(View::At(g(1)))[5].unwrap();
        if is_unreadable {
            bench.medium.make_unreadable(hidden);
        } else {
            bench.medium.flip_bit(hidden, 0);
        }

        let replies = bench.request(read(View::Head, 0, BLOCKS));
        assert!(matches!(&replies[..], [Reply::ReadDone { payload, .. }] if *payload == pages(&values)));
        assert_eq!(bench.store.damage(), []);
    }
}
