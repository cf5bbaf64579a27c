//! Tests of damage to the metadata that is stored twice: the superblock, the table log and the checksum pages.
//!
//! The tests use [`Bench`](super::bench::Bench), a store on a simulated drive.

use super::bench::{Bench, scope};
use super::tools::{Damage, remount, superblock};
use crate::common::read;
use fake_drive::Medium;
use proto::Span;
use proto::message::{Reply, View};
use store::event::{Failure, MetadataKind, Notice};
use store::format::log::LogReader;
use store::layout::Layout;
use store::{Effect, Event};

/// The homes need two checksum pages, and the sparse layers behind them need several pages of the log.
const HOMES: u8 = 70;
const LAYERS: u8 = 150;

fn blocks_of(extent: u8) -> u32 {
    if extent < HOMES { 16 } else { 15 }
}

/// Returns a drive that was closed cleanly, so that a mount loads no checksums.
fn populated() -> Medium {
    let mut bench = Bench::with_replica();
    (0..LAYERS).for_each(|extent| bench.fill(u32::from(extent) * 16, extent + 1, blocks_of(extent)));
    bench.rest();
    bench.close()
}

#[track_caller]
fn assert_intact(bench: &mut Bench) {
    assert_eq!(bench.failure(), None);
    for extent in 0..LAYERS {
        let blocks = blocks_of(extent);
        assert_eq!(bench.fills(u32::from(extent) * 16, blocks), vec![Some(extent + 1); blocks as usize]);
    }
}

/// Asserts that either copy of the metadata suffices on its own.
#[track_caller]
fn assert_redundant(medium: &Medium) {
    let log = log_pages(medium).into_iter().map(|(_, copies)| copies);
    let pages = Vec::from_iter(log.chain([
        [0, 1].map(Layout::superblock),
        checksum_page(medium, 0),
        checksum_page(medium, 1),
    ]));
    for copy in 0..2 {
        let mut medium = medium.clone();
        pages.iter().for_each(|copies| medium.make_unreadable(copies[copy]));
        assert_intact(&mut remount(&medium));
    }
}

/// Returns the position of each page of the log, with the byte offsets of its copies.
fn log_pages(medium: &Medium) -> Vec<(u64, [u64; 2])> {
    let current = superblock(medium);
    let mut reader = LogReader::new(&current.layout, current.drive, current.log_tail, current.log_end);
    while let Some((offset, pages)) = reader.next_read() {
        reader.supply(&medium.get(offset, pages), |_, _| ()).unwrap();
    }
    assert!(reader.pages.len() >= 3);
    reader
        .pages
        .iter()
        .map(|page| (page.position, [0, 1].map(|copy| current.layout.log_page(page.index, copy).0)))
        .collect()
}

fn checksum_page(medium: &Medium, page: u32) -> [u64; 2] {
    [0, 1].map(|copy| superblock(medium).layout.checksum_page(page, copy))
}

fn damaged(medium: &Medium, damage: Damage, offsets: &[u64]) -> Medium {
    let mut medium = medium.clone();
    offsets.iter().for_each(|offset| damage.inflict(&mut medium, *offset));
    medium
}

/// Returns each kind of damage with each copy.
fn single_faults() -> impl Iterator<Item = (Damage, usize)> {
    Damage::ALL.into_iter().flat_map(|damage| [(damage, 0), (damage, 1)])
}

fn bad_pages(bench: &Bench) -> Vec<(MetadataKind, u64)> {
    let page = |effect: &Effect| match effect {
        Effect::Notice(Notice::BadPage { kind, page }) => Some((*kind, *page)),
        _ => None,
    };
    bench.seen.iter().filter_map(page).collect()
}

/// Runs two passes of the scrub.
fn scrub(bench: &mut Bench) {
    bench.event(Event::Scrub { period: Span::secs(10) });
    bench.pass(Span::secs(21));
    bench.event(Event::Scrub { period: Span(0) });
    bench.rest();
}

