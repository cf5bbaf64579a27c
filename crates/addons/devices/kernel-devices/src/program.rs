//! Runs other programs with a time limit.
//!
//! Whatever opens a mapped device runs in a child process. Its I/O may block uninterruptibly for as long as blockd is
//! away, and a process with such a thread cannot even exit.

use anyhow::{Context, Result, ensure};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

/// The interval at which this crate polls for conditions that usually come true at once.
pub const POLL_INTERVAL: Duration = Duration::from_millis(5);
const TIMEOUT: Duration = Duration::from_secs(30);

/// Waits until `condition` holds. Returns false if `timeout` passes first.
pub fn wait_until(timeout: Duration, mut condition: impl FnMut() -> bool) -> bool {
    let start = Instant::now();
    while !condition() {
        if start.elapsed() > timeout {
            return false;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    true
}

/// Runs a program that prints little, whatever its exit code. After `timeout`, it is killed but not waited for.
pub fn output(command: &mut Command, timeout: Duration) -> Result<Output> {
    let name = command.get_program().display().to_string();
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().with_context(|| format!("cannot run {name}"))?;
    let exited = wait_until(timeout, || !matches!(child.try_wait(), Ok(None)));
    if !exited {
        let _ = child.kill();
    }
    ensure!(exited, "{name} did not finish within {} seconds", timeout.as_secs());
    Ok(child.wait_with_output()?)
}

/// Runs a program that must succeed, and returns its standard output.
pub fn run(command: &mut Command) -> Result<String> {
    let Output { status, stdout, stderr } = output(command, TIMEOUT)?;
    let stderr = String::from_utf8_lossy(&stderr);
    let reason = stderr.lines().next().map_or_else(|| status.to_string(), String::from);
    ensure!(status.success(), "{} failed: {reason}", command.get_program().display());
    Ok(String::from_utf8_lossy(&stdout).trim().into())
}
