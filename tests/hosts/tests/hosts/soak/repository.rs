//! The repository's storage, and its faults.
//!
//! Only the cluster's schedules meet such a fault, which takes minutes. These faults therefore follow each other beside
//! those of the hosts, and the run calls [`Repository::advance`] whenever it has time.

use super::alerts::{Cause, Episode};
use super::cluster::{ctl, patiently};
use super::copies;
use super::evidence::{self, note, now_ms};
use anyhow::{Context, Result, ensure};
use e2e::{Json, Run, eventually};
use hosts::{Host, Lab};
use rand::seq::SliceRandom;
use rand::{Rng, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;
use serde_json::Value;
use std::fs::{self, File};
use std::path::{Path, PathBuf};

/// The file in the lab with the file system that the hosts have at `/nas`.
pub const IMAGE: &str = "nas.img";
const IMAGE_BYTES: u64 = 12 << 30;
/// The file in the run's directory to which [`restore`] writes.
pub const RESTORED: &str = "restored.raw";
/// A volume that never changes. All its backups need the same object, so damage to that cannot simply expire.
pub const IDLE_VOLUME: &str = "library";
const IDLE_IMAGE: &str = "library.raw";
/// The random bytes of the idle volume. Names in a repository are opaque, so the test finds their object by this size.
const IDLE_DATA_BYTES: usize = 700 << 10;
/// An object is larger than its data by less than this.
const OVERHEAD_BYTES_MAX: usize = 512;
const BACKED_UP_VOLUMES: [&str; 3] = ["secret", "db", IDLE_VOLUME];
/// The time for the cluster to notice a fault, and again to recover. A power cut may fall into it.
const PHASE_MS_MAX: u64 = 480_000;
/// Opens the copy that [`freeze`] has made.
const FROZEN: &str = "--url /nas/frozen --key-file /root/nas.key";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// The directory is absent, as if its NAS were not mounted.
    RepositoryAway,
    RepositoryFull,
    RepositoryReadOnly,
    /// The idle volume's data vanishes, and so does the largest pack, which belongs to the busy volumes.
    LostObjects,
    /// Some bytes of the idle volume's data change.
    CorruptObject,
}

pub const KINDS: [Kind; 5] = [
    Kind::RepositoryAway,
    Kind::RepositoryFull,
    Kind::RepositoryReadOnly,
    Kind::LostObjects,
    Kind::CorruptObject,
];

/// Creates the file system for `/nas`.
pub fn create_storage(lab: &Lab) -> Result<()> {
    File::create_new(lab.path(IMAGE))?.set_len(IMAGE_BYTES)?;
    // Remounting `nas` itself would pass the flag `ro` on to a host that boots meanwhile, for good.
    let script = format!(
        "mke2fs -q -t ext4 -b 4096 -m 0 -N 100000 -E lazy_journal_init {IMAGE}
        mkdir nas nas-server
        mount -o loop,discard {IMAGE} nas-server
        mount --bind nas-server nas"
    );
    in_lab(lab, &script)
}

fn in_lab(lab: &Lab, script: &str) -> Result<()> {
    lab.command("sh").arg("-ec").arg(format!("cd \"$0\"\n{script}")).arg(lab.path("")).run().map(drop)
}

/// Creates the idle volume, with a plan that backs it up and tests a restore every minute.
pub fn add_idle_volume(admin: &Host) -> Result<()> {
    let mut contents = vec![0; 4 << 20];
    Xoshiro256PlusPlus::seed_from_u64(0).fill_bytes(&mut contents[..IDLE_DATA_BYTES]);
    fs::write(evidence::path(IDLE_IMAGE), contents)?;
    ctl(admin, &format!("volume import /soak/{IDLE_IMAGE} {IDLE_VOLUME} --source-format raw"))?;

    ctl(
        admin,
        &format!("plan set idle --for guest:{IDLE_VOLUME} --backups '* * * * *' --keep-backups last=2"),
    )?;
    ctl(admin, "backup create --plan idle")?;
    ctl(admin, "plan set idle --test-restore '* * * * *'")?;
    admin.sh("umask 077; blockctl repository show --print-key nas > /root/nas.key").map(drop)
}

struct Current {
    kind: Kind,
    start_ms: u64,
    /// When the cluster had noticed the fault, and the test had ended it.
    end_ms: Option<u64>,
}

/// Injects one fault after another.
pub struct Repository {
    rng: Xoshiro256PlusPlus,
    kinds: Vec<Kind>,
    deck: Vec<Kind>,
    current: Option<Current>,
    faults_begun: usize,
    /// Whether the run is ending, so that no kind is repeated any more.
    is_closing: bool,
}

