//! Computes the points of a guest from the snapshots, the catalogs and the trash, and judges whether each is whole.

use super::subject::{Member, Standing, Subject, guest_of_backup, replaced, vmid_in};
use crate::features::protection::backups::context::BackupContext;
use crate::features::protection::backups::order;
use crate::features::protection::backups::order::Found;
use crate::features::protection::{guests, plans};
use crate::state::MetaState;
use crate::stored::{Snapshot, SnapshotState};
use errors::{ErrorCode, Failure};
use proto::names::project_of;
use proto::text::{abbreviate, format_minute};
use proto::{BranchId, Generation, VolumeId};
use schedule::calendar::MINUTE;
use schema::rows::{CatalogEntry, Position, RecordedDisk};
use schema::v1::{self, GuestKind, PointKind, SnapshotPurpose};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// The entry of a restore's `allow` that accepts a point which lacks a disk.
pub(super) const MISSING_DISKS: &str = "missing-disks";

type ViewKey = (BranchId, Generation);

/// The place of a disk's contents.
#[derive(Clone, Copy)]
pub(super) enum Source<'a> {
    /// A snapshot or a minute.
    View(ViewKey),
    /// The volume as it is.
    Volume,
    Backup(Found<'a>),
}

/// One disk of a point.
#[derive(Clone)]
pub(super) struct Disk<'a> {
    pub name: &'a str,
    pub slot: &'a str,
    pub size: u64,
    /// Only a backup can be without one.
    pub member: Option<&'a Member>,
    pub source: Source<'a>,
}

/// A state of a guest.
#[derive(Default)]
pub(super) struct Point<'a> {
    /// Its description, without the disks and the problem.
    pub shown: v1::TimelinePoint,
    /// Never empty, and ordered by name.
    pub disks: Vec<Disk<'a>>,
    /// The number of its configuration, unless that is in a backup.
    pub record: Option<u64>,
    /// The Proxmox VE cluster of the guest at that time, or empty.
    pub owner: &'a str,
    pub problem: Option<Failure>,
    /// Whether `latest-snapshot` or `latest-backup` selects it.
    pub is_latest: bool,
    /// Whether it is an update of a standby.
    pub is_standby: bool,
    /// The number of disks that the guest had, if the backup from which the point was written says so.
    described_disks: Option<usize>,
    /// Whether its only problem is that it lacks a disk.
    pub is_incomplete: bool,
}

impl<'a> Disk<'a> {
    pub fn backup(&self) -> Option<Found<'a>> {
        if let Source::Backup(found) = self.source { Some(found) } else { None }
    }

    pub fn view(&self) -> Option<ViewKey> {
        if let Source::View(view) = self.source { Some(view) } else { None }
    }

    /// Returns whether `later` is this disk, perhaps after restores.
    pub fn is_continued_by(&self, later: &Member) -> bool {
        self.member.is_some_and(|member| member.identity == later.identity)
            || self.backup().is_some_and(|Found { backup, .. }| {
                // A backup that does not identify its volume goes by the name.
                backup.lineage == later.identity || (backup.volume_id == 0 && backup.volume == later.name)
            })
    }

    fn is(&self, recorded: &RecordedDisk) -> bool {
        self.member.is_some_and(|member| member.volume.0 == recorded.volume_id)
    }
}

impl<'a> Point<'a> {
    fn new(kind: PointKind, id: String, taken_ms: u64, mut disks: Vec<Disk<'a>>) -> Point<'a> {
        disks.sort_by_key(|disk| disk.name);
        let shown = v1::TimelinePoint { id, kind: kind.into(), taken_ms, ..Default::default() };
        Point { shown, disks, ..Point::default() }
    }

    /// Returns whether it can be restored in place.
    pub fn is_usable(&self) -> bool {
        self.problem.is_none() && !self.shown.other_guest
    }

    /// Returns whether one of its disks is a present one.
    pub fn is_current(&self) -> bool {
        self.disks.iter().filter_map(|disk| disk.member).any(|member| member.standing == Standing::Present)
    }

    /// Returns the text that follows an ID which several points share.
    pub fn qualifier(&self) -> String {
        let volume = self.disks[0].member.map(|member| member.volume.to_string());
        self.shown.repository.clone().or(volume).unwrap_or_default()
    }

    fn first_backup(&self) -> Found<'a> {
        self.disks[0].backup().expect("the point is a backup")
    }
}

