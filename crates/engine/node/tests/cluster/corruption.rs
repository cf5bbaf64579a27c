//! Bad blocks: detection by scrub and verification, repair, and reports to metad.
//!
//! The tests run real nodes, stores and metadata in virtual time, on the `Cluster` of `harness`.

use super::*;
use proto::control::Corruption;

#[test]
fn scrub_finds_bad_blocks_which_are_repaired_and_reported() {
    let (mut cluster, branch) = with_guest(3, 1);
    let mut load = Load::start(&mut cluster, 1, 1, 300, Span::millis(400));
    load.drain(&mut cluster);
    let data_offsets = |cluster: &Cluster| {
        (0..300).filter_map(|b| cluster.store(3).data_offset(branch, ChunkIndex(0), b)).collect::<Vec<u64>>()
    };
    // Until the store is idle, the cleaner may still move the blocks.
    cluster.wait_for(Span::secs(60), |cluster| cluster.store(3).is_idle());
    let corrupted: Vec<u64> = data_offsets(&cluster)[..3].to_vec();
    for offset in &corrupted {
        cluster.host(3).media[0].flip_bit(*offset, 5);
    }
    let counters = |cluster: &Cluster| cluster.node(3).drive_views()[0].corruption;
    cluster.run(Span::secs(20));
    assert_eq!(counters(&cluster).found_blocks, 0, "the default scrub is too slow to find the blocks yet");
    cluster.metad.set(Setting::Scrub(10_000));
    cluster.wait_for(Span::secs(15), |cluster| counters(cluster).repaired_blocks == 3);
    cluster.run(Span::secs(5));
    assert_eq!((counters(&cluster).bad_blocks, counters(&cluster).found_blocks), (0, 3));
    let mut totals = (0, 0);
    for request in cluster.metad.accepted() {
        let MetaRequest::Corruption { branch: reported, corruption: report, .. } = *request else { continue };
        let Corruption::Drive { drive, found, repaired } = report else { panic!("{report:?}") };
        assert_eq!((reported, drive), (branch, drive_of(3)));
        totals = (totals.0 + found, totals.1 + repaired);
    }
    assert_eq!(totals, (3, 3));
    assert_eq!(cluster.node(3).drives()[0].bad_blocks, []);
}

#[test]
fn verification_reads_all_replicas_and_finds_corruption() {
    let (mut cluster, branch) = with_guest(3, 1);
    let mut load = Load::start(&mut cluster, 1, 1, 300, Span::millis(400));
    load.drain(&mut cluster);
    let data_offset = |cluster: &Cluster| {
        (0..300).find_map(|block| cluster.store(3).data_offset(branch, ChunkIndex(0), block))
    };
    // Until the store is idle, the cleaner may still move the blocks.
    cluster.wait_for(Span::secs(60), |cluster| cluster.store(3).is_idle());
    for (request, corrupt) in [(1, false), (2, true)] {
        if corrupt {
            let offset = data_offset(&cluster).unwrap();
            cluster.host(3).media[0].flip_bit(offset, 5);
            // The idle session would now close during the verification. It must stay open without
            // spinning.
            cluster.close(1, 1);
            cluster.run(Span(IDLE_CLOSE_DELAY.0 - 20_000));
        }
        let request = proto::RequestId(request);
        cluster.inject(1, Event::Watch(WatchUpdate::Verify { branch, request, repair: false }));
        let iterations = cluster.seen.iterations;
        cluster.wait_for(Span::secs(10), |cluster| {
            cluster.node(1).verification(request).is_some_and(|v| v.finished)
        });
        let iterations = cluster.seen.iterations - iterations;
        assert!(iterations < 500, "{iterations} iterations");
        let state = cluster.node(1).verification(request).unwrap();
        assert_eq!((state.verified_bytes, &state.error), (1 << 24, &None));
        let found: Vec<_> =
            state.faulty.iter().map(|f| (f.drive, f.corrupt_extents, f.differing_extents)).collect();
        assert_eq!(found, Vec::from_iter(corrupt.then_some((drive_of(3), 1, 0))));
    }
}

