//! Packs: the number of requests, wasted space, damage, and the upgrade of the format.

use std::sync::Arc;

use object_store::memory::InMemory;

use super::stepper::{Fate, Process, complete, count_requests, single_stepped};
use super::*;

pub async fn pack_files(fixture: &Fixture) -> Vec<PathBuf> {
    let names = fixture.repository.storage.names(format::PACKS, "").await.unwrap();
    names.iter().map(|name| fixture.file(format::PACKS).join(name)).collect()
}

pub fn in_memory() -> (Repository, Arc<InMemory>) {
    let memory = Arc::new(InMemory::new());
    let storage = Storage::new(memory.clone(), "memory");
    let geometry = Geometry { chunk_size: 512, page_entries: 1024 };
    (complete(Repository::init_on(storage, &Key::generate(), geometry, Format::Patched)).unwrap(), memory)
}

#[test]
fn requests_do_not_grow_with_the_chunks_or_the_backups() {
    single_stepped(|| {
        let (repository, memory) = in_memory();
        let data = || Rng::new(1).bytes(128 * 512);
        let run = || {
            count_requests(&repository, &memory, async move |repository| {
                let base = repository.latest("v").await.unwrap();
                let data = data();
                back_up(&repository, "v", &data, base.as_ref().map(|base| (base, &data[..]))).await;
                repository.list(Some("v")).await.unwrap();
            })
        };
        let counts = Vec::from_iter((0..12).map(|_| run()));
        // Six of them check the base: its page, the listing of the packs, and the tables that a new process lacks.
        // Only the first backup writes an index, and so the spares of its page and its root.
        assert!(counts[0] <= 31 && counts[3] <= 33 && counts[11] == counts[3], "{counts:?}");
        let restore = count_requests(&repository, &memory, async move |repository| {
            let backup = repository.latest("v").await.unwrap().unwrap();
            assert!(restored(&repository, &backup).await.unwrap() == data());
        });
        assert!(restore <= 36, "{restore}");
    });
}

#[test]
fn a_new_process_does_not_read_the_table_of_every_pack() {
    single_stepped(|| {
        let (repository, memory) = in_memory();
        let data = Rng::new(2).bytes(200 * 32 * 512);
        let backup = complete(back_up(&repository, "v", &data, None));
        let requests = count_requests(&repository, &memory, async |repository| {
            assert!(repository.list_packs().await.unwrap().all.len() >= 200);
        });
        assert!(requests <= 49, "{requests}");
        complete(repository.storage.put("tables/0", "corrupt".into())).unwrap();
        assert!(complete(restored(&repository.without_cached_tables(), &backup)).unwrap() == data);
    });
}

#[test]
fn the_reserve_makes_room_for_rewriting_packs() {
    single_stepped(|| {
        let (repository, memory) = in_memory();
        let old = Rng::new(8).bytes(300 * 512);
        let mut new = old.clone();
        new.chunks_mut(1024).for_each(|pair| pair[512..].fill(0));
        let first = complete(back_up(&repository, "v", &old, None));
        let second = complete(back_up(&repository, "v", &new, Some((&first, &old))));
        let reserve = || complete(repository.storage.names(format::RESERVE, "")).unwrap();
        let complete_reserve = reserve();
        assert!(complete_reserve.contains(&"pack".into()));
        let mut process = Process::start(&repository, &memory, 0, async move |repository| {
            assert_eq!(prune(&repository, &[&first]).await.unwrap().stranded_bytes, 0);
        });
        while !process.is_finished() {
            let is_refused = process.is_about_to("put data/") && reserve() == complete_reserve;
            process.step(if is_refused { Fate::NoSpace } else { Fate::Succeeds });
        }
        assert!(complete(repository.usage()).unwrap().bytes < 200 * 512);
        assert!(complete(restored(&repository, &second)).unwrap() == new);
        assert_eq!(reserve(), complete_reserve);
    });
}

#[tokio::test]
async fn equal_chunks_are_stored_once() {
    let Fixture { repository, temporary: _temporary, .. } = Fixture::new().await;
    let data = Rng::new(3).bytes(50 * CHUNK);
    back_up(&repository, "twice", &data.repeat(2), None).await;
    let other = back_up(&repository.without_cached_tables(), "other", &data[CHUNK..], None).await;
    assert!(repository.usage().await.unwrap().bytes < 54 * CHUNK as u64);
    assert!(restored(&repository, &other).await.unwrap() == data[CHUNK..]);
}

