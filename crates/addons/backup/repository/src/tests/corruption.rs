//! A random test in which the storage deletes, truncates, corrupts and rolls back objects between operations.
//!
//! A model of the cluster keeps the catalog, and calls the library in the same order as `backupd`. The test checks that:
//!
//! - a restore never returns wrong data;
//! - only a fault in one of its own objects damages a backup, and no operation does;
//! - after one period of scrubs, each backup in the catalog either restores identically or is reported;
//! - the next backup is then complete.
//!
//! A seed fixes the operations and the kinds of faults. The names of objects are random, so the victims vary.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::TryStreamExt;
use object_store::ObjectStore;
use object_store::aws::AmazonS3Builder;

use super::healing::{Copies, salvaged};
use super::*;
use crate::format::spares::spare_name;
use crate::format::{COMMITS, MANIFESTS, OWNERS, TABLES, path};

const GEOMETRY: Geometry = Geometry { chunk_size: 512, page_entries: 16 };
const VOLUMES: [&str; 2] = ["v", "w"];
const CLUSTER: &str = "a";
const PERIOD_DAYS: u64 = 2;
const ROUNDS: usize = 3;
const STEPS_PER_ROUND: usize = 10;

/// How often each event has happened, which shows that a search has covered it.
pub type Tally = BTreeMap<&'static str, u64>;

type Objects = BTreeMap<String, Bytes>;

/// Changes the stored objects without the repository's knowledge.
struct Medium {
    location: Location,
    storage: Storage,
}

impl Medium {
    async fn names(&self) -> Vec<String> {
        let mut names = match self.location.url.strip_prefix("s3://") {
            Some(address) => self.names_on_s3(address).await,
            None => file_names(std::path::Path::new(&self.location.url)),
        };
        names.sort();
        names
    }

    async fn names_on_s3(&self, address: &str) -> Vec<String> {
        let (bucket, prefix) = address.split_once('/').unwrap();
        let location = self.location.clone();
        let connector = crate::http::Connector::new(None, true, crate::http::SILENCE_TIMEOUT).unwrap();
        let store = AmazonS3Builder::new()
            .with_bucket_name(bucket)
            .with_endpoint(location.endpoint.unwrap())
            .with_region(location.region.unwrap())
            .with_access_key_id(location.access_key_id.unwrap())
            .with_secret_access_key(location.secret_access_key.unwrap())
            .with_http_connector(connector)
            .build()
            .unwrap();
        let objects: Vec<_> = store.list(Some(&prefix.into())).try_collect().await.unwrap();
        objects.iter().map(|object| object.location.as_ref()[prefix.len() + 1..].to_owned()).collect()
    }

    async fn read(&self, name: &str) -> Bytes {
        self.storage.get(name).await.unwrap().unwrap()
    }

    async fn copy(&self) -> Objects {
        let mut objects = Objects::new();
        for name in self.names().await {
            objects.insert(name.clone(), self.read(&name).await);
        }
        objects
    }

    /// Replaces or deletes an object. A file may keep its date, as it does when a sector goes bad.
    async fn set(&self, name: &str, content: Option<Bytes>, keeps_date: bool) {
        let Some(content) = content else { return self.storage.delete(name).await.unwrap() };
        let file = PathBuf::from(&self.location.url).join(name);
        let date = file.metadata().and_then(|metadata| metadata.modified());
        self.storage.put(name, content).await.unwrap();
        if keeps_date && let Ok(date) = date {
            std::fs::File::open(file).unwrap().set_modified(date).unwrap();
        }
    }
}

/// Everything that the test knows, of which a cluster would know the catalog and the current images.
struct World {
    rng: Rng,
    key: Key,
    medium: Medium,
    repository: Repository,
    now_ms: u64,
    has_projects: bool,
    images: [Vec<u8>; 2],
    /// The newest backup of each volume.
    bases: [Option<String>; 2],
    /// Every backup that was ever made, with its content. A rollback can bring back a deleted one.
    history: Vec<(Manifest, Vec<u8>)>,
    catalog: BTreeSet<String>,
    /// The backups that could be read completely after the latest step.
    healthy: BTreeSet<String>,
    /// Earlier states of the whole repository.
    copies: Vec<Objects>,
    /// The copy of the configuration that no fault hits in this round. The loss of both is the end of a repository.
    spared_config: String,
    tally: Tally,
}

