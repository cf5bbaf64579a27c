//! Finding missing and corrupt objects, and the backups that they affect.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use serde::{Deserialize, Serialize};

use crate::error::split_damage;
use crate::format::chunks::GROUP_CONCURRENCY;
use crate::format::index::{Ref, encode_counted, encode_page};
use crate::format::patch::PageEntry;
use crate::format::seal::Domain;
use crate::format::{COMMITS, DAMAGED, DATA, MANIFESTS, config, path};
use crate::scrub::Scrub;
use crate::storage::Entry;
use crate::{CONCURRENCY, Control, Damage, Error, Manifest, Problem, Repository, Result, blocking};

/// How thoroughly chunks are checked. Manifests and indexes are always read and authenticated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Depth {
    /// Checks that each chunk exists. It also reads the chunks that were found damaged before.
    Existence,
    /// Downloads and authenticates each chunk, and compares its content with its ID. It applies the patches of
    /// the given backups to their chunks. For a whole repository, it applies only the newest patch of each chunk.
    Data,
}

/// A backup that cannot be restored completely.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DamagedBackup {
    /// The backup's ID.
    pub backup: String,
    /// The name of its volume, unless the manifest itself is damaged.
    pub volume: Option<String>,
    /// The damaged objects that it needs.
    pub damage: Vec<Damage>,
}

/// The result of a verification.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerifyReport {
    /// The IDs of the backups that are intact.
    pub intact: Vec<String>,
    /// The backups that are not.
    pub damaged: Vec<DamagedBackup>,
    /// A damaged copy of the repository's configuration. Replace it with the other copy.
    pub config: Vec<Damage>,
    /// The bytes that were downloaded.
    pub bytes_read: u64,
    /// For each intact backup, the time since which all its data has been read, in milliseconds since 1970. A backup is
    /// left out if some of its data is not known to have been read.
    pub read_since_ms: BTreeMap<String, u64>,
}

impl VerifyReport {
    /// Whether no damage was found.
    pub fn is_ok(&self) -> bool {
        self.damaged.is_empty() && self.config.is_empty()
    }
}

impl Repository {
    /// Verifies the given backups, or all. Damage is reported in the result, not as an error. Damaged objects are
    /// also marked in the repository, so that the next backup with the same data uploads them again.
    ///
    /// # Errors
    ///
    /// [`Error::NoSuchBackup`] if a given backup does not exist, and [`Error::Cancelled`], among others.
    pub async fn verify(
        &self,
        ids: Option<&[String]>,
        depth: Depth,
        control: &Control,
    ) -> Result<VerifyReport> {
        let repository = self.without_cached_tables();
        control.run(Box::pin(Verify::new(&repository, control, depth, ids.is_some()).run(ids))).await
    }

    /// Checks all backups at the end of a scrub. Also returns the fingerprints of their objects that are in no pack.
    pub(crate) async fn verify_for_scrub(
        &self,
        scrub: &Scrub,
        control: &Control,
    ) -> Result<(VerifyReport, HashSet<u64>)> {
        let repository = self.without_cached_tables();
        let mut verify = Verify::new(&repository, control, Depth::Existence, false);
        verify.scrub = Some(scrub);
        let report = Box::pin(verify.run(None)).await?;
        Ok((report, verify.loose))
    }
}

/// The result for a page or a backup.
#[derive(Clone, Default)]
struct Finding {
    damage: Vec<Damage>,
    /// The time since which all its data has been read, or 0.
    read_since_ms: u64,
}

struct Verify<'a> {
    repository: &'a Repository,
    control: &'a Control,
    depth: Depth,
    /// Whether a chunk is downloaded again for each of its patches.
    applies_all: bool,
    /// The chunks and the patches that were checked together, by [`Ref::short_name`].
    applied: HashSet<[u128; 2]>,
    /// The objects that are marked as damaged in the repository.
    suspects: HashSet<Ref>,
    /// The chunks that passed, by [`Ref::short_name`].
    good: HashSet<u128>,
    bad: HashMap<Ref, Damage>,
    /// The result for each page that was checked.
    pages: HashMap<Ref, Finding>,
    started_ms: u64,
    /// The scrub of which this is the last step.
    scrub: Option<&'a Scrub>,
    /// The fingerprints of the objects that are in no pack.
    loose: HashSet<u64>,
}

