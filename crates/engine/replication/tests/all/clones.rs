//! Tests of I/O on a clone whose ancestors may refuse requests, move or be incomplete.
//!
//! A block reads as the clone's own data, else as that of the nearest ancestor that has it, else as zeroes.
//! An unavailable ancestor must never be taken for zeroes. See `docs/internals/consistency.md#clones`.
//!
//! The sessions run in the model cluster of `world`.

use crate::world;
use ::replication::*;
use proptest::prelude::*;
use proto::bugs::{Bug, Switches};
use proto::control::SessionKind;
use proto::message::BlockState;
use proto::*;
use std::collections::BTreeMap;
use world::ancestors::{Ancestors, block_of};
use world::guest::{result_of, zeroes_op};
use world::metad::Metad;
use world::newest::{complete_despite_faults, complete_within, read, submit};
use world::{Rng, *};

/// Returns a clone with one chunk on nodes 1 to 3. Its ancestors have the given sizes, are on nodes 2 to 4,
/// and hold a random subset of `blocks`.
fn clone_of(seed: u64, sizes: &[u64], blocks: impl Iterator<Item = u32>) -> World {
    let mut world = World::new(seed, 4, Metad::with_chunks(1));
    let places: Vec<(u32, u32)> = blocks.map(|b| (0, b)).collect();
    let ancestors = Ancestors::new(&mut Rng::seeded(seed), 24, sizes, &places, 4);
    world.set_ancestors(ancestors);
    world.attach(NodeId(1), SessionKind::Guest);
    world
}
fn serve(world: &mut World) {
    world.run_rounds(20);
    assert!(world.hosts[0].session.is_serving());
}
fn set_ancestor_block(world: &mut World, level: usize, block: u32, value: u64) {
    world.ancestors.as_mut().unwrap().contents[level].insert((0, block), value);
}

/// Submits a write of `bytes` at a byte offset.
fn write(world: &mut World, offset: u64, bytes: &[u8]) -> Ticket {
    let first = offset / 4096 * 4096;
    let blocks = usize::try_from((offset + bytes.len() as u64).div_ceil(4096) - first / 4096).unwrap();
    // The session must ignore the rest of the buffer.
    let mut buf = PageBuf::zeroed(blocks);
    buf.bytes_mut().fill(0xee);
    let skip = usize::try_from(offset - first).unwrap();
    buf.bytes_mut()[skip..skip + bytes.len()].copy_from_slice(bytes);
    let len = u32::try_from(bytes.len()).unwrap();
    submit(world, GuestOp::Write { offset, len, data: GuestData { payload: buf.freeze() }, fua: false })
}
/// Runs the world briefly and returns the result of a request, which must have succeeded.
fn complete(world: &mut World, ticket: Ticket) -> Vec<u64> {
    complete_within(world, ticket, 30)
}
fn ancestors(world: &mut World) -> &mut Ancestors {
    world.ancestors.as_mut().unwrap()
}

fn write_and_wait(world: &mut World, offset: u64, bytes: &[u8]) {
    let ticket = write(world, offset, bytes);
    complete(world, ticket);
}

fn read_and_wait(world: &mut World, first: u64, count: u32) -> Vec<u64> {
    let ticket = read(world, first, count);
    complete(world, ticket)
}

#[test]
fn an_absent_block_reads_from_the_nearest_ancestor_or_as_zeroes() {
    let mut world = clone_of(1, &[CHUNK, CHUNK, CHUNK], 0..0);
    set_ancestor_block(&mut world, 0, 1, 11);
    set_ancestor_block(&mut world, 1, 1, 21);
    set_ancestor_block(&mut world, 1, 2, 22);
    set_ancestor_block(&mut world, 0, 3, 0);
    set_ancestor_block(&mut world, 2, 3, 33);
    set_ancestor_block(&mut world, 2, 4, 34);
    serve(&mut world);
    assert_eq!(read_and_wait(&mut world, 0, 6), [0, 11, 22, 0, 34, 0]);
    // A write or a discard in the clone hides the ancestors' data.
    write_and_wait(&mut world, 2 * 4096, &block_of(99));
    let ticket = submit(&mut world, GuestOp::Discard { offset: 4 * 4096, len: 4096, fua: false });
    complete(&mut world, ticket);
    assert_eq!(read_and_wait(&mut world, 0, 6), [0, 11, 99, 0, 0, 0]);
}

#[test]
fn a_smaller_ancestor_hides_older_ancestors_beyond_its_size() {
    let mut world = clone_of(1, &[CHUNK, 2 * 4096, CHUNK], 0..0);
    set_ancestor_block(&mut world, 1, 1, 21);
    set_ancestor_block(&mut world, 2, 2, 32);
    set_ancestor_block(&mut world, 2, 40, 33);
    serve(&mut world);
    for _ in 0..2 {
        let ticket = read(&mut world, 0, 64);
        let mut expected = vec![0; 64];
        expected[1] = 21;
        assert_eq!(complete(&mut world, ticket), expected);
    }
}

