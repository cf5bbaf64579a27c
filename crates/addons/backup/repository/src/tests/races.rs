//! Backups, prunes, pins and promotions that interleave, pause, fail and die.
//!
//! After each request that could do harm, every listed backup must restore exactly, every acknowledged backup must
//! be listed unless its deletion was requested, every acknowledged pin must hold, and a demoted cluster must not
//! have added a backup. IDs are random, so a seed does not always repeat a run exactly. A failure prints its trace.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use object_store::memory::InMemory;

use super::stepper::{Fate, Process, complete, single_stepped};
use super::*;

const TINY: Geometry = Geometry { chunk_size: 512, page_entries: 2 };

/// Each digit of an image is the value of one chunk. There are few values, so backups share many chunks. The
/// letters `a` to `d` stand for chunk 1 with a change in one of its quarters, which is stored as a patch.
#[derive(Debug, Clone, Copy)]
enum Operation {
    /// Backs up an image for a cluster, based on the newest backup.
    Backup(&'static str, &'static str),
    /// The same without a base.
    Full(&'static str, &'static str),
    /// Deletes all but the newest backups.
    Prune { keep: usize, fence: bool },
    /// Pins the newest backup.
    Pin,
    /// Promotes cluster `b`.
    Promote,
}

use Operation::{Backup, Full, Pin, Promote, Prune};

fn expand(image: &str) -> Vec<u8> {
    let chunk = |symbol: u8| {
        let Some(quarter) = symbol.checked_sub(b'a') else { return [symbol - b'0'; 512] };
        let mut chunk = [1; 512];
        chunk[usize::from(quarter) * 128] = symbol;
        chunk
    };
    image.bytes().map(chunk).collect::<Vec<_>>().concat()
}

/// The requests of the operations, and their acknowledged results.
#[derive(Default)]
struct Facts {
    acknowledged: BTreeSet<String>,
    deletion_requested: BTreeSet<String>,
    pinned: BTreeSet<String>,
    promoted: bool,
    /// The backups of cluster `a` that were listed when the promotion returned.
    before_promotion: Option<BTreeSet<String>>,
}

async fn perform(operation: Operation, repository: &Repository, facts: &RefCell<Facts>) -> Result<()> {
    let control = Control::default();
    match operation {
        Backup(cluster, image) | Full(cluster, image) => {
            let base = if matches!(operation, Full(..)) { None } else { repository.latest("v").await? };
            let old = base.as_ref().map(|base| expand(&base.snapshot)).unwrap_or_default();
            let request = BackupRequest {
                cluster: cluster.into(),
                snapshot: image.into(),
                resume: Some(image.into()),
                ..request("v", image.len() * 512, base.as_ref())
            };
            let backup = repository.backup(&request, &Image::new(&expand(image), &old), &control).await?;
            facts.borrow_mut().acknowledged.insert(backup.id);
        }
        Prune { keep, fence } => {
            let backups = repository.list(None).await?.backups;
            let delete: Vec<String> = backups.into_iter().rev().skip(keep).map(|backup| backup.id).collect();
            facts.borrow_mut().deletion_requested.extend(delete.clone());
            let stale_after = if fence { Duration::ZERO } else { Duration::MAX };
            repository.prune(&PruneOptions { delete, stale_after }, &control).await?;
        }
        Pin => {
            if let Some(backup) = repository.latest("v").await? {
                repository.pin(&backup.id, "pin", "").await?;
                facts.borrow_mut().pinned.insert(backup.id);
            }
        }
        Promote => {
            repository.promote("v", "b").await?;
            facts.borrow_mut().promoted = true;
        }
    }
    Ok(())
}

struct World {
    memory: Arc<InMemory>,
    /// Its requests are not held back.
    observer: Repository,
    facts: Rc<RefCell<Facts>>,
    rng: Rng,
    trace: Vec<String>,
    /// Whether the stepped processes can write only empty objects.
    is_full: bool,
}

impl World {
    fn new(seed: u64) -> Self {
        Self::with(seed, Format::Patched)
    }