/// Returns all points, newest first. Consecutive minutes are joined only where they have the same contents.
pub(super) fn collect<'a>(cx: &BackupContext<'a>, subject: &'a Subject<'a>) -> Vec<Point<'a>> {
    let state = cx.state;
    let volumes = subject.members.iter().map(|member| member.volume);
    let finder = Finder {
        state,
        subject,
        uuid: subject.present_record(state).map_or("", |record| &record.uuid),
        unreadable: volumes.filter(|volume| is_unreadable(state, *volume)).collect(),
    };
    // Snapshots and backups keep their own order, whatever their dates say.
    let mut ordered = merge(finder.snapshots(), finder.backups(cx), |snapshot, backup| {
        let first = backup.first_backup().backup;
        let position = first.position.filter(|_| cx.origin_or_successor(first).is_some());
        let same_disk = snapshot.disks.iter().find(|disk| disk.name == backup.disks[0].name);
        match same_disk.and_then(Disk::view).zip(position) {
            Some((view, position)) => Position { branch: view.0.0, generation: view.1.0 } >= position,
            None => snapshot.shown.taken_ms >= first.taken_ms,
        }
    });
    let mut uses = BTreeMap::<String, usize>::new();
    for point in &ordered {
        *uses.entry(point.shown.id.clone()).or_default() += 1;
    }
    for point in ordered.iter_mut().filter(|point| uses[&point.shown.id] > 1) {
        point.shown.id = format!("{}:{}", point.shown.id, point.qualifier());
    }
    let mut dated = finder.trash();
    dated.extend(finder.replaced_states());
    dated.extend(finder.minutes());
    dated.sort_by_key(|point| Reverse(point.shown.taken_ms));
    merge(dated, ordered, |first, second| first.shown.taken_ms >= second.shown.taken_ms)
}

fn merge<T>(first: Vec<T>, second: Vec<T>, precedes: impl Fn(&T, &T) -> bool) -> Vec<T> {
    let mut first = first.into_iter().peekable();
    let mut all = Vec::new();
    for item in second {
        all.extend(std::iter::from_fn(|| first.next_if(|other| precedes(other, &item))));
        all.push(item);
    }
    all.extend(first);
    all
}

pub(super) fn is_unreadable(state: &MetaState, volume: VolumeId) -> bool {
    state.any_volume(volume).is_some_and(|row| state.survey(row.branch).unavailable > 0)
}

/// A safety snapshot holds the damage that an earlier restore has replaced, and an import has not reached its end yet.
/// The contents of a recalled snapshot are older than its place in the history.
fn may_be_latest(snapshot: &Snapshot) -> bool {
    let is_recalled = snapshot.marks.as_ref().is_some_and(|marks| marks.recalled);
    !is_recalled && !matches!(snapshot.purpose(), SnapshotPurpose::Safety | SnapshotPurpose::Import)
}

/// Adds a disk to the first of the sets that has none of its name.
fn add_to_sets<'a>(sets: &mut Vec<Vec<Disk<'a>>>, disk: Disk<'a>) {
    match sets.iter_mut().find(|set| set.iter().all(|other| other.name != disk.name)) {
        Some(set) => set.push(disk),
        None => sets.push(vec![disk]),
    }
}

struct Finder<'a> {
    state: &'a MetaState,
    subject: &'a Subject<'a>,
    /// That of the existing guest, or empty.
    uuid: &'a str,
    unreadable: BTreeSet<VolumeId>,
}