impl World {
    async fn new(location: &Location, seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let key = Key::generate();
        let format = if rng.one_in(4) { Format::Loose } else { Format::Patched };
        let repository = Repository::init_with(location, &key, GEOMETRY, format).await.unwrap();
        let storage = Storage::connect(location, false).await.unwrap();
        let image = rng.bytes(40 * 512 + 100);
        let mut world = Self {
            has_projects: rng.one_in(2),
            rng,
            key,
            medium: Medium { location: location.clone(), storage },
            repository,
            now_ms: now_ms(),
            images: [image.clone(), image[..20 * 512].to_vec()],
            bases: [None, None],
            history: Vec::new(),
            catalog: BTreeSet::new(),
            healthy: BTreeSet::new(),
            copies: Vec::new(),
            spared_config: String::new(),
            tally: Tally::new(),
        };

        for volume in 0..VOLUMES.len() {
            world.back_up(volume).await;
        }
        world.repository.upgrade(&world.key).await.unwrap();
        world.restart().await;
        world.copies.push(world.medium.copy().await);
        world.check_no_loss().await;
        world
    }

    /// Counts an event, and prints it for the output of a test that fails.
    fn note(&mut self, event: &'static str, detail: &str) {
        println!("{event} {detail}");
        *self.tally.entry(event).or_default() += 1;
    }

    fn backup(&self, id: &str) -> &(Manifest, Vec<u8>) {
        self.history.iter().find(|(manifest, _)| manifest.id == id).unwrap()
    }

    fn any_backup(&mut self) -> Option<String> {
        let index = self.rng.below(self.catalog.len().max(1));
        self.catalog.iter().nth(index).cloned()
    }

    /// Drops the caches, as a restart of the daemon does.
    async fn restart(&mut self) {
        let repository = Repository::open(&self.medium.location, &self.key).await.unwrap();
        self.repository = repository.with_time(self.now_ms);
    }

    /// A handle without caches. It cannot write, so the checks of the test neither mark nor repair anything.
    async fn observer(&self) -> Repository {
        let location = Location { awaits_take_over: true, ..self.medium.location.clone() };
        Repository::open(&location, &self.key).await.unwrap()
    }

    /// Updates `healthy`, and returns the backups of the catalog that have left it.
    async fn find_losses(&mut self) -> Vec<String> {
        let healthy = BTreeSet::from_iter(verify(&self.observer().await, Depth::Data).await.intact);
        let before = std::mem::replace(&mut self.healthy, healthy);
        before.into_iter().filter(|id| self.catalog.contains(id) && !self.healthy.contains(id)).collect()
    }

    async fn check_no_loss(&mut self) {
        let lost = self.find_losses().await;
        assert!(lost.is_empty(), "an operation has damaged {lost:?}");
    }

    fn request(&self, volume: usize) -> BackupRequest {
        BackupRequest {
            project: self.has_projects.then(|| VOLUMES[volume].to_owned()),
            ..request(VOLUMES[volume], self.images[volume].len(), None)
        }
    }

    async fn back_up(&mut self, volume: usize) -> Manifest {
        match self.rng.below(6) {
            0 => {}
            // Old contents make the backup meet objects that no other backup needs any more.
            1 if !self.history.is_empty() => {
                self.images[volume] = self.history[self.rng.below(self.history.len())].1.clone();
            }
            _ => self.rng.mutate(&mut self.images[volume], 512),
        }
        let base = if self.rng.one_in(4) { None } else { self.bases[volume].clone() };
        let image = Image::new(&self.images[volume], base.as_ref().map_or(&[], |id| &self.backup(id).1));
        let request = BackupRequest { base, ..self.request(volume) };

        let mut result = self.repository.backup(&request, &image, &Control::default()).await;
        // If nothing shows any more who owns the name, the administrator must decide.
        if let Err(Error::Damaged(damage)) = &result
            && damage.object.starts_with(OWNERS)
        {
            self.note("promotions", &damage.object);
            self.repository.promote(VOLUMES[volume], CLUSTER).await.unwrap();
            result = self.repository.backup(&request, &image, &Control::default()).await;
        }
        let manifest = result.unwrap();

        self.note("backups", &format!("{} of {} with base {:?}", manifest.id, request.volume, manifest.base));
        assert_eq!(self.repository.latest(VOLUMES[volume]).await.unwrap().as_ref(), Some(&manifest));
        self.catalog.insert(manifest.id.clone());
        self.bases[volume] = Some(manifest.id.clone());
        self.history.push((manifest.clone(), self.images[volume].clone()));
        manifest
    }