#[track_caller]
fn assert_refused(medium: &Medium, failure: &Failure) {
    let bench = remount(medium);
    assert_eq!(bench.failure(), Some(failure));
    assert_eq!(bench.medium.content_hash(), medium.content_hash(), "a failed mount writes nothing");
}

#[test]
fn a_mount_repairs_either_copy_of_the_superblock() {
    let mut running = remount(&populated());
    running.fill(4000, 7, 1);
    for (damage, copy) in single_faults() {
        let mut bench = remount(&damaged(&running.medium, damage, &[[0, 1].map(Layout::superblock)[copy]]));
        assert_intact(&mut bench);
        assert_eq!(bench.fills(4000, 1), [Some(7)], "both copies lead to the journal");
        assert_redundant(&bench.medium);
    }
}

#[test]
fn a_checkpoint_repairs_either_copy_of_the_superblock() {
    let medium = populated();
    for (damage, copy) in single_faults() {
        let mut bench = remount(&medium);
        damage.inflict(&mut bench.medium, [0, 1].map(Layout::superblock)[copy]);
        bench.fill(4000, 7, 1);
        bench.rest();
        assert_redundant(&bench.medium);
    }
}

/// A drive that is only read has no checkpoints of its own accord.
#[test]
fn the_scrub_repairs_either_copy_of_the_superblock() {
    let medium = populated();
    for (damage, copy) in single_faults() {
        let mut bench = remount(&medium);
        damage.inflict(&mut bench.medium, [0, 1].map(Layout::superblock)[copy]);
        scrub(&mut bench);
        assert_redundant(&bench.medium);
    }
}

#[test]
fn a_mount_fails_if_both_superblocks_are_lost() {
    let medium = populated();
    let both = [0, 1].map(Layout::superblock);
    assert_refused(&damaged(&medium, Damage::Corrupt, &both), &Failure::NoSuperblock);
    assert_refused(&damaged(&medium, Damage::Unreadable, &both), &Failure::Io { errno: 5, offset: 0 });
}

#[test]
fn a_mount_survives_any_bad_sector_of_the_log_and_repairs_those_that_it_reads() {
    let medium = populated();
    for (damage, copy) in single_faults() {
        for (position, copies) in log_pages(&medium) {
            let mut bench = remount(&damaged(&medium, damage, &[copies[copy]]));
            assert_intact(&mut bench);
            bench.rest();
            if copy == 0 {
                assert!(
                    matches!(bad_pages(&bench)[..], [(MetadataKind::Log, last)] if last >= position),
                    "the log is replaced up to the reported page"
                );
                assert_redundant(&bench.medium);
            }
        }
    }
}

#[test]
fn a_mount_takes_each_page_of_the_log_from_its_intact_copy() {
    let medium = populated();
    for (damage, first) in single_faults() {
        let offsets =
            Vec::from_iter((first..).zip(log_pages(&medium)).map(|(index, (_, copies))| copies[index % 2]));
        assert_intact(&mut remount(&damaged(&medium, damage, &offsets)));
    }
}

#[test]
fn the_scrub_finds_and_replaces_any_bad_sector_of_the_log() {
    let medium = populated();
    for (damage, copy) in single_faults() {
        for (position, copies) in log_pages(&medium) {
            let mut bench = remount(&medium);
            damage.inflict(&mut bench.medium, copies[copy]);
            scrub(&mut bench);
            assert_eq!(bad_pages(&bench), [(MetadataKind::Log, position)]);
            assert_redundant(&bench.medium);
        }
    }
}

#[test]
fn a_mount_fails_if_both_copies_of_a_log_page_are_lost() {
    let medium = populated();
    for damage in Damage::ALL {
        for (position, copies) in log_pages(&medium) {
            let expected = if matches!(damage, Damage::Unreadable) {
                Failure::Io { errno: 5, offset: copies[1] }
            } else {
                Failure::TableLost(position)
            };
            assert_refused(&damaged(&medium, damage, &copies), &expected);
        }
    }
}

