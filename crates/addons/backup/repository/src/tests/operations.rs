//! Each operation on its own, in a directory.

use std::collections::HashMap;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::*;

#[tokio::test]
async fn survivors_of_twenty_pruned_backups_restore_exactly() {
    for format in [Format::Loose, Format::Packed, Format::Patched] {
        twenty_backups(&Fixture::with(format).await.repository, 60).await;
    }
}

#[tokio::test]
async fn a_small_change_transfers_little() {
    one_percent(&Fixture::new().await.repository, 400).await;
}

#[tokio::test]
async fn only_the_right_key_opens_a_repository() {
    let fixture = Fixture::new().await;
    let printed = Key::new(&format!("{}\n", fixture.key.expose())).unwrap();
    assert_eq!(Repository::open(&fixture.location, &printed).await.unwrap().id(), fixture.repository.id());
    let error = Repository::open(&fixture.location, &Key::generate()).await.unwrap_err();
    assert!(matches!(error, Error::WrongKey { .. }), "{error}");
    let error = Repository::init(&fixture.location, &fixture.key).await.unwrap_err();
    assert!(matches!(error, Error::AlreadyExists { .. }), "{error}");
    let parent = Location::new(fixture.temporary.path().to_str().unwrap());
    assert!(matches!(Repository::init(&parent, &fixture.key).await, Err(Error::NotEmpty { .. })));

    let location = Location::new(format!("file://{}/second", parent.url));
    Repository::init(&location, &Key::new("correct horse").unwrap()).await.unwrap();
    Repository::open(&location, &Key::new("correct horse").unwrap()).await.unwrap();
    let result = Repository::open(&location, &Key::new("correct house").unwrap()).await;
    assert!(matches!(result, Err(Error::WrongKey { .. })));
}

#[tokio::test]
async fn plain_http_must_be_allowed() {
    let location = Location {
        endpoint: Some("http://127.0.0.1:1".into()),
        access_key_id: Some("id".into()),
        secret_access_key: Some("hunter2".into()),
        ..Location::new("s3://bucket/prefix")
    };
    let error = Repository::open(&location, &Key::generate()).await.unwrap_err();
    assert!(error.to_string().contains("plain HTTP"), "{error}");
    assert!(!format!("{location:?}").contains("hunter2"));
}

#[tokio::test]
async fn a_missing_mount_is_not_an_empty_repository() {
    let Fixture { repository, location, key, temporary } = Fixture::new().await;
    back_up(&repository, "v", &[1; 100], None).await;
    std::fs::rename(&location.url, temporary.path().join("elsewhere")).unwrap();
    assert!(matches!(Repository::open(&location, &key).await, Err(Error::NoRepository { .. })));
    std::fs::create_dir(&location.url).unwrap();
    assert!(matches!(Repository::open(&location, &key).await, Err(Error::NoRepository { .. })));
    assert!(matches!(repository.list(None).await, Err(Error::NoRepository { .. })));
    assert!(matches!(prune(&repository, &[]).await, Err(Error::NoRepository { .. })));
    let result = repository.backup_blob(&request("v", 0, None), Bytes::from("data")).await;
    assert!(matches!(result, Err(Error::NoRepository { .. })));
    assert_eq!(std::fs::read_dir(&location.url).unwrap().count(), 0);
}

#[tokio::test]
async fn names_and_data_are_not_stored_in_the_clear() {
    let fixture = Fixture::new().await;
    let secret = "a-very-private-name";
    let backup = fixture.repository.backup_blob(&request(secret, 0, None), secret.into()).await.unwrap();
    assert_eq!(
        (backup.kind, fixture.repository.read_blob(&backup.id).await.unwrap()),
        (Kind::Blob, secret.into())
    );
    fixture.repository.pin(&backup.id, secret, secret).await.unwrap();
    let mut paths = vec![fixture.file("")];
    while let Some(path) = paths.pop() {
        assert!(!path.to_str().unwrap().contains(secret));
        match std::fs::read_dir(&path) {
            Ok(entries) => paths.extend(entries.map(|entry| entry.unwrap().path())),
            Err(_) => assert!(!String::from_utf8_lossy(&std::fs::read(path).unwrap()).contains(secret)),
        }
    }
    let empty = fixture.repository.backup_blob(&request("empty", 0, None), Bytes::new()).await.unwrap();
    assert!(fixture.repository.read_blob(&empty.id).await.unwrap().is_empty());
}