impl Repository {
    pub fn new(seed: u64, kinds: Vec<Kind>) -> Repository {
        let rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        Repository { rng, kinds, deck: Vec::new(), current: None, faults_begun: 0, is_closing: false }
    }

    /// Returns whether a fault or its effects last.
    pub fn is_faulty(&self) -> bool {
        self.current.is_some()
    }

    /// Lets further faults begin only until each kind has occurred.
    pub fn close(&mut self) {
        self.is_closing = true;
    }

    /// Takes the steps that have become possible. Returns a fault's episode when the cluster has recovered from it.
    pub fn advance(&mut self, lab: &Lab, admin: &Host) -> Result<Option<Episode>> {
        let episode = self.follow_current(lab, admin)?;
        if self.current.is_none() && (!self.is_closing || self.faults_begun < self.kinds.len()) {
            self.begin_next(lab, admin)?;
        }
        Ok(episode)
    }

    fn follow_current(&mut self, lab: &Lab, admin: &Host) -> Result<Option<Episode>> {
        let Some(Current { kind, start_ms, end_ms }) = self.current else { return Ok(None) };
        let phase = match end_ms {
            None => check_noticed(admin, kind),
            Some(end_ms) => {
                check_recovered(admin, if kind == Kind::LostObjects { start_ms } else { 0 }, end_ms)
            }
        };
        if let Err(error) = phase {
            let is_overdue = now_ms()? > end_ms.unwrap_or(start_ms) + PHASE_MS_MAX;
            return if is_overdue { Err(error.context(format!("with {kind:?}"))) } else { Ok(None) };
        }

        if end_ms.is_none() {
            end(lab, kind)?;
            note(&format!("The cluster has noticed {kind:?}"))?;
            self.current = Some(Current { kind, start_ms, end_ms: Some(now_ms()?) });
            return Ok(None);
        }
        note(&format!("The backups have recovered from {kind:?}"))?;
        self.current = None;
        let episode = Episode { cause: Cause::Repository(kind), time: start_ms..now_ms()? };
        copies::check_backup(admin)?;
        Ok(Some(episode))
    }

    fn begin_next(&mut self, lab: &Lab, admin: &Host) -> Result<()> {
        if self.deck.is_empty() {
            self.deck.clone_from(&self.kinds);
            self.deck.shuffle(&mut self.rng);
        }
        let Some(kind) = self.deck.pop() else { return Ok(()) };
        note(&format!("Fault: {kind:?}"))?;
        self.faults_begun += 1;
        self.current = Some(Current { kind, start_ms: now_ms()?, end_ms: None });

        match kind {
            Kind::RepositoryAway => in_lab(lab, "mv -T nas/repository nas/away"),
            // The second command takes the last blocks, and fails when it has.
            Kind::RepositoryFull => in_lab(
                lab,
                "fallocate --length $(df --output=avail -B1 nas | tail -n 1) nas/filler || true
                cat /dev/zero 2>&1 >> nas/filler | grep -q 'No space left'",
            ),
            // The kernel refuses this while a file is open for writing.
            Kind::RepositoryReadOnly => eventually(60, || in_lab(lab, "mount -o remount,ro nas-server")),
            Kind::LostObjects => {
                damage_idle_data(lab, admin, "rm {}")?;
                in_lab(
                    lab,
                    "pack=$(find nas/repository/data -name '*-pack' -printf '%s %p\\n' | sort -n | tail -n 1)
                    rm \"${pack#* }\"",
                )
            }
            Kind::CorruptObject => {
                damage_idle_data(lab, admin, "dd if=/dev/zero of={} bs=16 seek=1000 count=1 conv=notrunc")
            }
        }
    }
}

/// Makes the storage available again. Damaged objects stay as they are.
fn end(lab: &Lab, kind: Kind) -> Result<()> {
    match kind {
        Kind::RepositoryAway => in_lab(lab, "mv -T nas/away nas/repository"),
        Kind::RepositoryFull => in_lab(lab, "rm nas/filler"),
        Kind::RepositoryReadOnly => in_lab(lab, "mount -o remount,rw nas-server"),
        Kind::LostObjects | Kind::CorruptObject => Ok(()),
    }
}

/// Runs `command` on each object with the idle volume's data, which `{}` stands for.
fn damage_idle_data(lab: &Lab, admin: &Host, command: &str) -> Result<()> {
    let sizes = format!("-size +{IDLE_DATA_BYTES}c -size -{}c", IDLE_DATA_BYTES + OVERHEAD_BYTES_MAX);
    let damage = |dir: &str| in_lab(lab, &format!("find nas/{dir}/data -type f {sizes} -exec {command} ';'"));

    // The frozen copy proves that the damage matters, because the cluster cannot repair it there.
    let backups = freeze(admin)?;
    let backup = backups.iter().find(|backup| backup["volume"] == IDLE_VOLUME).context("no idle backup")?;
    check_idle_image(&restore(admin, backup.string("id")?)?)?;
    damage("frozen")?;
    damage("repository")?;
    ensure!(restore(admin, backup.string("id")?).is_err(), "the damage has not affected {backup}");
    Ok(())
}