    fn with(seed: u64, format: Format) -> Self {
        let memory = Arc::new(InMemory::new());
        let storage = Storage::new(memory.clone(), "memory");
        let observer = complete(Repository::init_on(storage, &Key::generate(), TINY, format)).unwrap();
        Self {
            memory,
            observer,
            facts: Rc::default(),
            is_full: false,
            rng: Rng::new(seed),
            trace: vec![format!("seed {seed}")],
        }
    }

    fn start(&mut self, operation: Operation) -> Process {
        let facts = self.facts.clone();
        Process::start(&self.observer, &self.memory, self.rng.0.next_u64(), async move |repository| {
            // An operation may lose a race, but it must never come across damage.
            let error = perform(operation, &repository, &facts).await.err();
            assert!(error.as_ref().and_then(Error::damage).is_none(), "{operation:?}: {error:?}");
        })
    }

    /// Runs an operation without interruption.
    fn run(&mut self, operation: Operation) {
        let outcome = complete(perform(operation, &self.observer, &self.facts));
        self.trace.push(format!("{operation:?}: {outcome:?}"));
        assert!(outcome.err().as_ref().and_then(Error::damage).is_none());
        self.check();
    }

    fn step(&mut self, name: usize, process: &mut Process, fate: Fate) {
        let request =
            process.step_with(
                |request| if self.is_full && request.starts_with("put ") { Fate::NoSpace } else { fate },
            );
        let harmful =
            ["delete data/", "delete manifests/", "put commits/"].iter().any(|r| request.starts_with(r));
        self.trace.push(format!("{name}: {request}: {fate:?}"));
        if harmful || process.is_finished() {
            self.check();
        }
    }

    /// Lets a process run until it ends or is about to send the given request.
    fn advance(&mut self, name: usize, process: &mut Process, until: Option<&str>) {
        while !process.is_finished() && !until.is_some_and(|request| process.is_about_to(request)) {
            self.step(name, process, Fate::Succeeds);
        }
    }

    fn check(&self) {
        let backups = complete(self.observer.list(None)).unwrap().backups;
        for backup in &backups {
            assert!(complete(restored(&self.observer, backup)).unwrap() == expand(&backup.snapshot));
        }
        let listed: BTreeSet<String> = backups.iter().map(|backup| backup.id.clone()).collect();
        let mut facts = self.facts.borrow_mut();
        assert!(facts.acknowledged.difference(&facts.deletion_requested).all(|id| listed.contains(id)));
        assert!(facts.pinned.is_subset(&listed));
        if facts.promoted {
            let old: BTreeSet<_> = backups.into_iter().filter(|b| b.cluster == "a").map(|b| b.id).collect();
            assert!(old.is_subset(facts.before_promotion.get_or_insert_with(|| old.clone())));
        }
    }

    /// Whatever dead processes left behind, a backup must work and one prune must free all space.
    fn finish(&mut self) {
        let repository = &self.observer;
        complete(async {
            let backup = back_up(repository, "other", &expand("1234"), None).await;
            assert!(restored(repository, &backup).await.unwrap() == expand("1234"));
            for pin in repository.pins().await.unwrap() {
                repository.unpin(&pin.backup, &pin.name).await.unwrap();
            }
            perform(Prune { keep: 0, fence: true }, repository, &self.facts).await.unwrap();
            assert_eq!(repository.usage().await.unwrap(), Usage::default());
        });
    }
}

impl Drop for World {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.trace.join("\n"));
        }
    }
}

/// Stops `victim` before each of its requests in turn, runs `meanwhile`, and then resumes or kills it.
fn interrupt_at_every_step(victim: Operation, meanwhile: &[Operation]) {
    for format in [Format::Loose, Format::Patched] {
        let prepare = |seed| {
            let mut world = World::with(seed, format);
            world.run(Backup("a", "123"));
            world
        };
        interrupt(prepare, victim, meanwhile);
    }
}

