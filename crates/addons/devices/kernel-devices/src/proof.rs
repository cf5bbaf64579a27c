//! Reads the proof that a mapping still reaches its volume.
//!
//! The mapper of a share's volume records in a file when its last successful read began. A volume that has been given to
//! another host fails such reads, so the share daemon derives its lease from that time.

use std::path::Path;
use std::time::Duration;

/// Returns the time since the host booted. Unlike [`std::time::Instant`], it includes the time in which the host was
/// suspended.
#[must_use]
pub fn boot_time() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    Duration::try_from(time).expect("the time since boot is not negative")
}

/// Returns the [`boot_time`] at which the last successful read of a proxy began, given the path of its file.
#[must_use]
pub fn read_proof(path: &Path) -> Option<Duration> {
    // The value is stored twice, which reveals a read that has overlapped with the write.
    let bytes = std::fs::read(path).ok()?;
    let ([first, second], []) = bytes.as_chunks::<8>() else { return None };
    (first == second).then(|| Duration::from_micros(u64::from_le_bytes(*first)))
}