#[tokio::test]
async fn a_prune_frees_the_unused_parts_of_packs() {
    let Fixture { repository, temporary: _temporary, .. } = Fixture::new().await;
    let old = Rng::new(4).bytes(200 * CHUNK);
    let mut new = old.clone();
    new.chunks_mut(4 * CHUNK).for_each(|part| part[CHUNK..].fill(0));
    let first = back_up(&repository, "v", &old, None).await;
    let second = back_up(&repository, "v", &new, Some((&first, &old))).await;
    assert!(prune(&repository, &[&first]).await.unwrap().freed_bytes > 150 * CHUNK as u64);
    assert!(repository.usage().await.unwrap().bytes < 53 * CHUNK as u64);
    assert!(restored(&repository, &second).await.unwrap() == new);
    assert_eq!(prune(&repository, &[]).await.unwrap(), PruneReport::default());
}

#[tokio::test]
async fn the_next_backup_repairs_a_damaged_pack() {
    let data = Rng::new(5).bytes(10 * CHUNK);
    for (fault, chunks_lost) in [("chunk", 1), ("table", 10), ("cut", 10), ("gone", 10)] {
        let fixture = Fixture::new().await;
        let repository = &fixture.repository;
        let first = back_up(repository, "v", &data, None).await;
        restored(repository, &first).await.unwrap();
        let file = pack_files(&fixture).await.remove(0);
        let mut bytes = std::fs::read(&file).unwrap();
        match fault {
            "chunk" => bytes[5000] ^= 1,
            "table" => *bytes.last_mut().unwrap() ^= 1,
            _ => bytes.truncate(5000),
        }
        if fault == "gone" { std::fs::remove_file(&file) } else { std::fs::write(&file, bytes) }.unwrap();
        if fault != "table" {
            assert!(
                matches!(restored(repository, &first).await, Err(Error::DamagedBackup { .. })),
                "{fault}"
            );
        }
        for depth in [Depth::Data, Depth::Existence] {
            assert_eq!(verify(repository, depth).await.damaged[0].damage.len(), chunks_lost, "{fault}");
        }
        let second = back_up(repository, "v", &data, Some((&first, &data))).await;
        assert_eq!(to_usize(second.bytes_read), chunks_lost * CHUNK);
        assert!(repository.storage.list(format::DAMAGED).await.unwrap().is_empty());
        // The damaged copy now seems newer, yet the prune must keep the intact one.
        if let Ok(file) = std::fs::File::open(&file) {
            file.set_modified(std::time::SystemTime::now()).unwrap();
        }
        prune(repository, &[&second]).await.unwrap();
        assert!(verify(repository, Depth::Data).await.is_ok(), "{fault}");
        assert!(restored(repository, &first).await.unwrap() == data);
    }
}

#[tokio::test]
async fn a_bandwidth_limit_keeps_packs_small() {
    let fixture = Fixture::new().await;
    let data = Rng::new(6).bytes(2 * CHUNK);
    let control = Control::new(Some(CHUNK as u64 * 3 / 4));
    fixture
        .repository
        .backup(&request("v", data.len(), None), &Image::new(&data, &[]), &control)
        .await
        .unwrap();
    assert_eq!(pack_files(&fixture).await.len(), 2);
}

#[tokio::test]
async fn packs_are_written_only_after_an_upgrade_of_the_format() {
    let fixture = Fixture::with(Format::Loose).await;
    let open = async || Repository::open(&fixture.location, &fixture.key).await.unwrap();
    let old = Rng::new(7).bytes(20 * CHUNK);
    let first = back_up(&open().await, "v", &old, None).await;
    assert!(pack_files(&fixture).await.is_empty());
    fixture.repository.upgrade(&fixture.key).await.unwrap();
    let repository = open().await;
    for name in [config::NAME.to_owned(), config::copy_name(repository.id())] {
        assert!(std::fs::read_to_string(fixture.file(&name)).unwrap().contains("\"format\": 3"));
    }
    let mut new = old.clone();
    new[CHUNK..2 * CHUNK].reverse();
    let second = back_up(&repository, "v", &new, Some((&first, &old))).await;
    assert_eq!((pack_files(&fixture).await.len(), second.bytes_read), (1, CHUNK as u64));
    assert!(restored(&repository, &first).await.unwrap() == old);
    assert!(prune(&repository, &[&first]).await.unwrap().freed_bytes > CHUNK as u64);
    assert!(restored(&repository, &second).await.unwrap() == new);
}