#[test]
fn verification_of_a_sparse_volume_skips_to_its_data() {
    const CHUNKS: u32 = 64;
    let (mut cluster, branch) = with_guest(3, CHUNKS);
    let offset = (40 << 24) + 3000 * 4096;
    cluster.write(1, 1, offset, &[1; 4096]);
    // Until the store is idle, the cleaner may still move the block.
    cluster.wait_for(Span::secs(60), |cluster| cluster.store(3).is_idle());
    let stored_at = cluster.store(3).data_offset(branch, ChunkIndex(40), 3000).unwrap();
    cluster.host(3).media[0].flip_bit(stored_at, 5);

    let request = proto::RequestId(1);
    cluster.inject(1, Event::Watch(WatchUpdate::Verify { branch, request, repair: false }));
    let before = cluster.seen.iterations;
    cluster.wait_for(Span::secs(10), |cluster| {
        cluster.node(1).verification(request).is_some_and(|status| status.finished)
    });
    let iterations = cluster.seen.iterations - before;
    assert!(iterations < 8 * u64::from(CHUNKS), "{iterations} iterations");
    let status = cluster.node(1).verification(request).unwrap();
    assert_eq!(status.verified_bytes, u64::from(CHUNKS) << 24);
    let found = Vec::from_iter(status.faulty.iter().map(|faulty| (faulty.drive, faulty.first_offset)));
    assert_eq!(found, [(drive_of(3), offset)]);
}

/// The only in-sync replica has two bad blocks. The resync must still complete, so that writes do not wait
/// forever for a second replica.
#[test]
fn unrecoverable_block_does_not_affect_the_rest_of_its_chunk() {
    for snapshot in [false, true] {
        lose_one_block(snapshot);
    }
}

fn lose_one_block(snapshot: bool) {
    let (mut cluster, branch) = with_guest(3, 1);
    let write =
        |cluster: &mut Cluster, block: u64, value: u8| cluster.write(1, 1, block * 4096, &[value; 4096]);
    (0..16).for_each(|block| write(&mut cluster, block, 1));
    if snapshot {
        // The head's data then spans two generations.
        cluster.metad.snapshot(branch, "s");
        cluster.wait_for(Span::secs(5), |cluster| cluster.metad.is_sealed(branch, "s"));
    }
    cluster.kill(3);
    // Node 3 misses this write to block 5, but still has a good copy of block 6.
    write(&mut cluster, 5, 2);
    let data_offset = |cluster: &Cluster, block| cluster.store(1).data_offset(branch, ChunkIndex(0), block);
    // Until the store is idle, the cleaner may still move the blocks.
    cluster.wait_for(Span::secs(60), |cluster| cluster.store(1).is_idle());
    let in_sync = |cluster: &Cluster| cluster.metad.chunks(branch)[0].in_sync_count();
    cluster.kill(2);
    cluster.wait_for(Span::secs(20), |cluster| in_sync(cluster) == 1);
    for block in [5, 6] {
        let offset = data_offset(&cluster, block).unwrap();
        cluster.host(1).media[0].flip_bit(offset, 5);
    }
    cluster.start(3);
    cluster.wait_for(Span::secs(30), |cluster| in_sync(cluster) == 2);
    write(&mut cluster, 4, 3);
    assert_eq!(cluster.read(1, 1, 6 * 4096, 4096), [1; 4096]);
    assert_eq!(
        cluster.execute(1, 1, GuestOp::Read { offset: 5 * 4096, len: 4096 }, Span::secs(8)).unwrap_err(),
        GuestError::Io
    );
    write(&mut cluster, 5, 9);
    assert_eq!(cluster.read(1, 1, 5 * 4096, 4096), [9; 4096]);
}
