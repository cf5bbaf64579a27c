//! Patches: every way of reading them, their damage, and the formats that must not have them.

use super::packs::{in_memory, pack_files};
use super::stepper::{complete, single_stepped};
use super::*;
use crate::format::index::{decode_page, encode_page};

/// Makes a backup of two chunks, and a second one with a patch for each. Returns them with their contents.
async fn two_backups(repository: &Repository) -> [(Manifest, Vec<u8>); 2] {
    let old = Rng::new(1).bytes(2 * CHUNK);
    let mut new = old.clone();
    new[1000] ^= 1;
    new[CHUNK + 2000] ^= 1;
    let first = back_up(repository, "v", &old, None).await;
    let second = back_up(repository, "v", &new, Some((&first, &old))).await;
    [(first, old), (second, new)]
}

#[test]
fn any_backup_restores_over_any_other_and_equals_only_its_image() {
    single_stepped(|| {
        let (repository, _) = in_memory();
        let mut rng = Rng::new(2);
        let mut image = rng.bytes(3000);
        let mut kept: Vec<(Manifest, Vec<u8>)> = Vec::new();
        for _ in 0..30 {
            let base = kept.last().map(|(manifest, data)| (manifest, &data[..]));
            kept.push((complete(back_up(&repository, "v", &image, base)), image.clone()));
            rng.mutate(&mut image, 20);
        }
        assert!(kept.iter().filter(|(backup, _)| backup.bytes_omitted > 0).count() > 10);
        for (backup, data) in &kept {
            assert!(complete(repository.read_blob(&backup.id)).unwrap() == *data);
            for (other, content) in &kept {
                let options = RestoreOptions { base: Some(other.id.clone()), ..RestoreOptions::default() };
                assert!(
                    complete(restore_over(&repository, backup, content.clone(), &options)).unwrap().0
                        == *data
                );
            }
            let compare = |data: &[u8]| {
                complete(repository.compare(backup, None, &Image::new(data, &[]), &Control::default()))
                    .unwrap()
            };
            assert_eq!(compare(data), None);
            let mut wrong = data.clone();
            let position = rng.below(wrong.len());
            wrong[position] ^= 1;
            assert_eq!(compare(&wrong), Some(position as u64 / 512 * 512));
        }
    });
}

#[tokio::test]
async fn a_backup_without_a_base_uploads_only_what_the_newest_backup_lacks() {
    for (size, new_chunks) in [(2 * CHUNK, 0), (CHUNK, 0), (2 * CHUNK - 1, 1), (40 * CHUNK, 0)] {
        let fixture = Fixture::new().await;
        let repository = &fixture.repository;
        let [(first, _), (second, mut data)] = two_backups(repository).await;
        data.resize(size, 0);
        if new_chunks > 0 {
            data[CHUNK] ^= 1;
        }
        let third = back_up(repository, "v", &data, None).await;
        assert_eq!(third.base, None);
        assert_eq!(third.bytes_uploaded / CHUNK as u64, new_chunks, "{size}");
        assert_eq!(third.bytes_uploaded == 0, third.size == second.size, "{size}");
        prune(repository, &[&first, &second]).await.unwrap();
        assert!(restored(repository, &third).await.unwrap() == data);
    }
}

#[tokio::test]
async fn a_backup_without_a_base_is_intact_after_the_loss_of_a_pack() {
    for (loses_patches, is_noticed) in [(false, false), (false, true), (true, false), (true, true)] {
        let fixture = Fixture::new().await;
        let repository = &fixture.repository;
        let [_, (_, data)] = two_backups(repository).await;
        for file in pack_files(&fixture).await {
            if (file.metadata().unwrap().len() < CHUNK as u64) == loses_patches {
                std::fs::remove_file(file).unwrap();
            }
        }
        if is_noticed {
            assert!(!verify(repository, Depth::Data).await.is_ok());
        }
        let third = back_up(repository, "v", &data, None).await;
        assert!(restored(repository, &third).await.unwrap() == data);
        assert_eq!(verify(repository, Depth::Data).await.is_ok(), loses_patches && is_noticed);
    }
}

