//! The node's problems, for `/healthz` and the status call.
//!
//! Each text names the affected object, the duration of the problem, its cause and, where possible, the
//! remedy.

use super::member::Member;
use super::search::RETRY_INTERVAL;
use crate::tools::format::remedy;
use event_loop::counters::IoCounters;
use event_loop::export::statistics::volume_name;
use event_loop::status::{DriveCounts, Status};
use event_loop::sys;
use grpc::v1::{MountState, NodeProblem, NodeProblemKind, ProblemSubject};
use node::{DriveState, RETRIES_MAX, RetryStatus};
use proto::control::MetaRefusal;
use proto::{DriveId, Span, Time};
use std::time::Duration;

/// An attachment that has waited for less than this is normal and is not reported.
const ATTACH_GRACE_PERIOD: Duration = Duration::from_secs(2);
/// The same for a write to the state directory.
const STATE_DIR_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// The problem of a node whose shard does not respond to a query.
pub const SHARD_UNRESPONSIVE: &str = "the event loop is not responding";

/// Returns the time that has passed since `since` on the shard's clock.
#[must_use]
pub fn ago(since: Time) -> Span {
    sys::now().since(since)
}

/// Formats the duration of a problem in whole seconds.
fn format_age(age: Duration) -> String {
    proto::text::format_duration(Duration::from_secs(age.as_secs()))
}

/// The reportable state of one drive, whether or not it is mounted.
#[derive(Clone, Debug, Default)]
pub struct DriveReport {
    /// Drive id, or 0 until it is known.
    pub drive: u64,
    pub path: String,
    pub capacity: u64,
    pub state: MountState,
    /// Why the drive is not serving. Empty while it is serving.
    pub reason: String,
    /// Time since the drive entered this state.
    pub state_age: Duration,
    pub counts: DriveCounts,
    pub completed: IoCounters,
    pub journal: node::JournalUsage,
    pub corruption: node::CorruptionCounters,
    pub map: node::MapUsage,
}

impl DriveReport {
    #[must_use]
    pub fn is_serving(&self) -> bool {
        self.state == MountState::Serving
    }

    /// Adds the report of a further slice. The drive serves only if all its slices do.
    fn merge(&mut self, slice: DriveReport) {
        self.capacity += slice.capacity;
        self.counts.reads += slice.counts.reads;
        self.counts.writes += slice.counts.writes;
        self.counts.flushes += slice.counts.flushes;
        self.counts.bytes_read += slice.counts.bytes_read;
        self.counts.bytes_written += slice.counts.bytes_written;
        self.completed.merge(&slice.completed);
        self.journal.used_bytes += slice.journal.used_bytes;
        self.journal.size_bytes += slice.journal.size_bytes;
        self.corruption.bad_blocks += slice.corruption.bad_blocks;
        self.corruption.found_blocks += slice.corruption.found_blocks;
        self.corruption.repaired_blocks += slice.corruption.repaired_blocks;
        self.corruption.scrubbed_bytes += slice.corruption.scrubbed_bytes;
        self.map.merge(&slice.map);
        if self.is_serving() && !slice.is_serving() {
            self.state = slice.state;
            self.reason = slice.reason;
            self.state_age = slice.state_age;
        }
    }
}

/// Lists the shard's drives together with the drives that could not be mounted.
#[must_use]
pub fn drives(member: &Member, status: &Status) -> Vec<DriveReport> {
    let missing = member.mounts.missing();
    let slices = status
        .drives
        .iter()
        // For a drive whose mount has failed, the search has the more complete record.
        .filter(|drive| missing.iter().all(|missing| !drive.superblock_id.belongs_to(missing.drive)))
        .map(|drive| {
            (
                drive.superblock_id,
                DriveReport {
                    drive: drive.drive,
                    path: drive.path.clone(),
                    capacity: drive.capacity,
                    state: name(&drive.state),
                    reason: reason(&drive.state),
                    state_age: drive.since.map_or(Duration::ZERO, |t| Duration::from_nanos(ago(t).0)),
                    counts: drive.counts,
                    completed: drive.completed,
                    journal: drive.journal,
                    corruption: drive.corruption,
                    map: drive.map,
                },
            )
        })
        .collect();
    let drives = event_loop::device::slices::fold(
        slices,
        |(id, _)| *id,
        |(id, whole), (_, slice)| {
            whole.drive = if slice.drive == 0 { whole.drive } else { id.0 };
            whole.merge(slice);
        },
    );
    let mut reports = Vec::new();
    for (id, mut report) in drives {
        if report.state == MountState::Failed
            && let Some(next) = next_retry(member, id)
        {
            report.reason = format!("{}. {next}", report.reason);
        }
        reports.push(report);
    }
    for missing in missing {
        let next = next_retry(member, missing.drive)
            .unwrap_or_else(|| format!("Retrying every {} s", RETRY_INTERVAL.as_secs()));
        reports.push(DriveReport {
            drive: missing.drive.0,
            path: missing.path.display().to_string(),
            state: MountState::Failed,
            reason: format!("cannot mount it: {}. {next}", missing.error),
            state_age: missing.since.elapsed(),
            ..DriveReport::default()
        });
    }
    reports
}

/// Says what happens next to a drive that has failed.
fn next_retry(member: &Member, drive: DriveId) -> Option<String> {
    match member.mounts.retries.status(drive)? {
        RetryStatus::Pending(_) if member.mounts.claims().holds(drive) => {
            Some("The drive will be retried when the kernel has ended its outstanding I/O".into())
        }
        RetryStatus::Pending(retry) => Some(format!("Retry {retry} of {RETRIES_MAX} is pending")),
        RetryStatus::GivenUp => Some(format!(
            "All {RETRIES_MAX} retries are used up. If the fault has been repaired, run blockctl drive add \
             --no-format PATH"
        )),
        RetryStatus::Retried(_) => None,
    }
}

