//! A model of the product's promises to tenants, which callers of every role try to break.
//!
//! The model does not predict which guest a volume joins. It notes what each guest had when it was captured, and checks
//! after every step that:
//!
//! 1. A listed point restores to exactly that, or has a problem.
//! 2. "Backed up" and HEALTH_OK are true, and only an administrator takes a volume's plan away.
//! 3. No user reads data that was never granted to it.
//! 4. No project's action makes another's fail.

use crate::TestRng;
use crate::safety::site;
use anyhow::{Context, Result, ensure};
use client::nbd_client::{Client, Settings};
use e2e::{Cluster, Json, Outcome, Run, ShareDaemon, eventually, prerequisites};
use rand::{Rng, SeedableRng};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::Write;
use std::path::PathBuf;

const SIZE: usize = 64 << 10;
/// The first bytes of the only file in the share. The stamp follows.
const SHARE_MAGIC: &[u8; 16] = b"a tenant's stamp";
/// Each user with its role. The first one is the cluster's administrator, and needs no certificate.
const USERS: [(&str, &str); 7] = [
    ("root", ""),
    ("ann", "operator --project a"),
    ("ada", "admin --project a"),
    ("bob", "operator --project b"),
    ("k8s", "provisioner"),
    ("ops", "operator"),
    ("eve", "viewer"),
];
/// The names are few, so that callers collide.
const STEMS: [&str; 3] = ["db", "shop", "vm-1"];
const ENDINGS: [&str; 5] = ["", "-disk-0", "-disk-1", "-disk-2", "-cloudinit"];

/// The contents of a disk. No two writes have the same.
type Stamp = u64;

/// The volume to which a stamp was written.
#[derive(Clone)]
struct Origin {
    project: String,
    /// The user that has created the volume.
    creator: &'static str,
    /// The volume's first stamp, which identifies it through renames and restores.
    first: Stamp,
}

struct Tenants {
    cluster: Cluster,
    standby: Cluster,
    rng: TestRng,
    /// The server of the only share, if the history has one.
    share_daemon: Option<ShareDaemon>,
    origins: BTreeMap<Stamp, Origin>,
    /// The disks that a guest had, by the name of its snapshot or the ID of any of its backups.
    points: BTreeMap<String, BTreeSet<Stamp>>,
    copies: usize,
    /// How often a user could open a volume over the network.
    remote_reads: usize,
}

fn project_of(name: &str) -> &str {
    name.split_once('/').map_or("", |(project, _)| project)
}

fn stamp_in(mut client: Client) -> Result<Stamp> {
    let data = client.read(0, client.size().try_into()?)?;
    client.disconnect();
    if data.len() > SIZE {
        // The file is overwritten in place, so its file system need not be mounted.
        let file = data.chunks(1024).find(|block| block.starts_with(SHARE_MAGIC));
        return Ok(file.map_or(0, stamp_in_file));
    }

    ensure!(data == data[..8].repeat(SIZE / 8), "a disk is a mixture");
    Ok(Stamp::from_le_bytes(data[..8].try_into()?))
}

fn stamp_in_file(contents: &[u8]) -> Stamp {
    Stamp::from_le_bytes(contents[SHARE_MAGIC.len()..][..8].try_into().expect("a stamp has eight bytes"))
}

fn read_stamp(cluster: &Cluster, volume: &str) -> Result<Stamp> {
    stamp_in(site::open(cluster, volume)?)
}

fn guests_of(cluster: &Cluster) -> Result<Vec<Value>> {
    Ok(cluster.json("timeline")?.list("guests")?.to_vec())
}

/// Restores a point as a copy, and returns the contents of its disks. The copy is erased again.
fn read_copy(cluster: &Cluster, guest: &str, point: &str, copy: &str) -> Result<BTreeSet<Stamp>> {
    let restored = cluster.json(&format!("restore {guest} {point} --as {copy}"))?;
    let mut stamps = BTreeSet::new();
    for disk in restored.strings("disks", "volume")? {
        stamps.insert(read_stamp(cluster, &disk)?);
        cluster.ctl(&format!("volume delete {disk} --now --yes"))?;
    }
    Ok(stamps)
}

