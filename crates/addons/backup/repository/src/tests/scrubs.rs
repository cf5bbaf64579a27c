//! The periodic verification: its coverage, and the repairs that it makes by itself.

use std::collections::BTreeSet;

use super::packs::pack_files;
use super::*;
use crate::format::{OWNERS, READ_TIMES, SPARES};

const WEEKLY: ScrubOptions = ScrubOptions { due_after_ms: Some(7 * DAY_MS), parts: 7 };
const SAMPLE: ScrubOptions = ScrubOptions { due_after_ms: None, parts: 1000 };
/// The time of the first scrub, in milliseconds since 1970.
const START_MS: u64 = 20_000 * DAY_MS;

/// Each scrub runs in a new process, so it knows only what the repository has recorded.
async fn scrub_on(fixture: &Fixture, day: u64, options: ScrubOptions) -> ScrubReport {
    let repository = Repository::open(&fixture.location, &fixture.key).await.unwrap();
    repository.with_time(START_MS + day * DAY_MS).scrub(options, &Control::default()).await.unwrap()
}

/// Returns a repository with 14 backups of equal size, each of which has a pack or a chunk of its own.
async fn fourteen_backups(format: Format) -> Fixture {
    let fixture = Fixture::with(format).await;
    let mut rng = Rng::new(1);
    for _ in 0..14 {
        back_up(&fixture.repository, "v", &rng.bytes(2 * CHUNK), None).await;
    }
    fixture
}

#[tokio::test]
async fn scrubs_spread_their_reads_and_find_all_corruption_within_the_period() {
    let fixture = fourteen_backups(Format::Patched).await;
    assert_eq!(scrub_on(&fixture, 0, WEEKLY).await.backups.read_since_ms.len(), 14, "new packs are due");

    for day in 1..=7 {
        let report = scrub_on(&fixture, day, WEEKLY).await;
        let data_bytes = report.backups.bytes_read - report.index_bytes;
        assert!(data_bytes <= report.stored_bytes / 4, "day {day}: {report:?}");
        if day == 7 {
            assert_eq!(report.backups.read_since_ms.len(), 14);
            assert!(report.backups.read_since_ms.values().all(|time_ms| *time_ms >= START_MS + DAY_MS));
        }
    }

    for pack in pack_files(&fixture).await {
        flip_byte(&pack, CHUNK + 100);
    }
    let mut found = Vec::new();
    for day in 8..=15 {
        found.push(scrub_on(&fixture, day, WEEKLY).await.backups.damaged.len());
    }
    assert!(found.is_sorted() && found[0] < 14 && found[7] == 14, "{found:?}");
}

#[tokio::test]
async fn scrubs_read_the_chunks_of_format_1_within_the_period() {
    let fixture = fourteen_backups(Format::Loose).await;
    scrub_on(&fixture, 0, WEEKLY).await;
    for name in file_names(&fixture.file(format::DATA)) {
        let file = fixture.file(format::DATA).join(name);
        if to_usize(file.metadata().unwrap().len()) > CHUNK {
            flip_byte(&file, 0);
        }
    }
    assert_eq!(scrub_on(&fixture, 8, WEEKLY).await.backups.damaged.len(), 14);
}

#[tokio::test]
async fn a_corrupt_record_or_a_wrong_clock_only_causes_more_reads() {
    let fixture = fourteen_backups(Format::Patched).await;
    scrub_on(&fixture, 1000, WEEKLY).await;
    for is_corrupt in [false, true] {
        if is_corrupt {
            flip_byte(&fixture.file(READ_TIMES), 0);
        }
        let report = scrub_on(&fixture, 1, WEEKLY).await;
        assert!(to_usize(report.backups.bytes_read - report.index_bytes) >= 14 * 2 * CHUNK);
    }
}

#[tokio::test]
async fn a_sample_reads_little_but_notices_each_missing_pack() {
    let fixture = fourteen_backups(Format::Patched).await;
    let report = scrub_on(&fixture, 0, SAMPLE).await;
    assert!(report.backups.is_ok());
    assert!(to_usize(report.backups.bytes_read - report.index_bytes) < 3 * CHUNK);
    assert_eq!(report.backups.read_since_ms.len(), 1, "only the sampled backup counts as verified");

    for (index, pack) in pack_files(&fixture).await.into_iter().take(3).enumerate() {
        std::fs::remove_file(pack).unwrap();
        assert_eq!(scrub_on(&fixture, 1, SAMPLE).await.backups.damaged.len(), index + 1);
    }
}

