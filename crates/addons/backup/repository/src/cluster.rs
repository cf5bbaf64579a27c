//! Finds, describes and verifies the backups in a repository, in the terms of a cluster.
//!
//! The backup daemon uses this module, and so does `blockctl` when there is no cluster. Both therefore accept the same
//! names for a backup, and report the same errors.

use crate::guest::bounded;
use crate::{Control, Depth, Error, Key, Kind, Location, Manifest, Repository, Result, VerifyReport};
use errors::{ErrorCode, Failure, exit};
use schema::backups::METADATA_NAME;
use schema::rows::{
    CatalogEntry, Damaged, Lineage, Position, RepositoryConfig, RepositorySecret, Verification,
};
use std::collections::{BTreeMap, BTreeSet};

/// The key in [`Manifest::properties`] of the cluster's name. [`Manifest::cluster`] is the cluster's ID.
pub const CLUSTER_NAME: &str = "cluster_name";
/// The key in [`Manifest::properties`] of the volume's ID in its cluster, which tells volumes of one name apart.
pub const VOLUME_ID: &str = "volume_id";
/// The key in [`Manifest::properties`] of the [`lineage`]. A backup in format 1 may lack it.
pub const LINEAGE: &str = "lineage";
/// The key in [`Manifest::properties`] of the snapshot's branch and generation, as a JSON array.
pub const POSITION: &str = "position";
/// The key in [`Manifest::properties`] that is present if the volume was encrypted.
pub const ENCRYPTED: &str = "encrypted";
/// The key in [`Manifest::properties`] of the volume's settings and labels, in JSON.
pub const VOLUME_SPEC: &str = "volume";
/// The key in [`Manifest::properties`] of the policy whose extra run made the backup. [`Manifest::policy`] is then unset.
pub const EXTRA_RUN_OF: &str = "extra_run_of";
/// The key in [`Manifest::properties`] of the time at which a scheduled backup was due, in Unix seconds.
pub const SLOT: &str = "slot";
/// The key in [`Manifest::properties`] of the [`SLOT`], or else of [`Manifest::time`], on the clocks of the plan's time
/// zone, in seconds.
pub const LOCAL_TIME: &str = "local_time";
/// The remedy for a restore that has met damage. Other backups usually share the damaged object.
pub const SKIP_DAMAGED_ADVICE: &str =
    "to restore all that is sound, and to list the rest, add --skip-damaged";
/// The most damaged backups that a [`Verification`] lists. It must fit into the row of a job.
pub const DAMAGED_MAX: usize = 200;
/// The longest claim that Kubernetes allows: a namespace, a slash and a name.
const CLAIM_MAX: usize = 63 + 1 + 253;

/// Returns the location and the key of a repository.
///
/// # Errors
///
/// Fails if the key is empty.
pub fn access(config: &RepositoryConfig, secret: &RepositorySecret) -> Result<(Location, Key)> {
    let unless_empty = |text: &String| Some(text.clone()).filter(|text| !text.is_empty());
    let location = Location {
        url: config.url.clone(),
        endpoint: config.endpoint.clone(),
        region: config.region.clone(),
        access_key_id: unless_empty(&secret.access_key_id),
        secret_access_key: unless_empty(&secret.secret_access_key),
        ca_pem: config.ca_pem.clone(),
        allow_http: config.allow_http,
        // Testing or extending a lock is a write.
        lock_ms: config.lock_ms.filter(|_| !config.is_read_only()),
        awaits_take_over: config.recovered_from.is_some(),
        as_of_ms: config.as_of_ms,
        floating_addresses: Vec::new(),
    };
    Ok((location, Key::new(&secret.key)?))
}