#[test]
fn a_sector_write_merges_with_the_parents_block_and_copies_nothing_else() {
    let mut world = clone_of(1, &[CHUNK, CHUNK], 0..0);
    set_ancestor_block(&mut world, 1, 5, 77);
    set_ancestor_block(&mut world, 0, 40, 78);
    serve(&mut world);
    let ticket = write(&mut world, 5 * 4096 + 512, &[9; 512]);
    complete(&mut world, ticket);
    for n in 1..=3 {
        let d = world.drive(DriveId(n * 10));
        let block = d.current[&(0, 5)].payload.clone().unwrap();
        let mut expected = block_of(77);
        expected[512..1024].fill(9);
        assert!(block.bytes() == expected);
        assert_eq!(d.current.len(), 1, "one block was written");
    }
    // Zeroing a sector merges in the same way.
    let ticket = submit(&mut world, zeroes_op(40 * 4096, 512));
    complete(&mut world, ticket);
    let mut expected = block_of(78);
    expected[..512].fill(0);
    assert!(world.drive(DriveId(10)).current[&(0, 40)].payload.clone().unwrap().bytes() == expected);
}

#[test]
fn only_requests_that_need_an_unavailable_parent_wait() {
    let mut world = clone_of(1, &[CHUNK], 0..0);
    set_ancestor_block(&mut world, 0, 1, 11);
    set_ancestor_block(&mut world, 0, 33, 12);
    ancestors(&mut world).refusal_override = Some(Refusal::UnknownView);
    serve(&mut world);
    write_and_wait(&mut world, 64 * 4096, &block_of(5));
    let parent = read(&mut world, 1, 1);
    let merge = write(&mut world, 33 * 4096 + 512, &[1; 512]);
    let unwritten = read(&mut world, 100, 1);
    world.run_rounds(200);
    assert!(world.hosts[0].session.wait_reasons().any(|r| r == WaitReason::Parent));
    // Writes, reads of the clone's own blocks (even in the same extent), flushes and seals all proceed.
    write_and_wait(&mut world, 2 * 4096, &block_of(6));
    assert_eq!(read_and_wait(&mut world, 2, 1), [6]);
    let flush = submit(&mut world, GuestOp::Flush);
    complete(&mut world, flush);
    let generation = world.hosts[0].session.generation();
    assert!(world.snapshot(false));
    world.push_views(0);
    world.run_rounds(60);
    assert!(world.hosts[0].session.generation() > generation, "{}", world.hosts[0].session.debug_summary());
    for ticket in [parent, merge, unwritten] {
        assert!(result_of(&world, ticket).is_none(), "an unavailable parent must not read as zeroes");
    }
    assert!(!world.drive(DriveId(10)).current.contains_key(&(0, 33)));
    ancestors(&mut world).refusal_override = None;
    world.run_rounds(200);
    assert_eq!(result_of(&world, parent).unwrap().unwrap(), [11]);
    assert_eq!(result_of(&world, unwritten).unwrap().unwrap(), [0]);
    result_of(&world, merge).unwrap().unwrap();
    assert!(world.hosts[0].session.wait_reasons().next().is_none());
    assert_eq!(read_and_wait(&mut world, 33, 1), [12]);
}

#[test]
fn parent_reads_need_no_metad_once_the_locations_are_known() {
    let mut world = clone_of(1, &[CHUNK, CHUNK], 0..0);
    set_ancestor_block(&mut world, 1, 1, 11);
    serve(&mut world);
    world.run_rounds(20);
    let queued = world.meta_requests.len();
    let ticket = read(&mut world, 1, 1);
    for _ in 0..40 {
        world.now = world.now + Span::millis(5);
        world.exchange(&[1, 2, 3, 4]);
        world.wake();
    }
    assert_eq!(result_of(&world, ticket).unwrap().unwrap(), [11]);
    assert_eq!(world.meta_requests.len(), queued, "no request was sent to metad");
}

#[test]
fn an_incomplete_moved_or_disconnected_parent_replica_is_skipped() {
    let mut world = clone_of(1, &[CHUNK], 0..0);
    set_ancestor_block(&mut world, 0, 1, 11);
    serve(&mut world);
    let places: Vec<ReplicaLocation> =
        ancestors(&mut world).places[&(BranchId(20), 0)].members.iter().map(|m| m.location).collect();
    // One replica is incomplete, one is replaced, and the third disconnects during the read.
    ancestors(&mut world).incomplete.insert((BranchId(20), 0, places[0]));
    ancestors(&mut world).place(BranchId(20), 0, places[1].node.0);
    let ticket = read(&mut world, 1, 1);
    world.disconnect(0, places[2].node);
    assert_eq!(complete(&mut world, ticket), [11]);
}

