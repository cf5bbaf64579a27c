//! Tests of the mount for a rescue, which falls back to an earlier state of a drive that has ignored flushes.
//!
//! The tests use [`Bench`](super::bench::Bench), a store on a simulated drive.

use super::bench::{BRANCH, Bench, params, refusal};
use fake_drive::Medium;
use proto::{Payload, Refusal, Span, Time};
use rand::{RngExt, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;
use std::collections::BTreeSet;
use store::event::Failure;
use store::{Effect, Event, Store};

const BLOCKS: u32 = 128;

/// Returns a drive that has lost a random part of its last writes and checkpoints. The images are the contents after each
/// write, beginning with the last one that the drive had really flushed.
fn after_random_loss(seed: u64) -> (Medium, Vec<Vec<u8>>) {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
    let mut bench = Bench::with_replica();
    let mut images = vec![vec![0; BLOCKS as usize]];
    let mut superblocks = Payload::empty();

    // On a nearly full drive, the pages that a checkpoint has freed are soon reused.
    for extent in BLOCKS / 16..bench.store.usage().free_extents - 30 {
        bench.fill(extent * 16, 1, 16);
    }
    for fill in 1..=60 {
        if fill == 30 {
            bench.rest();
            superblocks = bench.medium.get(0, 32);
            bench.medium.ignore_flushes();
            images.drain(..images.len() - 1);
        }

        let count = if rng.random() { 16 } else { 1 };
        let first = rng.random_range(0..BLOCKS / count) * count;
        bench.fill(first, fill, count);
        let mut image = images[images.len() - 1].clone();
        image[first as usize..][..count as usize].fill(fill);
        images.push(image);

        // A pause ends in a checkpoint.
        bench.pass(if rng.random_range(0..10) == 0 { Span::secs(3) } else { Span::millis(200) });
    }

    // Chance alone would rarely keep a long journal and lose all superblocks.
    if seed.is_multiple_of(8) {
        bench.medium.honor_flushes();
        bench.medium.persist_completed();
        bench.medium.put(0, &superblocks);
    } else {
        bench.medium.power_loss(&mut |below| rng.random_range(0..below));
        bench.medium.honor_flushes();
    }
    (bench.medium, images)
}

/// Mounts a drive for a rescue, and returns its damage if the mount has paused.
fn mount_for_rescue(medium: Medium) -> (Bench, Option<Failure>) {
    let mut bench = Bench { medium, store: Store::for_rescue(params(2, 11)), now: Time(1), seen: Vec::new() };
    bench.settle();
    bench.pass(Span::secs(1));
    assert_eq!(bench.failure(), None);
    let damage = bench.seen.iter().find_map(|effect| match effect {
        Effect::Paused(damage) => Some(damage.clone()),
        _ => None,
    });
    (bench, damage)
}

#[test]
fn a_drive_that_has_ignored_flushes_returns_to_a_prefix_of_its_writes() {
    let mut kinds = BTreeSet::new();
    for seed in 0..64 {
        let (medium, images) = after_random_loss(seed);
        let before = medium.content_hash();
        let (mut bench, damage) = mount_for_rescue(medium);
        if let Some(damage) = damage {
            kinds.insert(format!("{damage:?}").split('(').next().unwrap().to_owned());
            assert_eq!(refusal(&bench.write(99, 0, 99, 1)), Some(Refusal::DriveNotConfirmed));
            bench.pass(Span::secs(60));
            assert_eq!(bench.medium.content_hash(), before, "seed {seed}: a paused mount has written");
            bench.event(Event::AcceptDamage);
            bench.pass(Span::secs(1));
            assert_eq!(bench.opened().in_doubt, [BRANCH]);
        }
        bench.event(Event::Confirmed);
        bench.rest();

        // From now on it is an ordinary drive.
        let mut bench = Bench::confirmed(bench.medium, params(3, 12));
        let fills = bench.fills(0, BLOCKS);
        let matches = |image: &Vec<u8>| {
            fills.iter().zip(image).all(|(fill, byte)| fill.is_none_or(|fill| fill == *byte))
        };
        assert!(images.iter().any(matches), "seed {seed}: {fills:?}");
        bench.fill(0, 99, 16);
        bench.rest();
        assert_eq!(bench.fills(0, 1), [Some(99)]);
    }
    assert_eq!(Vec::from_iter(kinds), ["ChecksumsLost", "Inconsistent", "JournalLost", "TableLost"]);
}
