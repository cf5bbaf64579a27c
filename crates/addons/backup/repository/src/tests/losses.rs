//! Objects that the storage loses or truncates, and that no verification has noticed.

use std::collections::BTreeSet;

use super::packs::in_memory;
use super::stepper::{complete, count_requests, single_stepped};
use super::*;
use crate::format::index::Ref;
use crate::format::{DATA, PACKS};

async fn incomplete(repository: &Repository, backup: &Manifest) -> bool {
    let found = repository.incomplete(std::slice::from_ref(&backup.id), &Control::default()).await;
    !found.unwrap().is_empty()
}

async fn data_objects(repository: &Repository) -> BTreeSet<String> {
    let names = repository.storage.names(DATA, "").await.unwrap();
    names.iter().map(|name| Ref::parse(name).unwrap().name()).collect()
}

/// Returns a repository with two backups, the second of them, and its contents. It has patches if the format allows.
async fn two_backups(format: Format) -> (Fixture, Manifest, Vec<u8>) {
    let fixture = Fixture::with(format).await;
    let mut old = vec![0; 18 * CHUNK];
    old[..CHUNK].copy_from_slice(&Rng::new(1).bytes(CHUNK));
    old[17 * CHUNK..].fill(7);
    let mut new = old.clone();
    new[0] ^= 1;
    let first = back_up(&fixture.repository, "v", &old, None).await;
    let second = back_up(&fixture.repository, "v", &new, Some((&first, &old))).await;
    prune(&fixture.repository, &[&first]).await.unwrap();
    (fixture, second, new)
}

#[tokio::test]
async fn a_backup_relies_on_no_object_that_is_missing_or_truncated() {
    for format in [Format::Loose, Format::Patched] {
        for victim in 0..5 {
            for (fault, is_incremental) in ["gone", "empty", "half", "last byte"]
                .into_iter()
                .flat_map(|fault| [(fault, true), (fault, false)])
            {
                let (fixture, base, data) = two_backups(format).await;
                let repository = &fixture.repository;
                // This also caches the tables of the packs.
                assert!(!incomplete(repository, &base).await);
                let mut objects = Vec::from_iter(data_objects(repository).await);
                assert_eq!(objects.len(), 5, "a root, two pages, and two packs or chunks");
                objects.sort_by_key(|name| fixture.file(name).metadata().unwrap().len());
                let case = format!("{format:?}, {} {fault}, incremental: {is_incremental}", objects[victim]);
                fixture.remove_spare(&objects[victim]);
                let file = fixture.file(&objects[victim]);
                let bytes = std::fs::read(&file).unwrap();
                match fault {
                    "gone" => std::fs::remove_file(&file),
                    "empty" => std::fs::write(&file, []),
                    "half" => std::fs::write(&file, &bytes[..bytes.len() / 2]),
                    _ => std::fs::write(&file, &bytes[..bytes.len() - 1]),
                }
                .unwrap();
                assert!(incomplete(repository, &base).await, "{case}");

                let request = request("v", data.len(), is_incremental.then_some(&base));
                let control = Control::default();
                let next = repository.backup(&request, &Image::new(&data, &data), &control).await.unwrap();
                assert!(!is_incremental || control.progress().lost_objects > 0, "{case}");
                assert!(!incomplete(repository, &next).await, "{case}");
                prune(repository, &[&base]).await.unwrap();
                let on_new_host = repository.without_cached_tables();
                assert!(restored(&on_new_host, &next).await.is_ok_and(|image| image == data), "{case}");
            }
        }
    }
}

#[test]
fn a_lost_pack_is_stored_again_although_a_shard_has_its_table() {
    single_stepped(|| {
        for is_gone in [true, false] {
            let (repository, _) = in_memory();
            let data = Rng::new(2).bytes(200 * 32 * 512);
            let first = complete(back_up(&repository, "v", &data, None));
            let storage = &repository.storage;
            let pack = format::path(PACKS, &complete(storage.names(PACKS, "")).unwrap()[0]);
            let bytes = complete(storage.get(&pack)).unwrap().unwrap();
            complete(storage.delete(&pack)).unwrap();
            if !is_gone {
                complete(storage.put(&pack, bytes.slice(..bytes.len() - 1))).unwrap();
            }
            let on_new_host = repository.without_cached_tables();
            assert!(complete(incomplete(&on_new_host, &first)));

            let second = complete(back_up(&on_new_host, "v", &data, Some((&first, &data))));
            assert!((1..=32 * 512).contains(&second.bytes_read), "{second:?}");
            assert!(!complete(incomplete(&on_new_host, &first)), "the earlier backup is repaired too");
            complete(prune(&repository, &[])).unwrap();
            let shards = complete(storage.names(format::TABLES, "")).unwrap();
            complete(repository.delete_each(format::TABLES, shards)).unwrap();
            assert!(complete(restored(&repository.without_cached_tables(), &second)).unwrap() == data);
        }
    });
}

#[test]
fn the_check_takes_no_request_for_a_pack_or_a_chunk() {
    single_stepped(|| {
        let (repository, memory) = in_memory();
        let backup = complete(back_up(&repository, "v", &Rng::new(3).bytes(200 * 32 * 512), None));
        let requests = count_requests(&repository, &memory, async move |repository| {
            assert!(!incomplete(&repository, &backup).await);
        });
        // Two listings, the marker, the manifest, the root, seven pages, and the tables for a new process.
        assert!(requests <= 12 + 3 * 16, "{requests}");
    });
}