impl<'a> Verify<'a> {
    fn new(repository: &'a Repository, control: &'a Control, depth: Depth, applies_all: bool) -> Self {
        Self {
            repository,
            control,
            depth,
            applies_all,
            applied: HashSet::new(),
            suspects: HashSet::new(),
            good: HashSet::new(),
            bad: HashMap::new(),
            pages: HashMap::new(),
            started_ms: repository.now_ms(),
            scrub: None,
            loose: HashSet::new(),
        }
    }

    async fn run(&mut self, selection: Option<&[String]>) -> Result<VerifyReport> {
        let repository = self.repository;
        let mut report = VerifyReport::default();
        for name in [config::NAME.to_owned(), config::copy_name(&repository.id)] {
            match config::read_one(&repository.storage, &name).await {
                Err(Error::UnsupportedFormat { .. }) => {
                    report.config.extend(Error::corrupt(&name).damage().cloned())
                }
                result => report.config.extend(split_damage(result)?.err()),
            }
        }
        let mut manifests = self.manifests(selection).await?;
        if !self.applies_all {
            // The first patch that is met is applied, and the newest one matters most.
            manifests
                .sort_by_key(|(_, manifest)| std::cmp::Reverse(manifest.as_ref().ok().map(Manifest::order)));
        }
        self.control.start(
            manifests
                .iter()
                .flat_map(|(_, manifest)| manifest)
                .map(|manifest| manifest.size)
                .fold(0, u64::saturating_add),
        );
        let suspects = repository.storage.names(DAMAGED, "").await?;
        self.suspects = suspects.iter().filter_map(|name| Ref::parse(name)).collect();
        self.suspects.extend(self.scrub.iter().flat_map(|scrub| &scrub.corrupt));
        if selection.is_none() && self.depth == Depth::Existence {
            // One listing replaces a request for each chunk.
            let visit = |entry: Entry| {
                let is_due = |object: &Ref| self.scrub.is_some_and(|scrub| scrub.must_read(*object));
                let object = Ref::parse(&entry.name)
                    .filter(|object| !self.suspects.contains(object) && !is_due(object));
                self.good.extend(object.filter(|_| entry.size > 0).map(Ref::short_name));
            };
            repository.storage.scan(DATA, visit).await?;
        }
        repository.packs_after(&repository.tables.latest()).await?;
        let mut recorded = HashSet::new();
        for (backup, manifest) in manifests {
            let (volume, Finding { damage, read_since_ms }) = match manifest {
                Ok(manifest) => (Some(manifest.volume.clone()), self.backup(&manifest).await?),
                Err(damage) => (None, Finding { damage: vec![damage], read_since_ms: 0 }),
            };
            if damage.is_empty() {
                if read_since_ms > 0 {
                    report.read_since_ms.insert(backup.clone(), read_since_ms);
                }
                report.intact.push(backup);
            } else if repository.is_committed(&backup).await? {
                for damage in &damage {
                    if recorded.insert(damage.object.clone()) {
                        repository.record_damage(damage).await;
                    }
                }
                report.damaged.push(DamagedBackup { backup, volume, damage });
            } else if selection.is_some() {
                return Err(Error::NoSuchBackup { backup });
            }
        }
        report.bytes_read = self.control.progress().transferred;
        Ok(report)
    }

    async fn manifests(
        &self,
        selection: Option<&[String]>,
    ) -> Result<Vec<(String, Result<Manifest, Damage>)>> {
        let repository = self.repository;
        let ids = match selection {
            Some(ids) => ids.to_vec(),
            None => repository.ids(COMMITS, "").await?,
        };
        let selected = selection.is_some();
        let load = |id: String| async move {
            if selected && !repository.is_committed(&id).await? {
                return Err(Error::NoSuchBackup { backup: id });
            }
            let found = repository.load_manifest(&id).await;
            let found = found.and_then(|found| found.ok_or_else(|| Error::missing(&path(MANIFESTS, &id))));
            Ok((id, split_damage(found)?))
        };
        stream::iter(ids).map(load).buffered(CONCURRENCY).try_collect().await
    }

