//! Tests of the whole crate, and what they share.

mod bounds;
mod corruption;
mod costs;
mod damage;
mod escapes;
mod garage;
mod healing;
mod losses;
mod operations;
mod packs;
mod patches;
mod projects;
mod proxy;
mod races;
mod receipts;
mod scrubs;
mod stepper;

use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Mutex;

use bytes::Bytes;
use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng};
use tempfile::TempDir;

use crate::backup::is_zero;
use crate::*;

const CHUNK: usize = 4096;
const DAY_MS: u64 = 24 * 3600 * 1000;
const SMALL: Geometry = Geometry { chunk_size: CHUNK as u64, page_entries: 16 };

struct Rng(Xoshiro256PlusPlus);

impl Rng {
    fn new(seed: u64) -> Self {
        Self(Xoshiro256PlusPlus::seed_from_u64(seed))
    }

    fn below(&mut self, limit: usize) -> usize {
        to_usize(self.0.next_u64() % limit as u64)
    }

    fn one_in(&mut self, n: usize) -> bool {
        self.below(n) == 0
    }

    fn bytes(&mut self, length: usize) -> Vec<u8> {
        let mut bytes = vec![0; length];
        self.0.fill_bytes(&mut bytes);
        bytes
    }

    /// Overwrites, discards or resizes a few unaligned parts of an image.
    fn mutate(&mut self, image: &mut Vec<u8>, chunk: usize) {
        if self.one_in(3) {
            image.resize(image.len() * (70 + self.below(70)) / 100 + 1, 0);
        }
        for _ in 0..4 {
            let start = self.below(image.len());
            let part = start..(start + self.below(3 * chunk)).min(image.len());
            match self.below(4) {
                0 => image[part].fill(0),
                1 => image[part].fill(7),
                _ => image[part.clone()].copy_from_slice(&self.bytes(part.len())),
            }
        }
    }
}

/// A source that reports its allocation and its changes exactly, in sectors of 128 bytes.
struct Image {
    data: Bytes,
    base: Bytes,
    /// Reads at or beyond this offset fail.
    fail_from: u64,
}

impl Image {
    fn new(data: &[u8], base: &[u8]) -> Self {
        Self { data: Bytes::copy_from_slice(data), base: Bytes::copy_from_slice(base), fail_from: u64::MAX }
    }

    fn sectors(range: Range<u64>, test: impl Fn(Range<usize>) -> bool) -> Vec<Range<u64>> {
        let sectors = range.clone().step_by(128).map(|start| start..(start + 128).min(range.end));
        sectors.filter(|sector| test(to_usize(sector.start)..to_usize(sector.end))).collect()
    }
}

impl Source for Image {
    fn read(&self, offset: u64, length: usize) -> BoxFuture<'_, io::Result<Bytes>> {
        let data = self.data.slice(to_usize(offset)..to_usize(offset) + length);
        Box::pin(
            async move { if offset < self.fail_from { Ok(data) } else { Err(io::Error::other("lost")) } },
        )
    }

    fn allocated(&self, range: Range<u64>) -> BoxFuture<'_, io::Result<Vec<Range<u64>>>> {
        Box::pin(async { Ok(Self::sectors(range, |sector| !is_zero(&self.data[sector]))) })
    }

    fn changed(&self, range: Range<u64>) -> BoxFuture<'_, io::Result<Vec<Range<u64>>>> {
        // Like a volume, it reports nothing for the part that a resize added or cut.
        let differs = |sector: Range<usize>| match self.base.get(sector.clone()) {
            Some(base) => base != &self.data[sector],
            None => false,
        };
        Box::pin(async move { Ok(Self::sectors(range, differs)) })
    }
}

struct Memory(Mutex<Vec<u8>>);

impl Sink for Memory {
    fn write(&self, offset: u64, data: Bytes) -> BoxFuture<'_, io::Result<()>> {
        lock(&self.0)[to_usize(offset)..][..data.len()].copy_from_slice(&data);
        Box::pin(async { Ok(()) })
    }

    fn zero(&self, offset: u64, length: u64) -> BoxFuture<'_, io::Result<()>> {
        self.write(offset, vec![0; to_usize(length)].into())
    }

    fn flush(&self) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async { Ok(()) })
    }
}

fn request(volume: &str, size: usize, base: Option<&Manifest>) -> BackupRequest {
    BackupRequest {
        volume: volume.into(),
        size: size as u64,
        time: base.map_or(1, |base| base.time + 1),
        cluster: "a".into(),
        base: base.map(|base| base.id.clone()),
        ..BackupRequest::default()
    }
}

/// Backs up `data`, incrementally if a base and its content are given.
async fn back_up(
    repository: &Repository,
    volume: &str,
    data: &[u8],
    base: Option<(&Manifest, &[u8])>,
) -> Manifest {
    let request = request(volume, data.len(), base.map(|(manifest, _)| manifest));
    let image = Image::new(data, base.map_or(&[], |(_, data)| data));
    repository.backup(&request, &image, &Control::default()).await.unwrap()
}

/// Restores a backup over `content`, after resizing that.
async fn restore_over(
    repository: &Repository,
    backup: &Manifest,
    mut content: Vec<u8>,
    options: &RestoreOptions,
) -> Result<(Vec<u8>, Progress)> {
    content.resize(to_usize(backup.size), 0);
    let sink = Memory(Mutex::new(content));
    let control = Control::default();
    repository.restore(&backup.id, &sink, options, &control).await?;
    Ok((sink.0.into_inner().unwrap(), control.progress()))
}

async fn restored(repository: &Repository, backup: &Manifest) -> Result<Vec<u8>> {
    let zeros = vec![0; to_usize(backup.size)];
    Ok(restore_over(repository, backup, zeros, &RestoreOptions::default()).await?.0)
}