#[test]
fn repeated_reads_access_only_the_level_that_has_the_data() {
    let mut world = clone_of(1, &[CHUNK; 5], 0..0);
    for b in 16..32 {
        set_ancestor_block(&mut world, 4, b, 100 + u64::from(b));
    }
    serve(&mut world);
    read_and_wait(&mut world, 0, 48);
    // Let the session learn which level has which blocks.
    world.run_rounds(50);
    ancestors(&mut world).requests.clear();
    let ticket = read(&mut world, 0, 48);
    let expected: Vec<u64> = (0..48).map(|b| if (16..32).contains(&b) { 100 + b } else { 0 }).collect();
    assert_eq!(complete(&mut world, ticket), expected);
    assert_eq!(ancestors(&mut world).requests, [(4, true, BlockRange::new(16, 16))]);
    // Reading a block that the clone has written involves no ancestor.
    write_and_wait(&mut world, 16 * 4096, &block_of(1));
    ancestors(&mut world).requests.clear();
    assert_eq!(read_and_wait(&mut world, 16, 1), [1]);
    assert_eq!(ancestors(&mut world).requests, []);
}

#[test]
fn block_status_combines_all_levels() {
    let mut world = clone_of(1, &[CHUNK, CHUNK], 0..0);
    set_ancestor_block(&mut world, 0, 1, 11);
    set_ancestor_block(&mut world, 1, 2, 22);
    set_ancestor_block(&mut world, 0, 3, 0);
    set_ancestor_block(&mut world, 1, 3, 23);
    set_ancestor_block(&mut world, 1, 4000, 24);
    serve(&mut world);
    write_and_wait(&mut world, 8 * 4096, &block_of(5));
    let ticket = submit(&mut world, GuestOp::Map { offset: 0, len: CHUNK });
    complete(&mut world, ticket);
    let states: Vec<BlockState> =
        world.history.maps[&ticket].iter().flat_map(|r| (0..r.count).map(|_| r.state)).collect();
    assert_eq!(states.len(), 4096);
    for (b, s) in states.iter().enumerate() {
        let expected = match b {
            1 | 2 | 8 | 4000 => BlockState::Data,
            3 => BlockState::Zero,
            _ => BlockState::Absent,
        };
        assert_eq!(*s, expected, "block {b}");
    }
}

#[test]
fn verify_compares_only_the_clones_own_blocks() {
    let mut world = clone_of(1, &[CHUNK], 0..64);
    ancestors(&mut world).refusal_override = Some(Refusal::NoDrive);
    serve(&mut world);
    write_and_wait(&mut world, 0, &block_of(5));
    let ticket = submit(&mut world, GuestOp::Verify { offset: 0, len: CHUNK, repair: false });
    complete(&mut world, ticket);
    assert_eq!(world.history.verified[&ticket], (vec![], CHUNK));
}

#[test]
fn a_session_closes_while_a_read_waits_for_the_parent() {
    let mut world = clone_of(1, &[CHUNK], 0..64);
    ancestors(&mut world).refusal_override = Some(Refusal::UnknownView);
    serve(&mut world);
    let ticket = read(&mut world, 1, 1);
    world.run_rounds(10);
    world.event(0, Event::Close);
    world.run_rounds(2000);
    assert!(world.hosts[0].closed.is_some());
    assert_eq!(result_of(&world, ticket).unwrap(), Err(GuestError::SessionClosed));
    assert_eq!(world.hosts[0].session.next_wake(), Time::NEVER);
}