/// Gives an error its code, and separates its advice from its message.
impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        let text = error.to_string();
        let (message, advice) = text.rsplit_once(". ").unwrap_or((&text, ""));
        let new = |code| Failure::new(code, message);
        let failure = match error {
            Error::Invalid(_) => new(ErrorCode::UNUSABLE_REPOSITORY).with_exit(exit::USAGE),
            Error::NoRepository { .. } => new(ErrorCode::UNUSABLE_REPOSITORY),
            Error::AlreadyExists { .. } | Error::NotEmpty { .. } => {
                new(ErrorCode::UNUSABLE_REPOSITORY).with_exit(exit::CONFLICT)
            }
            Error::UnsupportedFormat { .. } => {
                new(ErrorCode::UNUSABLE_REPOSITORY).with_exit(exit::PRECONDITION)
            }
            Error::WrongKey { .. } => new(ErrorCode::WRONG_REPOSITORY_KEY),
            Error::Storage { .. } | Error::Unresponsive { .. } | Error::Mount { .. } => {
                new(ErrorCode::REPOSITORY_UNAVAILABLE)
            }
            Error::Denied { .. } => new(ErrorCode::REPOSITORY_UNAVAILABLE).with_exit(exit::PERMISSION),
            Error::NoSuchBackup { .. } | Error::BeingDeleted { .. } => new(ErrorCode::BACKUP_NOT_FOUND),
            Error::Damaged(_)
            | Error::DamagedBackup { .. }
            | Error::PruneBlocked { .. }
            | Error::DamagedBatch(_) => new(ErrorCode::BACKUP_DAMAGED),
            Error::Pinned { .. } => new(ErrorCode::BACKUP_IN_USE),
            Error::NotOwner { .. } => new(ErrorCode::NOT_BACKUP_OWNER),
            Error::Source { .. } | Error::Sink { .. } => new(ErrorCode::TRANSFER_FAILED),
            Error::Fenced { .. } | Error::Cancelled => new(ErrorCode::TASK_INTERRUPTED),
        };
        let mut letters = advice.chars();
        let fix = match error {
            Error::NotOwner { volume, .. } => {
                format!(
                    "if this cluster has replaced that one, run: blockctl backup create {volume} --take-over"
                )
            }
            _ => letters.next().map(|first| first.to_ascii_lowercase()).into_iter().chain(letters).collect(),
        };
        failure.fix(fix)
    }
}

/// Returns the [ID](Lineage::id) that the backups of one volume share, whatever its names were.
#[must_use]
pub fn lineage(manifest: &Manifest) -> String {
    let volume = manifest.properties.get(VOLUME_ID).unwrap_or(&manifest.volume);
    manifest.properties.get(LINEAGE).cloned().unwrap_or_else(|| format!("{}/{volume}", manifest.cluster))
}

/// Returns the place of the backup's snapshot in the history of its volume, if the backup records it.
#[must_use]
pub fn position(manifest: &Manifest) -> Option<Position> {
    let (branch, generation) = serde_json::from_str(manifest.properties.get(POSITION)?).ok()?;
    Some(Position { branch, generation })
}

fn claim(manifest: &Manifest) -> Option<String> {
    let spec: serde_json::Value = serde_json::from_str(manifest.properties.get(VOLUME_SPEC)?).ok()?;
    let labels: BTreeMap<String, String> = serde_json::from_value(spec["labels"].clone()).ok()?;
    schema::claim::of(&labels)
}

/// Describes a backup.
#[must_use]
pub fn entry(manifest: &Manifest, pinned: bool) -> CatalogEntry {
    let extra_run_of = manifest.properties.get(EXTRA_RUN_OF);
    let time_ms = |key: &str| Some(manifest.properties.get(key)?.parse::<u64>().ok()?.saturating_mul(1000));
    CatalogEntry {
        id: manifest.id.clone(),
        // Another cluster may have written any text, but the name of a row cannot have a space.
        volume: bounded(&manifest.volume).replace(' ', "?"),
        snapshot: bounded(&manifest.snapshot),
        claim: claim(manifest)
            .as_deref()
            .map(|claim| claim.chars().filter(char::is_ascii_graphic).take(CLAIM_MAX).collect())
            .unwrap_or_default(),
        cluster: bounded(manifest.properties.get(CLUSTER_NAME).unwrap_or(&manifest.cluster)),
        policy: manifest.policy.as_ref().or(extra_run_of).map(|policy| bounded(policy)).unwrap_or_default(),
        is_extra: extra_run_of.is_some().then_some(true),
        local_ms: time_ms(LOCAL_TIME),
        slot_ms: time_ms(SLOT),
        taken_ms: manifest.time.saturating_mul(1000),
        size: manifest.size,
        read_bytes: manifest.bytes_read,
        uploaded_bytes: manifest.bytes_uploaded,
        encrypted: manifest.properties.contains_key(ENCRYPTED),
        // A cluster stores no other blobs.
        is_metadata: manifest.kind == Kind::Blob,
        pinned,
        cluster_id: bounded(&manifest.cluster),
        data_bytes: Some(manifest.data_bytes),
        verified_ms: None,
        is_missing: None,
        sequence: if manifest.is_historical() { 0 } else { manifest.sequence() },
        position: position(manifest),
        guest: crate::guest::decode(manifest),
        instant: crate::guest::instant(manifest),
        lineage: Lineage::hash(&lineage(manifest)),
        volume_id: manifest.properties.get(VOLUME_ID).and_then(|id| id.parse().ok()).unwrap_or(0),
    }
}