    async fn backup(&mut self, manifest: &Manifest) -> Result<Finding> {
        let root = match split_damage(self.repository.load_root(manifest, self.control).await)? {
            Ok(root) => root,
            Err(damage) => {
                self.control.update(|progress| progress.done += manifest.size);
                return Ok(Finding { damage: vec![damage], read_since_ms: 0 });
            }
        };
        self.clear_suspicion(manifest.root_ref()?).await;
        self.ensure_spare(manifest.root_ref()?, || encode_counted(&root)).await?;

        let mut damage = BTreeSet::new();
        let mut read_since_ms = self.started_ms;
        let mut remaining = manifest.size;
        for page in root {
            if !page.object.is_zero() && !self.pages.contains_key(&page.object) {
                let found = self.page(page.object).await?;
                self.pages.insert(page.object, found);
            }
            if let Some(found) = self.pages.get(&page.object) {
                damage.extend(found.damage.iter().cloned());
                read_since_ms = read_since_ms.min(found.read_since_ms);
            }
            let span = remaining.min(self.repository.geometry.page_span());
            remaining -= span;
            self.control.update(|progress| progress.done += span);
        }
        Ok(Finding { damage: damage.into_iter().collect(), read_since_ms })
    }

    async fn page(&mut self, page: Ref) -> Result<Finding> {
        let repository = self.repository;
        let control = self.control;
        let entries = match split_damage(repository.load_page(page, control).await)? {
            Ok(entries) => entries,
            Err(damage) => return Ok(Finding { damage: vec![damage], read_since_ms: 0 }),
        };
        self.clear_suspicion(page).await;
        self.ensure_spare(page, || encode_page(&entries)).await?;

        let check = |group: Vec<Check>| check_group(repository, group, control);
        let groups = stream::iter(self.plan(&entries)).chunks(repository.group_length(control));
        let outcomes = groups.map(check).buffer_unordered(GROUP_CONCURRENCY).try_concat().await?;
        for (chunk, outcome) in outcomes {
            if let Err(damage) = outcome {
                self.bad.insert(chunk, damage);
                continue;
            }
            self.good.insert(chunk.short_name());
            self.clear_suspicion(chunk).await;
            if let Some(scrub) = self.scrub
                && scrub.must_read(chunk)
            {
                scrub.note_read(chunk);
            }
        }

        let objects = || entries.iter().flat_map(PageEntry::objects);
        self.loose.extend(objects().filter(|object| !object.is_packed()).map(Ref::fingerprint));
        let packs = repository.tables.latest();
        let read_since_ms = match (self.depth, self.scrub) {
            (Depth::Data, _) => self.started_ms,
            (_, Some(scrub)) => {
                objects().map(|object| scrub.chunk_read_ms(&packs, object)).min().unwrap_or(0)
            }
            (_, None) => 0,
        };
        let damage = objects().filter_map(|object| self.bad.get(&object)).cloned().collect();
        Ok(Finding { damage, read_since_ms })
    }

    /// During a scrub, writes the spare of a root or a page if it is missing, or if it is due and turns out corrupt.
    async fn ensure_spare(&mut self, object: Ref, content: impl FnOnce() -> Bytes) -> Result<()> {
        let Some(scrub) = self.scrub else { return Ok(()) };
        let has_spare = scrub.spares.contains(&object);
        // The backups of an idle volume share their root.
        let is_first_visit = self.loose.insert(object.fingerprint());
        if !is_first_visit || (has_spare && !scrub.must_read(object)) {
            return Ok(());
        }

        self.repository.renew_spare(object, content(), has_spare, self.control).await?;
        scrub.note_read(object);
        Ok(())
    }

    fn is_checked(&self, object: Ref) -> bool {
        self.good.contains(&object.short_name()) || self.bad.contains_key(&object)
    }