fn name(state: &DriveState) -> MountState {
    match state {
        DriveState::Mounting => MountState::Opening,
        DriveState::AwaitingConfirmation { .. } => MountState::Confirming,
        DriveState::Serving => MountState::Serving,
        DriveState::RolledBack => MountState::RolledBack,
        DriveState::Failed(_) => MountState::Failed,
        DriveState::Closed => MountState::Closed,
    }
}

fn reason(state: &DriveState) -> String {
    match state {
        DriveState::Serving => String::new(),
        DriveState::Mounting => {
            "replaying the journal. If this takes long, check the kernel log for device errors".into()
        }
        DriveState::AwaitingConfirmation { refusal: None } => {
            "waiting for the cluster leader to confirm the drive's mount history".into()
        }
        DriveState::AwaitingConfirmation { refusal: Some(MetaRefusal::UnknownDrive) } => {
            "the cluster does not know this drive. It is not registered yet, or it was removed from the cluster. \
             To reuse a removed drive, reformat it: blockctl drive add PATH --force=REASON"
                .into()
        }
        DriveState::AwaitingConfirmation { refusal: Some(refusal) } => {
            format!("the cluster refused to confirm the drive: {}", node::describe_refusal(refusal))
        }
        DriveState::RolledBack => {
            "the drive was restored from an image or copied, so its copies cannot be trusted. Replace it: \
             blockctl drive replace DRIVE DEVICE (docs/guides/hosts-and-drives.md#replace-a-drive)"
                .into()
        }
        DriveState::Failed(failure) => format!("{failure}. {}", remedy(failure)),
        DriveState::Closed => "blockd is shutting down".into(),
    }
}

fn volume_problem(volume: &str, text: String) -> NodeProblem {
    NodeProblem::new(NodeProblemKind::Volume, text).about(ProblemSubject::of_volume(volume))
}

/// Returns the current problems. The node is healthy if there are none.
#[must_use]
pub fn problems(member: &Member, status: &Status) -> Vec<NodeProblem> {
    let drives = drives(member, status).into_iter().filter(|drive| !drive.is_serving()).map(|drive| {
        let known = (drive.drive != 0).then_some(DriveId(drive.drive));
        let id = known.map(|id| format!(" ({id})")).unwrap_or_default();
        let state = drive.state;
        let age = format_age(drive.state_age);
        let text = format!("drive {}{id} is not serving ({state} for {age}): {}", drive.path, drive.reason);
        NodeProblem {
            subject: known.map(ProblemSubject::of_drive),
            ..NodeProblem::new(NodeProblemKind::Drive, text)
        }
    });
    let snapshot = member.snapshot();
    let blocked = snapshot.sessions.iter().filter_map(|session| {
        let reason = session.waiting.as_ref()?;
        Some(match status.session_names.get(&session.branch) {
            Some(volume) => volume_problem(volume, format!("I/O on volume {volume} is blocked: {reason}")),
            None => {
                let branch = session.branch.0;
                let text = format!("I/O on branch {branch} is blocked: {reason}");
                NodeProblem { branch: Some(branch), ..NodeProblem::new(NodeProblemKind::Volume, text) }
            }
        })
    });
    let stalled = snapshot.stalls.iter().map(|stall| {
        let volume = volume_name(&stall.volume);
        let age = format_age(Duration::from_nanos(stall.waited.0));
        let text =
            format!("I/O on volume {volume} has been stalled for {age}; blockctl status gives the cause");
        volume_problem(volume, text)
    });
    let attaching = status.attaching.iter().filter_map(|attachment| {
        let node::PendingAttachment { volume, since, exports, queued_requests, reason, .. } = attachment;
        let volume = volume_name(volume);
        let age = Some(Duration::from_nanos(ago(*since).0)).filter(|age| *age >= ATTACH_GRACE_PERIOD)?;
        let text = format!(
            "volume {volume} has been waiting to attach for {} (exports: {exports}, blocked \
             requests: {queued_requests}): {reason}",
            format_age(age)
        );
        Some(volume_problem(volume, text))
    });
    let metad_problem = match member.metad.last_response() {
        None => Some("no metadata server has responded yet".to_string()),
        Some((_, ago)) if ago.as_secs() >= 5 => {
            Some(format!("no metadata server has responded for {}", format_age(ago)))
        }
        Some(_) => None,
    };
    let system_disk =
        system_disk_problem(member).map(|text| NodeProblem::new(NodeProblemKind::StateDir, text));
    drives
        .chain(system_disk)
        .chain(stalled)
        .chain(blocked)
        .chain(attaching)
        .chain(metad_problem.map(|text| NodeProblem::new(NodeProblemKind::NoMetad, text)))
        .chain(snapshot.refused.as_deref().map(|text| NodeProblem::new(NodeProblemKind::Refused, text)))
        .collect()
}

fn system_disk_problem(member: &Member) -> Option<String> {
    if let Some(delay) = member.state_dir_delay().filter(|delay| *delay >= STATE_DIR_GRACE_PERIOD) {
        let delay = format_age(delay);
        return Some(format!("a write to its system disk has hung for {delay}, so new clients must wait"));
    }
    let error = os::locked(&member.state_dir_error).clone()?;
    Some(format!("writes to its system disk fail ({error}). Check the disk and its file system"))
}