#[tokio::test]
async fn the_metadata_is_found_by_its_kind() {
    let Fixture { repository, temporary: _temporary, .. } = Fixture::new().await;
    let blob = repository.backup_blob(&request("any", 0, None), Bytes::from("data")).await.unwrap();
    assert_eq!(crate::cluster::find(&repository, ".metadata").await.unwrap().id, blob.id);
    assert!(!crate::cluster::entry(&Manifest { kind: Kind::Volume, ..blob }, false).is_metadata);
}

#[tokio::test]
async fn an_interrupted_backup_resumes_despite_a_prune() {
    let Fixture { repository, temporary: _temporary, .. } = Fixture::new().await;
    let data = Rng::new(2).bytes(200 * CHUNK);
    let request = BackupRequest { resume: Some("task".into()), ..request("v", data.len(), None) };
    let failing = Image { fail_from: 190 * CHUNK as u64, ..Image::new(&data, &[]) };
    let error = repository.backup(&request, &failing, &Control::default()).await.unwrap_err();
    assert!(matches!(error, Error::Source { .. }), "{error}");
    assert!(repository.list(None).await.unwrap().backups.is_empty());
    let stored = repository.usage().await.unwrap().bytes;
    assert!(stored > 0);
    assert_eq!(prune(&repository, &[]).await.unwrap(), PruneReport::default());

    let backup = repository.backup(&request, &Image::new(&data, &[]), &Control::default()).await.unwrap();
    // Only the index may be written twice.
    assert!(stored > backup.size / 10 && backup.bytes_uploaded + stored < backup.size * 11 / 10);
    assert!(restored(&repository, &backup).await.unwrap() == data);
    // Neither attempt is still registered.
    prune(&repository, &[&backup]).await.unwrap();
    assert_eq!(repository.usage().await.unwrap(), Usage::default());
}

#[tokio::test]
async fn bandwidth_is_limited_and_a_backup_can_be_cancelled() {
    let Fixture { repository, temporary: _temporary, .. } = Fixture::new().await;
    let data = Rng::new(3).bytes(20 * CHUNK);
    let request = request("v", data.len(), None);
    let image = Image::new(&data, &[]);
    let control = Control::new(Some(1));
    let cancel = async {
        while control.progress().processed == 0 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        control.cancel();
    };
    let (result, ()) = tokio::join!(repository.backup(&request, &image, &control), cancel);
    assert!(matches!(result, Err(Error::Cancelled)));
    assert!(repository.storage.list(format::RUNS).await.unwrap().is_empty());

    // A loaded machine can only make this slower.
    let start = Instant::now();
    repository.backup(&request, &image, &Control::new(Some(request.size * 4))).await.unwrap();
    assert!(start.elapsed() >= Duration::from_millis(250));
}

#[tokio::test]
async fn a_restore_overwrites_resumes_and_survives_the_loss_of_its_base() {
    let Fixture { repository, temporary: _temporary, .. } = Fixture::new().await;
    let old = Rng::new(4).bytes(50 * CHUNK);
    let mut new = old.clone();
    new[5 * CHUNK..40 * CHUNK].fill(0);
    let first = back_up(&repository, "v", &old, None).await;
    prune(&repository, &[&first]).await.unwrap();
    let second = back_up(&repository, "v", &new, Some((&first, &old))).await;
    assert_eq!((&second.base, second.data_bytes), (&None, 15 * CHUNK as u64));

    let options = RestoreOptions { base: Some(first.id), ..RestoreOptions::default() };
    assert!(restore_over(&repository, &second, old, &options).await.unwrap().0 == new);
    let start = 18 * CHUNK;
    let options = RestoreOptions { overwrite: true, start: start as u64, ..RestoreOptions::default() };
    let (data, _) = restore_over(&repository, &second, vec![9; new.len()], &options).await.unwrap();
    assert!(data[..start] == vec![9; start] && data[start..] == new[start..]);
}

