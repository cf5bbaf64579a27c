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
        let mut up = blockctl("dev up --hosts 3 --drive-size 512MiB")?;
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
    for (engine, args) in [("docker", "--dir c dev up"), ("podman", "--dir c dev up"), ("docker", "demo")] {
        let mut blockctl = Command::new(&filter);
        blockctl.arg(engine).arg(host.bin_dir().join("blockctl")).words(args);
        let outcome = blockctl.current_dir(&dir).env("TMPDIR", dir.path()).outcome()?;
        outcome.error_code("E1965")?.mentions(&["io_uring", "--security-opt seccomp=unconfined"])?;
        assert_eq!(dir.path().read_dir()?.count(), 1, "`{args}` has left files");
    }
    Ok(())
}

/// Returns programs whose blockd formats drives, but runs the shell command `prelude` before it starts as a daemon.
pub fn with_blockd_prelude(host: &Host, prelude: &str) -> Result<tempfile::TempDir> {
    let dir = tempfile::tempdir()?;
    let blockd = host.bin_dir().join("blockd");
    let wrapper =
        format!("#!/bin/sh\n[ $1 = format ] || {{ {prelude}; }}\nexec '{}' \"$@\"", blockd.display());
    // A file that this process has open for writing could be inherited by another test's child and be busy.
    let script = r#"cp "$0/blockctl" .; ln -s "$0/metad" .; printf %s "$1" >blockd; chmod +x blockd"#;
    Command::new("sh").current_dir(&dir).args(["-ec", script]).arg(host.bin_dir()).arg(wrapper).run()?;
    Ok(dir)
}

#[test]
fn failed_dev_up_keeps_the_log_that_it_names_and_can_be_repeated() -> Result<()> {
    let host = Host::shared()?;
    let broken = with_blockd_prelude(&host, "echo out of order; exit 1")?;
    let parent = tempfile::tempdir()?;
    let dir = parent.path().join("c");
    let blockctl = |host: &Host, args| host.command("blockctl").arg("--dir").arg(&dir).words(args).outcome();
    let up = "dev up --hosts 1 --drive-size 256MiB";

    let log = dir.join("n1/log");
    blockctl(&host.with_binaries(broken.path()), up)?.mentions(&[&format!("fix: less {}", log.display())])?;
    assert_eq!(std::fs::read_to_string(log)?, "out of order\n");
    assert!(!dir.join("n1/drive0").exists());
    ensure_no_process_uses(&dir)?;

    blockctl(&host, up)?.success()?;
    blockctl(&host, "dev down --wipe --yes")?.success()?;
    assert!(!dir.exists());
    Ok(())
}

pub fn ensure_no_process_uses(dir: &Path) -> Result<()> {
    for process in std::fs::read_dir("/proc")? {
        // The process may exit at any time.
        let command_line = std::fs::read(process?.path().join("cmdline")).unwrap_or_default();
        let command_line = String::from_utf8_lossy(&command_line).replace('\0', " ");
        ensure!(!command_line.contains(&*dir.to_string_lossy()), "a process is left: {command_line}");
    }
    Ok(())
}
