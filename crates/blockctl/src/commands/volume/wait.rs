//! `blockctl volume wait`, which other commands also use to wait for a new volume.

use crate::prelude::*;
use crate::progress::{Progress, REDRAW_INTERVAL};
use client::READY_TIMEOUT;

/// Wait until a volume reaches a state.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("volume wait web", "volume wait web --state detached --timeout 10m"))]
pub struct Wait {
    /// Name of the volume.
    volume: String,
    /// State to wait for: ready (can be attached), healthy (all copies in sync), attached, detached or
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
    let report = async {
        loop {
            tokio::time::sleep(REDRAW_INTERVAL).await;
            // A volume that is being deleted may be gone by now.
            if progress.is_due()
                && let Ok(volume) = control.volume(name).await
            {
                progress.report(0, 0, || volume.status_line());
            }
        }
    };
    tokio::select! {
        result = control.wait_for(name, state, timeout) => result.map(|()| start.elapsed()),
        never = report => never,
    }
}