/// Submits random requests, one at a time, while the ancestors suffer faults, and compares the clone with a
/// byte-exact model.
fn compare_with_model(seed: u64) {
    let mut rng = Rng::seeded(seed);
    let sizes: Vec<u64> =
        (0..1 + rng.below(5)).map(|_| [CHUNK, CHUNK, 40 * 4096, 21 * 4096][rng.below(4)]).collect();
    let mut world = clone_of(seed, &sizes, 0..64);
    let mut expected: BTreeMap<u64, Vec<u8>> = (0..64u64)
        .map(|b| {
            (b, block_of(ancestors(&mut world).visible_value(0, u32::try_from(b).unwrap()).unwrap_or(0)))
        })
        .collect();
    let mut absent: Vec<bool> =
        (0..64).map(|b| ancestors(&mut world).visible_value(0, b).is_none()).collect();
    serve(&mut world);
    for i in 0..60u8 {
        let mut f = world.ancestors.take().unwrap();
        if rng.chance(30) {
            f.inject_fault(&mut rng);
        }
        world.ancestors = Some(f);
        if rng.chance(5) {
            let n = rng.node(4);
            world.disconnect(0, n);
        }
        let sectors = 64 * 8;
        let first = rng.below(sectors - 1);
        let max_sectors = [8, 40, 300][rng.below(3)];
        let count = 1 + rng.below((sectors - first).min(max_sectors));
        let offset = first as u64 * 512;
        let len = count * 512;
        let bytes: Vec<u8> = match rng.below(4) {
            0 => vec![0; len],
            _ => vec![i + 1; len],
        };
        let ticket = match rng.below(6) {
            0 if bytes[0] == 0 => submit(&mut world, zeroes_op(offset, len as u64)),
            0..=2 => write(&mut world, offset, &bytes),
            3 => {
                let ticket = submit(&mut world, GuestOp::Discard { offset, len: len as u64, fua: false });
                for b in offset.div_ceil(4096)..(offset + len as u64) / 4096 {
                    expected.insert(b, vec![0; 4096]);
                    absent[usize::try_from(b).unwrap()] = false;
                }
                complete_despite_faults(&mut world, ticket);
                continue;
            }
            _ => {
                assert_matches_model(&mut world, &expected, &absent);
                continue;
            }
        };
        for (k, byte) in bytes.iter().enumerate() {
            let at = usize::try_from(offset).unwrap() + k;
            expected.get_mut(&(at as u64 / 4096)).unwrap()[at % 4096] = *byte;
            absent[at / 4096] = false;
        }
        complete_despite_faults(&mut world, ticket);
    }
    ancestors(&mut world).clear_faults();
    assert_matches_model(&mut world, &expected, &absent);
}

/// Asserts that reads, block status and the replicas' contents agree with the model.
fn assert_matches_model(world: &mut World, expected: &BTreeMap<u64, Vec<u8>>, absent: &[bool]) {
    let ticket = read(world, 0, 64);
    complete_despite_faults(world, ticket);
    let first: Vec<u64> = expected.values().map(|b| u64::from_le_bytes(b[..8].try_into().unwrap())).collect();
    assert_eq!(result_of(world, ticket).unwrap().unwrap(), first);
    let ticket = submit(world, GuestOp::Map { offset: 0, len: 64 * 4096 });
    complete_despite_faults(world, ticket);
    let states: Vec<BlockState> =
        world.history.maps[&ticket].iter().flat_map(|r| (0..r.count).map(|_| r.state)).collect();
    assert_eq!(states.len(), 64);
    for (b, s) in states.iter().enumerate() {
        // A block that was absent may stay absent when it is zeroed.
        assert!(!absent[b] || *s == BlockState::Absent, "block {b}");
        assert!(*s == BlockState::Data || expected[&(b as u64)].iter().all(|x| *x == 0), "block {b}");
    }
    // Compare entire blocks, because a block's value covers only its first eight bytes.
    for d in 1..=3u64 {
        let drive = world.drive(DriveId(d * 10));
        for ((_, b), block) in &drive.current {
            let actual = block.payload.as_ref().map_or(vec![0; 4096], |p| p.bytes().to_vec());
            assert!(actual == expected[&u64::from(*b)], "block {b} of drive {d}");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn a_clone_matches_a_byte_exact_model(seed in any::<u64>()) {
        compare_with_model(seed);
    }
}

#[test]
fn seeded_bug_that_reads_the_parents_head_is_detected() {
    let mut world = World::new(1, 4, Metad::with_chunks(1));
    let _switches = Switches::enable(Bug::ParentHead);
    let mut f = Ancestors::new(&mut Rng::seeded(1), 24, &[CHUNK], &[], 4);
    f.contents[0].insert((0, 1), 11);
    world.set_ancestors(f);
    world.attach(NodeId(1), SessionKind::Guest);
    serve(&mut world);
    let ticket = read(&mut world, 1, 1);
    assert_ne!(complete(&mut world, ticket), [11], "the seeded bug returns the wrong value");
}

/// No write can make the block read from the parent again, so only a resync can undo the write.
#[test]
fn an_unacknowledged_write_that_cannot_be_read_does_not_stay_on_one_replica() {
    let mut world = clone_of(1, &[CHUNK], 0..0);
    set_ancestor_block(&mut world, 0, 5, 11);
    serve(&mut world);
    write_and_wait(&mut world, 40 * 4096, &[1; 4096]);
    write(&mut world, 5 * 4096, &[2; 4096]);
    world.exchange(&[3]);
    world.kill_session(0);
    world.drive_of(3).current.get_mut(&(0, 5)).unwrap().bad = true;

    world.attach(NodeId(1), SessionKind::Guest);
    world.run_rounds(200);
    assert!(world.session().is_serving());
    world.check_replicas_equal().unwrap();
    assert_eq!(read_and_wait(&mut world, 5, 1), [11]);
}