fn interrupt(prepare: impl Fn(u64) -> World, victim: Operation, meanwhile: &[Operation]) {
    for steps in 0.. {
        for kill in [false, true] {
            let mut world = prepare(steps);
            let mut process = world.start(victim);
            for _ in 0..steps {
                if process.is_finished() {
                    return;
                }
                world.step(0, &mut process, Fate::Succeeds);
            }
            // Death before a read leaves the same state as death before the next write.
            if kill && !process.is_about_to_write() {
                continue;
            }
            meanwhile.iter().for_each(|&operation| world.run(operation));
            if !kill {
                world.advance(0, &mut process, None);
            }
            world.finish();
        }
    }
}

const PRUNE_ALL: Operation = Prune { keep: 0, fence: false };
const FENCE_AND_PRUNE_ALL: Operation = Prune { keep: 0, fence: true };

#[test]
fn a_backup_may_stop_at_any_step() {
    single_stepped(|| {
        for meanwhile in [&[PRUNE_ALL, PRUNE_ALL][..], &[FENCE_AND_PRUNE_ALL], &[Promote, Backup("b", "223")]]
        {
            interrupt_at_every_step(Backup("a", "124"), meanwhile);
        }
    });
}

#[test]
fn a_prune_may_stop_at_any_step() {
    single_stepped(|| {
        for meanwhile in [&[Backup("a", "123")][..], &[PRUNE_ALL, Backup("a", "123")], &[Pin]] {
            interrupt_at_every_step(PRUNE_ALL, meanwhile);
        }
    });
}

#[test]
fn a_pin_or_a_promotion_may_stop_at_any_step() {
    single_stepped(|| {
        interrupt_at_every_step(Pin, &[PRUNE_ALL]);
        interrupt_at_every_step(Promote, &[Backup("a", "124"), PRUNE_ALL]);
    });
}

const KEEP_ONE: Operation = Prune { keep: 1, fence: false };

/// The newest backup needs only a third of the first pack.
fn with_wasteful_pack(seed: u64) -> World {
    let mut world = World::new(seed);
    world.run(Backup("a", "123"));
    world.run(Backup("a", "14"));
    world
}

#[test]
fn the_rewriting_of_a_pack_may_stop_at_any_step() {
    single_stepped(|| {
        for meanwhile in [&[Backup("a", "123")][..], &[KEEP_ONE, Backup("a", "12"), KEEP_ONE]] {
            interrupt(with_wasteful_pack, KEEP_ONE, meanwhile);
        }
        interrupt(with_wasteful_pack, Backup("a", "12"), &[KEEP_ONE, PRUNE_ALL]);
    });
}

/// Only a patch of the newest backup keeps chunk 1 in use. The packs of both are wasteful.
fn with_patch(seed: u64) -> World {
    let mut world = World::new(seed);
    world.run(Backup("a", "12"));
    world.run(Backup("a", "a3"));
    assert!(complete(world.observer.latest("v")).unwrap().unwrap().bytes_omitted > 0);
    world.run(Backup("a", "a4"));
    world
}

#[test]
fn a_patch_and_its_chunk_survive_a_prune_at_any_step() {
    single_stepped(|| {
        interrupt(with_patch, Backup("a", "b4"), &[KEEP_ONE, PRUNE_ALL]);
        for image in ["a4", "b4"] {
            interrupt(with_patch, KEEP_ONE, &[Backup("a", image)]);
        }
    });
}

#[test]
fn a_backup_without_a_base_survives_a_prune_of_the_patch_that_it_reuses() {
    single_stepped(|| {
        interrupt(with_patch, Full("a", "a4"), &[KEEP_ONE, PRUNE_ALL]);
        interrupt(with_patch, KEEP_ONE, &[Full("a", "a4")]);
    });
}

