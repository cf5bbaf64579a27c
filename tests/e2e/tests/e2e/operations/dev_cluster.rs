//! What `blockctl dev up` says and leaves behind when it is interrupted, is refused or fails.

use anyhow::{Result, ensure};
use e2e::{Host, Run, binaries, eventually, wait_until};
use rustix::process::Signal;
use std::path::Path;
use std::process::Command;

#[test]
fn interrupted_dev_up_leaves_nothing_behind() -> Result<()> {
    let host = Host::shared()?;
    let parent = tempfile::tempdir()?;
    // Each file marks a phase of the startup.
    let phases = [("m1/pid", Signal::INT), ("n1/drive0", Signal::INT), ("n3/pid", Signal::KILL)];
    for (index, (file, signal)) in phases.into_iter().enumerate() {
        let dir = parent.path().join(index.to_string());
        let blockctl = |args| host.command("blockctl").arg("--dir").arg(&dir).words(args).start();
        let mut up = blockctl("dev up --nodes 3 --drive-size 512MiB")?;
        wait_until("the phase to begin", 60, || {
            Ok(dir.join(file).metadata().is_ok_and(|file| file.len() > 0))
        })?;
        up.signal(signal)?;
        up.wait()?;

        // `dev up` cleans up by itself unless it was killed or had finished already.
        let killed = signal == Signal::KILL;
        if killed || dir.join("cluster.json").exists() {
            blockctl("dev down --wipe --yes")?.wait()?.success()?;
        }
        assert!(!dir.exists(), "{} is left", dir.display());
        // Orphaned daemons may take a moment to disappear.
        eventually(if killed { 10 } else { 0 }, || ensure_no_process_uses(&dir))?;
    }
    Ok(())
}

#[test]
fn blocked_io_uring_is_refused_with_the_option_for_the_container() -> Result<()> {
    let host = Host::shared()?;
    let dir = tempfile::tempdir()?;
    let filter = dir.path().join("no-io-uring");
    binaries::compile_instrument("no-io-uring", "", &filter)?;
    for (engine, args) in [("docker", "--dir c dev up"), ("podman", "--dir c dev up")] {
        let mut blockctl = Command::new(&filter);
        blockctl.arg(engine).arg(host.bin_dir().join("blockctl")).words(args);
        let outcome = blockctl.current_dir(&dir).env("TMPDIR", dir.path()).outcome()?;
        outcome.error_code("E1965")?.mentions(&["io_uring", "--security-opt seccomp=unconfined"])?;
        assert_eq!(dir.path().read_dir()?.count(), 1, "`{args}` has left files");
    }
    Ok(())
}

fn ensure_no_process_uses(dir: &Path) -> Result<()> {
    for process in std::fs::read_dir("/proc")? {
        // The process may exit at any time.
        let command_line = std::fs::read(process?.path().join("cmdline")).unwrap_or_default();
        let command_line = String::from_utf8_lossy(&command_line).replace('\0', " ");
        ensure!(!command_line.contains(&*dir.to_string_lossy()), "a process is left: {command_line}");
    }
    Ok(())
}
