//! The difference between a backup that was deleted and one that has vanished.

use super::*;
use crate::format::{COMMITS, DELETIONS, MANIFESTS, path, unique};

async fn absence(fixture: &Fixture, backup: &Manifest) -> Absence {
    fixture.repository.explain_absence(&backup.id, &backup.volume, &backup.cluster, "a", false).await.unwrap()
}

/// Makes a backup that the storage then loses.
async fn vanished_backup(fixture: &Fixture) -> Manifest {
    let backup = back_up(&fixture.repository, "v", &[1; 100], None).await;
    for folder in [COMMITS, MANIFESTS] {
        std::fs::remove_file(fixture.file(&path(folder, &backup.id))).unwrap();
    }
    backup
}

#[tokio::test]
async fn a_receipt_explains_a_deletion_until_it_expires() {
    let fixture = Fixture::new().await;
    let repository = &fixture.repository;
    let backup = back_up(repository, "v", &[1; 100], None).await;
    assert_eq!(absence(&fixture, &backup).await, Absence::Present);

    repository.delete_with_receipt(&backup.id, "a").await.unwrap();
    for (days, expected) in [(0, Absence::Explained), (34, Absence::Explained), (36, Absence::Vanished)] {
        prune(&repository.clone().with_time(now_ms() + days * DAY_MS), &[]).await.unwrap();
        assert_eq!(absence(&fixture, &backup).await, expected, "after {days} days");
    }
    assert_eq!(repository.usage().await.unwrap(), Usage::default());
}

#[tokio::test]
async fn a_lost_backup_has_vanished_until_it_is_acknowledged() {
    let fixture = Fixture::new().await;
    let backup = vanished_backup(&fixture).await;
    assert_eq!(absence(&fixture, &backup).await, Absence::Vanished);

    // A rollback to the time before the first backup takes the owner's record too.
    std::fs::remove_dir_all(fixture.file(format::OWNERS)).unwrap();
    assert_eq!(absence(&fixture, &backup).await, Absence::Vanished);

    fixture.repository.acknowledge_absence(&backup.id, "a").await.unwrap();
    assert_eq!(absence(&fixture, &backup).await, Absence::Explained);
}

#[tokio::test]
async fn a_forged_receipt_explains_nothing() {
    let fixture = Fixture::new().await;
    let repository = &fixture.repository;
    let deleted = back_up(repository, "v", &[2; 100], None).await;
    repository.delete_with_receipt(&deleted.id, "a").await.unwrap();
    let genuine = repository.storage.names(DELETIONS, "").await.unwrap().remove(0);

    let backup = vanished_backup(&fixture).await;
    let id = &backup.id;
    let unsigned = format!("{id}.{}", unique());
    for name in [genuine.replace(&deleted.id, id), format!("{unsigned}.{}", unique()), unsigned] {
        repository.storage.put(&path(DELETIONS, &name), Bytes::new()).await.unwrap();
    }
    // This cluster has the key, but has never owned the name.
    repository.delete_with_receipt(id, "outsider").await.unwrap();
    assert_eq!(absence(&fixture, &backup).await, Absence::Vanished);
}

#[tokio::test]
async fn the_deletions_of_another_owner_are_explained_also_after_a_failback() {
    let fixture = Fixture::new().await;
    let repository = &fixture.repository;
    let backup = back_up(repository, "v", &[1; 100], None).await;
    repository.promote("v", "b").await.unwrap();
    repository.delete_with_receipt(&backup.id, "b").await.unwrap();
    assert_eq!(absence(&fixture, &backup).await, Absence::Explained);

    repository.promote("v", "a").await.unwrap();
    assert_eq!(absence(&fixture, &backup).await, Absence::Explained);
}

#[tokio::test]
async fn a_lost_commit_marker_is_written_again() {
    let fixture = Fixture::new().await;
    let repository = &fixture.repository;
    let backup = back_up(repository, "v", &[1; 100], None).await;
    std::fs::remove_file(fixture.file(&path(COMMITS, &backup.id))).unwrap();
    assert_eq!(absence(&fixture, &backup).await, Absence::Present);

    prune(repository, &[]).await.unwrap();
    assert_eq!(restored(repository, &backup).await.unwrap(), [1; 100]);
}