#[tokio::test]
async fn a_restored_file_is_sparse_and_replaces_nothing() {
    let Fixture { repository, temporary, .. } = Fixture::new().await;
    let mut data = vec![0; 4096 * CHUNK + 17];
    data[100_000..100_005].fill(1);
    let backup = back_up(&repository, "v", &data, None).await;
    assert_eq!(repository.usage().await.unwrap().objects, 3);
    let file = temporary.path().join("image.raw");
    repository.restore_to_file(&backup.id, &file, &Control::default()).await.unwrap();
    assert!(std::fs::read(&file).unwrap() == data);
    assert!(file.metadata().unwrap().blocks() * 512 < backup.size / 4);
    let result = repository.restore_to_file(&backup.id, &file, &Control::default()).await;
    assert!(matches!(result, Err(Error::Invalid(_))));
}

#[derive(Default)]
struct Cache {
    decoded: Mutex<HashMap<String, Bytes>>,
    sealed: Mutex<HashMap<String, Bytes>>,
}

impl ChunkCache for Cache {
    fn get_decoded(&self, key: &str) -> Option<Bytes> {
        lock(&self.decoded).get(key).cloned()
    }

    fn put_decoded(&self, key: &str, chunk: Bytes) {
        lock(&self.decoded).insert(key.into(), chunk);
    }

    fn get_sealed<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Option<Bytes>> {
        Box::pin(async move { lock(&self.sealed).get(key).cloned() })
    }

    fn put_sealed<'a>(&'a self, key: &'a str, object: Bytes) -> BoxFuture<'a, ()> {
        Box::pin(async move { drop(lock(&self.sealed).insert(key.into(), object)) })
    }
}

#[tokio::test]
async fn a_reader_uses_its_cache_and_ignores_forged_entries() {
    let Fixture { repository, temporary: _temporary, .. } = Fixture::new().await;
    let mut data = Rng::new(5).bytes(60 * CHUNK + 5);
    data[20 * CHUNK..50 * CHUNK].fill(0);
    let backup = back_up(&repository, "v", &data, None).await;
    let cache = Arc::new(Cache::default());
    let reader = repository.reader(&backup.id, Some(cache.clone())).await.unwrap();
    let extents = reader.block_status(10, backup.size - 10).await.unwrap();
    let ends: Vec<_> = extents.iter().map(|e| (to_usize(e.offset + e.length), e.allocated)).collect();
    assert_eq!(ends, [(20 * CHUNK, true), (50 * CHUNK, false), (data.len(), true)]);
    assert!(matches!(reader.read_at(backup.size, 1).await, Err(Error::Invalid(_))));

    let mut rng = Rng::new(6);
    assert!(reader.read_at(0, data.len()).await.unwrap() == data);
    let downloaded = reader.downloaded();
    for round in 0..50 {
        let offset = rng.below(data.len());
        let length = rng.below(3 * CHUNK).min(data.len() - offset);
        assert!(reader.read_at(offset as u64, length).await.unwrap() == data[offset..offset + length]);
        if round == 25 {
            lock(&cache.decoded).clear();
        }
    }
    assert_eq!(reader.downloaded(), downloaded);

    // A valid object under the wrong key must not be accepted either.
    lock(&cache.decoded).clear();
    let first = lock(&cache.sealed).values().next().unwrap().clone();
    lock(&cache.sealed).values_mut().for_each(|object| *object = first.clone());
    assert!(reader.read_at(0, data.len()).await.unwrap() == data);
    assert!(reader.downloaded() > downloaded);
}

