//! The backups of one project must not reveal the data of another.

use super::packs::in_memory;
use super::stepper::{count_requests, single_stepped};
use super::*;

/// Backs up `data`, which is also the content of the `base`.
async fn back_up_in(
    repository: &Repository,
    project: Option<&str>,
    volume: &str,
    data: &[u8],
    base: Option<&Manifest>,
) -> Manifest {
    let request = BackupRequest { project: project.map(String::from), ..request(volume, data.len(), base) };
    repository.backup(&request, &Image::new(data, data), &Control::default()).await.unwrap()
}

#[tokio::test]
async fn a_project_uploads_the_same_whether_or_not_another_has_its_data() {
    let data = Rng::new(1).bytes(40 * CHUNK);
    for other in [None, Some("red")] {
        let fixture = Fixture::new().await;
        let repository = &fixture.repository;
        // The size of the index depends on the key, so both cases use one repository.
        let alone = back_up_in(repository, Some("blue"), "blue/v", &data, None).await;
        prune(repository, &[&alone]).await.unwrap();

        let secret = back_up_in(repository, other, "secret", &data, None).await;
        let probe = back_up_in(repository, Some("blue"), "blue/v", &data, None).await;
        let figures = |backup: &Manifest| (backup.bytes_read, backup.bytes_uploaded, backup.bytes_omitted);
        assert_eq!(figures(&probe), figures(&alone));

        assert!(to_usize(prune(repository, &[]).await.unwrap().freed_bytes) >= data.len());
        for backup in [&secret, &probe] {
            assert!(restored(repository, backup).await.unwrap() == data);
        }
    }
}

#[tokio::test]
async fn a_project_reuses_only_the_data_of_the_same_volume() {
    let fixture = Fixture::new().await;
    let repository = &fixture.repository;
    let data = Rng::new(2).bytes(40 * CHUNK);
    back_up_in(repository, Some("blue"), "blue/v", &data, None).await;
    let clone = back_up_in(repository, Some("blue"), "blue/clone", &data, None).await;
    assert!(to_usize(clone.bytes_uploaded) > data.len(), "{clone:?}");

    // The prune keeps only the newer copy, which is the other project's.
    back_up_in(repository, Some("red"), "red/v", &data, None).await;
    prune(repository, &[]).await.unwrap();
    let again = back_up_in(repository, Some("blue"), "blue/v", &data, None).await;
    assert!(to_usize(again.bytes_uploaded) < CHUNK, "{again:?}");
}

#[test]
fn an_idle_backup_of_a_project_takes_no_more_requests_than_any_other() {
    single_stepped(|| {
        let [without, with] = [None, Some("blue")].map(|project| {
            let (repository, memory) = in_memory();
            let run = |_| {
                count_requests(&repository, &memory, async move |repository| {
                    let base = repository.latest("v").await.unwrap();
                    back_up_in(&repository, project, "v", &Rng::new(3).bytes(512), base.as_ref()).await;
                })
            };
            Vec::from_iter((0..5).map(run))[4]
        });
        assert_eq!(with, without);
    });
}
