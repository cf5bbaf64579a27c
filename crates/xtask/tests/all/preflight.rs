//! On an unsuitable machine, the README's commands stop before the build and name the remedy.

use anyhow::Result;
use e2e::{Run, binaries, prerequisites};
use std::process::Command;

/// Runs a task of xtask through the command `wrapper`, and expects a refusal that mentions `phrases`.
fn expect_refusal(wrapper: &mut Command, task: &str, phrases: &[&str]) -> Result<()> {
    wrapper.arg(env!("CARGO_BIN_EXE_xtask")).arg(task);
    // If the checks pass by mistake, the task must not really build and run the tests.
    wrapper.env("CARGO", "false").env_remove("BLOCKD_BIN_DIR");
    wrapper.outcome()?.exit_code(1)?.mentions(&["the build was not started"])?.mentions(phrases).map(drop)
}

#[test]
fn blocked_io_uring_stops_both_commands() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let filter = dir.path().join("no-io-uring");
    binaries::compile_instrument("no-io-uring", "", &filter)?;
    for task in ["demo", "verify"] {
        expect_refusal(Command::new(&filter).arg("docker"), task, &["--security-opt seccomp=unconfined"])?;
    }
    Ok(())
}

#[test]
fn all_problems_are_reported_at_once() -> Result<()> {
    for task in ["demo", "verify", "package"] {
        let remedies = ["apt-get install gcc", "set TMPDIR"];
        expect_refusal(Command::new("env").words("CC=false TMPDIR=/nonexistent"), task, &remedies)?;
    }
    Ok(())
}

#[test]
fn unsuitable_file_systems_and_a_memory_limit_are_named() -> Result<()> {
    if Command::new("unshare").words("--mount mount -t ramfs none /sys/fs").run().is_err() {
        return prerequisites::skip("needs root to mount file systems");
    }
    let dir = tempfile::tempdir()?;
    for (setup, phrase) in [
        ("mount -t ramfs none $0; export TMPDIR=$0", "does not support O_DIRECT"),
        ("mount -t tmpfs -o size=8m none $0; export CARGO_TARGET_DIR=$0", "has 8 MiB free"),
        (
            "mount -t tmpfs none /sys/fs; mkdir /sys/fs/cgroup; cd /sys/fs/cgroup; \
             echo 536870912 >memory.max; echo 0 >memory.swap.max",
            "512 MiB of memory",
        ),
    ] {
        let mut shell = Command::new("unshare");
        shell.words("--mount sh -ec").arg(format!("{setup}; exec \"$@\"")).arg(dir.path());
        expect_refusal(&mut shell, "demo", &[phrase])?;
    }
    Ok(())
}

#[test]
fn other_systems_get_a_message_instead_of_compile_errors() -> Result<()> {
    let dir = tempfile::tempdir()?;
    for target in ["aarch64-apple-darwin", "x86_64-pc-windows-msvc", "i686-unknown-linux-gnu"] {
        let mut build = binaries::cargo(&format!("build --package xtask --target {target} --target-dir"));
        let outcome = build.arg(dir.path()).outcome()?.mentions(&["blockd needs Linux 6.1"])?;
        assert!(!outcome.to_string().contains("could not compile"), "{outcome}");
    }
    Ok(())
}
