//! Restores and repairs that take data from elsewhere, or that do without it.

use std::sync::Arc;

use super::packs::pack_files;
use super::*;
use crate::format::seal::TRAILER;

/// Donors that are held in memory.
pub struct Copies(pub Vec<Vec<u8>>);

impl Donors for Copies {
    fn read(&self, index: usize, range: Range<u64>) -> BoxFuture<'_, Option<Bytes>> {
        let part = self.0.get(index).map(|image| {
            let [start, end] = [range.start, range.end].map(|offset| to_usize(offset).min(image.len()));
            Bytes::copy_from_slice(&image[start..end])
        });
        Box::pin(async { part })
    }
}

/// Returns the file that a salvage writes, and the lost ranges.
pub async fn salvaged(repository: &Repository, backup: &Manifest) -> Result<(Vec<u8>, Vec<Range<u64>>)> {
    let temporary = TempDir::new().unwrap();
    let file = temporary.path().join("image");
    let lost = repository.salvage_to_file(&backup.id, &file, &Control::default()).await?;
    Ok((std::fs::read(file).unwrap(), lost))
}

/// Flips a bit in a chunk of the only pack, which must hold incompressible chunks in the order of their image.
async fn corrupt_chunk(fixture: &Fixture, chunk: usize) -> PathBuf {
    let [pack] = <[_; 1]>::try_from(pack_files(fixture).await).unwrap();
    flip_byte(&pack, chunk * (CHUNK + TRAILER) + 100);
    pack
}

fn chunk_range(chunk: usize) -> Range<u64> {
    (chunk * CHUNK) as u64..((chunk + 1) * CHUNK) as u64
}

/// Returns `data` with one other byte in each of the `chunks`.
fn changed(data: &[u8], chunks: &[usize]) -> Vec<u8> {
    let mut data = data.to_vec();
    for chunk in chunks {
        data[chunk * CHUNK + 7] ^= 1;
    }
    data
}

async fn restore_over_present(
    repository: &Repository,
    backup: &Manifest,
    present: &[u8],
) -> (Vec<u8>, Progress) {
    let options = RestoreOptions { present: Some(Arc::new(Image::new(present, &[]))), ..Default::default() };
    restore_over(repository, backup, present.to_vec(), &options).await.unwrap()
}

#[tokio::test]
async fn healing_rejects_wrong_data_and_repairs_every_backup_that_shares_the_chunk() {
    let fixture = Fixture::new().await;
    let repository = &fixture.repository;
    let data = Rng::new(1).bytes(10 * CHUNK);
    let first = back_up(repository, "v", &data, None).await;
    corrupt_chunk(&fixture, 3).await;
    let newer = changed(&data, &[3, 5]);
    let patched = back_up(repository, "v", &newer, Some((&first, &data))).await;
    let shifted = back_up(repository, "other", &data[CHUNK..], None).await;
    assert_eq!(verify(repository, Depth::Data).await.damaged.len(), 3);

    let heal = async |donors: Vec<Vec<u8>>| {
        repository.heal(std::slice::from_ref(&first), &Copies(donors), &Control::default()).await.unwrap()
    };
    let wrong = vec![changed(&data, &[3]), data[..3 * CHUNK + 1].to_vec(), Vec::new()];
    let usage = repository.usage().await.unwrap();
    assert_eq!(heal(wrong.clone()).await, 0);
    assert_eq!(repository.usage().await.unwrap(), usage);
    assert_eq!(verify(repository, Depth::Existence).await.damaged.len(), 3);

    assert_eq!(heal([wrong, vec![changed(&data, &[2, 4])]].concat()).await, 1);
    assert!(verify(repository, Depth::Existence).await.is_ok());
    assert!(repository.storage.list(format::DAMAGED).await.unwrap().is_empty());
    prune(repository, &[]).await.unwrap();
    for (backup, content) in [(&first, &data[..]), (&patched, &newer), (&shifted, &data[CHUNK..])] {
        assert!(restored(&repository.without_cached_tables(), backup).await.unwrap() == content);
    }
}

#[tokio::test]
async fn healing_recreates_a_lost_patch_and_a_chunk_of_format_1() {
    for format in [Format::Patched, Format::Loose] {
        let fixture = Fixture::with(format).await;
        let repository = &fixture.repository;
        let old = Rng::new(2).bytes(4 * CHUNK);
        let new = changed(&old, &[1]);
        let first = back_up(repository, "v", &old, None).await;
        let second = back_up(repository, "v", &new, Some((&first, &old))).await;

        let control = Control::default();
        let page = repository.load_root(&second, &control).await.unwrap()[0].object;
        let object = repository.load_page(page, &control).await.unwrap()[1].identity();
        let places = repository.list_packs().await.unwrap().places(object);
        std::fs::remove_file(fixture.file(&places.first().map_or(object, |place| place.pack).name()))
            .unwrap();
        assert_eq!(verify(repository, Depth::Existence).await.intact, [first.id]);

        let donors = Copies(vec![old, new.clone()]);
        assert_eq!(repository.heal(std::slice::from_ref(&second), &donors, &control).await.unwrap(), 1);
        assert!(verify(repository, Depth::Existence).await.is_ok());
        assert!(restored(repository, &second).await.unwrap() == new);
    }
}

