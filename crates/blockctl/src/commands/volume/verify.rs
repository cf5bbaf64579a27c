//! `blockctl volume verify`.
//!
//! The volume's session performs the verification. The command polls metad with one request ID. metad opens a
//! maintenance session if there is none, and relays between the command and the session's node.

use crate::prelude::*;
use crate::progress::Progress;
use crate::watch;

/// The time allowed for a session to open and accept the request.
const SESSION_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The time that a session is given to repair the bad blocks that a verification has found.
const BLOCK_REPAIR_TIMEOUT: Duration = Duration::from_secs(10);

/// Read all in-sync copies of a volume from their drives and compare them.
///
/// The volume can be in use or detached. The command names each copy that has bad blocks or differs
/// from the newest one, and then exits with 1. A difference is also a health error until it is repaired.
/// Bad blocks are always repaired automatically.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("volume verify web", "volume verify web --repair"))]
pub struct Verify {
    /// Name of the volume.
    volume: String,
    /// Resync the copies that differ from the newest one, wait for that, and verify again.
    #[arg(long)]
    repair: bool,
    /// Maximum time to wait for the result.
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = values::duration)]
    timeout: Duration,
}

impl Verify {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let start = Instant::now();
        let control = context.control()?;
        let mut result = self.verify(&control, self.repair && !context.dry_run, start).await?;
        let mut repaired = Vec::new();
        if self.repair && result.error.is_empty() && !result.faulty.is_empty() {
            repaired = result.faulty;
            let faults: Vec<String> = repaired.iter().map(describe).collect();
            if let Some(preview) = context.preview(&format!("repair {}", faults.join("; "))) {
                return Ok(preview);
            }
            self.wait_for_repair(&control, &repaired, start).await?;
            result = self.verify(&control, false, start).await?;
            repaired.retain(|old| result.faulty.iter().all(|still| still.drive != old.drive));
        }
        Ok(format_result(&self.volume, &result, self.repair.then_some(&repaired), start.elapsed()))
    }

    /// Verifies the volume. If the session ends early, usually because its guest disconnected, starts again
    /// with the next session.
    async fn verify(&self, control: &Control, repair: bool, start: Instant) -> Result<v1::Verification> {
        let first_try = Instant::now();
        loop {
            let result = self.verify_once(control, repair, start).await?;
            if result.error.is_empty() || first_try.elapsed() > self.timeout.min(SESSION_TIMEOUT) {
                return Ok(result);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Starts one verification and polls it until it finishes.
    async fn verify_once(&self, control: &Control, repair: bool, start: Instant) -> Result<v1::Verification> {
        let volume = &self.volume;
        let request = v1::VerifyVolumeRequest { name: volume.clone(), request_id: request_id(), repair };
        let mut progress = Progress::new();
        let mut last_report = Instant::now();
        let mut has_started = false;
        loop {
            let state = match control.call(request.clone(), Rpc::verify_volume).await.map_err(Failure::from) {
                // The node goes on verifying while the metads have no leader.
                Err(error)
                    if has_started && watch::is_transient(&error) && start.elapsed() < self.timeout =>
                {
                    progress.report(0, 0, || "waiting for a cluster leader".to_owned());
                    tokio::time::sleep(POLL_INTERVAL).await;
                    last_report = Instant::now();
                    continue;
                }
                result => result?,
            };
            has_started |= state.started;
            if state.finished {
                return Ok(state);
            }
            let done = state.checked_bytes;
            let total = state.total_bytes;
            let status = format!("verified {} of {}", format_size(done), format_size(total));
            self.check_timeout(start, &status)?;
            if state.started {
                last_report = Instant::now();
                progress.report(done, total, || status);
            } else if last_report.elapsed() > SESSION_TIMEOUT {
                let message = format!("the verification of volume {volume} did not start");
                return Err(Failure::new(ErrorCode::VERIFY_NOT_STARTED, message)
                    .cause("no host has opened a session for the volume")
                    .fix("blockctl status"));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until the faulty drives are in-sync again and the bad blocks are repaired. A block without any
    /// intact copy stays bad, so that wait is limited.
    async fn wait_for_repair(
        &self,
        control: &Control,
        faulty: &[v1::FaultyDrive],
        start: Instant,
    ) -> Result<()> {
        let mut progress = Progress::new();
        let began = Instant::now();
        let status = "repairing the faulty copies";
        loop {
            let volume = control.volume(&self.volume).await?;
            let stale = volume.faults.iter().any(|fault| faulty.iter().any(|f| f.drive == fault.drive));
            if !stale && (volume.bad_blocks == 0 || began.elapsed() > BLOCK_REPAIR_TIMEOUT) {
                return Ok(());
            }
            self.check_timeout(start, status)?;
            progress.report(0, 0, || status.to_owned());
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn check_timeout(&self, start: Instant, status: &str) -> Result<()> {
        if start.elapsed() <= self.timeout {
            return Ok(());
        }
        let timeout = format_duration(self.timeout);
        let message = format!("volume {} is still being verified after {timeout}", self.volume);
        Err(Failure::new(ErrorCode::VERIFY_TIMEOUT, message).cause(status).fix("use a longer --timeout"))
    }
}

fn describe(faulty: &v1::FaultyDrive) -> String {
    let kinds = [(faulty.differing_extents, "differing extent"), (faulty.corrupt_extents, "corrupt extent")];
    let faults: Vec<String> = kinds.iter().filter(|(n, _)| *n > 0).map(|(n, kind)| count(n, kind)).collect();
    let drive = drive_id(faulty.drive);
    let node = &faulty.node_name;
    let offset = faulty.first_offset;
    format!("drive {drive} on {node}: {}, first at byte {offset}", faults.join(" and "))
}

/// `repaired` is `None` unless a repair was tried.
fn format_result(
    name: &str,
    state: &v1::Verification,
    repaired: Option<&[v1::FaultyDrive]>,
    elapsed: Duration,
) -> Output {
    let advice = match repaired {
        None => format!("To repair it, run: blockctl volume verify {name} --repair"),
        Some(_) => format!(
            "Nothing shows which of these copies is right, so they were not overwritten. Restore a point from \
             `blockctl timeline {name}`, or let the guest write that data again"
        ),
    };
    let repaired = repaired.unwrap_or_default();
    let seconds = elapsed.as_secs_f64();
    let checked = format_size(state.checked_bytes);
    let clean = state.faulty.is_empty() && state.error.is_empty();
    let mut lines: Vec<String> = repaired.iter().map(|old| format!("Repaired {}", describe(old))).collect();
    if clean {
        lines.push(format!("Volume {name} is clean: all in-sync copies match ({checked} in {seconds:.1}s)"));
    }
    if !state.faulty.is_empty() {
        lines.push(format!("Volume {name} FAILED verification"));
        lines.extend(state.faulty.iter().map(|faulty| format!("  {}", describe(faulty))));
    }
    if state.faulty.iter().any(|faulty| faulty.differing_extents > 0) {
        lines.push(advice);
    }
    if !state.error.is_empty() {
        lines.push(format!("Verification of volume {name} stopped after {checked}: {}", state.error));
    }
    let mut json = json::of(state);
    json["clean"] = clean.into();
    json["repaired"] = repaired.iter().map(json::of).collect();
    Output::new("volume.verify/2", json, lines.join("\n")).fail_unless(clean)
}

#[cfg(test)]
mod tests {
    use super::*;
    use errors::exit;

    fn odd_drive() -> v1::FaultyDrive {
        let node_name = "pve2".into();
        v1::FaultyDrive { drive: 7, node_name, differing_extents: 2, corrupt_extents: 0, first_offset: 65536 }
    }

    #[test]
    fn only_a_complete_verification_without_differences_succeeds() {
        let exit_code = |faulty, error: &str| {
            let state =
                v1::Verification { finished: true, faulty, error: error.into(), ..Default::default() };
            format_result("v", &state, None, Duration::from_secs(1)).exit
        };
        assert_eq!(exit_code(vec![odd_drive()], ""), exit::FAILURE);
        assert_eq!(exit_code(vec![], ""), 0);
        assert_eq!(exit_code(vec![], "fenced"), exit::FAILURE);
    }

    #[test]
    fn a_fault_names_the_drive_and_its_node() {
        let expected = format!("drive {} on pve2: 2 differing extents, first at byte 65536", drive_id(7));
        assert_eq!(describe(&odd_drive()), expected);
    }
}
