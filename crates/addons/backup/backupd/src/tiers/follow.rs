//! Chooses the backup that each standby should hold, and starts the updates that are due.
//!
//! Every daemon lists the IDs in the repository at the source's interval. A manifest never changes, so it reads each
//! only once.

use crate::format::GROUP_MEMBERS;
use crate::repositories::{self, Repo};
use crate::service::millis;
use crate::tiers::pending::{TICK, is_busy, log_failure, pending};
use crate::{Daemon, Result, history, volumes};
use client::backup_rows::Commit;
use protection_rules::backups::state::{BackupState, Stored};
use protection_rules::tiers::{StandbySelection, guest_of};
use proto::compat::FeatureLevel;
use repository::cluster::{LINEAGE, lineage};
use repository::{Kind, Manifest};
use schema::rows::task_work::Work;
use schema::rows::{RepositoryConfig, Standby, StandbySource, SyncWork};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

/// After a failed update, the next one waits for this many intervals.
const RETRY_INTERVALS: u64 = 5;

/// The backups of some standbys, by standby and from old to new. They name the standbys instead of the originals.
pub type Backups = BTreeMap<String, Vec<Manifest>>;

/// Returns the volumes that were backed up together with this backup's.
pub fn members(manifest: &Manifest) -> impl Iterator<Item = &str> {
    manifest.properties.get(GROUP_MEMBERS).into_iter().flat_map(|members| members.split(','))
}

/// Returns the backup that a standby should hold: its newest one, except that a backup of a group counts only once the
/// other standbys of that group have theirs. A standby never goes back behind `current`.
pub fn target<'a>(backups: &'a Backups, volume: &str, current: Option<&str>) -> Option<&'a Manifest> {
    let is_complete = |manifest: &Manifest| {
        let is_sibling =
            |other: &Manifest| (&other.cluster, &other.group) == (&manifest.cluster, &manifest.group);
        members(manifest).filter_map(|member| backups.get(member)).all(|others| others.iter().any(is_sibling))
    };
    backups.get(volume)?.iter().rfind(|manifest| Some(&*manifest.id) == current || is_complete(manifest))
}

/// Sorts targets into the sets that must be reached together.
pub fn by_group<'a>(targets: impl IntoIterator<Item = &'a Manifest>) -> Vec<Vec<&'a Manifest>> {
    let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for manifest in targets {
        let group = manifest.group.as_ref().filter(|_| members(manifest).next().is_some());
        groups.entry((&manifest.cluster, group.unwrap_or(&manifest.id))).or_default().push(manifest);
    }
    groups.into_values().collect()
}

/// Returns the ID of the backup that a standby holds.
pub fn current(standby: &Standby) -> Option<&str> {
    standby.point.as_ref().map(|point| point.backup.as_str())
}

/// The backups of volumes in a repository.
pub struct Index<'a> {
    /// By lineage, and from old to new.
    lineages: BTreeMap<String, Vec<&'a Manifest>>,
    /// The newest backup under each name.
    newest: BTreeMap<&'a str, &'a Manifest>,
    /// The backups of each capture that has all disks of its guest.
    captures: BTreeMap<Capture, Vec<&'a Manifest>>,
}

/// One instant of one guest.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Capture {
    cluster: String,
    guest: String,
    instant: String,
}

impl Capture {
    /// Also returns the number of the guest's disks. Backups that describe no guest have no capture.
    fn of(manifest: &Manifest) -> Option<(Capture, usize)> {
        let guest = repository::guest::decode(manifest)?;
        let instant = repository::guest::instant(manifest).unwrap_or_else(|| manifest.id.clone());
        // A new guest with a deleted one's name must not pass for it. Only the backups of 0.3.0 lack the ID.
        let identity = match guest.id {
            Some(id) => id.to_string(),
            None => format!("{}:{}", guest.name, guest.owner),
        };
        Some((Capture { cluster: manifest.cluster.clone(), guest: identity, instant }, guest.disks as usize))
    }
}

/// Returns the number of disks that the backup's guest had, or 1 if that is unknown.
pub fn disks_of_guest(manifest: &Manifest) -> usize {
    Capture::of(manifest).map_or(1, |(_, disks)| disks)
}

