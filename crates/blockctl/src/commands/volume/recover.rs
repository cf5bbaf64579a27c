//! `blockctl volume recover`. See `docs/guides/recovery.md`.
//!
//! No step deletes anything. A snapshot is restored by a rollback with a safety snapshot. A backup is restored into a
//! new volume, after the old one has been renamed.

use super::show::fault_text;
use super::verify::Verify;
use super::wait_until_ready;
use crate::commands::job;
use crate::commands::key::export_reminder;
use crate::commands::snapshot::{SEAL_TIMEOUT, time_suffix};
use crate::prelude::*;
use crate::values::SnapshotName;
use serde::Serialize;
use std::io::IsTerminal;

/// The number of recovery points in the text output.
const POINTS_SHOWN: usize = 20;
/// The prefix of the snapshot that precedes a rollback.
const BEFORE_ROLLBACK: &str = "before-rollback-";
/// The prefix of the snapshot that precedes a recovery from a backup.
const BEFORE_RECOVERY: &str = "before-recovery-";
/// Joins the name of a volume that a backup has replaced and the time of that recovery.
const PREVIOUS_INFIX: &str = "-before-";

/// Diagnose a volume, and return it to a snapshot or a backup.
///
/// Its current contents are always kept.
///
/// On a terminal, the command lists the snapshots and backups and asks for one. Otherwise it only lists them, unless
/// `--from` names one. It then takes a safety snapshot, restores, and verifies all replicas of the result.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!(
    "volume recover db",
    "volume recover db --from db@monday --yes",
    "volume recover db --from latest-backup --as db-check",
))]
pub struct Recover {
    /// Name of the volume. It need not exist any more.
    volume: String,
    /// What to restore: VOLUME@SNAPSHOT, the ID of a backup, latest-snapshot or latest-backup.
    #[arg(long, value_name = "POINT")]
    from: Option<String>,
    /// Restore into a new volume with this name, and leave the volume as it is.
    #[arg(long = "as", value_name = "NAME")]
    new_name: Option<String>,
}

/// A snapshot or a backup that can be restored.
#[derive(Clone, Debug, Serialize)]
struct Point {
    /// `VOLUME@SNAPSHOT`, or the ID of the backup.
    name: String,
    /// The repository of a backup.
    repository: Option<String>,
    taken_ms: u64,
}

impl Point {
    fn kind(&self) -> &'static str {
        if self.repository.is_some() { "backup" } else { "snapshot" }
    }

    /// Returns whether `--from` selects this point. `latest-snapshot` skips the safety snapshots of earlier attempts,
    /// because they hold the damage.
    fn matches(&self, choice: &str) -> bool {
        let snapshot = self.name.split_once('@').map_or("", |(_, snapshot)| snapshot);
        let is_safety = [BEFORE_ROLLBACK, BEFORE_RECOVERY].iter().any(|prefix| snapshot.starts_with(prefix));
        self.name == choice || (choice.strip_prefix("latest-") == Some(self.kind()) && !is_safety)
    }
}