/// Describes the backups of one volume, or all, by volume and from old to new. Also returns the IDs of the backups
/// whose manifest is corrupt.
///
/// # Errors
///
/// Fails if the repository cannot be read.
pub async fn entries(
    repository: &Repository,
    volume: Option<&str>,
) -> Result<(Vec<CatalogEntry>, Vec<String>)> {
    let listing = repository.list(volume).await?;
    let pinned: BTreeSet<String> = repository.pins().await?.into_iter().map(|pin| pin.backup).collect();
    let entries = listing.backups.iter().map(|manifest| entry(manifest, pinned.contains(&manifest.id)));
    Ok((entries.collect(), listing.unreadable.into_iter().map(|damaged| damaged.backup).collect()))
}

/// Returns whether `name` has the form of a backup's ID.
#[must_use]
pub fn is_id(name: &str) -> bool {
    let is_hex =
        |text: &str, length| text.len() == length && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    name.split_once('-').is_some_and(|(volume, random)| is_hex(volume, 6) && is_hex(random, 16))
}

async fn named(repository: &Repository, name: &str) -> Result<crate::Listing> {
    let volume = name.split('@').next().filter(|volume| *volume != METADATA_NAME);
    let mut listing = repository.list(volume).await?;
    listing.backups.retain(|manifest| entry(manifest, false).is_named(name));
    Ok(listing)
}

/// Returns the newest backup with this name, in the sense of [`CatalogEntry::is_named`].
///
/// # Errors
///
/// Fails if there is none. It also fails if a backup that might be newer is unreadable, because an older one must not
/// be restored unnoticed.
pub async fn find(repository: &Repository, name: &str) -> Result<Manifest> {
    if is_id(name) {
        return repository.manifest(name).await;
    }
    let mut listing = named(repository, name).await?;
    let volumes: BTreeSet<&str> = listing.backups.iter().map(|manifest| manifest.volume.as_str()).collect();
    if volumes.len() > 1 {
        let volumes = Vec::from_iter(volumes).join(", ");
        return Err(Error::Invalid(format!(
            "the repository holds the metadata of several clusters. Name one of {volumes}"
        )));
    }
    if let Some(damaged) = listing.unreadable.pop()
        && let Some(damage) = damaged.damage.into_iter().next()
    {
        return Err(Error::DamagedBackup { backup: damaged.backup, damage });
    }
    listing.backups.pop().ok_or_else(|| Error::NoSuchBackup { backup: name.into() })
}

/// Verifies all backups with this name, or all.
///
/// # Errors
///
/// Fails if no backup has the name, or if the repository cannot be read. Damage is not an error.
pub async fn verify(
    repository: &Repository,
    name: Option<&str>,
    quick: bool,
    control: &Control,
) -> Result<VerifyReport> {
    let ids = match name {
        None => None,
        Some(id) if is_id(id) => Some(vec![id.to_owned()]),
        Some(name) => {
            let listing = named(repository, name).await?;
            let unreadable = listing.unreadable.into_iter().map(|damaged| damaged.backup);
            let ids =
                Vec::from_iter(listing.backups.into_iter().map(|manifest| manifest.id).chain(unreadable));
            if ids.is_empty() {
                return Err(Error::NoSuchBackup { backup: name.into() });
            }
            Some(ids)
        }
    };
    repository.verify(ids.as_deref(), if quick { Depth::Existence } else { Depth::Data }, control).await
}

/// Summarizes a verification for the row of a job, or for a terminal.
#[must_use]
pub fn verification(report: &VerifyReport) -> Verification {
    let describe = |damaged: &crate::DamagedBackup| {
        let first = damaged.damage.first().map(ToString::to_string).unwrap_or_default();
        let more = damaged.damage.len().saturating_sub(1);
        Damaged {
            backup: damaged.backup.clone(),
            volume: damaged.volume.as_deref().map(bounded).unwrap_or_default(),
            problem: if more == 0 { first } else { format!("{first}, and {more} more objects are damaged") },
        }
    };
    Verification {
        intact: report.intact.len() as u64,
        damaged_count: report.damaged.len() as u64,
        damaged: report.damaged.iter().take(DAMAGED_MAX).map(describe).collect(),
        problems: report
            .config
            .iter()
            .map(|damage| format!("{damage}; replace it with its other copy"))
            .collect(),
        read_bytes: report.bytes_read,
        repaired: None,
    }
}
