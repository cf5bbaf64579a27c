//! Shows the points of a guest and the guests that no longer exist, and selects the point that a request names.

use super::pending_restores;
use super::points::{self, Disk, Point, is_unreadable};
use super::subject::{Standing, Subject, guest_of_backup, last_guest, replaced, slot_of};
use crate::core::calls::call::{Call, Result};
use crate::features::protection::backups::context::BackupContext;
use crate::features::protection::backups::order::Found;
use crate::features::protection::backups::recovery::{holder, visible_backups};
use crate::features::protection::restore::lost_data::{abbreviate_ranges, other_options};
use crate::features::protection::rewind::find_source;
use crate::features::protection::status::volume_view;
use crate::features::protection::{guests, plans};
use crate::features::volumes::status::note_suspect_drives;
use crate::registry::View;
use crate::state::MetaState;
use errors::{ErrorCode, Failure};
use proto::VolumeId;
use proto::text::{abbreviate, count, format_date, format_minute, parse_date, text_if};
use schedule::calendar::MINUTE;
use schema::guests::is_temporary;
use schema::rows::Catalog;
use schema::v1::{self, GuestKind, GuestState, PointKind};
use std::collections::{BTreeMap, BTreeSet};

pub(super) fn show(view: &View, call: &Call, request: v1::ShowTimelineRequest) -> Result<v1::GuestTimeline> {
    let state = view.state;
    let cx = BackupContext::new(view.core, state, Some(call));
    let subject = Subject::find(&cx, &request.name)?;
    check_known(&subject)?;
    let points = describe(&cx, points::collect(&cx, &subject));

    let existing = subject.present().find_map(|member| plans::guest_of(state, member.volume));
    let mut guest = match existing {
        Some(key) => plans::summary(view, &key),
        None => {
            let listed = absent_guests(view, call).into_iter().find(|guest| guest.name == subject.key.name);
            let disks = points.first().map(|point| point.disks.clone()).unwrap_or_default();
            let kind = if subject.is_disk { GuestKind::Volume } else { GuestKind::Group };
            let summary = listed.unwrap_or_else(|| absent(String::new(), kind));
            v1::GuestSummary { name: subject.name.clone(), disks, ..summary }
        }
    };
    if subject.is_disk {
        // The name stays that of the whole guest, to which a client can then refer.
        guest.disks.retain(|disk| disk.volume == subject.name);
    }

    let mut findings = Vec::new();
    for member in subject.present() {
        let prefix = text_if(!subject.is_disk, format!("Disk {}: ", member.name));
        findings.extend(diagnose(view, member.volume).iter().map(|finding| format!("{prefix}{finding}")));
    }
    for (job, _) in pending_restores(state).filter(|(_, work)| !work.copy && work.source == subject.name) {
        findings.push(format!("It is being restored. To follow that, run: blockctl job wait {job}"));
    }
    let is_cut_short = |catalog: &Catalog| {
        catalog.omitted > 0 && subject.backups.iter().any(|(found, _)| found.backup.volume == catalog.volume)
    };
    if cx.tables.values::<Catalog>().any(is_cut_short) {
        findings.push("It has older backups too, which only `blockctl backup restore` can restore".into());
    }
    Ok(v1::GuestTimeline { guest: Some(guest), points, findings })
}

pub(super) fn check_known(subject: &Subject) -> Result<()> {
    if !subject.is_empty() {
        return Ok(());
    }
    let message =
        format!("no guest or disk {:.200} is in the cluster, the trash or the backups", subject.name);
    let fix = "see `blockctl timeline`; to read the repositories again, run: blockctl backup list --refresh";
    Err(Failure::new(ErrorCode::UNKNOWN_GUEST_OR_POINT, message).fix(fix).into())
}

/// Converts the points, and joins the consecutive minutes that look alike.
fn describe(cx: &BackupContext, points: Vec<Point>) -> Vec<v1::TimelinePoint> {
    let mut all: Vec<v1::TimelinePoint> = Vec::new();
    // The position of the oldest range so far, by its first volume.
    let mut ranges = BTreeMap::<String, usize>::new();
    for point in points {
        let volume = point.qualifier();
        let disk = |disk: &Disk| v1::GuestDisk {
            volume: disk.name.into(),
            slot: disk.slot.into(),
            size_bytes: disk.size,
        };
        let problem = point.problem.map(|problem| format!("{}; {}", problem.cause, problem.fix));
        let disks = point.disks.iter().map(disk).collect();
        let backup = point.disks.iter().find_map(Disk::backup);
        let expiry = backup.map(|found| cx.expiry(found.repository, found.backup)).unwrap_or_default();
        let shown = v1::TimelinePoint {
            disks,
            problem: problem.unwrap_or_default(),
            expires_ms: expiry.at_ms,
            expires_after_backups: expiry.after_backups,
            ..point.shown
        };
        if shown.kind() == PointKind::Minute {
            if let Some(&index) = ranges.get(&volume)
                && continues(&all[index], &shown)
            {
                all[index].first_ms = shown.first_ms;
                continue;
            }
            ranges.insert(volume, all.len());
        }
        all.push(shown);
    }
    all
}

