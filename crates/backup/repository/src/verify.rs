//! Finding missing and corrupt objects, and the backups that they affect.

use std::collections::{BTreeSet, HashMap, HashSet};

use futures_util::{StreamExt, TryStreamExt, stream};
use serde::{Deserialize, Serialize};

use crate::error::split_damage;
use crate::format::chunks::GROUP_CONCURRENCY;
use crate::format::index::Ref;
use crate::format::seal::Domain;
use crate::format::{COMMITS, DAMAGED, DATA, MANIFESTS, config, path};
use crate::storage::Entry;
use crate::{CONCURRENCY, Control, Damage, Error, Manifest, Problem, Repository, Result, blocking};

/// How thoroughly chunks are checked. Manifests and indexes are always read and authenticated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Depth {
    /// Checks that each chunk exists. It also reads the chunks that were found damaged before.
    Existence,
    /// Downloads and authenticates each chunk, and compares its content with its ID.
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
        let mut verify = Verify {
            repository: &repository,
            control,
            depth,
            suspects: HashSet::new(),
            good: HashSet::new(),
            bad: HashMap::new(),
            pages: HashMap::new(),
        };
        control.run(Box::pin(verify.run(ids))).await
    }
}

struct Verify<'a> {
    repository: &'a Repository,
    control: &'a Control,
    depth: Depth,
    /// The objects that are marked as damaged in the repository.
    suspects: HashSet<Ref>,
    /// The chunks that passed, by [`Ref::short_name`].
    good: HashSet<u128>,
    bad: HashMap<Ref, Damage>,
    /// The damage in and below each page that was checked.
    pages: HashMap<Ref, Vec<Damage>>,
}

impl Verify<'_> {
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
        let manifests = self.manifests(selection).await?;
        self.control
            .start(manifests.iter().flat_map(|(_, manifest)| manifest).map(|manifest| manifest.size).sum());
        let suspects = repository.storage.names(DAMAGED, "").await?;
        self.suspects = suspects.iter().filter_map(|name| Ref::parse(name)).collect();
        if selection.is_none() && self.depth == Depth::Existence {
            // One listing replaces a request for each chunk.
            let visit = |entry: Entry| {
                let object = Ref::parse(&entry.name).filter(|object| !self.suspects.contains(object));
                self.good.extend(object.filter(|_| entry.size > 0).map(Ref::short_name));
            };
            repository.storage.scan(DATA, visit).await?;
        }
        repository.packs_after(&repository.tables.latest()).await?;
        let mut recorded = HashSet::new();
        for (backup, manifest) in manifests {
            let (volume, damage) = match manifest {
                Ok(manifest) => (Some(manifest.volume.clone()), self.backup(&manifest).await?),
                Err(damage) => (None, vec![damage]),
            };
            if damage.is_empty() {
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

    async fn backup(&mut self, manifest: &Manifest) -> Result<Vec<Damage>> {
        let root = match split_damage(self.repository.load_root(manifest, self.control).await)? {
            Ok(root) => root,
            Err(damage) => {
                self.control.update(|progress| progress.done += manifest.size);
                return Ok(vec![damage]);
            }
        };
        self.clear_suspicion(manifest.root_ref()?).await;
        let (mut damage, mut remaining) = (BTreeSet::new(), manifest.size);
        for page in root {
            if !page.object.is_zero() && !self.pages.contains_key(&page.object) {
                let found = self.page(page.object).await?;
                self.pages.insert(page.object, found);
            }
            damage.extend(self.pages.get(&page.object).into_iter().flatten().cloned());
            let span = remaining.min(self.repository.geometry.page_span());
            remaining -= span;
            self.control.update(|progress| progress.done += span);
        }
        Ok(damage.into_iter().collect())
    }

    async fn page(&mut self, page: Ref) -> Result<Vec<Damage>> {
        let (repository, control) = (self.repository, self.control);
        // The chunks stay in the order of the image, which is also their order in the packs.
        let mut distinct = HashSet::from([Ref::ZERO]);
        let chunks: Vec<Ref> = match split_damage(repository.load_page(page, control).await)? {
            Ok(chunks) => chunks.into_iter().filter(|&chunk| distinct.insert(chunk)).collect(),
            Err(damage) => return Ok(vec![damage]),
        };
        self.clear_suspicion(page).await;
        let unchecked: Vec<(Ref, bool)> = chunks
            .iter()
            .filter(|&&chunk| !self.good.contains(&chunk.short_name()) && !self.bad.contains_key(&chunk))
            .map(|&chunk| (chunk, self.depth == Depth::Data || self.suspects.contains(&chunk)))
            .collect();
        let check = |group: Vec<(Ref, bool)>| check_group(repository, group, control);
        let groups = stream::iter(unchecked).chunks(repository.group_length(control));
        let outcomes = groups.map(check).buffer_unordered(GROUP_CONCURRENCY).try_concat().await?;
        for (chunk, outcome) in outcomes {
            if let Err(damage) = outcome {
                self.bad.insert(chunk, damage);
            } else {
                self.good.insert(chunk.short_name());
                self.clear_suspicion(chunk).await;
            }
        }
        Ok(chunks.iter().filter_map(|chunk| self.bad.get(chunk)).cloned().collect())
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

/// Checks a group of chunks, each with whether it must be read.
async fn check_group(
    repository: &Repository,
    group: Vec<(Ref, bool)>,
    control: &Control,
) -> Result<Vec<(Ref, Result<(), Damage>)>> {
    let mut outcomes = Vec::new();
    let mut reads = Vec::new();
    for (chunk, must_read) in group {
        // Reading a chunk that seems absent looks for it more thoroughly, and names the problem.
        if must_read || !is_present(repository, chunk).await? {
            reads.push(chunk);
        } else {
            outcomes.push((chunk, Ok(())));
        }
    }
    let found = repository.load_chunks(&reads, control).await?;
    let bytes: usize = found.iter().flatten().map(|chunk| chunk.data.len()).sum();
    control.update(|progress| progress.processed += bytes as u64);
    let keys = repository.keys.clone();
    blocking(move || {
        for (chunk, found) in reads.into_iter().zip(found) {
            let outcome = match found {
                Ok(found) if keys.hash(Domain::Chunk, &found.data) != chunk.id => {
                    Err(Damage { object: chunk.name(), problem: Problem::Corrupt })
                }
                found => found.map(drop),
            };
            outcomes.push((chunk, outcome));
        }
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