#[tokio::test]
async fn format_2_gets_no_patches() {
    for format in [Format::Packed, Format::Patched] {
        let fixture = Fixture::with(format).await;
        let repository = Repository::open(&fixture.location, &fixture.key).await.unwrap();
        let [_, (second, _)] = two_backups(&repository).await;
        assert_eq!(second.bytes_uploaded < CHUNK as u64, format == Format::Patched);
    }
}

#[tokio::test]
async fn after_an_upgrade_the_chunks_of_older_formats_get_patches() {
    for format in [Format::Loose, Format::Packed] {
        let fixture = Fixture::with(format).await;
        let [(first, _), (second, old)] = two_backups(&fixture.repository).await;
        fixture.repository.upgrade(&fixture.key).await.unwrap();
        let repository = Repository::open(&fixture.location, &fixture.key).await.unwrap();
        let mut new = old.clone();
        new[0] ^= 1;
        let third = back_up(&repository, "v", &new, Some((&second, &old))).await;
        assert!(third.bytes_omitted > 0);
        prune(&repository, &[&first, &second]).await.unwrap();
        assert!(restored(&repository, &third).await.unwrap() == new);
    }
}

#[tokio::test]
async fn the_next_backup_is_intact_after_the_loss_of_a_patch_or_of_its_chunk() {
    for loses_patches in [false, true] {
        let fixture = Fixture::new().await;
        let repository = &fixture.repository;
        let [_, (second, data)] = two_backups(repository).await;
        for file in pack_files(&fixture).await {
            if (file.metadata().unwrap().len() < CHUNK as u64) == loses_patches {
                std::fs::remove_file(file).unwrap();
            }
        }
        for depth in [Depth::Existence, Depth::Data] {
            assert_eq!(verify(repository, depth).await.damaged.len(), if loses_patches { 1 } else { 2 });
        }
        let third = back_up(repository, "v", &data, Some((&second, &data))).await;
        assert!(restored(repository, &third).await.unwrap() == data);
        // The volume still has the blocks of the patches, but not the blocks that they replaced.
        assert_eq!(verify(repository, Depth::Data).await.is_ok(), loses_patches);
    }
}

#[tokio::test]
async fn a_patch_that_lacks_a_changed_block_is_damage_and_not_old_data() {
    let fixture = Fixture::new().await;
    let repository = &fixture.repository;
    let [_, (second, mut unreported)] = two_backups(repository).await;
    unreported[3000] ^= 1;
    let mut data = unreported.clone();
    data[0] ^= 1;
    let third = back_up(repository, "v", &data, Some((&second, &unreported))).await;
    // The cold tier verifies the backups that it names, before it frees the volume's data.
    for selection in [None, Some(&[second.id.clone(), third.id.clone()][..])] {
        let markers = repository.storage.names(format::DAMAGED, "").await.unwrap();
        repository.delete_each(format::DAMAGED, markers).await.unwrap();
        let report = repository.verify(selection, Depth::Data, &Control::default()).await.unwrap();
        assert_eq!(Vec::from_iter(report.damaged.iter().map(|damaged| &damaged.backup)), [&third.id]);
    }
    assert!(!verify(repository, Depth::Existence).await.is_ok());
    assert!(matches!(restored(repository, &third).await, Err(Error::DamagedBackup { .. })));
    assert!(matches!(repository.read_blob(&third.id).await, Err(Error::DamagedBackup { .. })));
    let fourth = back_up(repository, "v", &data, Some((&third, &data))).await;
    assert!(restored(repository, &fourth).await.unwrap() == data);
}

#[tokio::test]
async fn a_mutated_page_is_refused_or_decoded_exactly() {
    let fixture = Fixture::new().await;
    let repository = &fixture.repository;
    let [_, (second, _)] = two_backups(repository).await;
    let control = Control::default();
    let root = repository.load_root(&second, &control).await.unwrap();
    let page = encode_page(&repository.load_page(root[0].object, &control).await.unwrap());
    let length = to_usize(SMALL.page_entries);
    assert_eq!(page.len(), length * 36 + 2 * 68);
    for position in 0..page.len() {
        for bit in 0..8 {
            let mut flipped = page.to_vec();
            flipped[position] ^= 1 << bit;
            for bytes in [&flipped[..], &page[..position]] {
                assert!(decode_page(bytes, length).is_none_or(|entries| encode_page(&entries) == bytes));
            }
        }
    }
}