impl<'a> Index<'a> {
    pub fn new(manifests: impl Iterator<Item = &'a Manifest>) -> Index<'a> {
        let mut all = Vec::from_iter(manifests.filter(|manifest| manifest.kind == Kind::Volume));
        all.sort_by_key(|manifest| manifest.order());
        let newest = all.iter().map(|manifest| (&*manifest.volume, *manifest)).collect();
        all.sort_by_key(|manifest| history::order(manifest));

        let mut captures = BTreeMap::<_, Vec<_>>::new();
        for manifest in &all {
            if let Some((capture, _)) = Capture::of(manifest) {
                captures.entry(capture).or_default().push(*manifest);
            }
        }
        captures.retain(|_, backups| backups.len() >= disks_of_guest(backups[0]));

        let mut lineages = BTreeMap::<_, Vec<_>>::new();
        all.into_iter().for_each(|manifest| lineages.entry(lineage(manifest)).or_default().push(manifest));
        Index { lineages, newest, captures }
    }

    /// Returns whether the repository has all disks of the backup's guest at its instant.
    fn is_whole(&self, manifest: &Manifest) -> bool {
        Capture::of(manifest).is_none_or(|(capture, _)| self.captures.contains_key(&capture))
    }

    /// Returns the backups of the newest whole capture of the standby's guest.
    fn newest_capture(&self, name: &str, standby: &Standby) -> &[&'a Manifest] {
        let Some((last, _)) = self.followed(name, standby).last().and_then(|last| Capture::of(last)) else {
            return &[];
        };
        let first =
            Capture { instant: String::new(), cluster: last.cluster.clone(), guest: last.guest.clone() };
        let own = self
            .captures
            .range(first..)
            .take_while(|(capture, _)| capture.cluster == last.cluster && capture.guest == last.guest);
        // The backups of one disk have an order that does not depend on the clock.
        let is_superseded = |backups: &Vec<&Manifest>| {
            backups.iter().any(|backup| {
                let later =
                    self.lineages[&lineage(backup)].iter().rev().take_while(|other| other.id != backup.id);
                later
                    .filter_map(|other| Capture::of(other))
                    .any(|(capture, _)| capture.guest == last.guest && self.captures.contains_key(&capture))
            })
        };
        let newest = own
            .map(|(_, backups)| backups)
            .filter(|backups| !is_superseded(backups))
            .max_by_key(|backups| backups[0].time);
        newest.map_or(&[], Vec::as_slice)
    }

    /// Returns whether the standby's guest has been backed up without it since its own last backup.
    pub fn is_detached(&self, name: &str, standby: &Standby) -> bool {
        let Some(last) = self.followed(name, standby).last() else { return false };
        let capture = self.newest_capture(name, standby);
        self.is_whole(last)
            && !capture.is_empty()
            && capture.iter().all(|backup| lineage(backup) != lineage(last))
    }

    /// Returns the disks that the guests of `wanted` have gained, and that none of the `standbys` follows.
    pub fn gained_disks(
        &self,
        standbys: &BTreeMap<String, Standby>,
        wanted: impl Fn(&str) -> bool,
    ) -> BTreeSet<String> {
        let followed = BTreeSet::from_iter(
            standbys.iter().filter_map(|(name, standby)| Some(lineage(self.followed(name, standby).last()?))),
        );
        let chosen = standbys.iter().filter(|(name, _)| wanted(name));
        let siblings = chosen.flat_map(|(name, standby)| self.newest_capture(name, standby));
        let gained = siblings.filter(|backup| !followed.contains(&lineage(backup)));
        gained.map(|backup| backup.volume.clone()).filter(|name| !standbys.contains_key(name)).collect()
    }

    /// Returns the backups of the volume that a standby follows. Until its first update, the name decides.
    pub fn followed(&self, name: &str, standby: &Standby) -> &[&'a Manifest] {
        let id = match &standby.point {
            None => self.newest.get(name).map(|newest| lineage(newest)),
            Some(point) => Some(point.lineage.clone()),
        };
        id.and_then(|id| self.lineages.get(&id)).map_or(&[], Vec::as_slice)
    }

    /// Returns the name under which the standby's original was last backed up.
    pub fn source<'s>(&'s self, standby: &'s Stored<Standby>) -> &'s str {
        self.followed(&standby.name, &standby.value).last().map_or(&standby.name, |last| &last.volume)
    }

    /// Returns whether no other volume has been backed up under the standby's own name since its original.
    pub fn has_name(&self, standby: &Stored<Standby>) -> bool {
        self.newest
            .get(&*standby.name)
            .is_none_or(|newest| self.followed(&standby.name, &standby.value).contains(newest))
    }

    /// Returns whether the latest name of the standby's original has passed to another volume.
    fn is_replaced(&self, name: &str, standby: &Standby) -> bool {
        self.followed(name, standby)
            .last()
            .is_some_and(|last| lineage(self.newest[&*last.volume]) != lineage(last))
    }

    /// Returns the backups of these standbys. Unless `accepts_partial` is set, it omits the new ones that lack a disk of
    /// their guest, for example because that is still being uploaded.
    pub fn backups(&self, standbys: &BTreeMap<String, Standby>, accepts_partial: bool) -> Backups {
        let mut usable = Vec::new();
        for (name, standby) in standbys {
            let counts = |backup: &&&Manifest| {
                accepts_partial || current(standby) == Some(&backup.id) || self.is_whole(backup)
            };
            usable.extend(self.followed(name, standby).iter().filter(counts).map(|backup| (name, *backup)));
        }
        let followed = || usable.iter().copied();
        // A member without a backup in the group is known by the latest name of its original.
        let latest = BTreeMap::from_iter(
            standbys
                .iter()
                .filter(|(name, standby)| !self.is_replaced(name, standby))
                .filter_map(|(name, standby)| Some((&*self.followed(name, standby).last()?.volume, &**name))),
        );
        let known =
            BTreeMap::from_iter(followed().map(|(name, backup)| ((&backup.group, &*backup.volume), &**name)));
        let mut backups = Backups::from_iter(standbys.keys().map(|name| (name.clone(), Vec::new())));
        for (name, backup) in followed() {
            let is_waiting =
                |member: &&str| standbys.get(*member).is_some_and(|standby| standby.point.is_none());
            let local = |member| {
                known
                    .get(&(&backup.group, member))
                    .or(latest.get(member))
                    .copied()
                    .or(Some(member).filter(is_waiting))
            };
            let mut renamed = Manifest { volume: name.clone(), ..backup.clone() };
            renamed.properties.insert(LINEAGE.into(), lineage(backup));
            if let Some(list) = renamed.properties.get_mut(GROUP_MEMBERS) {
                *list = Vec::from_iter(members(backup).filter_map(local)).join(",");
            }
            backups.entry(name.clone()).or_default().push(renamed);
        }
        backups
    }

    /// Returns the latest backups of the volumes of other clusters that no standby follows.
    fn unfollowed(&self, standbys: &BTreeMap<String, Standby>, cluster: &str) -> Vec<&'a Manifest> {
        let followed = BTreeSet::from_iter(
            standbys.iter().filter_map(|(name, standby)| Some(&self.followed(name, standby).last()?.id)),
        );
        let last = self.lineages.values().filter_map(|backups| backups.last());
        let free = last.filter(|last| {
            last.cluster != cluster
                && !followed.contains(&last.id)
                && self.newest[&*last.volume].id == last.id
        });
        free.copied().collect()
    }
}

