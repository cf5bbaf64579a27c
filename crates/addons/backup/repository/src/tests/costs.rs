//! The bytes and requests of operations, by the size of the volume and the number of backups.

use std::collections::BTreeMap;
use std::sync::Arc;

use object_store::memory::InMemory;

use super::stepper::{complete, count_requests, single_stepped};
use super::*;
use crate::format::index::{Counted, Ref, encode_counted, encode_page};
use crate::format::pack::NewPack;
use crate::format::patch::PageEntry;
use crate::format::seal::Domain;

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;

/// A sparse volume with incompressible data, and a repository for it.
struct Site {
    repository: Repository,
    memory: Arc<InMemory>,
    size: u64,
    /// By their offsets.
    chunks: BTreeMap<u64, Vec<u8>>,
    changes: Vec<Range<u64>>,
    backups: Vec<Manifest>,
    rng: Rng,
}

impl Source for Site {
    fn read(&self, offset: u64, _length: usize) -> BoxFuture<'_, io::Result<Bytes>> {
        Box::pin(async move { Ok(self.chunks[&offset].clone().into()) })
    }

    fn allocated(&self, range: Range<u64>) -> BoxFuture<'_, io::Result<Vec<Range<u64>>>> {
        let parts = self.chunks.range(range).map(|(&offset, data)| offset..offset + data.len() as u64);
        Box::pin(std::future::ready(Ok(parts.collect())))
    }

    fn changed(&self, _range: Range<u64>) -> BoxFuture<'_, io::Result<Vec<Range<u64>>>> {
        Box::pin(async { Ok(self.changes.clone()) })
    }
}

impl Site {
    /// Spreads `chunks` chunks evenly over `size` bytes, and makes the first backup.
    fn new(geometry: Geometry, format: Format, size: u64, chunks: u64) -> Self {
        let memory = Arc::new(InMemory::new());
        let storage = Storage::new(memory.clone(), "memory");
        let repository = complete(Repository::init_on(storage, &Key::generate(), geometry, format)).unwrap();
        let mut rng = Rng::new(1);
        let mut data = rng.bytes(to_usize(geometry.chunk_size));
        let distinct = |index: u64| {
            data[..8].copy_from_slice(&index.to_le_bytes());
            (size / chunks * index, data.clone())
        };
        let chunks = (0..chunks).map(distinct).collect();
        let mut site =
            Self { repository, memory, size, chunks, changes: Vec::new(), backups: Vec::new(), rng };
        site.back_up();
        site
    }

    /// Overwrites `blocks` blocks at a random place in the chunk at `offset`.
    fn write(&mut self, offset: u64, blocks: usize) {
        let chunk = self.chunks.get_mut(&offset).unwrap();
        let length = chunk.len() / 256 * blocks;
        let start = self.rng.below(256 / blocks) * length;
        chunk[start..][..length].copy_from_slice(&self.rng.bytes(length));
        self.changes.push(offset + start as u64..offset + (start + length) as u64);
    }

    /// Makes backups until there are `total` incremental ones, each after 16 writes of two blocks to a full volume.
    fn age(&mut self, total: usize) {
        while self.backups.len() <= total {
            for _ in 0..16 {
                let chunk = self.rng.below(self.chunks.len()) as u64;
                self.write(chunk * self.repository.geometry.chunk_size, 2);
            }
            self.back_up();
        }
    }

    fn back_up(&mut self) {
        let request = request("v", to_usize(self.size), self.backups.last());
        let backup = complete(self.repository.backup(&request, self, &Control::default())).unwrap();
        self.backups.push(backup);
        self.changes.clear();
    }

    /// The size of all objects below `folder`.
    fn stored(&self, folder: &str) -> u64 {
        complete(self.repository.storage.list(folder)).unwrap().iter().map(|entry| entry.size).sum()
    }

    fn requests(&self, operation: impl AsyncFnOnce(Repository) + 'static) -> usize {
        count_requests(&self.repository, &self.memory, operation)
    }

    /// The requests with which a new process restores the newest backup of a full volume.
    fn restore_requests(&self) -> usize {
        let backup = self.backups.last().unwrap().clone();
        let image = Vec::from_iter(self.chunks.values().cloned()).concat();
        self.requests(async move |repository| assert!(restored(&repository, &backup).await.unwrap() == image))
    }