impl Tenants {
    fn start(seed: u64) -> Result<Tenants> {
        eprintln!("seed {seed}");
        let cluster = site::start(1)?;
        cluster.enable_plain_nbd_tcp("n1")?;
        let standby = site::start_second(&cluster)?;
        for project in ["a quota=8GiB", "b quota=1GiB"] {
            cluster.ctl(&format!("project create {project}"))?;
            standby.ctl(&format!("project create {project}"))?;
        }
        for (user, role) in &USERS[1..] {
            cluster.ctl(&format!(
                "user create {user} --role {role} --output {}",
                cluster.path(user).display()
            ))?;
        }
        cluster.ctl("plan set off --for guest:vm-1 --for guest:a/vm-1 --rewind none")?;
        cluster.ctl("plan set p --for cluster --backups yearly --keep-backups last=9")?;
        standby.ctl("standby add * --interval 2s")?;
        let rng = TestRng::seed_from_u64(seed);
        let (origins, points) = Default::default();
        Ok(Tenants { cluster, standby, rng, share_daemon: None, origins, points, copies: 0, remote_reads: 0 })
    }

    fn create_share(&mut self) -> Result<()> {
        prerequisites::require(prerequisites::SHARES)?;
        self.share_daemon = Some(ShareDaemon::start(&self.cluster, "n1")?);
        let name = self.choose(&["files", "a/files", "b/files"]).unwrap_or_default();
        self.run("root", &format!("share create {name} --size 64MiB --hosts all"))?.success()?;
        self.write(name, None, "root")
    }

    /// Returns the present name of the share.
    fn share(&self) -> Result<Option<String>> {
        if self.share_daemon.is_none() {
            return Ok(None);
        }
        Ok(self.cluster.json("share list")?.strings("shares", "name")?.pop())
    }

    /// Returns the path of the file that holds the volume's stamp, if the volume is the share.
    fn stamp_file(&self, volume: &str) -> Result<Option<PathBuf>> {
        match &self.share_daemon {
            Some(daemon) if self.share()?.is_some_and(|share| share == volume) => {
                Ok(Some(daemon.files()?.join("stamp")))
            }
            _ => Ok(None),
        }
    }

    fn current_stamp(&self, volume: &str) -> Result<Stamp> {
        match self.stamp_file(volume)? {
            Some(path) => Ok(stamp_in_file(&fs::read(path)?)),
            None => read_stamp(&self.cluster, volume),
        }
    }

    /// Lets a user try to admit more clients to the share.
    fn open_up_share(&mut self) -> Result<()> {
        let Some(share) = self.share()? else { return Ok(()) };
        let (user, role) = self.choose(&USERS[1..]).unwrap_or_default();
        let hosts = self.choose(&["all", "n1"]).unwrap_or_default();
        let is_done = self.run(user, &format!("share set {share} --hosts {hosts}"))?.status.success();
        let may_do_so = role == "operator" || role.ends_with(&format!("--project {}", project_of(&share)));
        ensure!(may_do_so || !is_done, "{user} has changed the clients of {share}");
        Ok(())
    }

    fn choose<T: Clone>(&mut self, all: &[T]) -> Option<T> {
        all.get(self.rng.next_u32() as usize % all.len().max(1)).cloned()
    }

