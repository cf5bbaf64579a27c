//! The requests that many users of [`Control`] need.

use crate::control::{Control, ControlError, Rpc};
use crate::v1;
use errors::{ErrorCode, Failure};
use proto::text::format_duration;
use std::time::{Duration, Instant};

/// The time that the drives may take to create a volume's replicas.
pub const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// The time that metad may hold one request while it waits for a volume. It allows at most one second.
const LONG_POLL: Duration = Duration::from_millis(500);
const RETRY_INTERVAL: Duration = Duration::from_millis(10);
/// The leader waits eight seconds for the nodes' tests.
const EXAMINE_TIMEOUT: Duration = Duration::from_secs(12);

/// All these methods fail like [`Control::call`].
impl Control {
    /// Returns a volume's description without its chunks.
    pub async fn volume(&self, name: &str) -> Result<v1::Volume, ControlError> {
        let request = v1::ShowVolumeRequest { name: name.into(), first_chunk: 0, chunk_limit: 0 };
        Ok(self.call(request, Rpc::show_volume).await?.volume.unwrap_or_default())
    }

    /// Lets the nodes test themselves, and returns the results of those that respond in time.
    pub async fn examine(
        &self,
        request: v1::ExamineRequest,
    ) -> Result<Vec<v1::NodeExamination>, ControlError> {
        Ok(self.patient(EXAMINE_TIMEOUT).call(request, Rpc::examine).await?.nodes)
    }

    /// Returns whether the volume `name` reaches `state` within `timeout`.
    pub(crate) async fn reaches(
        &self,
        name: &str,
        state: v1::WaitFor,
        timeout: Duration,
    ) -> Result<bool, ControlError> {
        let start = Instant::now();
        loop {
            // metad responds as soon as the state is reached. Polling from here would double the time of a clone.
            let within = timeout.saturating_sub(start.elapsed()).min(LONG_POLL);
            let timeout_ms = u32::try_from(within.as_millis()).expect("LONG_POLL is short");
            let request = v1::WaitVolumeRequest { name: name.into(), state: state.into(), timeout_ms };
            let reached = self.call(request, Rpc::wait_volume).await?.reached;
            if reached || start.elapsed() >= timeout {
                return Ok(reached);
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Waits until the volume `name` is in `state`. After `timeout`, it fails with the volume's first fault.
    pub async fn wait_for(&self, name: &str, state: v1::WaitFor, timeout: Duration) -> Result<(), Failure> {
        if self.reaches(name, state, timeout).await? {
            return Ok(());
        }
        let volume = self.volume(name).await?;
        let message = format!("volume {name} is not {state} after {}", format_duration(timeout));
        Err(Failure::new(ErrorCode::VOLUME_TIMEOUT, message)
            .with_exit(errors::exit::FAILURE)
            .cause(volume.status_line())
            .cause(volume.faults.first().map(|fault| fault.describe("")).unwrap_or_default())
            .fix(format!("blockctl volume show {name}")))
    }
}