    /// Leaves a registered run behind, for which later prunes must keep garbage lists.
    async fn abandon_backup(&mut self) {
        let request = BackupRequest { resume: Some("task".into()), ..self.request(0) };
        let data = self.rng.bytes(self.images[0].len());
        let image = Image { fail_from: data.len() as u64 / 2, ..Image::new(&data, &[]) };
        self.repository.backup(&request, &image, &Control::default()).await.unwrap_err();
        self.note("abandoned backups", "");
    }

    /// Compares the catalog with a listing, and returns the backups that have vanished or lost their manifest.
    async fn refresh_catalog(&mut self) -> BTreeSet<String> {
        let listing = self.repository.list(None).await.unwrap();
        let listed = BTreeSet::from_iter(listing.backups.into_iter().map(|backup| backup.id));
        let mut missing = BTreeSet::from_iter(listing.unreadable.into_iter().map(|damaged| damaged.backup));
        for id in &(&self.catalog - &listed) - &missing {
            let volume = &self.backup(&id).0.volume;
            match self.repository.explain_absence(&id, volume, CLUSTER, CLUSTER, false).await.unwrap() {
                Absence::Vanished => drop(missing.insert(id)),
                Absence::Present => self.note("rewritten commit markers", &id),
                // Only a backup that came back through a rollback has a receipt.
                Absence::Explained => {
                    let receipts = self.medium.storage.names(format::DELETIONS, &id).await.unwrap();
                    assert!(!receipts.is_empty(), "{id} was never deleted");
                    self.catalog.remove(&id);
                }
            }
        }
        self.catalog.extend(listed);
        missing
    }

    async fn delete(&mut self, id: &str) {
        for pin in self.repository.pins().await.unwrap() {
            self.repository.unpin(&pin.backup, &pin.name).await.unwrap();
        }
        self.repository.delete_with_receipt(id, CLUSTER).await.unwrap();
        self.catalog.remove(id);
        self.note("deletions", id);
    }

    async fn prune(&mut self) {
        self.refresh_catalog().await;
        for _ in 0..self.rng.below(4) {
            if let Some(id) = self.any_backup() {
                self.delete(&id).await;
            }
        }

        let mut options = PruneOptions::default();
        if self.rng.one_in(3) {
            options.stale_after = std::time::Duration::ZERO;
        }
        loop {
            match self.repository.prune(&options, &Control::default()).await {
                Ok(report) => return self.note("prunes", &format!("{report:?}")),
                Err(Error::PruneBlocked { backup, .. }) => {
                    assert!(!self.healthy.contains(&backup), "the healthy backup {backup} blocks the prune");
                    self.note("blocked prunes", &backup);
                    self.delete(&backup).await;
                }
                Err(error) => panic!("{error}"),
            }
        }
    }

    async fn restore(&mut self) {
        let Some(id) = self.any_backup() else { return };
        self.note("restores", &id);
        let (manifest, data) = self.backup(&id);
        match restored(&self.repository, manifest).await {
            Ok(found) => assert!(found == *data, "{id} has restored wrong data"),
            Err(Error::DamagedBackup { .. } | Error::NoSuchBackup { .. }) if !self.healthy.contains(&id) => {}
            Err(error) => panic!("{error}"),
        }
    }

    async fn pin(&mut self) {
        let Some(id) = self.any_backup() else { return };
        match self.repository.pin(&id, "test", "").await {
            Ok(()) => self.note("pins", &id),
            Err(Error::DamagedBackup { .. } | Error::NoSuchBackup { .. } | Error::BeingDeleted { .. }) => {}
            Err(error) => panic!("{error}"),
        }
    }

    async fn scrub_next_day(&mut self) -> VerifyReport {
        self.now_ms += DAY_MS;
        self.repository = self.repository.clone().with_time(self.now_ms);
        let options =
            ScrubOptions { due_after_ms: Some(PERIOD_DAYS * DAY_MS - DAY_MS / 2), parts: PERIOD_DAYS };
        let report = self.repository.scrub(options, &Control::default()).await.unwrap().backups;
        self.note("scrubs", &format!("{:?}", report.damaged));
        report
    }