#[tokio::test]
async fn a_restore_takes_a_damaged_chunk_only_from_a_donor_with_the_same_content() {
    let fixture = Fixture::new().await;
    let repository = &fixture.repository;
    let data = Rng::new(3).bytes(10 * CHUNK);
    let backup = back_up(repository, "v", &data, None).await;
    corrupt_chunk(&fixture, 3).await;

    let restore = async |donors: Vec<Vec<u8>>| {
        let options = RestoreOptions { donors: Some(Arc::new(Copies(donors))), ..Default::default() };
        restore_over(repository, &backup, Vec::new(), &options).await
    };
    assert!(matches!(restore(vec![changed(&data, &[3])]).await, Err(Error::DamagedBackup { .. })));
    let (found, progress) = restore(vec![changed(&data, &[3]), changed(&data, &[4])]).await.unwrap();
    assert!(found == data);
    assert_eq!(progress.lost_objects, 1);
}

#[tokio::test]
async fn a_restore_over_present_data_downloads_only_the_chunks_that_differ() {
    let fixture = Fixture::new().await;
    let repository = &fixture.repository;
    let mut data = Rng::new(4).bytes(100 * CHUNK + 77);
    data[20 * CHUNK..50 * CHUNK].fill(0);
    let backup = back_up(repository, "v", &data, None).await;

    let (found, index) = restore_over_present(repository, &backup, &data).await;
    assert!(found == data);
    assert_eq!(index.processed, 0);

    // Chunks 21 and 40 must become zeros again. Chunks 60 and 61 have the backup's data, but in the wrong places.
    let mut present = changed(&data, &[0, 21, 40, 100]);
    present[60 * CHUNK..62 * CHUNK].rotate_left(CHUNK);
    present[70 * CHUNK..71 * CHUNK].fill(0);
    let (found, progress) = restore_over_present(repository, &backup, &present).await;
    assert!(found == data);
    assert_eq!(to_usize(progress.processed), 4 * CHUNK + 77);
    assert!(to_usize(progress.transferred - index.transferred) <= 5 * (CHUNK + TRAILER), "{progress:?}");
}

#[tokio::test]
async fn a_restore_over_present_data_needs_only_the_patch_of_an_older_chunk() {
    let fixture = Fixture::new().await;
    let repository = &fixture.repository;
    let old = Rng::new(5).bytes(10 * CHUNK);
    let new = changed(&old, &[2]);
    let first = back_up(repository, "v", &old, None).await;
    let second = back_up(repository, "v", &new, Some((&first, &old))).await;

    let (found, progress) = restore_over_present(repository, &second, &old).await;
    assert!(found == new);
    assert!(to_usize(progress.transferred) < CHUNK / 2, "{progress:?}");

    // This chunk has the patch's blocks, but differs elsewhere.
    let mut present = new.clone();
    present[3 * CHUNK - 1] ^= 1;
    assert!(restore_over_present(repository, &second, &present).await.0 == new);
}

#[tokio::test]
async fn a_salvage_loses_only_the_damaged_chunk() {
    let fixture = Fixture::new().await;
    let repository = &fixture.repository;
    let mut data = Rng::new(6).bytes(10 * CHUNK);
    let backup = back_up(repository, "v", &data, None).await;
    corrupt_chunk(&fixture, 3).await;

    let file = fixture.temporary.path().join("image");
    let result = repository.restore_to_file(&backup.id, &file, &Control::default()).await;
    assert!(matches!(result, Err(Error::DamagedBackup { .. })) && !file.exists());

    // A sink that cannot record the loss must not end up with silent zeros.
    let options = RestoreOptions { skips_damaged: true, ..RestoreOptions::default() };
    assert!(matches!(restore_over(repository, &backup, Vec::new(), &options).await, Err(Error::Sink { .. })));

    let (found, lost) = salvaged(repository, &backup).await.unwrap();
    assert_eq!(lost, [chunk_range(3)]);
    data[3 * CHUNK..4 * CHUNK].fill(0);
    assert!(found == data);
}

#[tokio::test]
async fn a_salvage_loses_the_range_of_an_index_page_only_if_its_spare_is_damaged_too() {
    let fixture = Fixture::new().await;
    let repository = &fixture.repository;
    let mut data = Rng::new(7).bytes(40 * CHUNK);
    let backup = back_up(repository, "v", &data, None).await;
    let page = repository.load_root(&backup, &Control::default()).await.unwrap()[1].object;

    flip_byte(&fixture.file(&page.name()), 0);
    assert!(salvaged(repository, &backup).await.unwrap() == (data.clone(), Vec::new()));

    fixture.remove_spare(&page.name());
    assert!(restored(repository, &backup).await.is_ok(), "the first read has repaired the page");
    flip_byte(&fixture.file(&page.name()), 0);
    let (found, lost) = salvaged(repository, &backup).await.unwrap();
    assert_eq!(lost, std::slice::from_ref(&(chunk_range(16).start..chunk_range(31).end)));
    data[16 * CHUNK..32 * CHUNK].fill(0);
    assert!(found == data);
}