/// Returns what is wrong with a volume, each with its remedy.
fn diagnose(volume: &v1::Volume) -> Vec<String> {
    let name = &volume.name;
    let mut findings = Vec::from_iter(volume.hold.iter().map(|hold| format!("It is {}", hold.reason)));
    findings.extend(volume.faults.iter().map(|fault| format!("Fault: {}", fault_text(fault))));
    let is_damaged = volume.state() == v1::VolumeState::Damaged;
    if is_unreadable(volume) {
        let advice =
            "If you can, start their nodes, which loses nothing. Otherwise see docs/guides/lost-replicas.md";
        findings.push(format!(
            "Some chunks have no reachable in-sync replica, so its snapshots are unusable too. {advice}"
        ));
    } else if is_damaged {
        findings.push(
            "It has lost data: some blocks are bad on every replica. Restore it, or overwrite them".into(),
        );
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
    if findings.is_empty() {
        findings.push("Its replicas are healthy, so any damage was written by its guest".into());
    }
    if volume.rewind.as_ref().is_some_and(|history| !history.ranges.is_empty()) && !is_unreadable(volume) {
        findings
            .push(format!("It can also return to a recent minute: blockctl volume rewind {name} --to TIME"));
        if is_damaged {
            findings.push("Only a minute before the bad blocks were written avoids them".into());
        }
    }
    findings.extend(
        guest_node(volume)
            .map(|node| format!("It is attached on {node}, and must be detached to be replaced")),
    );
    findings
}

fn is_unreadable(volume: &v1::Volume) -> bool {
    volume.unhealthy_chunks > 0 && volume.lowest_in_sync == 0
}

fn guest_node(volume: &v1::Volume) -> Option<&str> {
    let session = volume.guest().filter(|session| session.state() != v1::SessionState::Closing)?;
    Some(&session.node_name)
}

async fn diagnose_missing(control: &Control, name: &str) -> Result<Vec<String>> {
    let trash = control.call(v1::ListTrashRequest {}, Rpc::list_trash).await?.volumes;
    let mut findings = vec![match trash.iter().any(|volume| volume.name == name) {
        true => format!("It is in the trash. To get it back unchanged, run: blockctl volume undelete {name}"),
        false => "It does not exist".into(),
    }];
    let volumes = control.call(v1::ListVolumesRequest {}, Rpc::list_volumes).await?.volumes;
    let prefix = format!("{name}{PREVIOUS_INFIX}");
    let previous = volumes.into_iter().map(|volume| volume.name).filter(|old| old.starts_with(&prefix)).max();
    findings.extend(previous.map(|old| {
        format!("A recovery has kept its contents. If that recovery failed, run: blockctl volume rename {old} {name}")
    }));
    Ok(findings)
}

/// Lowers each date that exceeds a later one. The points are given oldest first, and a clock may have been wrong.
fn keep_order(points: &mut [Point]) {
    for index in (1..points.len()).rev() {
        points[index - 1].taken_ms = points[index - 1].taken_ms.min(points[index].taken_ms);
    }
}

/// Returns the usable snapshots and backups of a volume, newest first.
async fn points(control: &Control, name: &str, volume: Option<&v1::Volume>) -> Result<Vec<Point>> {
    let mut points = Vec::new();
    // The caller may be confined to a project.
    let listed = empty_if_denied(control.call(v1::ListRequest {}, Rpc::list_repositories).await)?;
    for repository in listed.repositories {
        let request = v1::ListBackupsRequest { repository: Some(repository.name), name: Some(name.into()) };
        let catalog = control.call(request, Rpc::list_backups).await?;
        let first = points.len();
        for backup in catalog.backups.into_iter().filter(|backup| !backup.damaged && !backup.predecessor) {
            points.push(Point {
                name: backup.id,
                repository: Some(catalog.repository.clone()),
                taken_ms: backup.taken_ms,
            });
        }
        keep_order(&mut points[first..]);
    }
    if volume.is_some_and(|volume| !is_unreadable(volume)) {
        let snapshots = control
            .call(v1::ListSnapshotsRequest { volume: name.into(), include_cold: false }, Rpc::list_snapshots)
            .await?
            .snapshots;
        let first = points.len();
        for snapshot in snapshots.iter().filter(|snapshot| snapshot.sealed && !snapshot.damaged) {
            points.push(Point {
                name: SnapshotName::of(snapshot).to_string(),
                repository: None,
                taken_ms: snapshot.created_ms,
            });
        }
        keep_order(&mut points[first..]);
    }
    points.sort_by_key(|point| point.taken_ms);
    points.reverse();
    Ok(points)
}

fn overview(name: &str, findings: &[String], points: &[Point]) -> String {
    let row = |(point, number): (&Point, usize)| {
        let taken = format!("{} ({})", format_date(point.taken_ms), ago(point.taken_ms));
        let place = point.repository.clone();
        [number.to_string(), point.kind().into(), point.name.clone(), taken, place.unwrap_or_default()]
    };
    let older = points.len().saturating_sub(POINTS_SHOWN);
    let listing = match points {
        [] => "It has no usable snapshot, and no known backup. To look again, run: blockctl backup list --refresh".into(),
        _ => table(&["NO", "KIND", "POINT", "TAKEN", "REPOSITORY"], points.iter().zip(1..=POINTS_SHOWN).map(row)),
    };
    let findings = findings.iter().map(|finding| format!("- {finding}\n")).collect::<Vec<_>>().concat();
    format!("Volume {name}:\n{findings}\n{listing}{}", text_if(older > 0, format!("\n... and {older} older")))
}

fn cannot(name: &str, cause: impl AsRef<str>, fix: impl Into<String>) -> Failure {
    Failure::new(ErrorCode::NOT_RECOVERED, format!("volume {name} was not recovered")).cause(cause).fix(fix)
}

impl Recover {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let control = context.control()?;
        let name = &self.volume;
        let volume = match control.volume(name).await.map_err(Failure::from) {
            Err(error) if error.exit == exit::NOT_FOUND => None,
            volume => Some(volume?),
        };
        let findings = match &volume {
            Some(volume) => diagnose(volume),
            None => diagnose_missing(&control, name).await?,
        };
        let points = points(&control, name, volume.as_ref()).await?;
        let text = overview(name, &findings, &points);
        let can_ask = std::io::stdin().is_terminal() && context.format == Format::Table && !points.is_empty();
        let choice = match &self.from {
            Some(from) => from.clone(),
            None if can_ask => {
                eprint!("{text}\n\nNumber or name of the point to restore, or nothing to stop: ");
                let typed = read_line("the terminal")?;
                if typed.trim().is_empty() {
                    return Ok(Output::message("volume.recover/1", "Nothing was changed".into()));
                }
                let numbered =
                    typed.trim().parse().ok().and_then(|number: usize| points.get(number.checked_sub(1)?));
                numbered.map_or(typed.trim(), |point| &point.name).to_owned()
            }
            None => {
                let hint = text_if(
                    !points.is_empty(),
                    format!("\n\nTo restore one, run: blockctl volume recover {name} --from POINT"),
                );
                let json = json!({"volume": name, "findings": findings, "points": points});
                return Ok(Output::new("volume.diagnosis/1", json, text + &hint));
            }
        };
        let point = points.iter().find(|point| point.matches(&choice));
        let unknown = || {
            cannot(
                name,
                format!("it has no usable point {choice}"),
                format!("blockctl volume recover {name}"),
            )
        };
        self.restore(context, volume.as_ref(), point.ok_or_else(unknown)?).await
    }

    async fn restore(&self, context: &Context, volume: Option<&v1::Volume>, point: &Point) -> Result<Output> {
        let name = &self.volume;
        let replaced = volume.filter(|_| self.new_name.is_none());
        let target = self.new_name.as_ref().unwrap_or(name);
        if let Some(hold) = replaced.and_then(|volume| volume.hold.as_ref()) {
            return Err(cannot(
                name,
                format!("it is {}", hold.reason),
                "restore into another volume with --as",
            ));
        } else if let Some(node) = replaced.and_then(guest_node) {
            return Err(cannot(
                name,
                format!("it is attached on {node}"),
                "stop its guest, or restore into another volume with --as",
            ));
        }
        let what = format!("{} {} of {}", point.kind(), point.name, format_date(point.taken_ms));
        let change = match replaced {
            Some(_) => context.destructive_change(
                &format!("return volume {name} to {what}, and keep its current contents"),
                name,
            )?,
            None => context.change(&format!("restore {what} as volume {target}"))?,
        };
        if context.dry_run {
            return Ok(change.preview());
        }
        let change = change.with_timeout(SEAL_TIMEOUT);
        let suffix = time_suffix();
        let mut lines = Vec::new();
        let previous = match (&point.repository, replaced) {
            (None, Some(_)) => Some(roll_back(&change, &point.name).await?),
            (None, None) => clone(&change, &point.name, target).await.map(|()| None)?,
            (Some(repository), None) => {
                restore_backup(&change, repository, point, target, None).await.map(|()| None)?
            }
            (Some(repository), Some(volume)) => {
                lines.extend(safety_snapshot(&change, volume, &suffix).await);
                let old = format!("{name}{PREVIOUS_INFIX}{suffix}");
                replace(&change, repository, point, name, &old).await?;
                lines.extend(inherit(&change, volume, &old).await?);
                Some(old)
            }
        };
        lines.push(validate(context, target).await?);
        lines.insert(0, format!("Recovered volume {target} from {what}"));
        lines.extend(previous.iter().map(|previous| format!("The previous contents are in {previous}")));
        let json = json!({"volume": target, "point": point, "previous": previous});
        let recovered = change.control().volume(target).await.unwrap_or_default();
        let has_new_key = volume.is_none_or(|volume| volume.key != recovered.key);
        let text = lines.join("\n") + &text_if(has_new_key, export_reminder(&recovered));
        Ok(Output::new("volume.recover/1", json, text))
    }
}