/// What this daemon knows about one repository.
#[derive(Default)]
struct Watcher {
    checked: Option<Instant>,
    /// The open repository, and the version of its settings.
    repo: Option<(Repo, u64)>,
    /// All readable manifests, by ID.
    manifests: BTreeMap<String, Manifest>,
}

pub async fn schedule(daemon: &Daemon) {
    let mut watchers = BTreeMap::<String, Watcher>::new();
    loop {
        tokio::time::sleep(TICK).await;
        let state = daemon.state();
        let mut sources = state.all::<StandbySource>();
        let standbys = state.all::<Standby>();
        sources.retain(|source| {
            !source.value.patterns.is_empty()
                || standbys.iter().any(|standby| standby.value.repository == source.name)
        });
        watchers.retain(|name, _| sources.iter().any(|source| source.name == *name));
        for source in sources.into_iter().filter(|_| !state.is_paused) {
            let watcher = watchers.entry(source.name.clone()).or_default();
            if watcher.checked.is_none_or(|checked| millis(checked.elapsed()) >= source.value.interval_ms) {
                watcher.checked = Some(Instant::now());
                log_failure(watcher.check(daemon, &state, &source).await, "look for new backups of standbys");
            }
        }
    }
}

impl Watcher {
    async fn check(
        &mut self,
        daemon: &Daemon,
        state: &BackupState,
        source: &Stored<StandbySource>,
    ) -> Result<()> {
        // After a failure the repository is opened again, because its credentials may have changed.
        let version = state.version::<RepositoryConfig>(&source.name);
        let repo = match self.repo.take().filter(|(_, opened)| *opened == version) {
            Some((repo, _)) => repo,
            None => repositories::open(daemon, &source.name).await?,
        };
        let ids = repo.backup_ids().await?;
        self.manifests.retain(|id, _| ids.binary_search(id).is_ok());
        if self.manifests.is_empty() && !ids.is_empty() {
            // A listing takes two reads for each volume, and the loop below two for each backup. It gets its own
            // handle, because a handle keeps a second copy of the manifests that it has listed.
            let listing = repositories::open(daemon, &source.name).await?.list(None).await?;
            self.manifests.extend(listing.backups.into_iter().map(|backup| (backup.id.clone(), backup)));
        }
        for id in ids {
            if let Entry::Vacant(entry) = self.manifests.entry(id)
                && let Some(manifest) = repo.usable_manifest(entry.key()).await?
            {
                entry.insert(manifest);
            }
        }
        let cluster = repo.cluster.clone();
        self.repo = Some((repo, version));
        self.start_updates(daemon, source, &cluster).await
    }