async fn prune(repository: &Repository, delete: &[&Manifest]) -> Result<PruneReport> {
    let delete = delete.iter().map(|backup| backup.id.clone()).collect();
    repository.prune(&PruneOptions { delete, ..PruneOptions::default() }, &Control::default()).await
}

async fn verify(repository: &Repository, depth: Depth) -> VerifyReport {
    repository.verify(None, depth, &Control::default()).await.unwrap()
}

/// A repository with small chunks in a temporary directory.
struct Fixture {
    repository: Repository,
    location: Location,
    key: Key,
    temporary: TempDir,
}

impl Fixture {
    async fn new() -> Self {
        Self::with(Format::Patched).await
    }

    async fn with(format: Format) -> Self {
        let temporary = TempDir::new().unwrap();
        let location = Location::new(temporary.path().join("repository").to_str().unwrap());
        let key = Key::generate();
        let repository = Repository::init_with(&location, &key, SMALL, format).await.unwrap();
        Self { repository, location, key, temporary }
    }

    fn file(&self, object: &str) -> PathBuf {
        PathBuf::from(&self.location.url).join(object)
    }

    /// Removes the spare of an object if it has one, so that damage to the object has an effect.
    fn remove_spare(&self, object: &str) {
        if let Some(id) = object.strip_prefix("manifests/") {
            return std::fs::write(self.file(&format::path(format::COMMITS, id)), []).unwrap();
        }
        let spare = self.file(format::SPARES).join(object.rsplit('/').next().unwrap());
        if spare.exists() {
            std::fs::remove_file(spare).unwrap();
        }
    }
}

/// Corrupts one byte of a file. The file keeps its date, as it does when a sector goes bad.
fn flip_byte(file: &std::path::Path, position: usize) {
    let date = file.metadata().unwrap().modified().unwrap();
    let mut content = std::fs::read(file).unwrap();
    content[position] ^= 1;
    std::fs::write(file, content).unwrap();
    std::fs::File::open(file).unwrap().set_modified(date).unwrap();
}

/// The relative paths of all files below a folder.
fn file_names(folder: &std::path::Path) -> Vec<String> {
    let mut names = Vec::new();
    for entry in std::fs::read_dir(folder).unwrap().map(Result::unwrap) {
        let name = entry.file_name().into_string().unwrap();
        if entry.path().is_dir() {
            names.extend(file_names(&entry.path()).iter().map(|inner| format!("{name}/{inner}")));
        } else {
            names.push(name);
        }
    }
    names
}

/// Takes twenty backups of a changing image while pruning, and checks each survivor in every way of reading it.
async fn twenty_backups(repository: &Repository, chunks: usize) {
    let chunk = to_usize(repository.geometry().chunk_size);
    let mut rng = Rng::new(20);
    let mut image = rng.bytes(chunks * chunk + 1000);
    let mut kept: Vec<(Manifest, Vec<u8>)> = Vec::new();
    for round in 0..20 {
        let base = kept.last().map(|(manifest, data)| (manifest, data.as_slice()));
        kept.push((back_up(repository, "twenty", &image, base).await, image.clone()));
        rng.mutate(&mut image, chunk);
        if round % 3 != 0 {
            let (victim, _) = kept.remove(rng.below(kept.len() - 1));
            let before = repository.usage().await.unwrap();
            let report = prune(repository, &[&victim]).await.unwrap();
            assert_eq!(report.deleted, [victim.id]);
            assert!(report.freed_bytes > 0);
            assert_eq!(repository.usage().await.unwrap().bytes, before.bytes - report.freed_bytes);
        }
    }
    let manifests: Vec<Manifest> = kept.iter().map(|(manifest, _)| manifest.clone()).collect();
    assert_eq!(repository.list(Some("twenty")).await.unwrap().backups, manifests);
    for (index, (manifest, data)) in kept.iter().enumerate() {
        assert!(restored(repository, manifest).await.unwrap() == *data);
        assert!(repository.read_blob(&manifest.id).await.unwrap() == *data);
        let (other, content) = &kept[(index + 3) % kept.len()];
        let options = RestoreOptions { base: Some(other.id.clone()), ..RestoreOptions::default() };
        assert!(restore_over(repository, manifest, content.clone(), &options).await.unwrap().0 == *data);
    }
    assert!(verify(repository, Depth::Data).await.is_ok());
    prune(repository, &manifests.iter().collect::<Vec<_>>()).await.unwrap();
    assert_eq!(repository.usage().await.unwrap(), Usage::default());
}

/// Changes one chunk of a hundred, and checks what the next backup and a differential restore transfer.
async fn one_percent(repository: &Repository, chunks: usize) {
    let chunk = to_usize(repository.geometry().chunk_size);
    let mut rng = Rng::new(1);
    let old = rng.bytes(chunks * chunk);
    let mut new = old.clone();
    for index in (50..chunks).step_by(100) {
        new[index * chunk..][..chunk].copy_from_slice(&rng.bytes(chunk));
    }
    let first = back_up(repository, "percent", &old, None).await;
    let second = back_up(repository, "percent", &new, Some((&first, &old))).await;
    assert!(first.bytes_read == first.size && first.bytes_uploaded > first.size);
    assert_eq!(second.bytes_read, second.size / 100);
    assert!(second.bytes_uploaded < second.size * 3 / 100, "{second:?}");
    let options = RestoreOptions { base: Some(first.id.clone()), ..RestoreOptions::default() };
    let (data, progress) = restore_over(repository, &second, old, &options).await.unwrap();
    assert!(data == new);
    assert_eq!((progress.processed, progress.done), (second.size / 100, second.size));
}