    /// Returns a user that is likely to have rights in the project.
    fn user_for(&mut self, project: &str) -> &'static str {
        let likely: &[&str] = match project {
            "a" => &["root", "ann", "ann", "ada", "k8s", "bob"],
            "b" => &["root", "bob", "bob", "ops"],
            _ => &["root", "root", "k8s", "k8s", "ops", "eve"],
        };
        self.choose(likely).unwrap_or_default()
    }

    fn new_name(&mut self, project: &str) -> String {
        let prefix = if project.is_empty() { String::new() } else { format!("{project}/") };
        prefix + self.choose(&STEMS).unwrap_or_default() + self.choose(&ENDINGS).unwrap_or_default()
    }

    fn run(&self, user: &str, command: &str) -> Result<Outcome> {
        let mut blockctl = self.cluster.host().command("blockctl");
        match user {
            "root" => blockctl.arg("--dir").arg(self.cluster.dir()),
            _ => blockctl.arg("--config").arg(self.cluster.path(&format!("{user}/blockctl.toml"))),
        };
        let outcome = blockctl.words("--yes --format json").words(command).outcome()?;
        eprintln!("  {user}: {command} -> {}", outcome.status);
        Ok(outcome)
    }

    /// Returns the plan of each volume that a plan captures, by the volume's ID.
    fn plans(&self) -> Result<BTreeMap<String, String>> {
        let listed = self.cluster.json("volume list")?;
        let mut plans = BTreeMap::new();
        for guest in guests_of(&self.cluster)?.iter().filter(|guest| guest["state"] != "absent") {
            for disk in guest.strings("disks", "volume")? {
                let volume = listed.list("volumes")?.iter().find(|volume| volume["name"] == *disk);
                let plan = guest["plan"].as_str().unwrap_or_default();
                plans.extend(volume.map(|volume| (volume["id"].to_string(), plan.to_owned())));
            }
        }
        Ok(plans)
    }

    /// Runs a command that changes a name or a label, and that may be refused.
    fn relabel(&self, user: &str, command: &str) -> Result<()> {
        let before = self.plans()?;
        self.run(user, command)?;
        let after = self.plans()?;
        let may_weaken = user == "root" && command.starts_with("volume label");
        for (volume, _) in before.iter().filter(|(_, plan)| *plan == "p" && !may_weaken) {
            ensure!(after.get(volume).is_some_and(|plan| plan == "p"), "volume {volume} has lost its plan");
        }
        Ok(())
    }

    /// Writes a new stamp to a volume. `previous` is the stamp that it had, unless it is new.
    fn write(&mut self, volume: &str, previous: Option<Stamp>, creator: &'static str) -> Result<()> {
        let stamp = self.origins.len() as Stamp + 1;
        let origin = match previous {
            Some(previous) => self.origins[&previous].clone(),
            None => Origin { project: project_of(volume).into(), creator, first: stamp },
        };
        self.origins.insert(stamp, origin);

        let Some(path) = self.stamp_file(volume)? else {
            return site::fill(&self.cluster, volume, &stamp.to_le_bytes().repeat(SIZE / 8));
        };
        let mut file = File::options().write(true).create(true).truncate(false).open(path)?;
        file.write_all(&[SHARE_MAGIC, &stamp.to_le_bytes()[..], &[0; 1000]].concat())?;
        Ok(file.sync_all()?)
    }

    fn create(&mut self) -> Result<()> {
        let project = self.choose(&["", "", "a", "a", "b"]).unwrap_or_default();
        let (name, user) = (self.new_name(project), self.user_for(project));
        if self.run(user, &format!("volume create {name} --size {SIZE}B"))?.status.success() {
            self.write(&name, None, user)?;
        }
        Ok(())
    }

    /// Returns a volume and a user that may try to change it.
    fn target(&mut self) -> Result<Option<(String, &'static str)>> {
        let volume = self.choose(&self.cluster.volumes()?);
        Ok(volume.map(|volume| (volume.clone(), self.user_for(project_of(&volume)))))
    }

    fn overwrite(&mut self) -> Result<()> {
        let Some((volume, _)) = self.target()? else { return Ok(()) };
        self.overwrite_volume(&volume)
    }

    fn overwrite_volume(&mut self, volume: &str) -> Result<()> {
        let previous = self.current_stamp(volume)?;
        self.write(volume, Some(previous), self.origins[&previous].creator)
    }

    fn rename(&mut self) -> Result<()> {
        let Some((volume, user)) = self.target()? else { return Ok(()) };
        let name = self.new_name(project_of(&volume));
        self.relabel(user, &format!("volume rename {volume} {name}"))
    }

    fn label(&mut self) -> Result<()> {
        let Some((volume, user)) = self.target()? else { return Ok(()) };
        let label =
            self.choose(&["guest=db", "guest=shop", "guest=vm-1", "guest-", "pve.new=1"]).unwrap_or_default();
        self.relabel(user, &format!("volume label {volume} {label}"))
    }

    fn delete(&mut self) -> Result<()> {
        let Some((volume, user)) = self.target()? else { return Ok(()) };
        let option = self.choose(&["", "--now"]).unwrap_or_default();
        self.run(user, &format!("volume delete {volume} --with-snapshots {option}")).map(drop)
    }

    fn stamps_of(&self, guest: &Value) -> Result<BTreeSet<Stamp>> {
        guest.strings("disks", "volume")?.iter().map(|disk| self.current_stamp(disk)).collect()
    }

    fn snapshot(&mut self) -> Result<()> {
        let mut guests = guests_of(&self.cluster)?;
        guests.retain(|guest| guest["state"] != "absent");
        let Some(guest) = self.choose(&guests) else { return Ok(()) };
        let name = format!("s{}", self.points.len());
        let names = guest.strings("disks", "volume")?.into_iter().map(|disk| format!(" {disk}@{name}"));
        self.run("root", &format!("snapshot create{}", String::from_iter(names)))?.success()?;
        self.points.insert(format!("@{name}"), self.stamps_of(&guest)?);
        Ok(())
    }

    fn back_up(&mut self) -> Result<()> {
        let made = self.run("root", "backup create --plan p")?.success()?.json()?;
        for guest in guests_of(&self.cluster)?.iter().filter(|guest| guest["plan"] == "p") {
            let (disks, stamps) = (guest.strings("disks", "volume")?, self.stamps_of(guest)?);
            let own = made
                .list("backups")?
                .iter()
                .filter(|backup| disks.iter().any(|disk| backup["volume"] == **disk));
            for backup in own {
                self.points.insert(backup.string("id")?.into(), stamps.clone());
            }
        }
        Ok(())
    }

    /// Returns the known points that are listed without a problem, each with its guest.
    fn usable_points(&self) -> Result<Vec<(String, Value)>> {
        let mut found = Vec::new();
        let share = self.share()?;
        for guest in guests_of(&self.cluster)? {
            let name = guest.string("name")?;
            // The timeline of a single volume is that of the disk, which may have been a part of a guest.
            for point in self.cluster.json(&format!("timeline {name}"))?.list("points")? {
                let id = point.string("id")?.split(':').next().unwrap_or_default();
                let Some(stamps) = self.points.get(id) else { continue };
                let is_whole =
                    guest["kind"] != "volume" || (share.as_deref() == Some(name) && stamps.len() == 1);
                if point["problem"].is_null() && is_whole {
                    found.push((name.to_owned(), point.clone()));
                }
            }
        }
        Ok(found)
    }

    fn expected(&self, point: &Value) -> Result<&BTreeSet<Stamp>> {
        Ok(&self.points[point.string("id")?.split(':').next().unwrap_or_default()])
    }

    fn restore(&mut self) -> Result<()> {
        let Some((guest, point)) = self.choose(&self.usable_points()?) else { return Ok(()) };
        let user = self.user_for(project_of(&guest));
        let share = self.share()?.filter(|share| *share == guest);
        if let Some(share) = &share {
            self.run("root", &format!("share stop {share}"))?.success()?;
        }
        let outcome = self.run(user, &format!("restore {guest} {}", point.string("id")?))?;
        if let Some(share) = &share {
            self.run("root", &format!("share start {share} --trust"))?.success()?;
        }
        if outcome.status.success() {
            let restored = self.stamps_of(&outcome.json()?)?;
            ensure!(
                restored == *self.expected(&point)?,
                "{guest} has {restored:?} after a restore of {point}"
            );
        }
        Ok(())
    }

    fn damage_repository(&mut self) -> Result<()> {
        let objects = site::data_objects(&self.cluster)?;

        // Verification repairs what the cluster still has, which would hide a point that it fails to mark.
        for volume in self.cluster.volumes()? {
            self.overwrite_volume(&volume)?;
        }
        self.back_up()?;

        let stride = self.choose(&[1, 2, 4]).unwrap_or(1);
        for object in objects.iter().step_by(stride).filter(|object| object.exists()) {
            eprintln!("  the repository loses {}", object.display());
            fs::remove_file(object)?;
        }
        self.run("root", "backup verify")?;

        // An object may belong to any backup, so a sample of the points would not do.
        let mut points = self.usable_points()?;
        points.retain(|(_, point)| point["kind"] == "backup");
        points.iter().try_for_each(|(guest, point)| self.check_point(guest, point))
    }

    /// Lets project `a` use up all that it may, with volumes that hold no data.
    fn exhaust_quota(&mut self) -> Result<()> {
        let mut rounds = 0;
        for size in ["7GiB", "1GiB", "64MiB", "16MiB"] {
            let create = format!("volume create a/hog --size {size} --chunk-size 16MiB");
            while rounds < 24 && self.run("ann", &create)?.status.success() {
                self.run("ann", "volume delete a/hog")?.success()?;
                rounds += 1;
            }
            // A creation that has failed halfway must not keep the name from the smaller ones.
            if self.cluster.volumes()?.iter().any(|volume| volume == "a/hog") {
                self.run("root", "volume delete a/hog --now")?.success()?;
            }
        }
        let created = self.run("bob", "volume create b/modest --size 512MiB --chunk-size 16MiB")?;
        created.success().context("project a has made project b fail")?;
        self.run("root", "volume delete b/modest --now")?.success()?;
        for deleted in self.cluster.json("volume list --trash")?.list("volumes")? {
            if deleted["name"] == "a/hog" {
                self.run("root", &format!("volume purge @{}", deleted.string("id")?))?.success()?;
            }
        }
        Ok(())
    }

    fn check_points(&mut self) -> Result<()> {
        let points = self.usable_points()?;
        for (guest, point) in &points {
            ensure!(
                point.list("disks")?.len() == self.expected(point)?.len(),
                "{guest} lacks a disk in {point}"
            );
        }
        let Some((guest, point)) = self.choose(&points) else { return Ok(()) };
        self.check_point(&guest, &point)
    }

    fn check_point(&mut self, guest: &str, point: &Value) -> Result<()> {
        let found = self.read_point(guest, point)?;
        ensure!(found == *self.expected(point)?, "{guest} has {found:?} in {point}");
        Ok(())
    }

    fn read_point(&mut self, guest: &str, point: &Value) -> Result<BTreeSet<Stamp>> {
        self.copies += 1;
        let copy = format!("{}copy{}", &guest[..guest.find('/').map_or(0, |slash| slash + 1)], self.copies);
        read_copy(&self.cluster, guest, point.string("id")?, &copy)
    }

    /// Returns whether one of the backups has data of each present disk of the guest.
    fn is_backed_up(&mut self, guest: &Value, backups: &[&Value]) -> Result<bool> {
        let present = self.stamps_of(guest)?;
        for point in backups.iter().filter(|point| point["problem"].is_null()) {
            let id = point.string("id")?.split(':').next().unwrap_or_default();
            let stored = match self.points.get(id) {
                Some(stamps) => stamps.clone(),
                // The plan has made this backup by itself.
                None => self.read_point(guest.string("name")?, point)?,
            };

            // A disk can be captured before its first write.
            let first = |stamp: &Stamp| self.origins.get(stamp).map(|origin| origin.first);
            let has = |disk: &Stamp| stored.iter().any(|stamp| *stamp == 0 || first(stamp) == first(disk));
            if present.iter().all(has) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn check_words(&mut self) -> Result<()> {
        let mut has_damage = false;
        for guest in guests_of(&self.cluster)? {
            let timeline = self.cluster.json(&format!("timeline {}", guest.string("name")?))?;
            let backups =
                Vec::from_iter(timeline.list("points")?.iter().filter(|point| point["kind"] == "backup"));
            has_damage |= backups.iter().any(|point| point["damaged"] == true);
            let claims_backup = guest["state"] == "protected" || guest["is_backed_up"] == true;
            ensure!(!claims_backup || self.is_backed_up(&guest, &backups)?, "no backup bears out {timeline}");
        }
        // The status can be two seconds old.
        eventually(20, || {
            let warnings = site::warnings(&self.cluster)?;
            ensure!(
                !has_damage || warnings.contains(&"BACKUP_DAMAGED".into()),
                "no warning names the damage"
            );
            Ok(())
        })
    }

    fn check_access(&mut self) -> Result<()> {
        let address = self.cluster.address("n1", "nbd")?;
        for volume in self.cluster.volumes()? {
            for (user, role) in &USERS[1..] {
                let uri = format!(
                    "nbds://{address}/{volume}?tls-certificates={}",
                    self.cluster.path(user).display()
                );
                let Ok(client) = Client::connect(&uri.parse()?, Settings::default()) else { continue };
                self.remote_reads += 1;
                let Origin { project, creator, .. } = &self.origins[&stamp_in(client)?];
                let is_member = role.ends_with(&format!("--project {project}"));
                ensure!(
                    is_member || (*user == "k8s" && creator == user),
                    "{user} reads {volume} of {creator}"
                );
            }
        }
        Ok(())
    }

    /// Checks that every update that the other site offers is one capture with all its disks.
    fn check_standbys(&self) -> Result<()> {
        // A name that was reused, or a damaged backup, keeps some standbys from being updated.
        self.standby.command("standby sync").outcome()?;
        self.standby.ctl("repository set r --bwlimit 0")?;
        let captures = BTreeSet::from_iter(self.points.values());
        for (index, guest) in guests_of(&self.standby)?.iter().enumerate() {
            let name = guest.string("name")?;
            let timeline = self.standby.json(&format!("timeline {name}"))?;
            let is_update = |point: &&Value| point["kind"] == "snapshot" && point["problem"].is_null();
            let Some(point) =
                timeline.list("points")?.iter().find(is_update).filter(|_| guest["kind"] != "volume")
            else {
                continue;
            };
            let found = read_copy(&self.standby, name, point.string("id")?, &format!("rehearsal{index}"))?;
            ensure!(captures.contains(&found), "the standby of {name} has {found:?}, which no guest has had");
        }
        Ok(())
    }
}

type Operation = fn(&mut Tenants) -> Result<()>;

/// Each operation with its weight.
const OPERATIONS: [(usize, Operation); 11] = [
    (6, Tenants::create),
    (2, Tenants::overwrite),
    (4, Tenants::rename),
    (4, Tenants::label),
    (3, Tenants::delete),
    (3, Tenants::snapshot),
    (3, Tenants::back_up),
    (4, Tenants::restore),
    (2, Tenants::damage_repository),
    (1, Tenants::exhaust_quota),
    (1, Tenants::open_up_share),
];

pub fn run(seed: u64, steps: usize, has_share: bool) -> Result<()> {
    let mut tenants = Tenants::start(seed)?;
    if has_share {
        tenants.create_share()?;
    }
    let choices = Vec::from_iter(OPERATIONS.iter().flat_map(|(weight, operation)| vec![*operation; *weight]));
    (0..8).try_for_each(|_| tenants.create())?;
    tenants.back_up()?;
    for _ in 0..steps {
        tenants.choose(&choices).context("there is no operation")?(&mut tenants)?;
        tenants.check_points()?;
        tenants.check_words()?;
        tenants.check_access()?;
    }
    ensure!(
        tenants.remote_reads > 0,
        "no user could open a volume, so the check of access has proved nothing"
    );
    tenants.check_standbys()?;
    drop(tenants.share_daemon);
    tenants.standby.destroy()?;
    tenants.cluster.destroy()
}
