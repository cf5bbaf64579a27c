//! Checks that the objects of a backup still exist with their full length, without downloading its data.
//!
//! Storage can lose an object at any time, for example to a bucket's lifecycle rule. Neither a backup's manifest nor a
//! cached table therefore shows that its data exists. A backup makes this check for everything that it inherits.
//!
//! The check reads the index, which takes one request for each page, and lists the packs.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::sync::OnceCell;

use crate::error::split_damage;
use crate::format::index::Ref;
use crate::format::pack::Packs;
use crate::format::patch::PageEntry;
use crate::format::seal::{Domain, TRAILER};
use crate::format::{DAMAGED, DATA};
use crate::storage::Entry;
use crate::{CONCURRENCY, Control, Damage, DamagedBackup, Error, Manifest, Problem, Repository, Result};

/// The chunks and patches that a repository holds. Each listing is made once, when it is first needed.
pub(crate) struct Presence<'a> {
    repository: &'a Repository,
    packs: OnceCell<Arc<Packs>>,
    /// The size of each data object, by [`Ref::short_name`]. Only chunks of format 1 need it.
    sizes: OnceCell<HashMap<u128, u64>>,
}

impl<'a> Presence<'a> {
    pub fn new(repository: &'a Repository) -> Self {
        Self { repository, packs: OnceCell::new(), sizes: OnceCell::new() }
    }

    pub async fn packs(&self) -> Result<&Arc<Packs>> {
        self.packs.get_or_try_init(|| self.repository.list_packs()).await
    }

    /// The packs, if they have been listed.
    pub fn listed_packs(&self) -> Option<&Arc<Packs>> {
        self.packs.get()
    }

    /// Returns the chunks and patches of a page that are missing or truncated.
    pub async fn lost(&self, entries: &[PageEntry], control: &Control) -> Result<Vec<(Ref, Problem)>> {
        let mut lost = Vec::new();
        let objects = Vec::from_iter(entries.iter().flat_map(PageEntry::objects));
        for object in objects {
            if let Some(problem) = self.problem(object, control).await? {
                lost.push((object, problem));
            }
        }
        Ok(lost)
    }

    async fn problem(&self, object: Ref, control: &Control) -> Result<Option<Problem>> {
        if object.is_packed() {
            let is_present = self.packs().await?.places(object).iter().any(|place| !place.is_truncated);
            return Ok(if is_present { None } else { Some(Problem::Missing) });
        }
        let sizes = self.sizes.get_or_try_init(|| self.list_sizes()).await?;
        if sizes.get(&object.short_name()) == Some(&(self.repository.geometry.chunk_size + TRAILER as u64)) {
            return Ok(None);
        }
        // Format 1 does not record the length of a compressed chunk, so only reading it shows that it is complete.
        let found = split_damage(self.repository.download(object, Domain::Chunk, control).await)?;
        Ok(found.err().map(|damage| damage.problem))
    }

    async fn list_sizes(&self) -> Result<HashMap<u128, u64>> {
        let mut sizes = HashMap::new();
        let visit = |entry: Entry| {
            sizes.extend(Ref::parse(&entry.name).map(|object| (object.short_name(), entry.size)));
        };
        self.repository.storage.scan(DATA, visit).await?;
        Ok(sizes)
    }
}

impl Repository {
    /// Returns those of the given backups that need an object which is missing, truncated or marked as damaged. It does
    /// not find other corruption of chunks, as [`Repository::verify`] does.
    ///
    /// # Errors
    ///
    /// [`Error::NoSuchBackup`] if a given backup does not exist, among others.
    pub async fn incomplete(&self, ids: &[String], control: &Control) -> Result<Vec<DamagedBackup>> {
        let suspected = Box::pin(self.check_once(ids, control)).await?;
        // A listing that overlaps a prune's move of a chunk can miss both packs.
        let ids = Vec::from_iter(suspected.into_iter().map(|damaged| damaged.backup));
        Box::pin(self.check_once(&ids, control)).await
    }

    async fn check_once(&self, ids: &[String], control: &Control) -> Result<Vec<DamagedBackup>> {
        let mut incomplete = Vec::new();
        if ids.is_empty() {
            return Ok(incomplete);
        }
        let marked = self.storage.names(DAMAGED, "").await?;
        let mut check = Check {
            presence: Presence::new(self),
            control,
            marked: marked.iter().filter_map(|name| Ref::parse(name)).collect(),
            pages: HashMap::new(),
        };
        for id in ids {
            let (volume, damage) = match self.manifest(id).await {
                Err(Error::DamagedBackup { damage, .. }) => (None, vec![damage]),
                result => {
                    let manifest = result?;
                    let damage = check.backup(&manifest).await?;
                    (Some(manifest.volume), damage)
                }
            };
            if !damage.is_empty() {
                incomplete.push(DamagedBackup { backup: id.clone(), volume, damage });
            }
        }
        Ok(incomplete)
    }
}

struct Check<'a> {
    presence: Presence<'a>,
    control: &'a Control,
    /// The objects that a verification or a restore has found damaged.
    marked: HashSet<Ref>,
    /// The first damage in or below each page that was checked. Successive backups share most of their pages.
    pages: HashMap<Ref, Option<Damage>>,
}

impl Check<'_> {
    async fn backup(&mut self, manifest: &Manifest) -> Result<Vec<Damage>> {
        let root = match split_damage(self.presence.repository.load_root(manifest, self.control).await)? {
            Ok(root) => root,
            Err(damage) => return Ok(vec![damage]),
        };
        let mut unchecked = BTreeSet::from_iter(root.iter().map(|page| page.object));
        unchecked.retain(|page| !page.is_zero() && !self.pages.contains_key(page));
        let checks = stream::iter(unchecked).map(|page| self.page(page)).buffer_unordered(CONCURRENCY);
        let outcomes: Vec<_> = checks.try_collect().await?;
        self.pages.extend(outcomes);
        Ok(root.iter().filter_map(|page| self.pages.get(&page.object)?.clone()).collect())
    }

    async fn page(&self, page: Ref) -> Result<(Ref, Option<Damage>)> {
        let entries = match split_damage(self.presence.repository.load_page(page, self.control).await)? {
            Ok(entries) => entries,
            Err(damage) => return Ok((page, Some(damage))),
        };
        let lost = self.presence.lost(&entries, self.control).await?.into_iter().next();
        let marked = entries.iter().flat_map(PageEntry::objects).find(|object| self.marked.contains(object));
        let first = lost.or(marked.map(|object| (object, Problem::Corrupt)));
        Ok((page, first.map(|(object, problem)| Damage { object: object.name(), problem })))
    }
}
