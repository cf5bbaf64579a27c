//! Runs the programs that format, mount and grow file systems.
//!
//! A program that works on a device has no time limit. It cannot be killed while the device does not respond, and the
//! call must keep its lock until the program has ended. A program that accesses a share needs [`run_within`].

use anyhow::{Context, Result, ensure};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Runs a program, whatever its exit code.
pub fn output(command: &mut Command) -> Result<Output> {
    command.output().with_context(|| format!("cannot run {}", command.get_program().display()))
}

/// Fails with the program's own message unless it has succeeded.
pub fn check(command: &Command, output: &Output) -> Result<()> {
    let stderr = String::from_utf8_lossy(&output.stderr);
    // Some programs append their whole usage text.
    let message =
        stderr.lines().map(str::trim).filter(|line| !line.is_empty()).take(4).collect::<Vec<_>>().join(" ");
    ensure!(
        output.status.success(),
        "{} failed ({}): {message}",
        command.get_program().display(),
        output.status
    );
    Ok(())
}

/// Runs a program that must succeed.
pub fn run(command: &mut Command) -> Result<()> {
    let output = output(command)?;
    check(command, &output)
}

/// Runs a program that must succeed, and returns its output, which must fit into a pipe. Kills the program and returns
/// `None` after `timeout`.
pub fn run_within(command: &mut Command, timeout: Duration) -> Result<Option<String>> {
    let start = Instant::now();
    let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let mut child = child.with_context(|| format!("cannot run {}", command.get_program().display()))?;
    while child.try_wait()?.is_none() {
        if start.elapsed() > timeout {
            child.kill()?;
            // A process that waits for writeback does not die at once.
            std::thread::Builder::new().spawn(move || child.wait())?;
            return Ok(None);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    let output = child.wait_with_output()?;
    check(command, &output)?;
    Ok(Some(String::from_utf8_lossy(&output.stdout).into()))
}