fn continues(later: &v1::TimelinePoint, earlier: &v1::TimelinePoint) -> bool {
    later.first_ms == Some(earlier.taken_ms + MINUTE)
        && later.disks == earlier.disks
        && later.problem == earlier.problem
        && later.has_configuration == earlier.has_configuration
        && later.other_guest == earlier.other_guest
}

/// Returns whether a volume or a second repository may have the data that a damaged backup has lost.
fn may_have_donors(subject: &Subject) -> bool {
    let repository_of = |index: usize| subject.backups[index].0.repository;
    subject.members.iter().any(|member| member.standing != Standing::Trashed)
        || (1..subject.backups.len()).any(|index| repository_of(index) != repository_of(0))
}

/// Returns the point that the request names, unless it has a problem. A damaged backup is accepted with `skip_damaged`, or
/// if its restore may find the lost data elsewhere.
pub(super) fn select<'a>(
    cx: &BackupContext<'a>,
    subject: &'a Subject<'a>,
    request: &v1::RestoreGuestRequest,
) -> Result<Point<'a>> {
    let word = request.point.as_str();
    let accepts_damaged = request.skip_damaged || may_have_donors(subject);
    let points = points::collect(cx, subject);
    let latest = points.iter().find(|point| is_latest_backup(point)).map(|point| point.shown.clone());
    let mut point = find_among(cx.state, subject, word, points)?;

    if point.is_incomplete && request.allow.iter().any(|entry| entry == points::MISSING_DISKS) {
        point.problem = None;
    }
    match (accept(point, accepts_damaged), latest.filter(|_| word == "latest-backup")) {
        (Err(problem), Some(v1::TimelinePoint { id, taken_ms, .. })) => {
            let cause = format!("the newest intact backup is {id} from {}", format_date(taken_ms));
            Err(problem.cause(cause).into())
        }
        (accepted, _) => Ok(accepted?),
    }
}

/// Returns the point that `word` names, even if it has a problem.
pub(super) fn find<'a>(cx: &BackupContext<'a>, subject: &'a Subject<'a>, word: &str) -> Result<Point<'a>> {
    find_among(cx.state, subject, word, points::collect(cx, subject))
}

fn find_among<'a>(
    state: &MetaState,
    subject: &Subject,
    word: &str,
    mut points: Vec<Point<'a>>,
) -> Result<Point<'a>> {
    check_known(subject)?;
    if word == "latest-backup"
        && let Some(index) = newer_damaged_backup(&points)
    {
        return Ok(points.swap_remove(index));
    }

    let minute_ms = parse_date(word).ok().filter(|_| word.contains(':'));
    let (base, qualifier) = word.split_once(':').map_or((word, None), |(base, rest)| (base, Some(rest)));
    let is_named = |point: &Point| {
        let shown = &point.shown;
        match (word, shown.first_ms) {
            (_, Some(first_ms)) => minute_ms
                .is_some_and(|ms| ms.is_multiple_of(MINUTE) && (first_ms..=shown.taken_ms).contains(&ms)),
            ("latest-snapshot", _) => point.is_latest && shown.kind() == PointKind::Snapshot,
            ("latest-backup", _) => is_latest_backup(point),
            _ => {
                let mut backups = point.disks.iter().filter_map(Disk::backup);
                let has_base =
                    shown.id.split(':').next() == Some(base) || backups.any(|found| found.backup.id == base);
                shown.id == word || (has_base && qualifier.is_none_or(|text| text == point.qualifier()))
            }
        }
    };
    let (mut named, others): (Vec<_>, Vec<_>) = points.into_iter().partition(is_named);
    if minute_ms.is_some() {
        check_minute(state, subject, word, !named.is_empty())?;
    }
    if word == "trash" {
        named.truncate(1);
    } else if named.iter().all(|point| point.shown.kind() == PointKind::Backup) {
        // The backups with one ID have the same contents in every repository.
        named.sort_by_key(|point| point.problem.is_some());
        named.truncate(1);
    } else if named.iter().any(Point::is_current) {
        named.retain(Point::is_current);
    }
    if named.len() > 1 && named.iter().any(|point| point.problem.is_none()) {
        let ids = Vec::from_iter(named.iter().map(|point| point.shown.id.clone()));
        let failure =
            Failure::new(ErrorCode::NOT_RECOVERED, format!("{} has several points {word}", subject.name));
        return Err(failure.fix(format!("name one disk, or choose one of {}", abbreviate(&ids))).into());
    }
    let mut point = named.into_iter().next().ok_or_else(|| unknown_point(subject, word, &others))?;
    if let Some(minute_ms) = minute_ms {
        point.shown.id = format_minute(minute_ms);
    }
    Ok(point)
}

