//! Missing and corrupt objects, where each chunk is one. The module `packs` damages packs.

use std::collections::BTreeSet;

use super::*;
use crate::format::{MANIFESTS, PINS, path};

fn flip_a_bit(file: &std::path::Path, rng: &mut Rng) {
    let mut content = std::fs::read(file).unwrap();
    let position = rng.below(content.len());
    content[position] ^= 1 << rng.below(8);
    std::fs::write(file, content).unwrap();
}

/// The names of the data objects of a backup: the root, and then each page followed by its chunks.
async fn objects(repository: &Repository, backup: &Manifest) -> Vec<String> {
    let control = Control::default();
    let mut objects = vec![backup.root_ref().unwrap()];
    for page in repository.load_root(backup, &control).await.unwrap() {
        objects.push(page.object);
        objects.extend(
            repository.load_page(page.object, &control).await.unwrap().iter().map(|entry| entry.chunk),
        );
    }
    objects.into_iter().filter(|object| !object.is_zero()).map(|object| object.name()).collect()
}

#[tokio::test]
async fn verify_names_exactly_the_backups_that_need_a_damaged_object() {
    let fixture = Fixture::with(Format::Loose).await;
    let repository = &fixture.repository;
    let mut rng = Rng::new(7);
    let mut data = vec![0; 20 * CHUNK];
    let mut needs: Vec<(Manifest, Vec<String>)> = Vec::new();
    for chunk in [0, 17, 1, 17] {
        data[chunk * CHUNK..][..CHUNK].copy_from_slice(&rng.bytes(CHUNK));
        let backup = back_up(repository, "v", &data, None).await;
        let mut names = objects(repository, &backup).await;
        names.push(path(MANIFESTS, &backup.id));
        needs.push((backup, names));
    }
    for object in needs.iter().flat_map(|(_, names)| names).collect::<BTreeSet<_>>() {
        let affected: Vec<_> = needs.iter().filter(|(_, names)| names.contains(object)).collect();
        let file = fixture.file(object);
        let original = std::fs::read(fixture.file(object)).unwrap();
        for (problem, depth) in [(Problem::Corrupt, Depth::Data), (Problem::Missing, Depth::Existence)] {
            fixture.remove_spare(object);
            match problem {
                Problem::Corrupt => flip_a_bit(&file, &mut rng),
                Problem::Missing => std::fs::remove_file(&file).unwrap(),
            }
            let report = verify(repository, depth).await;
            let found: BTreeSet<_> = report.damaged.iter().map(|damaged| &damaged.backup).collect();
            assert_eq!(found, affected.iter().map(|(backup, _)| &backup.id).collect());
            assert!(
                report
                    .damaged
                    .iter()
                    .all(|found| found.damage == [Damage { object: object.clone(), problem }])
            );
            assert_eq!(report.intact.len() + found.len(), needs.len());
            let backup = &affected[0].0;
            let control = Control::default();
            let selected = repository.verify(Some(std::slice::from_ref(&backup.id)), depth, &control).await;
            assert_eq!(selected.unwrap().damaged.len(), 1);
            assert!(restored(repository, backup).await.unwrap_err().to_string().contains(&backup.id));
            std::fs::write(&file, &original).unwrap();
            assert!(verify(repository, Depth::Existence).await.is_ok());
        }
    }
}

#[tokio::test]
async fn the_next_backup_repairs_what_verify_found() {
    let fixture = Fixture::with(Format::Loose).await;
    let repository = &fixture.repository;
    let mut rng = Rng::new(8);
    let data = rng.bytes(40 * CHUNK);
    let mut last = back_up(repository, "v", &data, None).await;
    let names = objects(repository, &last).await;
    // A chunk, a page and the root. Only the data below the object is read again.
    for (object, chunks_read) in [(&names[2], 1), (&names[1], 16), (&names[0], 40)] {
        fixture.remove_spare(object);
        flip_a_bit(&fixture.file(object), &mut rng);
        assert!(verify(repository, Depth::Data).await.intact.is_empty());
        assert!(verify(repository, Depth::Existence).await.intact.is_empty());
        last = back_up(repository, "v", &data, Some((&last, &data))).await;
        assert_eq!(last.bytes_read, chunks_read * CHUNK as u64);
        assert!(repository.storage.list(format::DAMAGED).await.unwrap().is_empty());
        assert!(verify(repository, Depth::Data).await.is_ok());
    }
}

