//! `blockctl volume wait`, which other commands also use to wait for a new volume.

use super::show::{fault_text, fetch, resync_text};
use crate::context::Context;
use crate::error::{ErrorCode, Failure, Result, exit};
use crate::output::{Output, count};
use crate::progress::Progress;
use crate::values;
use api::v1;
use client::control::{Control, Rpc};
use proto::text::format_duration;
use serde_json::json;
use std::time::{Duration, Instant};

/// The time that the drives may take to create a volume's replicas.
pub const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// The time that metad may hold one request while it waits for the state. It allows at most one second.
const LONG_POLL: Duration = Duration::from_millis(500);
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// Wait until a volume reaches a state.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("volume wait web", "volume wait web --state detached --timeout 10m"))]
pub struct Wait {
    /// Name of the volume.
    volume: String,
    /// State to wait for: ready (can be attached), healthy (all replicas in sync), attached, detached or
    /// deleted.
    #[arg(long, default_value = "healthy")]
    state: v1::WaitFor,
    /// Maximum time to wait.
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = values::duration)]
    timeout: Duration,
}

impl Wait {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let Wait { volume, state, timeout } = self;
        let seconds = wait_for(&context.control()?, &volume, state, timeout).await?.as_secs_f64();
        let text = format!("Volume {volume} is {state} (waited {seconds:.1}s)");
        Ok(Output::new(
            "volume.wait/1",
            json!({"name": volume, "state": state.to_string(), "seconds": seconds}),
            text,
        ))
    }
}

/// Waits until the replicas of a new, grown or rolled-back volume exist.
pub async fn wait_until_ready(control: &Control, name: &str) -> Result<()> {
    wait_for(control, name, v1::WaitFor::Ready, READY_TIMEOUT).await.map(drop)
}

/// Waits until the volume is in `state`, reports progress meanwhile, and returns the time that it took.
pub async fn wait_for(
    control: &Control,
    name: &str,
    state: v1::WaitFor,
    timeout: Duration,
) -> Result<Duration> {
    let start = Instant::now();
    let mut progress = Progress::new();
    loop {
        // metad responds as soon as the state is reached. Polling from here would double the time of a clone.
        let within = timeout.saturating_sub(start.elapsed()).min(LONG_POLL);
        let timeout_ms = u32::try_from(within.as_millis()).expect("LONG_POLL is short");
        let request = v1::WaitVolumeRequest { name: name.into(), state: state.into(), timeout_ms };
        if control.call(request, Rpc::wait_volume).await?.reached {
            return Ok(start.elapsed());
        }
        if start.elapsed() >= timeout {
            let volume = fetch(control, name).await?;
            let message = format!("volume {name} is not {state} after {}", format_duration(timeout));
            return Err(Failure::new(ErrorCode::VOLUME_TIMEOUT, message)
                .with_exit(exit::FAILURE)
                .cause(status_line(&volume))
                .cause(volume.faults.first().map(fault_text).unwrap_or_default())
                .fix(format!("blockctl volume show {name}")));
        }
        // A volume that is being deleted may be gone by now, and fetching it would fail.
        if progress.is_due() && state != v1::WaitFor::Deleted {
            let volume = fetch(control, name).await?;
            progress.report(0, 0, || status_line(&volume));
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

fn status_line(volume: &v1::Volume) -> String {
    let state = volume.state();
    let v1::Volume { name, unhealthy_chunks: unhealthy, chunks, .. } = volume;
    let resync = resync_text(volume).map(|resync| format!(", resync: {resync}")).unwrap_or_default();
    format!("{name} is {state}, {unhealthy} of {} unhealthy{resync}", count(chunks, "chunk"))
}