fn accept(mut point: Point, accepts_damaged: bool) -> Result<Point, Failure> {
    match point.problem.take() {
        Some(problem) if !(accepts_damaged && point.shown.damaged) => Err(problem),
        _ => Ok(point),
    }
}

fn is_latest_backup(point: &Point) -> bool {
    point.is_latest && point.shown.kind() == PointKind::Backup
}

/// Returns the position of the newest backup if that is damaged or has vanished. An older one must not be restored
/// unnoticed in its place.
fn newer_damaged_backup(points: &[Point]) -> Option<usize> {
    points.iter().take_while(|point| !is_latest_backup(point)).position(|point| {
        !point.shown.other_guest
            && point.problem.as_ref().is_some_and(|problem| problem.code == ErrorCode::BACKUP_DAMAGED)
    })
}

/// Refuses a minute that the clock has repeated, and explains one that is missing.
fn check_minute(state: &MetaState, subject: &Subject, word: &str, is_found: bool) -> Result<()> {
    let mut refusals = subject.present().filter_map(|member| find_source(state, &member.name, word).err());
    refusals.find(|refusal| !is_found || refusal.code() == ErrorCode::AMBIGUOUS_MINUTE).map_or(Ok(()), Err)
}

fn unknown_point(subject: &Subject, word: &str, points: &[Point]) -> Failure {
    let name = &subject.name;
    let failure =
        Failure::new(ErrorCode::UNKNOWN_GUEST_OR_POINT, format!("{name} has no usable point {word:.300}"))
            .fix(format!(
                "give a @SNAPSHOT, a time such as 14:32, or a point from: blockctl timeline {name}"
            ));
    let mut repositories = BTreeSet::new();
    let candidates = Vec::from_iter(points.iter().filter(|point| point.is_usable()).filter_map(|point| {
        let v1::TimelinePoint { id, taken_ms, repository, .. } = &point.shown;
        let place = repository.as_ref()?;
        repositories.insert(place).then(|| format!("backup {id} of {} in {place}", format_date(*taken_ms)))
    }));
    if word != "latest-backup" || candidates.is_empty() {
        return failure;
    }
    failure
        .cause("no backup is known to have its latest state, and dates can be wrong")
        .cause(format!("the candidates are {}", candidates.join(", ")))
}

/// Returns the newest intact point of a damaged volume's guest, or else of the volume alone, with the name to restore.
pub(crate) fn newest(view: &View, volume: VolumeId) -> Option<(String, v1::TimelinePoint)> {
    let cx = BackupContext::new(view.core, view.state, None);
    let key = plans::guest_of(view.state, volume)?;
    let guest = if plans::find_guest(view.state, &key.name).is_ok() { key.name } else { key.full_name() };
    let mut names = vec![guest, view.state.volumes().get(&volume)?.name.clone()];
    names.dedup();
    for name in names {
        let Ok(subject) = Subject::find(&cx, &name) else { continue };
        let Some(member) = subject.present().find(|member| member.volume == volume) else { continue };
        let found = points::collect(&cx, &subject).into_iter().find(|point| {
            let is_minute =
                point.shown.kind() == PointKind::Minute && point.is_usable() && point.is_current();
            (point.is_latest || is_minute) && point.disks.iter().any(|disk| disk.is_continued_by(member))
        });
        if let Some(point) = found {
            return Some((name, point.shown));
        }
    }
    None
}

fn absent(name: String, kind: GuestKind) -> v1::GuestSummary {
    v1::GuestSummary { name, kind: kind.into(), state: GuestState::Absent.into(), ..Default::default() }
}