    /// Gives the first backup the index of a full volume. Its pages get random references in place of the zero ones, and
    /// each absent page becomes a distinct one. A pack lists the new references, with one byte for each.
    fn fill_index(&mut self) {
        let repository = &self.repository;
        let control = Control::default();
        let put = |domain, content: Bytes| {
            let object = Ref { id: repository.keys.hash(domain, &content), generation: 0 };
            complete(repository.put_sealed(&object.name(), content)).unwrap();
            object
        };
        let mut pack = NewPack::default();
        let backup = &mut self.backups[0];
        let mut root = complete(repository.load_root(backup, &control)).unwrap();
        for page in &mut root {
            let mut entries = complete(repository.load_page(page.object, &control)).unwrap();
            let added = if page.object.is_zero() { 1 } else { entries.len() };
            for entry in entries.iter_mut().filter(|entry| entry.is_zero()).take(added) {
                *entry = PageEntry::whole(Ref::packed(self.rng.bytes(32).try_into().unwrap()));
                pack.push(entry.chunk, &[0]);
            }
            *page = Counted { object: put(Domain::Page, encode_page(&entries)), count: 1024 };
        }
        let (object, bytes) = complete(repository.seal_pack(pack, None)).unwrap();
        complete(repository.storage.put(&object.name(), bytes)).unwrap();
        backup.root = put(Domain::Root, encode_counted(&root)).file_name();
        complete(repository.put_json(&format::path(format::MANIFESTS, &backup.id), backup)).unwrap();
    }
}

struct Discard;

impl Sink for Discard {
    fn write(&self, _offset: u64, _data: Bytes) -> BoxFuture<'_, io::Result<()>> {
        self.flush()
    }

    fn zero(&self, _offset: u64, _length: u64) -> BoxFuture<'_, io::Result<()>> {
        self.flush()
    }

    fn flush(&self) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async { Ok(()) })
    }
}

#[test]
fn scattered_changes_of_128_kib_add_under_2_mib_to_a_full_volume_of_any_size() {
    single_stepped(|| {
        for size in [32 * MIB, 24 * GIB, 1536 * GIB] {
            let mut site = Site::new(Geometry::default(), Format::Patched, size, 32);
            site.fill_index();
            let before = site.stored("");
            (0..32).for_each(|index| site.write(size / 32 * index, 1));
            site.back_up();
            let added = site.stored("") - before;
            println!("a volume of {size} bytes: {added} bytes added");
            assert!(added < 2 * MIB);

            // A standby downloads the old and the new index pages, and the patches.
            let options =
                RestoreOptions { base: Some(site.backups[0].id.clone()), ..RestoreOptions::default() };
            let control = Control::default();
            complete(site.repository.restore(&site.backups[1].id, &Discard, &options, &control)).unwrap();
            assert_eq!(control.progress().processed, 128 << 10);
            assert!(control.progress().transferred < 3 * MIB);
        }
    });
}

/// Each chunk changes as often as one of a 256 MiB volume in a month of hourly backups, so patches grow and start afresh.
#[test]
fn a_long_history_keeps_backups_small_and_restores_at_two_requests_for_a_chunk() {
    single_stepped(|| {
        let geometry = Geometry { chunk_size: 32 << 10, page_entries: 64 };
        let [mut whole, mut patched] = [Format::Packed, Format::Patched]
            .map(|format| Site::new(geometry, format, 64 * geometry.chunk_size, 64));
        for backups in [0, 20, 60, 180] {
            whole.age(backups);
            patched.age(backups);
            let requests = [&whole, &patched].map(Site::restore_requests);
            println!("{backups} backups: {requests:?} requests for a restore without and with patches");
            assert!(requests[1] <= 2 * requests[0]);
            // The tables of the packs take up to five requests for each of the 16 shards.
            assert!(requests[1] <= 2 * 64 + 5 * 16);
            let rows = |site: &Site| {
                let packs = complete(site.repository.list_packs()).unwrap();
                packs.all.iter().map(|pack| pack.chunks().count()).sum::<usize>()
            };
            assert_eq!(rows(&patched), rows(&whole), "the tables take more memory");
        }
        let mean = (patched.stored(format::PACKS) - patched.size) / 180;
        println!("{mean} bytes of packs for each backup");
        assert!(mean < 2 * geometry.chunk_size);
    });
}

#[test]
fn a_listing_takes_constant_requests_and_a_prune_or_a_verification_reads_each_object_once() {
    single_stepped(|| {
        let mut site = Site::new(SMALL, Format::Patched, 16 * SMALL.chunk_size, 16);
        for backups in [4, 16, 64] {
            site.age(backups);
            let list = site.requests(async |repository| drop(repository.list(Some("v")).await.unwrap()));
            let prune = site.requests(async |repository| drop(prune(&repository, &[]).await.unwrap()));
            let report = complete(verify(&site.repository, Depth::Data));
            println!("{backups} backups: {list} requests to list, {prune} to prune");
            assert_eq!(list, 4);
            // Each backup has a manifest, a root, a page and the table of a pack.
            assert!(prune <= 40 + 4 * backups);
            assert!(report.is_ok());
            assert!(report.bytes_read <= site.stored(format::DATA));
        }
    });
}
