//! Polls for conditions.
//!
//! A timeout only keeps a broken test from hanging, so it should be generous. Limits on how long an operation
//! may take belong in the benchmarks.

use anyhow::{Result, ensure};
use std::thread::sleep;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Longer than two of the heartbeats with which nodes report their figures to metad.
const SETTLE_INTERVAL: Duration = Duration::from_millis(1200);
const SETTLE_TIMEOUT: Duration = Duration::from_secs(20);

/// Polls until `condition` returns true. `event` completes the sentence "timed out waiting for ...".
///
/// # Errors
///
/// Fails after `timeout_secs`, or as soon as `condition` fails.
pub fn wait_until(event: &str, timeout_secs: u64, mut condition: impl FnMut() -> Result<bool>) -> Result<()> {
    let deadline = Instant::now() + Duration::from_secs(timeout_secs);
    while !condition()? {
        ensure!(Instant::now() < deadline, "timed out after {timeout_secs} s waiting for {event}");
        sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Retries `attempt` until it succeeds, and returns its result.
///
/// # Errors
///
/// Returns the last attempt's error after `timeout_secs`.
pub fn eventually<T>(timeout_secs: u64, mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    let deadline = Instant::now() + Duration::from_secs(timeout_secs);
    loop {
        match attempt() {
            Err(_) if Instant::now() < deadline => sleep(POLL_INTERVAL),
            result => return result.map_err(|e| e.context(format!("still failing after {timeout_secs} s"))),
        }
    }
}

/// Samples a figure that metad learns from heartbeats until it stops changing, for at most 20 s. Returns the
/// last sample.
pub fn settled<T: PartialEq>(mut sample: impl FnMut() -> Result<T>) -> Result<T> {
    let deadline = Instant::now() + SETTLE_TIMEOUT;
    let mut previous = sample()?;
    loop {
        sleep(SETTLE_INTERVAL);
        let current = sample()?;
        if current == previous || Instant::now() > deadline {
            return Ok(current);
        }
        previous = current;
    }
}
