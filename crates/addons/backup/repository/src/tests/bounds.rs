//! Objects that claim to be huge.

use std::collections::BTreeSet;

use super::*;

/// No host has the memory for this, so an operation fails if it tries to read such an object whole.
const HUGE: u64 = 1 << 40;

/// Returns a repository that has every kind of object which outlasts an operation, and its only backup with data.
async fn every_kind_of_object(format: Format, data: &[u8]) -> (Fixture, Manifest) {
    let fixture = Fixture::with(format).await;
    let repository = &fixture.repository;
    let control = Control::default();
    let deleted = back_up(repository, "v", &[1], None).await;
    back_up(repository, "v", &[0], None).await;
    let backup = back_up(repository, "v", data, None).await;
    repository.pin(&backup.id, "test", "").await.unwrap();
    repository.scrub(ScrubOptions { due_after_ms: Some(0), parts: 1 }, &control).await.unwrap();

    // A run that stays registered makes the prune leave its garbage list. It must be younger than the garbage.
    for name in file_names(&fixture.file(format::DATA)) {
        let file = std::fs::File::open(fixture.file(format::DATA).join(name)).unwrap();
        file.set_modified(std::time::UNIX_EPOCH).unwrap();
    }
    let request = BackupRequest { resume: Some("task".into()), ..request("v", 1, None) };
    repository
        .backup(&request, &Image { fail_from: 0, ..Image::new(&[2], &[]) }, &control)
        .await
        .unwrap_err();
    repository.delete_with_receipt(&deleted.id, "a").await.unwrap();
    prune(repository, &[]).await.unwrap();
    (fixture, backup)
}

/// Damage is the only acceptable failure. An attempt to read too much would be an error of the storage.
fn accept_damage<T>(result: Result<T>, object: &str) -> Option<T> {
    result.inspect_err(|error| assert!(error.damage().is_some(), "{object}: {error}")).ok()
}

#[tokio::test]
async fn a_huge_sparse_object_of_any_kind_is_not_read_whole() {
    let data = Rng::new(1).bytes(CHUNK);
    let mut kinds = BTreeSet::new();
    for format in [Format::Loose, Format::Patched] {
        let (fixture, backup) = every_kind_of_object(format, &data).await;
        let names = file_names(&fixture.file(""));
        let contents = Vec::from_iter(names.iter().map(|name| std::fs::read(fixture.file(name)).unwrap()));

        for victim in names.iter().filter(|name| !name.starts_with(format::RESERVE)) {
            kinds.insert(victim.split('/').next().unwrap().to_owned());
            let temporary = TempDir::new().unwrap();
            for (name, content) in names.iter().zip(&contents) {
                let file = temporary.path().join(name);
                std::fs::create_dir_all(file.parent().unwrap()).unwrap();
                std::fs::write(file, content).unwrap();
            }
            let file = std::fs::File::options().write(true).open(temporary.path().join(victim)).unwrap();
            file.set_len(HUGE).unwrap();

            let location = Location::new(temporary.path().to_str().unwrap());
            let repository = Repository::open(&location, &fixture.key).await.unwrap();
            repository.list(None).await.unwrap();
            repository.pins().await.unwrap();
            if let Some(found) = accept_damage(restored(&repository, &backup).await, victim) {
                assert!(found == data, "{victim}");
            }
            let options = ScrubOptions { due_after_ms: Some(0), parts: 1 };
            let report = repository.scrub(options, &Control::default()).await.unwrap();
            assert!(report.backups.bytes_read < 32 << 20, "{victim}: {report:?}");
            back_up(&repository, "v", &data, Some((&backup, &data))).await;
            accept_damage(prune(&repository, &[]).await, victim);
        }
    }
    let expected = "commits config config-copy data deletions garbage manifests owners pins runs spares summaries \
                    verification waits";
    assert_eq!(Vec::from_iter(kinds).join(" "), expected);
}

#[tokio::test]
async fn a_huge_batch_or_shard_of_tables_is_not_read_whole() {
    let fixture = Fixture::new().await;
    let storage = &fixture.repository.storage;
    for name in [format::path(format::BATCHES, &format::unique()), format::path(format::TABLES, "0")] {
        storage.put(&name, Bytes::new()).await.unwrap();
        std::fs::File::options().write(true).open(fixture.file(&name)).unwrap().set_len(HUGE).unwrap();
        assert!(matches!(fixture.repository.get_sealed(&name).await, Err(Error::Damaged(_))), "{name}");
    }
}

#[tokio::test]
async fn a_sealed_page_is_not_decompressed_beyond_its_bound() {
    let fixture = Fixture::new().await;
    let repository = &fixture.repository;
    let object = format::index::Ref { id: [1; 32], generation: 0 };
    repository.put_sealed(&object.name(), vec![0; 1 << 20].into()).await.unwrap();
    let result = repository.download(object, format::seal::Domain::Page, &Control::default()).await;
    assert!(matches!(result, Err(Error::Damaged(_))));
}