/// Adds a disk to the summary of an absent guest. `described` has the guest's kind and title.
fn add_disk<'m>(
    all: &'m mut BTreeMap<String, v1::GuestSummary>,
    name: String,
    disk: v1::GuestDisk,
    described: Option<(GuestKind, &String)>,
) -> &'m mut v1::GuestSummary {
    let kind = if name == disk.volume { GuestKind::Volume } else { GuestKind::Group };
    let guest = all.entry(name.clone()).or_insert_with(|| absent(name, kind));
    if let Some((kind, title)) = described {
        guest.set_kind(kind);
        guest.title.clone_from(title);
    }
    guest.disks.retain(|other| other.volume != disk.volume);
    guest.disks.push(disk);
    guest
}

/// Returns the guests that exist only in the trash, in replaced volumes or in backups, as far as the caller sees them.
pub(crate) fn absent_guests(view: &View, call: &Call) -> Vec<v1::GuestSummary> {
    let state = view.state;
    let cx = BackupContext::new(view.core, state, Some(call));
    let mut all = BTreeMap::new();
    let mut instants = BTreeMap::<_, u32>::new();
    for Found { repository, backup } in visible_backups(&cx) {
        let volume = holder(&cx, backup);
        if volume.is_some_and(|volume| state.volumes().contains_key(&volume)) {
            continue;
        }
        let name = guest_of_backup(&cx, backup).name;
        let found = instants
            .entry((name.clone(), repository, backup.instant.as_ref().ok_or(&backup.id)))
            .or_default();
        *found += 1;
        let described = backup.guest.as_ref();
        let slot = described.map(|guest| guest.slot.clone()).unwrap_or_default();
        let disk = v1::GuestDisk { volume: backup.volume.clone(), slot, size_bytes: backup.size };
        let guest = add_disk(&mut all, name, disk, described.map(|guest| (guest.kind(), &guest.title)));
        if described.is_none_or(|guest| *found >= guest.disks) {
            guest.last_backup_ms = guest.last_backup_ms.max(Some(backup.taken_ms));
        }
    }
    for &volume in state.features.restore.replaced.keys().chain(state.trash().keys()) {
        let trashed = state.trash().get(&volume).map(|row| &row.volume.name);
        let name = replaced(state, volume).map(|row| &row.name).or(trashed);
        let Some((name, key)) = name.zip(last_guest(state, volume)) else { continue };
        let disk = v1::GuestDisk {
            volume: name.clone(),
            slot: slot_of(state, volume),
            size_bytes: state.size_of(volume),
        };
        let record = guests::latest_record(state, volume).filter(|_| key.owner.is_some());
        add_disk(&mut all, key.name, disk, record.map(|(_, record)| (record.kind(), &record.title)));
    }
    for key in state.volumes().keys().filter_map(|volume| plans::guest_of(state, *volume)) {
        all.remove(&key.name);
    }
    all.retain(|name, _| !is_temporary(name) && state.volume_named(name).is_none() && call.sees(state, name));
    all.into_values().collect()
}

/// Returns the problems of a live volume, each with its remedy.
fn diagnose(view: &View, id: VolumeId) -> Vec<String> {
    let mut volume = volume_view(view, id);
    note_suspect_drives(view, &mut volume);
    let name = &volume.name;
    let is_readable = !is_unreadable(view.state, id);
    let is_damaged = volume.state() == v1::VolumeState::Damaged;

    let mut findings = Vec::from_iter(volume.hold.iter().map(|hold| format!("It is {}", hold.reason)));
    findings.extend(volume.faults.iter().map(|fault| format!("Fault: {}", fault.describe(""))));
    if !is_readable {
        let advice =
            "If you can, start their hosts, which loses nothing. Otherwise see docs/guides/lost-copies.md";
        findings.push(format!(
            "Some chunks have no reachable in-sync copy, so its snapshots are unusable too. {advice}"
        ));
    } else if let Some(lost) = volume.lost_data.as_ref().filter(|_| is_damaged) {
        findings.push(format!("It has lost data: {}", abbreviate_ranges(&lost.ranges)));
        // The timeline is the list of the other options.
        let advice = lost.advice.trim_end_matches(other_options(name).as_str());
        findings.push(format!("To end the error, {advice}"));
    } else if volume.unhealthy_chunks > 0 {
        findings.push("It is degraded but has all its data, so this needs no restore".into());
    }
    if volume.bad_blocks > 0 && !is_damaged {
        findings.push(format!(
            "It has {}. To repair them, run: blockctl volume verify {name} --repair",
            count(volume.bad_blocks, "bad block")
        ));
    }
    let blocked = volume.session.iter().filter(|session| !session.wait_reason.is_empty());
    findings.extend(blocked.map(|session| format!("Its I/O is blocked: {}", session.wait_reason)));
    findings
}