    /// The names of the objects that a restore of a healthy backup may depend on.
    async fn objects_of(&self, observer: &Repository, id: &str) -> BTreeSet<String> {
        let control = Control::default();
        let manifest = &self.backup(id).0;
        let mut objects = vec![manifest.root_ref().unwrap()];
        for page in observer.load_root(manifest, &control).await.unwrap() {
            objects.push(page.object);
            let entries = observer.load_page(page.object, &control).await.unwrap();
            objects.extend(entries.iter().flat_map(|entry| entry.objects()));
        }
        let packs = observer.tables.latest();
        let places = Vec::from_iter(objects.iter().flat_map(|object| packs.places(*object)));
        objects.extend(places.iter().map(|place| place.pack));

        let mut names = BTreeSet::from([path(MANIFESTS, id), path(COMMITS, id)]);
        names.extend(objects.iter().flat_map(|object| [object.name(), spare_name(*object)]));
        names.extend(places.iter().map(|place| format!("{TABLES}/{:x}", place.pack.id[0] >> 4)));
        names
    }

    /// Picks a kind of object first, so that the rare kinds are hit too.
    fn pick_victim(&mut self, mut names: Vec<String>) -> String {
        names.retain(|name| *name != self.spared_config);
        let kind = |name: &String| name.split('/').next().unwrap().to_owned();
        let kinds = Vec::from_iter(BTreeSet::from_iter(names.iter().map(kind)));
        let prefix = match self.rng.below(4) {
            0 => format::PACKS,
            1 => format::DATA,
            _ => &kinds[self.rng.below(kinds.len())],
        };
        if names.iter().any(|name| name.starts_with(prefix)) {
            names.retain(|name| name.starts_with(prefix));
        }
        names.swap_remove(self.rng.below(names.len()))
    }

    async fn damage(&mut self, name: &str) {
        let mut content = self.medium.read(name).await.to_vec();
        let position = self.rng.below(content.len().max(1));
        let (event, content) = match self.rng.below(5) {
            _ if content.is_empty() => ("faults: deleted", None),
            0 => ("faults: deleted", None),
            1 => ("faults: truncated", Some(content[..position * self.rng.below(2)].to_vec())),
            fault => {
                // The end of a pack holds its table.
                let position = if fault == 2 { content.len() - 1 - position % 40 } else { position };
                content[position] ^= 1 << self.rng.below(8);
                ("faults: flipped", Some(content))
            }
        };
        self.note(event, &format!("{name} at {position}"));
        let keeps_date = self.rng.one_in(2);
        self.medium.set(name, content.map(Bytes::from), keeps_date).await;
    }

    /// Gives one object, or all, the state of an earlier copy. Returns the names of those that have changed.
    async fn roll_back(&mut self, is_complete: bool) -> Vec<String> {
        let old = self.copies[self.rng.below(self.copies.len())].clone();
        let current = self.medium.copy().await;
        let mut names = Vec::from_iter(BTreeSet::from_iter(old.keys().chain(current.keys()).cloned()));
        names.retain(|name| old.get(name) != current.get(name) && *name != self.spared_config);
        if is_complete {
            self.note("faults: repository rolled back", "");
        } else if !names.is_empty() {
            names = vec![self.pick_victim(names)];
            self.note("faults: object rolled back", &names[0]);
        }
        for name in &names {
            self.medium.set(name, old.get(name).cloned(), false).await;
        }
        names
    }

    async fn inject_fault(&mut self) {
        let observer = self.observer().await;
        observer.list_packs().await.unwrap();
        let mut needs = BTreeMap::new();
        for id in &self.healthy {
            needs.insert(id.clone(), self.objects_of(&observer, id).await);
        }

        let victims = match self.rng.below(12) {
            0 => self.roll_back(true).await,
            1 | 2 => self.roll_back(false).await,
            _ => {
                let names = self.medium.names().await;
                let name = self.pick_victim(names);
                self.damage(&name).await;
                vec![name]
            }
        };
        for id in self.find_losses().await {
            assert!(victims.iter().any(|name| needs[&id].contains(name)), "{id} needs none of {victims:?}");
        }
    }

