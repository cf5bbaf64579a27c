//! Reserves the space for a job that fills a volume, so that the job does not take it from guests.

use crate::control::{Control, ControlError, Rpc};
use errors::{ErrorCode, Failure};
use grpc::v1;
use std::time::{Duration, Instant};

/// How often a job should call [`reserve`] while it writes.
pub const RENEWAL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a refused reservation is requested again. metad learns of freed space only with the next heartbeats.
const WAIT_MAX: Duration = Duration::from_secs(5);

async fn request(control: &Control, volume: &str, remaining_bytes: u64) -> Result<(), ControlError> {
    let request = v1::ReserveSpaceRequest { name: volume.into(), remaining_bytes };
    control.call(request, Rpc::reserve_space).await.map(drop)
}

/// Reserves space for the `bytes` that remain to be written to `volume`. With 0, it checks that the drives have any
/// space left for jobs. The caller must not write until this returns.
///
/// # Errors
///
/// Fails with E2747 if the data does not fit, or if metad is unreachable.
pub async fn reserve(control: &Control, volume: &str, bytes: u64) -> Result<(), ControlError> {
    let start = Instant::now();
    loop {
        let result = request(control, volume, bytes.max(1)).await;
        let Err(ControlError::Refused(detail)) = &result else { return result };
        let code = Failure::from((**detail).clone()).code;
        match code {
            ErrorCode::NO_SPACE_FOR_JOB if start.elapsed() < WAIT_MAX => {
                tokio::time::sleep(RENEWAL_INTERVAL).await
            }
            _ => return result,
        }
    }
}

/// Ends the reservation for `volume`. A failure is ignored, because the reservation also expires.
pub async fn release(control: &Control, volume: &str) {
    let _ = request(control, volume, 0).await;
}