impl<'a> Finder<'a> {
    fn disk(&self, member: &'a Member, view: Option<ViewKey>) -> Disk<'a> {
        let size = view.map_or(self.state.size_of(member.volume), |view| self.state.snapshots()[&view].size);
        let source = view.map_or(Source::Volume, Source::View);
        Disk { name: &member.name, slot: &member.slot, size, member: Some(member), source }
    }

    fn minutes(&self) -> Vec<Point<'a>> {
        let mut instants = BTreeMap::<_, Vec<_>>::new();
        for member in &self.subject.members {
            for (view, minutes) in self.state.history(member.volume) {
                let instant = (minutes.first_ms, self.state.snapshots()[&view].group.ok_or(view));
                instants.entry(instant).or_default().push((minutes.last_ms, self.disk(member, Some(view))));
            }
        }
        let mut points = Vec::new();
        for ((mut first_ms, _), disks) in instants {
            // The point of an idle disk is still extended after another disk has left the guest.
            for last_ms in BTreeSet::from_iter(disks.iter().map(|(last_ms, _)| *last_ms)) {
                let lasting = disks.iter().filter(|(end, _)| *end >= last_ms).map(|(_, disk)| disk.clone());
                let mut point =
                    Point::new(PointKind::Minute, format_minute(last_ms), last_ms, lasting.collect());
                point.shown.first_ms = Some(first_ms);
                points.push(self.judge(point));
                first_ms = last_ms + MINUTE;
            }
        }
        points
    }

    fn snapshots(&self) -> Vec<Point<'a>> {
        let state = self.state;
        let mut instants = BTreeMap::new();
        let mut ranks = BTreeMap::new();
        for member in &self.subject.members {
            let mut rank = 0;
            for (view, row) in state.snapshots_of(member.volume) {
                if row.state() == SnapshotState::Sealed && row.purpose() != SnapshotPurpose::Incomplete {
                    // This is the date, unless the clock was set back.
                    rank = row.created_ms.max(rank + 1);
                    ranks.insert(view, rank);
                    let instant = row.group.ok_or((&row.name, member.standing));
                    add_to_sets(instants.entry(instant).or_default(), self.disk(member, Some(view)));
                }
            }
        }
        let mut sets: Vec<Vec<Disk<'a>>> = instants.into_values().flatten().collect();
        sets.sort_by_key(|disks| Reverse(disks.iter().filter_map(Disk::view).map(|view| ranks[&view]).max()));