fn parse_snapshot(name: &str) -> SnapshotName {
    name.parse().expect("a point without a repository is a snapshot")
}

/// Rolls a volume back, and returns the name of its safety snapshot.
async fn roll_back(change: &Change, snapshot: &str) -> Result<String> {
    let snapshot = parse_snapshot(snapshot);
    let request = v1::RollbackVolumeRequest {
        name: Some(snapshot.clone()),
        no_safety_snapshot: false,
        request_id: request_id(),
    };
    change.send(request, Rpc::rollback_volume).await?;
    wait_until_ready(change.control(), &snapshot.volume).await?;
    let snapshots = change.control().volume(&snapshot.volume).await?.snapshots;
    let safety = snapshots.iter().rfind(|name| name.starts_with(BEFORE_ROLLBACK));
    Ok(SnapshotName::new(&snapshot.volume, safety.map_or("", String::as_str)).to_string())
}

async fn clone(change: &Change, snapshot: &str, name: &str) -> Result<()> {
    let SnapshotName { volume: source, snapshot } = parse_snapshot(snapshot);
    let request = v1::CloneVolumeRequest {
        source,
        snapshot,
        name: name.into(),
        request_id: request_id(),
        ..Default::default()
    };
    change.send(request, Rpc::clone_volume).await?;
    wait_until_ready(change.control(), name).await
}