    async fn start_updates(
        &self,
        daemon: &Daemon,
        source: &Stored<StandbySource>,
        cluster: &str,
    ) -> Result<()> {
        let state = daemon.state();
        let now = daemon.now_ms();
        let index = Index::new(self.manifests.values());
        let mut standbys: BTreeMap<_, _> =
            state.all::<Standby>().into_iter().map(|found| (found.name, found.value)).collect();
        let mut new = index.gained_disks(&standbys, |name| standbys[name].repository == source.name);
        new.retain(|name| !source.value.excluded.contains(name));
        for backup in index.unfollowed(&standbys, cluster) {
            let guest = guest_of(&repository::cluster::entry(backup, false));
            if !standbys.contains_key(&backup.volume)
                && source.value.selects(&backup.volume, &guest)
                && !index.is_detached(&backup.volume, &Standby::default())
            {
                new.insert(backup.volume.clone());
            }
        }
        if !new.is_empty() {
            // A pattern never takes a volume that this cluster has.
            let local = volumes::list(daemon).await?;
            new.retain(|name| local.iter().all(|volume| volume.name != *name));
        }
        let repository = source.name.clone();
        let max_lag_ms = source.value.max_lag_ms;
        let fresh = Standby { repository, added_ms: now, max_lag_ms, ..Standby::default() };
        standbys.extend(new.into_iter().map(|name| (name, fresh.clone())));
        standbys.retain(|_, standby| standby.repository == source.name);
        let backups = index.backups(&standbys, false);
        for (name, standby) in &standbys {
            let is_detached = state.level >= FeatureLevel::V0_4 && index.is_detached(name, standby);
            let changed = Standby {
                replaced: index.is_replaced(name, standby),
                is_detached: is_detached.then_some(true),
                ..standby.clone()
            };
            if changed != *standby {
                let commit = Commit::new().replace(name, state.version::<Standby>(name), &changed);
                commit.try_send(&daemon.control).await?;
            }
        }

        let pending = pending(&state);
        let retry_ms = RETRY_INTERVALS.saturating_mul(source.value.interval_ms);
        let must_wait = |target: &&Manifest| {
            let standby = &standbys[&target.volume];
            let has_just_failed =
                standby.failure.as_ref().is_some_and(|failure| now.abs_diff(failure.time_ms) < retry_ms);
            standby.promoting || has_just_failed || is_busy(&pending, &target.volume)
        };
        let is_behind = |target: &&Manifest| {
            let standby = &standbys[&target.volume];
            current(standby) != Some(&target.id) || standby.update.is_some() || standby.failure.is_some()
        };
        let targets = standbys.iter().filter_map(|(name, standby)| target(&backups, name, current(standby)));
        for group in by_group(targets)
            .iter()
            .filter(|group| group.iter().any(is_behind) && !group.iter().any(must_wait))
        {
            let volumes = Vec::from_iter(group.iter().map(|target| target.volume.clone()));
            // Rewriting the rows makes the same commit of another daemon fail.
            let mut commit = Commit::new().expect::<StandbySource>(&source.name, source.version);
            for name in &volumes {
                commit = commit.replace(name, state.version::<Standby>(name), &standbys[name]);
            }
            let work = Work::Sync(SyncWork { repository: source.name.clone(), volumes });
            let submitted = commit.submit(&daemon.control, &work).await;
            log_failure(submitted.map(drop).map_err(Into::into), "start the update of a standby");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each backup is given as its volume and its group, which consists of the volumes `a` and `b`.
    fn backups(all: &[(&str, &str)]) -> Backups {
        let mut backups = Backups::new();
        for (volume, group) in all {
            backups.entry((*volume).into()).or_default().push(Manifest {
                id: format!("{volume}{group}"),
                volume: (*volume).into(),
                group: Some((*group).into()),
                properties: [(GROUP_MEMBERS.into(), "a,b".into())].into(),
                ..Manifest::default()
            });
        }
        backups
    }

    #[test]
    fn a_backup_of_a_group_waits_for_the_other_standbys() {
        let id = |backups: &Backups, volume, current| {
            target(backups, volume, current).map(|target| target.id.clone())
        };
        let mut all = backups(&[("a", "1"), ("b", "1"), ("a", "2"), ("a", "3")]);
        assert_eq!([id(&all, "a", None), id(&all, "b", None)], [Some("a1".into()), Some("b1".into())]);
        assert_eq!(id(&all, "a", Some("a2")).as_deref(), Some("a2"));
        assert_eq!(by_group(all.values().flatten()).iter().map(Vec::len).collect::<Vec<_>>(), [2, 1, 1]);
        all.insert("b".into(), Vec::new());
        assert_eq!(id(&all, "a", None), None);
        // A member without a standby does not delay the others.
        all.remove("b");
        assert_eq!(id(&all, "a", None).as_deref(), Some("a3"));
    }
}