        let mut points = Vec::new();
        let mut has_latest = false;
        for disks in sets {
            let rows =
                Vec::from_iter(disks.iter().filter_map(Disk::view).map(|view| &state.snapshots()[&view]));
            let first = rows[0];
            let is_safety = first.purpose() == SnapshotPurpose::Safety;
            let kind = if is_safety { PointKind::Replaced } else { PointKind::Snapshot };
            let mut point = Point::new(kind, format!("@{}", first.name), first.created_ms, disks);
            point.shown.frozen =
                rows.iter().any(|row| row.marks.as_ref().is_some_and(|marks| marks.quiesced));
            point.shown.is_internal =
                matches!(first.purpose(), SnapshotPurpose::Backup | SnapshotPurpose::ForkPoint);
            point.is_standby = first.purpose() == SnapshotPurpose::Standby;
            if let Some(backup) = self.backup_in(first).filter(|_| point.is_standby) {
                point.shown.taken_ms = backup.taken_ms;
                point.described_disks = backup.guest.as_ref().map(|guest| guest.disks as usize);
            }
            let mut point = self.judge(point);
            if rows.len() > 1 && first.group.is_none() && point.problem.is_none() {
                point.problem = Some(self.taken_in_turn(&point, &first.name));
            }
            point.is_latest = !has_latest
                && point.is_usable()
                && may_be_latest(first)
                && (point.is_current() || !self.subject.exists());
            has_latest |= point.is_latest;
            points.push(point);
        }
        points
    }

    /// Returns a listed backup that has the snapshot's contents.
    fn backup_in(&self, snapshot: &Snapshot) -> Option<&'a CatalogEntry> {
        let ids = &snapshot.marks.as_ref()?.backups;
        let mut listed = self.subject.backups.iter().map(|(found, _)| found);
        Some(listed.find(|found| ids.get(found.repository) == Some(&found.backup.id))?.backup)
    }

    /// Explains snapshots that share only their name. Proxmox VE takes such snapshots, and usually freezes or pauses
    /// the guest meanwhile, but only Proxmox VE knows that, and it has the matching memory and configuration.
    fn taken_in_turn(&self, point: &Point, name: &str) -> Failure {
        let each = format!("restore each disk by itself: blockctl restore {} @{name}", point.disks[0].name);
        let key = &self.subject.key;
        let fix = match vmid_in(&key.name).filter(|_| key.owner.is_some() && point.is_current()) {
            Some(vmid) => {
                let kind = self.subject.present_record(self.state).map(|record| record.kind());
                let has_root = point.disks.iter().any(|disk| disk.slot == "rootfs");
                let tool = if has_root || kind == Some(GuestKind::Container) { "pct" } else { "qm" };
                format!(
                    "if Proxmox VE lists it, run `{tool} rollback {vmid} {name}`, which discards the present state, or \
                     `{tool} clone {vmid} NEWID --snapname {name} --full` for a copy. Otherwise {each}"
                )
            }
            None => format!("if the guest was stopped, paused or frozen meanwhile, {each}"),
        };
        let cause = "its disks were captured one after the other, so blockd cannot tell whether they match";
        self.problem(ErrorCode::NOT_CAPTURED_TOGETHER, cause).fix(fix)
    }

    fn trash(&self) -> Vec<Point<'a>> {
        let state = self.state;
        let mut trashed =
            Vec::from_iter(self.subject.members.iter().filter(|member| member.standing == Standing::Trashed));
        trashed.sort_by_key(|member| Reverse(state.trash()[&member.volume].trashed_index));
        let record = |member: &Member| guests::latest_record(state, member.volume).map(|(number, _)| number);
        let mut sets: Vec<Vec<&'a Member>> = Vec::new();
        for member in trashed {
            let fits = |later: &&Member| {
                later.name != member.name
                    && record(later) == record(member)
                    && later.created_ms <= member.until_ms
            };
            match sets.iter_mut().find(|set| set.iter().all(fits)) {
                Some(set) => set.push(member),
                None => sets.push(vec![member]),
            }
        }
        let point = |set: Vec<&'a Member>| {
            let disks = set.iter().copied().map(|member| self.disk(member, None)).collect();
            let mut point = Point::new(PointKind::Trash, String::new(), set[0].until_ms, disks);
            point.shown.id = format!("trash:{}", point.qualifier());
            self.judge(point)
        };
        sets.into_iter().map(point).collect()
    }

    fn replaced_states(&self) -> Vec<Point<'a>> {
        let state = self.state;
        let members = &self.subject.members;
        let rows = members.iter().filter(|member| !member.has_its_name());
        let rows = rows.filter_map(|member| replaced(state, member.volume)).map(|row| (row.job, row));
        let mut points = Vec::new();
        for (job, row) in BTreeMap::from_iter(rows).into_iter().rev() {
            // The disks that the restore has left alone are part of the state too.
            let has_stayed = |member: &Member| {
                member.has_its_name() && row.branches.contains(&state.volumes()[&member.volume].branch)
            };
            let own = members
                .iter()
                .filter(|member| member.standing == Standing::Replaced(job) || has_stayed(member));
            let disks = own.map(|member| self.disk(member, None)).collect();
            let mut point =
                self.judge(Point::new(PointKind::Replaced, format!("before:{job}"), row.replaced_ms, disks));
            self.require_count(&mut point, row.branches.len());
            points.push(point);
        }
        points
    }

    fn backups(&self, cx: &BackupContext<'a>) -> Vec<Point<'a>> {
        let subject = self.subject;
        let mut instants = BTreeMap::new();
        // Backups of 0.2.0 do not say how many disks their guest had, so only the other backups can tell.
        let mut undescribed = BTreeSet::new();
        for &(found, member) in &subject.backups {
            let backup = found.backup;
            let member = member.map(|index| &subject.members[index]);
            let name = member.map_or(backup.volume.as_str(), |member| &member.name);
            let slot = backup.guest.as_ref().map_or("", |guest| &guest.slot);
            if backup.guest.is_none() && member.is_none() {
                undescribed.insert(name);
            }
            let disk = Disk { name, slot, size: backup.size, member, source: Source::Backup(found) };
            let instant = (found.repository, &backup.cluster_id, backup.instant.as_ref().ok_or(&backup.id));
            add_to_sets(instants.entry(instant).or_default(), disk);
        }
        let mut points = Vec::new();
        for disks in instants.into_values().flatten() {
            let mut point = Point::new(PointKind::Backup, String::new(), 0, disks);
            let Found { repository, backup } = point.first_backup();
            let all = Vec::from_iter(point.disks.iter().filter_map(Disk::backup).map(|found| found.backup));
            point.shown.id.clone_from(&backup.id);
            point.shown.taken_ms = backup.taken_ms;
            point.shown.repository = Some(repository.into());
            point.shown.frozen =
                all.iter().any(|entry| entry.guest.as_ref().is_some_and(|guest| guest.frozen));
            point.shown.verified_ms = all.iter().map(|entry| entry.verified_ms).min().flatten();
            let is_of_subject = !subject.is_disk && guest_of_backup(cx, backup).name == subject.key.name;
            let guest = backup.guest.as_ref().filter(|_| is_of_subject);
            if let Some(guest) = guest {
                point.owner = &guest.owner;
                point.shown.has_configuration = guest.has_configuration;
                self.require_count(&mut point, guest.disks as usize);
            } else if point.disks[0].member.is_none() {
                self.require(&mut point, undescribed.iter().copied());
            } else if let Some(other) = &backup.guest {
                // A disk that has come from another guest brings its backups, but not those of that guest's other disks.
                // The disks that this guest has given up have never been beside it.
                let earlier = subject.present().filter(|member| member.created_ms < backup.taken_ms);
                self.require(&mut point, earlier.map(|member| member.name.as_str()));
                self.require_count(&mut point, other.disks as usize);
            } else {
                self.require_contemporaries(&mut point);
            }
            point.shown.other_guest = self.is_other_guest(&point, guest.map_or("", |guest| &guest.uuid));
            self.mark_damaged(&mut point, &all, cx.damaged(repository));
            points.push(point);
        }
        let mut points = order::newest_first(points, Point::first_backup);
        let usable = points.iter().enumerate().filter(|(_, point)| point.is_usable());
        let latest = order::latest(usable.map(|(index, point)| (index, point.first_backup())));
        if let Some(index) = latest {
            points[index].is_latest = true;
        }
        points
    }

    /// Adds the problem of a point whose backups are among the `damaged` ones of their repository, or have vanished.
    fn mark_damaged(&self, point: &mut Point, backups: &[&CatalogEntry], damaged: &[String]) {
        if point.problem.is_some() {
            return;
        }
        if let Some(missing) = backups.iter().find(|entry| entry.is_missing()) {
            let cause = format!("backup {} has vanished from its repository", missing.id);
            point.problem = Some(self.problem(ErrorCode::BACKUP_DAMAGED, cause));
        } else if let Some(entry) = backups.iter().find(|entry| entry.is_damaged(damaged)) {
            let fix =
                "choose another point, or add --skip-damaged to restore all that is sound or found elsewhere";
            point.problem = Some(
                self.problem(ErrorCode::BACKUP_DAMAGED, format!("backup {} is damaged", entry.id)).fix(fix),
            );
            point.shown.damaged = true;
        }
    }

    /// Adds the configuration and the problem of a point within the cluster.
    fn judge(&self, mut point: Point<'a>) -> Point<'a> {
        let state = self.state;
        for disk in &point.disks {
            let name = disk.name;
            if disk.member.is_some_and(|member| self.unreadable.contains(&member.volume)) {
                let cause = format!("parts of disk {name} have no current copy within reach");
                point.problem = Some(self.problem(ErrorCode::NOT_RECOVERED, cause));
            } else if disk.view().is_some_and(|view| state.is_view_damaged(view)) {
                let fix = "choose another point, or save the rest with `blockctl volume clone VOLUME@STATE NEW-NAME`";
                let cause = format!("this state of disk {name} has lost data");
                point.problem = Some(self.problem(ErrorCode::NOT_RECOVERED, cause).fix(fix));
            }
        }
        let record = self.subject.newest_record(point.disks.iter().filter_map(|disk| {
            let member = disk.member?;
            match disk.view() {
                Some(view) => guests::record_at(state, member.volume, view),
                // A disk that has stayed in its place has later records too.
                None if member.has_its_name() => None,
                None => guests::latest_record(state, member.volume),
            }
        }));
        if let Some((number, record)) = record {
            point.record = Some(number);
            point.owner = &record.owner;
            point.shown.has_configuration = !record.configuration.is_empty();
            for disk in &mut point.disks {
                // The record of one disk may be from before a restore has exchanged another.
                let by_name = record.disks.iter().find(|recorded| recorded.volume == disk.name);
                let recorded = record.disks.iter().find(|recorded| disk.is(recorded)).or(by_name);
                disk.slot = recorded.map_or("", |recorded| &recorded.slot);
            }
            let project = project_of(&self.subject.key.name);
            let missing = Vec::from_iter(record.disks.iter().filter(|recorded| {
                project_of(&recorded.volume) == project && !point.disks.iter().any(|disk| disk.is(recorded))
            }));
            self.require(&mut point, missing.into_iter().map(|recorded| recorded.volume.as_str()));
        } else if point.described_disks.is_none() {
            self.require_contemporaries(&mut point);
            self.require_former_disks(&mut point);
        }
        if let Some(expected) = point.described_disks {
            self.require_count(&mut point, expected);
        }
        point.shown.other_guest = self.is_other_guest(&point, record.map_or("", |(_, record)| &record.uuid));
        point
    }

    fn is_other_guest(&self, point: &Point, uuid: &str) -> bool {
        if !uuid.is_empty() && !self.uuid.is_empty() {
            return uuid != self.uuid;
        }
        let continues = |member: &Member| point.disks.iter().any(|disk| disk.is_continued_by(member));
        self.subject.exists() && !self.subject.present().any(continues)
    }

    /// Requires the disks that existed at the point's time.
    fn require_contemporaries(&self, point: &mut Point) {
        let time = point.shown.taken_ms;
        let members =
            self.subject.members.iter().filter(|member| member.created_ms < time && time < member.until_ms);
        // A volume that a restore has added was created before the switch, and so before the replaced state ended.
        if point.shown.kind() != PointKind::Replaced || point.disks[0].view().is_some() {
            self.require(point, members.map(|member| member.name.as_str()));
        }
    }

    /// Requires the disks that the guests of a snapshot or a minute had at its time, and have lost since.
    fn require_former_disks(&self, point: &mut Point) {
        let time = point.shown.taken_ms;
        let members = Vec::from_iter(
            point.disks.iter().filter(|disk| disk.view().is_some()).filter_map(|disk| disk.member),
        );
        let mut missing = Vec::new();
        for former in members.iter().flat_map(|member| plans::former_disks(self.state, member.volume)) {
            let is_lacking = members.iter().all(|member| member.volume != former.volume);
            if is_lacking
                && former.joined_ms < time
                && time < former.left_ms
                && !missing.contains(&former.name)
            {
                missing.push(former.name.clone());
            }
        }
        if !missing.is_empty() {
            self.mark_incomplete(point, format!("it lacks {}", abbreviate(&missing)));
        }
    }

    fn require<'n>(&self, point: &mut Point, names: impl Iterator<Item = &'n str>) {
        let missing = names.filter(|name| point.disks.iter().all(|disk| disk.name != *name));
        let missing = Vec::from_iter(missing.map(String::from));
        if !missing.is_empty() {
            self.mark_incomplete(point, format!("it lacks {}", abbreviate(&missing)));
        }
    }

    fn require_count(&self, point: &mut Point, expected: usize) {
        let found = point.disks.len();
        if found < expected {
            self.mark_incomplete(point, format!("it has only {found} of {expected} disks"));
        }
    }

    fn mark_incomplete(&self, point: &mut Point, cause: String) {
        if !self.subject.is_disk && point.problem.is_none() {
            let fix = format!(
                "choose another point, add --allow {MISSING_DISKS}, or restore one disk: blockctl timeline {}",
                point.disks[0].name
            );
            point.is_incomplete = true;
            point.problem = Some(self.problem(ErrorCode::NOT_CAPTURED_TOGETHER, cause).fix(fix));
        }
    }

    fn problem(&self, code: ErrorCode, cause: impl AsRef<str>) -> Failure {
        Failure::new(code, format!("this point of {} cannot be restored", self.subject.name))
            .cause(cause)
            .fix("choose another point")
    }
}