/// A mount would fail on this page, so the scrub must find it while the table is still in memory.
#[test]
fn the_scrub_replaces_a_log_page_that_has_lost_both_copies() {
    let mut bench = remount(&populated());
    bench.medium = damaged(&bench.medium, Damage::Corrupt, &log_pages(&bench.medium)[1].1);
    scrub(&mut bench);
    assert_redundant(&bench.medium);
}

#[test]
fn a_read_survives_a_bad_copy_of_its_checksums_and_repairs_the_one_that_it_reads() {
    let medium = populated();
    for (damage, copy) in single_faults() {
        let mut bench = remount(&damaged(&medium, damage, &[checksum_page(&medium, 1)[copy]]));
        assert_intact(&mut bench);
        bench.rest();
        if copy == 0 {
            assert_eq!(bad_pages(&bench), [(MetadataKind::Checksums, 1)]);
            assert_redundant(&bench.medium);
        }
    }
}

#[test]
fn the_scrub_repairs_either_copy_of_a_checksum_page_even_if_it_is_cached() {
    let medium = populated();
    for (damage, copy) in single_faults() {
        for is_cached in [false, true] {
            let mut bench = remount(&medium);
            if is_cached {
                assert_intact(&mut bench);
            }
            damage.inflict(&mut bench.medium, checksum_page(&medium, 1)[copy]);
            scrub(&mut bench);
            assert_eq!(bad_pages(&bench), [(MetadataKind::Checksums, 1)]);
            assert_eq!(bench.store.usage().bad_blocks_found, 0);
            assert_redundant(&bench.medium);
        }
    }
}

#[test]
fn a_mount_that_adds_a_row_does_not_spread_the_damage_of_its_page() {
    let mut running = Bench::with_replica();
    (0..4).for_each(|extent| running.fill(extent * 16, 1, 16));
    running.rest();
    let mut running = remount(&running.close());
    running.fill(64, 1, 16);
    let copies = checksum_page(&running.medium, 0);
    for (damage, copy) in single_faults() {
        let mut bench = remount(&damaged(&running.medium, damage, &[copies[copy]]));
        bench.rest();
        assert_eq!(bad_pages(&bench), [(MetadataKind::Checksums, 0)]);
        let medium = damaged(&bench.close(), Damage::Unreadable, &[copies[1 - copy]]);
        assert_eq!(remount(&medium).fills(0, 80), [Some(1); 80]);
    }
}

#[test]
fn copies_of_a_checksum_page_with_different_bad_rows_are_combined() {
    let mut medium = populated();
    for (row, offset) in (0..).zip(checksum_page(&medium, 0)) {
        medium.flip_bit(offset, row * 512);
    }
    let mut bench = remount(&medium);
    assert_intact(&mut bench);
    bench.rest();
    assert_redundant(&bench.medium);
}

/// The drive has lost the writes of both the data and its checksums, which therefore match each other.
#[test]
fn an_outdated_checksum_page_does_not_vouch_for_outdated_data() {
    let old = populated();
    let mut bench = remount(&old);
    let home = bench.offset(0);
    bench.fill(0, 200, 8);
    bench.fill(8, 200, 8);
    bench.rest();
    assert_eq!(bench.offset(0), home);
    let mut medium = bench.close();
    for offset in [home, checksum_page(&old, 0)[0]] {
        assert!(medium.replace(offset, &old.get(offset, 1)));
    }
    assert_eq!(remount(&medium).fills(0, 2), [None, Some(200)]);
}

#[test]
fn the_drive_stops_instead_of_returning_data_whose_checksums_are_lost() {
    let medium = populated();
    for damage in Damage::ALL {
        let mut bench = remount(&damaged(&medium, damage, &checksum_page(&medium, 1)));
        assert_eq!(bench.fills(0, 1), [Some(1)]);
        bench.submit(9, scope(), read(View::Head, 65 * 16, 1));
        bench.settle();
        assert_eq!(bench.failure(), Some(&Failure::ChecksumsLost(1)));
        assert!(!bench.replies().iter().any(|reply| matches!(reply, Reply::ReadDone { .. })));
    }
}