#[tokio::test]
async fn prune_frees_nothing_while_an_index_is_unreadable() {
    let fixture = Fixture::with(Format::Loose).await;
    let repository = &fixture.repository;
    let mut rng = Rng::new(9);
    for damage_manifest in [false, true] {
        let backup = back_up(repository, "v", &rng.bytes(3 * CHUNK), None).await;
        let page = objects(repository, &backup).await.swap_remove(1);
        let object = if damage_manifest { path(MANIFESTS, &backup.id) } else { page };
        fixture.remove_spare(&object);
        flip_a_bit(&fixture.file(&object), &mut rng);
        assert_eq!(repository.list(Some("v")).await.unwrap().unreadable.len(), usize::from(damage_manifest));
        let error = prune(repository, &[]).await.unwrap_err();
        assert!(matches!(&error, Error::PruneBlocked { backup: id, .. } if *id == backup.id), "{error}");
        assert_eq!(repository.usage().await.unwrap().objects, 5);
        assert_eq!(prune(repository, &[&backup]).await.unwrap().freed_objects, 5);
        assert!(repository.storage.list(format::DAMAGED).await.unwrap().is_empty());
    }
}

#[tokio::test]
async fn a_corrupt_manifest_is_repaired_from_its_commit_marker() {
    let fixture = Fixture::with(Format::Loose).await;
    let repository = &fixture.repository;
    let backup = back_up(repository, "v", &[1; 100], None).await;
    let manifest = path(MANIFESTS, &backup.id);
    flip_a_bit(&fixture.file(&manifest), &mut Rng::new(11));
    assert!(verify(repository, Depth::Data).await.is_ok());

    fixture.remove_spare(&manifest);
    assert_eq!(restored(repository, &backup).await.unwrap(), [1; 100]);
}

#[tokio::test]
async fn a_corrupt_pin_still_protects_its_backup() {
    let fixture = Fixture::with(Format::Loose).await;
    let repository = &fixture.repository;
    let backup = back_up(repository, "v", &[1; 100], None).await;
    repository.pin(&backup.id, "cold", "").await.unwrap();
    let name = repository.storage.names(PINS, "").await.unwrap().remove(0);
    flip_a_bit(&fixture.file(&path(PINS, &name)), &mut Rng::new(10));
    assert!(matches!(repository.delete(&backup.id).await, Err(Error::Pinned { .. })));
    repository.unpin(&backup.id, &repository.pins().await.unwrap()[0].name).await.unwrap();
    repository.delete(&backup.id).await.unwrap();
}

#[tokio::test]
async fn a_damaged_configuration_is_not_a_wrong_key() {
    let fixture = Fixture::with(Format::Loose).await;
    let corrupt = |name: &str| {
        let text = std::fs::read_to_string(fixture.file(name)).unwrap();
        std::fs::write(fixture.file(name), text.replace("\"iterations\": 1", "\"iterations\": 3")).unwrap();
    };
    corrupt("config");
    let repository = Repository::open(&fixture.location, &fixture.key).await.unwrap();
    let damage = Damage { object: "config".into(), problem: Problem::Corrupt };
    assert_eq!(verify(&repository, Depth::Existence).await.config, std::slice::from_ref(&damage));
    corrupt(&config::copy_name(repository.id()));
    let error = Repository::open(&fixture.location, &fixture.key).await.unwrap_err();
    assert_eq!(error.damage(), Some(&damage));
}
