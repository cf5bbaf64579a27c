//! Runs the programs that format, mount and grow file systems.
//!
//! There is no time limit. A program whose device does not respond cannot be killed anyway, and the call must keep its
//! lock until the program has ended.

use anyhow::{Context, Result, ensure};
use std::process::{Command, Output};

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