/// Two packs hold chunk 1. Each of two prunes is about to delete one of them.
#[test]
fn two_prunes_do_not_rely_on_each_others_copy() {
    single_stepped(|| {
        for seed in 0..8 {
            let mut world = World::new(seed);
            let mut concurrent = world.start(Backup("a", "15"));
            world.advance(0, &mut concurrent, Some("put data/packs"));
            world.run(Backup("a", "123"));
            world.advance(0, &mut concurrent, None);
            world.run(Backup("a", "1"));
            let repository = world.observer.clone();
            let packs = complete(repository.list_packs()).unwrap();
            assert_eq!(packs.all.len(), 2);
            let publish = |index: usize| {
                let entry = format::index::Counted { object: packs.all[index].object, count: 1 };
                complete(repository.put_list(format::GARBAGE, &[entry])).unwrap()
            };
            let list = publish(0);
            let mut first = world.start(KEEP_ONE);
            world.advance(1, &mut first, Some("delete data/packs"));
            // Any process may delete a garbage list, but the batch stays.
            complete(repository.delete_list(&list)).unwrap();
            publish(1);
            let mut second = world.start(KEEP_ONE);
            world.advance(2, &mut second, Some("delete garbage/"));
            world.advance(1, &mut first, None);
            world.finish();
        }
    });
}

#[test]
fn a_restore_follows_a_chunk_into_its_new_pack() {
    single_stepped(|| {
        for steps in 0.. {
            let mut world = with_wasteful_pack(steps);
            let mut reader = Process::start(&world.observer, &world.memory, steps, async |repository| {
                let backup = repository.latest("v").await.unwrap().unwrap();
                assert!(restored(&repository, &backup).await.unwrap() == expand("14"));
            });
            for _ in 0..steps {
                if reader.is_finished() {
                    return;
                }
                reader.step(Fate::Succeeds);
            }
            world.run(KEEP_ONE);
            world.advance(0, &mut reader, None);
        }
    });
}

#[test]
fn a_prune_on_full_storage_may_stop_at_any_step() {
    let prepare = |seed| {
        let mut world = World::new(seed);
        world.run(Backup("a", "12"));
        world.is_full = true;
        world
    };
    single_stepped(|| interrupt(prepare, PRUNE_ALL, &[PRUNE_ALL, Backup("a", "12")]));
}

#[test]
fn freeing_space_needs_neither_bytes_nor_objects() {
    single_stepped(|| {
        for format in [Format::Loose, Format::Patched] {
            let mut world = World::with(0, format);
            world.run(Backup("a", "1234567"));
            let mut interrupted = world.start(Backup("a", "89"));
            world.advance(0, &mut interrupted, Some("put manifests/"));
            let mut prune = world.start(PRUNE_ALL);
            let objects = || complete(world.observer.storage.list("")).unwrap().len();
            let quota = objects();
            while !prune.is_finished() {
                let refused = if objects() < quota { "put " } else { "put" };
                prune.step_with(
                    |request| if request.starts_with(refused) { Fate::NoSpace } else { Fate::Succeeds },
                );
            }
            assert_eq!(complete(world.observer.usage()).unwrap(), Usage::default());
            assert!(complete(world.observer.storage.list(format::BATCHES)).unwrap().is_empty());
        }
    });
}

/// Makes the existing objects older than the next run, so that a prune lists them as garbage.
fn next_millisecond() {
    let start = now_ms();
    while now_ms() == start {}
}

/// The base of the backup consists of objects in a garbage list that no longer waits for any run. One prune pauses
/// just before it deletes them, and another finishes the list.
#[test]
fn a_backup_avoids_condemned_objects_even_in_its_base() {
    avoid_condemned_objects(Format::Loose, "12");
    avoid_condemned_objects(Format::Patched, "12");
    // A condemned chunk must not get a patch either.
    avoid_condemned_objects(Format::Patched, "a2");
}