    async fn step(&mut self) {
        match self.rng.below(20) {
            0..=7 => return self.inject_fault().await,
            8..=11 => {
                let volume = self.rng.below(VOLUMES.len());
                self.back_up(volume).await;
            }
            12..=14 => self.prune().await,
            15 => self.restore().await,
            16 => drop(self.scrub_next_day().await),
            17 => self.abandon_backup().await,
            18 => self.pin().await,
            _ => self.restart().await,
        }
        self.check_no_loss().await;
        if self.rng.one_in(4) {
            self.copies.push(self.medium.copy().await);
        }
    }

    /// Scrubs for one period, and returns the backups that the cluster then shows as damaged or missing.
    async fn verify_for_one_period(&mut self) -> BTreeSet<String> {
        let mut marked = BTreeSet::new();
        for _ in 0..PERIOD_DAYS {
            let missing = self.refresh_catalog().await;
            let mut report = self.scrub_next_day().await;
            assert_eq!(report.config, []);

            if !report.damaged.is_empty() && self.rng.one_in(2) {
                let damaged = report.damaged.iter().map(|damaged| self.backup(&damaged.backup).0.clone());
                let donors = Copies(self.images.to_vec());
                let control = Control::default();
                let healed = self.repository.heal(&Vec::from_iter(damaged), &donors, &control).await.unwrap();
                *self.tally.entry("healed objects").or_default() += healed;
                report = verify(&self.repository, Depth::Existence).await;
            }
            marked =
                missing.into_iter().chain(report.damaged.into_iter().map(|found| found.backup)).collect();
        }
        self.check_no_loss().await;
        marked
    }

    async fn audit(&mut self) {
        let marked = self.verify_for_one_period().await;
        let observer = self.observer().await;
        for id in self.catalog.clone() {
            let (manifest, data) = self.backup(&id);
            if !marked.contains(&id) {
                let found = restored(&observer, manifest).await;
                assert!(found.unwrap() == *data, "{id} has restored wrong data");
                self.note("audits: identical", &id);
                continue;
            }

            assert!(!self.healthy.contains(&id), "the healthy backup {id} is marked");
            if let Ok((found, lost)) = salvaged(&observer, manifest).await {
                let mut expected = data.clone();
                for range in lost {
                    expected[to_usize(range.start)..to_usize(range.end)].fill(0);
                }
                assert!(found == expected, "{id} differs outside its lost ranges");
            }
            self.note("audits: marked", &id);
        }

        for volume in 0..VOLUMES.len() {
            let next = self.back_up(volume).await;
            let found = restored(&self.observer().await, &next).await;
            assert!(found.unwrap() == self.images[volume], "{} has restored wrong data", next.id);
        }
        self.check_no_loss().await;
    }
}

/// Runs one seed in a new repository at `location`, and adds its events to `tally`.
pub async fn survive_faults(location: &Location, seed: u64, tally: &mut Tally) {
    println!("seed {seed}");
    let mut world = Box::pin(World::new(location, seed)).await;
    for _ in 0..ROUNDS {
        let copy = config::copy_name(world.repository.id());
        world.spared_config = if world.rng.one_in(2) { config::NAME.into() } else { copy };
        for _ in 0..STEPS_PER_ROUND {
            Box::pin(world.step()).await;
        }
        Box::pin(world.audit()).await;
    }
    for (event, count) in world.tally {
        *tally.entry(event).or_default() += count;
    }
}

/// The seeds in `BLOCKD_CORRUPTION_SEEDS`, such as `100..400`, or else the first `count`.
pub fn seeds(count: u64) -> Range<u64> {
    let Ok(text) = std::env::var("BLOCKD_CORRUPTION_SEEDS") else { return 0..count };
    let (start, end) = text.split_once("..").expect("give the seeds as START..END");
    start.parse().unwrap()..end.parse().unwrap()
}

#[tokio::test]
async fn every_backup_in_a_faulty_directory_restores_or_is_reported() {
    let mut tally = Tally::new();
    for seed in seeds(4) {
        let temporary = TempDir::new().unwrap();
        let location = Location::new(temporary.path().join("repository").to_str().unwrap());
        survive_faults(&location, seed, &mut tally).await;
    }
    println!("{tally:?}");
}