#[tokio::test]
async fn a_pinned_backup_cannot_be_deleted() {
    let Fixture { repository, temporary: _temporary, .. } = Fixture::new().await;
    let backup = back_up(&repository, "v", &[1; 100], None).await;
    for (name, note) in [("cold", "first"), ("cold", "second"), ("standby", "")] {
        repository.pin(&backup.id, name, note).await.unwrap();
    }
    repository.unpin(&backup.id, "standby").await.unwrap();
    let pins = repository.pins().await.unwrap();
    assert_eq!(pins.iter().map(|pin| (&*pin.name, &*pin.note)).collect::<Vec<_>>(), [("cold", "second")]);
    assert!(
        matches!(repository.delete(&backup.id).await, Err(Error::Pinned { pins, .. }) if pins == ["cold"])
    );
    let report = prune(&repository, &[&backup]).await.unwrap();
    assert_eq!((report.pinned, report.freed_objects), (vec![backup.id.clone()], 0));
    repository.unpin(&backup.id, "cold").await.unwrap();
    repository.delete(&backup.id).await.unwrap();
    assert!(matches!(repository.pin(&backup.id, "late", "").await, Err(Error::NoSuchBackup { .. })));
    assert!(repository.pins().await.unwrap().is_empty());
}

#[tokio::test]
async fn promotion_moves_the_right_to_back_up() {
    let Fixture { repository, temporary: _temporary, .. } = Fixture::new().await;
    let write = async |cluster: &str, time: u64| {
        let request = BackupRequest { cluster: cluster.into(), time, ..request("v", 0, None) };
        repository.backup_blob(&request, Bytes::from("data")).await
    };
    assert_eq!(repository.owner("v").await.unwrap(), None);
    write("a", 1000).await.unwrap();
    assert!(matches!(write("b", 1001).await, Err(Error::NotOwner { owner, .. }) if owner == "a"));
    assert_eq!(repository.promote("v", "b").await.unwrap().term, 2);
    assert_eq!(repository.promote("v", "b").await.unwrap().term, 2);
    assert!(matches!(write("a", 1002).await, Err(Error::NotOwner { owner, .. }) if owner == "b"));
    // The new owner's clock is behind.
    let newest = write("b", 5).await.unwrap();
    assert_eq!(repository.latest("v").await.unwrap(), Some(newest));
    repository.promote("v", "a").await.unwrap();
    assert_eq!(write("a", 1003).await.unwrap().term, 3);
}

#[tokio::test]
async fn the_order_of_backups_does_not_follow_a_wrong_clock() {
    let Fixture { repository, temporary: _temporary, .. } = Fixture::new().await;
    let repository = repository.with_time(7_000_000);
    for (time, after, sequence) in [(9000, 0, 9_000_000), (5, 0, 9_000_001), (0, 9_500_000, 9_500_001)] {
        let request = BackupRequest { time, after, ..request("v", 0, None) };
        let backup = repository.backup_blob(&request, Bytes::from("data")).await.unwrap();
        assert_eq!(backup.sequence(), sequence);
        assert_eq!(repository.latest("v").await.unwrap(), Some(backup));
    }
    let last = repository.latest("v").await.unwrap().unwrap();
    repository.pin(&last.id, "pin", "").await.unwrap();
    for time in [last.time, repository.pins().await.unwrap()[0].time] {
        assert!((7000..8000).contains(&time), "the host's clock was used");
    }
    assert_eq!(Manifest { sequence: None, time: 3, ..last }.sequence(), 3000);
}

/// Callers spawn these futures. The compiler would otherwise report a missing `Send` only in their crates.
#[expect(dead_code, reason = "it only has to compile")]
fn operations_can_be_spawned(fixture: Fixture, source: Image, sink: Memory) {
    tokio::spawn(async move {
        let repository = Repository::open(&fixture.location, &fixture.key).await?;
        let control = Control::default();
        repository.backup(&BackupRequest::default(), &source, &control).await?;
        repository.restore("", &sink, &RestoreOptions::default(), &control).await?;
        repository.prune(&PruneOptions::default(), &control).await?;
        repository.verify(None, Depth::Data, &control).await?;
        repository.promote("", "").await?;
        repository.pin("", "", "").await?;
        repository.list(None).await?;
        repository.read_blob("").await
    });
}