/// Takes a snapshot if the volume still allows that, and otherwise says so. The volume itself is kept in any case.
async fn safety_snapshot(change: &Change, volume: &v1::Volume, suffix: &str) -> Option<String> {
    if is_unreadable(volume) {
        return Some("No safety snapshot was taken, because the volume is not readable".into());
    }
    let names = vec![SnapshotName::new(&volume.name, &format!("{BEFORE_RECOVERY}{suffix}"))];
    let request = v1::CreateSnapshotsRequest { names, request_id: request_id(), ..Default::default() };
    let error = change.send(request, Rpc::create_snapshots).await.err()?;
    Some(format!("No safety snapshot was taken: {}", error.message))
}

async fn restore_backup(
    change: &Change,
    repository: &str,
    point: &Point,
    name: &str,
    replaces: Option<&str>,
) -> Result<()> {
    let request = v1::StartRestoreRequest {
        repository: Some(repository.into()),
        backup: point.name.clone(),
        replaces: replaces.map(Into::into),
        name: name.into(),
        request_id: request_id(),
        ..Default::default()
    };
    job::run(change, "", request, Rpc::start_restore).await.map(drop)
}

/// Reads and compares all replicas of a volume, and returns the report.
async fn validate(context: &Context, name: &str) -> Result<String> {
    let report = Verify::of(name).run(context).await?;
    if report.exit == 0 {
        return Ok(report.text);
    }
    Err(Failure::new(
        ErrorCode::NOT_RECOVERED,
        format!("the restored volume {name} has failed its verification"),
    )
    .with_exit(exit::FAILURE)
    .cause(report.text.replace('\n', " "))
    .cause("the previous contents still exist")
    .fix("recover from another snapshot or backup"))
}

/// Renames the volume `name` to `old`, and restores a backup in its place. Undoes the rename if the restore fails.
///
/// The job passes the volume's backups and standbys to the new volume. The rename comes first, so that the name passes
/// with them even if this command is interrupted, and so that no guest starts on the damaged contents meanwhile.
async fn replace(change: &Change, repository: &str, point: &Point, name: &str, old: &str) -> Result<()> {
    let rename = async |from: &str, to: &str| {
        let request = v1::RenameVolumeRequest { name: from.into(), to: to.into(), request_id: request_id() };
        change.send(request, Rpc::rename_volume).await
    };
    rename(name, old).await?;
    let Err(error) = restore_backup(change, repository, point, name, Some(old)).await else { return Ok(()) };
    Err(match rename(old, name).await {
        Ok(_) => error.cause(format!("volume {name} is unchanged")),
        Err(_) => error.cause(format!("the previous contents of {name} are in volume {old}")),
    })
}

/// Attaches the snapshot policies of `volume` to the volume that has taken its name. Returns what stays with `old`.
async fn inherit(change: &Change, volume: &v1::Volume, old: &str) -> Result<Vec<String>> {
    let name = &volume.name;
    let mut notes = Vec::new();
    let attached = change.control().volume(name).await?.policies;
    for policy in volume.policies.iter().filter(|policy| !attached.contains(policy)) {
        let request = v1::AttachPolicyRequest {
            name: policy.clone(),
            volume: name.clone(),
            detach: false,
            request_id: request_id(),
        };
        let error = change.send(request, Rpc::attach_policy).await.err();
        notes.extend(error.map(|error| format!("Policy {policy} was not attached: {}", error.message)));
    }
    let users = Vec::from_iter(volume.grants.iter().map(|grant| &grant.user));
    notes.extend(
        (!users.is_empty())
            .then(|| format!("The grants of {} stay with {old}; repeat `volume grant`", list(&users))),
    );
    Ok(notes)
}