fn avoid_condemned_objects(format: Format, image: &'static str) {
    single_stepped(|| {
        for steps in 0.. {
            let mut world = World::with(steps, format);
            world.run(Backup("a", "12"));
            next_millisecond();
            let mut base = world.start(Backup("a", "12"));
            world.advance(0, &mut base, Some("list damaged"));
            world.run(PRUNE_ALL);
            world.advance(0, &mut base, None);

            let mut backup = world.start(Backup("a", image));
            for _ in 0..steps {
                if backup.is_finished() {
                    return;
                }
                world.step(1, &mut backup, Fate::Succeeds);
            }
            let mut paused = world.start(PRUNE_ALL);
            world.advance(2, &mut paused, Some("delete data/"));
            world.run(PRUNE_ALL);
            world.advance(1, &mut backup, None);
            world.advance(2, &mut paused, None);
            world.finish();
        }
    });
}

#[test]
fn space_is_freed_although_some_backup_is_always_running() {
    single_stepped(|| {
        let mut world = World::new(0);
        world.run(Backup("a", "123"));
        let register = |world: &mut World, image| {
            let mut process = world.start(Backup("a", image));
            while !process.step(Fate::Succeeds).starts_with("put runs/") {}
            process
        };
        let old = complete(world.observer.latest("v")).unwrap().unwrap();
        next_millisecond();
        let mut first = register(&mut world, "444");
        let report = complete(prune(&world.observer, &[&old])).unwrap();
        assert!(report.freed_objects == 0 && report.deferred_bytes > 0 && report.waiting_for.len() == 1);
        let _second = register(&mut world, "555");
        while !first.is_finished() {
            first.step(Fate::Succeeds);
        }
        assert_eq!(complete(prune(&world.observer, &[])).unwrap().freed_bytes, report.deferred_bytes);
    });
}

fn random_operation(rng: &mut Rng, promoted: bool) -> Operation {
    const IMAGES: [&str; 10] = ["12", "120", "13", "21", "123", "03", "a2", "b2", "a23", "c23"];
    match rng.below(32) {
        0 => Promote,
        1 | 2 => Pin,
        3..=17 => Prune { keep: rng.below(3) / 2, fence: rng.one_in(4) },
        _ => Backup(if promoted && !rng.one_in(4) { "b" } else { "a" }, IMAGES[rng.below(IMAGES.len())]),
    }
}

/// Keeps up to four processes alive. Each runs for a while and then pauses, most often just before a write.
fn interleave(seed: u64) {
    let mut world = World::with(seed, if seed.is_multiple_of(3) { Format::Loose } else { Format::Patched });
    world.run(Backup("a", "123"));
    let mut processes: Vec<(usize, Process)> = Vec::new();
    let mut started = 0;
    let burst = 2 + world.rng.below(8);
    while started < 12 || !processes.is_empty() {
        let mut index = world.rng.below(processes.len() + 1);
        if index == processes.len() {
            if started == 12 || index == 4 {
                continue;
            }
            if world.rng.one_in(20) {
                // The format is upgraded under the running processes.
                world.observer.format = Format::Patched;
            }
            let operation = random_operation(&mut world.rng, world.facts.borrow().promoted);
            world.trace.push(format!("{started}: {operation:?}"));
            processes.push((started, world.start(operation)));
            started += 1;
        } else if !world.rng.one_in(3) {
            // Preferring the youngest process gives the older ones long pauses.
            index = processes.len() - 1;
        }
        world.is_full = seed.is_multiple_of(4) && world.rng.one_in(4);
        let (name, process) = &mut processes[index];
        loop {
            let fate = match world.rng.below(600) {
                0 => Fate::Fails,
                1 => Fate::LosesResponse,
                _ => Fate::Succeeds,
            };
            world.step(*name, process, fate);
            let odds = if process.is_about_to_write() { burst } else { 5 * burst };
            if process.is_finished() || world.rng.one_in(odds) {
                break;
            }
        }
        if process.is_finished() || world.rng.one_in(30) {
            processes.remove(index);
        }
    }
    world.check();
    world.finish();
}

#[test]
fn random_interleavings_keep_every_promise() {
    single_stepped(|| (0..100).for_each(interleave));
}

#[test]
#[ignore = "takes minutes"]
fn many_random_interleavings_keep_every_promise() {
    single_stepped(|| (100..3000).for_each(interleave));
}