#[tokio::test]
async fn samples_move_on_from_a_pack_that_stays_damaged() {
    let fixture = fourteen_backups(Format::Patched).await;
    for pack in pack_files(&fixture).await {
        flip_byte(&pack, 100);
    }
    for day in 0..14 {
        assert_eq!(scrub_on(&fixture, day, SAMPLE).await.backups.damaged.len() as u64, day + 1);
    }
}

#[tokio::test]
async fn a_scrub_writes_missing_spares_and_replaces_corrupt_ones() {
    let fixture = Fixture::new().await;
    let data = Rng::new(2).bytes(10 * CHUNK);
    let backup = back_up(&fixture.repository, "v", &data, None).await;
    // A repository of 0.3.0 has no spares.
    std::fs::remove_dir_all(fixture.file(SPARES)).unwrap();
    scrub_on(&fixture, 0, WEEKLY).await;

    let spares = file_names(&fixture.file(SPARES));
    assert_eq!(spares.len(), 3, "the root, the page and the table");
    for name in spares {
        flip_byte(&fixture.file(SPARES).join(name), 0);
    }
    assert!(scrub_on(&fixture, 8, WEEKLY).await.backups.is_ok());

    for name in file_names(&fixture.file(format::DATA)) {
        let file = fixture.file(format::DATA).join(name);
        flip_byte(&file, to_usize(file.metadata().unwrap().len()) - 1);
    }
    assert!(scrub_on(&fixture, 9, WEEKLY).await.backups.is_ok());

    prune(&fixture.repository, &[]).await.unwrap();
    assert_eq!(pack_files(&fixture).await.len(), 1, "the copy has replaced the pack without a table");
    std::fs::remove_dir_all(fixture.file(SPARES)).unwrap();
    assert!(restored(&fixture.repository.without_cached_tables(), &backup).await.unwrap() == data);
}

#[tokio::test]
async fn a_scrub_repairs_either_copy_of_the_configuration() {
    let fixture = Fixture::new().await;
    let original = std::fs::read(fixture.file(config::NAME)).unwrap();
    for name in [config::NAME.to_owned(), config::copy_name(fixture.repository.id())] {
        flip_byte(&fixture.file(&name), 0);
        assert!(scrub_on(&fixture, 0, SAMPLE).await.backups.is_ok());
        assert_eq!(std::fs::read(fixture.file(&name)).unwrap(), original);
    }
}

#[tokio::test]
async fn a_backup_does_not_rely_on_the_corrupt_index_of_a_deleted_backup() {
    let fixture = Fixture::new().await;
    let repository = &fixture.repository;
    let data = Rng::new(3).bytes(CHUNK);
    let deleted = back_up(repository, "v", &data, None).await;
    repository.delete(&deleted.id).await.unwrap();

    std::fs::remove_dir_all(fixture.file(SPARES)).unwrap();
    for name in file_names(&fixture.file(format::DATA)).iter().filter(|name| !name.starts_with("packs")) {
        flip_byte(&fixture.file(format::DATA).join(name), 0);
    }
    let next = back_up(repository, "v", &data, None).await;
    assert!(restored(repository, &next).await.unwrap() == data);
}

#[tokio::test]
async fn a_damaged_ownership_record_neither_stops_the_owner_nor_reorders_its_backups() {
    let fixture = Fixture::new().await;
    let reopen = async || Repository::open(&fixture.location, &fixture.key).await.unwrap();
    fixture.repository.promote("v", "a").await.unwrap();
    back_up(&fixture.repository, "v", &[1], None).await;
    let record = BTreeSet::from_iter(file_names(&fixture.file(OWNERS))).pop_last().unwrap();
    let record = fixture.file(OWNERS).join(record);

    flip_byte(&record, 0);
    let rival = BackupRequest { cluster: "b".into(), ..request("v", 0, None) };
    assert!(matches!(reopen().await.backup_blob(&rival, Bytes::new()).await, Err(Error::NotOwner { .. })));
    back_up(&reopen().await, "v", &[2], None).await;

    std::fs::remove_file(record).unwrap();
    let newest = back_up(&reopen().await, "v", &[3], None).await;
    assert_eq!(fixture.repository.latest("v").await.unwrap(), Some(newest));
}