/// Fails unless the cluster has met the fault, and tells the truth about it.
fn check_noticed(admin: &Host, kind: Kind) -> Result<()> {
    let expected = match kind {
        Kind::RepositoryAway => "BACKUP_JOB_WAITING",
        Kind::RepositoryFull | Kind::RepositoryReadOnly => "BACKUP_FAILED",
        Kind::LostObjects | Kind::CorruptObject => return check_idle_backups_restore_or_are_marked(admin),
    };
    let status = ctl(admin, "status")?;
    let codes = status.strings("checks", "code")?;
    ensure!(codes.iter().any(|code| code == expected), "the status lacks {expected}: {status}");
    Ok(())
}

fn check_idle_backups_restore_or_are_marked(admin: &Host) -> Result<()> {
    let mut backups = freeze(admin)?;
    backups.retain(|backup| backup["volume"] == IDLE_VOLUME);
    ensure!(!backups.is_empty(), "the idle volume has no backup");
    let mut restored = 0;
    for backup in backups.iter().filter(|backup| backup["damaged"] == false) {
        let image = restore(admin, backup.string("id")?).context("a damaged backup is not marked")?;
        check_idle_image(&image)?;
        restored += 1;
    }
    note(&format!(
        "Of the idle volume's backups, {restored} restore and {} are marked",
        backups.len() - restored
    ))
}

/// Fails unless no warning is left, and each volume has a backup from after `end_ms` and none from before `expired_ms`.
///
/// If no later backup needs a lost pack, only the daily verification would miss it, and the run is too short for that.
/// The backups that may need it must therefore have expired.
fn check_recovered(admin: &Host, expired_ms: u64, end_ms: u64) -> Result<()> {
    let status = ctl(admin, "status")?;
    let concerns_backups = |code: &String| {
        code.starts_with("BACKUP_") || code.starts_with("RESTORE_TEST_") || code == "HOST_CHECK_FAILED"
    };
    let codes = status.strings("checks", "code")?;
    ensure!(!codes.iter().any(concerns_backups), "the backups have not recovered: {}", status["checks"]);

    let listed = ctl(admin, "backup list")?;
    for volume in BACKED_UP_VOLUMES {
        let backups = listed.list("backups")?.iter().filter(|backup| backup["volume"] == volume);
        let times = backups.map(|backup| backup.uint("taken_ms")).collect::<Result<Vec<_>>>()?;
        ensure!(times.iter().any(|time| *time > end_ms), "{volume} has no new backup: {listed}");
        ensure!(times.iter().all(|time| *time > expired_ms), "old backups of {volume} remain: {listed}");
    }
    Ok(())
}

/// Copies the repository with hard links, and returns the backups that the cluster listed at that time.
///
/// No backup expires in the copy. A restore also marks the damaged objects that it meets, which would help the cluster.
pub fn freeze(admin: &Host) -> Result<Vec<Value>> {
    patiently(|| {
        let backups = ctl(admin, "backup list")?.list("backups")?.to_vec();
        admin.sh("rm -rf /nas/frozen; cp --archive --link /nas/repository /nas/frozen")?;

        // A backup that is just expiring leaves the repository before it leaves the list.
        for backup in backups.iter().filter(|backup| backup["damaged"] == false) {
            admin.sh(&format!("cd /nas/frozen; ls manifests/{0} commits/{0}", backup.string("id")?))?;
        }
        Ok(backups)
    })
}

/// Restores a backup from the frozen copy without the cluster, and returns the file.
pub fn restore(admin: &Host, id: &str) -> Result<PathBuf> {
    admin.sh(&format!("rm -f /soak/{RESTORED}"))?;
    ctl(admin, &format!("backup restore {id} --to-file /soak/{RESTORED} {FROZEN}"))?;
    Ok(evidence::path(RESTORED))
}

/// Reads and authenticates all data of a backup in the frozen copy.
pub fn verify(admin: &Host, id: &str) -> Result<()> {
    ctl(admin, &format!("backup verify {id} {FROZEN}")).map(drop)
}

pub fn check_idle_image(image: &Path) -> Result<()> {
    ensure!(
        fs::read(image)? == fs::read(evidence::path(IDLE_IMAGE))?,
        "the idle volume's backup has wrong data"
    );
    Ok(())
}