    /// The checks that a page still needs. They stay in the order of the image, which is also that of the packs.
    fn plan(&mut self, entries: &[PageEntry]) -> Vec<Check> {
        let reads_all = self.depth == Depth::Data;
        let mut planned = HashSet::new();
        let mut checks = Vec::new();
        for entry in entries {
            if let Some(patch) = &entry.patch {
                let is_due = reads_all && (self.applies_all || !self.is_checked(entry.chunk));
                // A patch may have been marked because of its result, so reading it alone would not clear it.
                if (is_due || self.suspects.contains(&patch.object))
                    && self.applied.insert([entry.chunk, patch.object].map(Ref::short_name))
                {
                    planned.extend(entry.objects());
                    checks.push(Check::Apply(entry.clone()));
                }
            }
            for object in entry.objects() {
                if !self.is_checked(object) && planned.insert(object) {
                    let is_due = self.scrub.is_some_and(|scrub| scrub.must_read(object));
                    let must_read = reads_all || is_due || self.suspects.contains(&object);
                    checks.push(if must_read { Check::Read(object) } else { Check::Find(object) });
                }
            }
        }
        checks
    }

    /// Removes the damage marker of an object that was read successfully.
    async fn clear_suspicion(&mut self, object: Ref) {
        if self.suspects.remove(&object)
            && let Err(error) = self.repository.storage.delete(&path(DAMAGED, &object.file_name())).await
        {
            tracing::warn!(%error, "cannot remove the damage marker of an intact object");
        }
    }
}

enum Check {
    /// A chunk or a patch exists.
    Find(Ref),
    /// A chunk or a patch has the content that its ID names.
    Read(Ref),
    /// Like `Read` for a chunk and its patch, which must also produce the content that was backed up.
    Apply(PageEntry),
}

/// Returns the outcome for each object of a group of checks.
async fn check_group(
    repository: &Repository,
    group: Vec<Check>,
    control: &Control,
) -> Result<Vec<(Ref, Result<(), Damage>)>> {
    let mut outcomes = Vec::new();
    let mut reads = Vec::new();
    // Each entry is given with the position of its chunk in `reads`. Its patch follows there.
    let mut patched = Vec::new();
    for check in group {
        match check {
            Check::Find(object) if is_present(repository, object).await? => outcomes.push((object, Ok(()))),
            // Reading a chunk that seems absent looks for it more thoroughly, and names the problem.
            Check::Find(object) | Check::Read(object) => reads.push(object),
            Check::Apply(entry) => {
                let position = reads.len();
                reads.extend(entry.objects());
                patched.push((position, entry));
            }
        }
    }
    let mut found = repository.load_chunks(&reads, control).await?;
    let bytes: usize = found.iter().flatten().map(|chunk| chunk.data.len()).sum();
    control.update(|progress| progress.processed += bytes as u64);
    let keys = repository.keys.clone();
    let geometry = repository.geometry;
    blocking(move || {
        for (object, found) in reads.iter().zip(&mut found) {
            if found.as_ref().is_ok_and(|found| keys.hash(Domain::Chunk, &found.data) != object.id) {
                *found = Err(Damage { object: object.name(), problem: Problem::Corrupt });
            }
        }
        for (position, entry) in patched {
            if let [Ok(chunk), Ok(patch), ..] = &found[position..] {
                let parts = vec![chunk.data.clone(), patch.data.clone()];
                if let Err(damage) = split_damage(entry.assemble(&keys, geometry, parts))? {
                    found[position + 1] = Err(damage);
                }
            }
        }
        outcomes.extend(reads.into_iter().zip(found).map(|(object, found)| (object, found.map(drop))));
        Ok(outcomes)
    })
    .await
}

async fn is_present(repository: &Repository, chunk: Ref) -> Result<bool> {
    if chunk.is_packed() {
        return Ok(!repository.tables.latest().places(chunk).is_empty());
    }
    Ok(repository.storage.head(&chunk.name()).await?.is_some_and(|entry| entry.size > 0))
}
