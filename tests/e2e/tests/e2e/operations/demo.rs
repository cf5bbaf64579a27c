//! `blockctl demo` keeps to its own cluster, and leaves nothing behind except the logs of a failure.

use super::dev_cluster::{ensure_no_process_uses, with_blockd_prelude};
use anyhow::{Context, Result, ensure};
use e2e::{Host, Run, eventually, wait_until};
use rustix::process::Signal;
use std::io::ErrorKind;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::Command;

fn demo(host: &Host, temp_dir: &Path) -> Command {
    let mut blockctl = host.command("blockctl");
    blockctl.arg("demo").env("TMPDIR", temp_dir);
    blockctl
}

fn cluster_in(temp_dir: &Path) -> Option<PathBuf> {
    Some(temp_dir.read_dir().ok()?.next()?.ok()?.path())
}

fn ensure_nothing_is_left(temp_dir: &Path) -> Result<()> {
    ensure!(cluster_in(temp_dir).is_none(), "files are left in {}", temp_dir.display());
    ensure_no_process_uses(temp_dir)
}

#[test]
fn the_demo_passes_without_contacting_the_configured_cluster() -> Result<()> {
    let host = Host::shared()?;
    let temp_dir = tempfile::tempdir()?;
    let real = tempfile::tempdir()?;
    let socket = real.path().join("admin.sock");
    let real_metad = UnixListener::bind(&socket)?;
    real_metad.set_nonblocking(true)?;

    demo(&host, temp_dir.path()).arg("--endpoint").arg(&socket).outcome()?.exit_code(2)?;
    let printed = demo(&host, temp_dir.path()).env("BLOCKD_ENDPOINT", &socket).run()?;
    for step in ["Every acknowledged write", "Took the snapshot", "Cloned", "Rolled the volume back"] {
        assert!(printed.contains(step), "{printed}");
    }
    assert_eq!(real_metad.accept().unwrap_err().kind(), ErrorKind::WouldBlock);
    ensure_nothing_is_left(temp_dir.path())
}

#[test]
fn an_interrupted_demo_leaves_nothing_behind() -> Result<()> {
    let host = Host::shared()?;
    // Each file marks a phase of the demo.
    for (file, signal) in [("m1/pid", Signal::INT), ("n1/client.log", Signal::INT), ("m3/pid", Signal::KILL)]
    {
        let temp_dir = tempfile::tempdir()?;
        let mut demo = demo(&host, temp_dir.path()).start()?;
        wait_until("the phase to begin", 120, || {
            demo.ensure_running()?;
            Ok(cluster_in(temp_dir.path()).is_some_and(|dir| dir.join(file).exists()))
        })?;
        demo.signal(signal)?;
        let outcome = demo.wait()?;
        if signal == Signal::KILL {
            eventually(60, || ensure_nothing_is_left(temp_dir.path()))?;
        } else {
            outcome.mentions(&["interrupted"])?;
            ensure_nothing_is_left(temp_dir.path())?;
        }
    }
    Ok(())
}

#[test]
fn a_failed_demo_keeps_its_logs_but_not_its_drives() -> Result<()> {
    let host = Host::shared()?;
    // The node that the demo kills does not start a second time.
    let broken = with_blockd_prelude(&host, "mkdir started || exit 1")?;
    let temp_dir = tempfile::tempdir()?;
    let outcome = demo(&host.with_binaries(broken.path()), temp_dir.path()).outcome()?.exit_code(1)?;

    let dir = cluster_in(temp_dir.path()).context("the logs are gone")?;
    outcome.mentions(&["exited during startup", &format!("kept in {}", dir.display())])?;
    for log in ["m1/log", "n7/log", "n1/client.log"] {
        assert!(dir.join(log).metadata()?.len() > 0, "{log} is empty");
    }
    assert_eq!(Command::new("find").arg(&dir).words("-size +4M").run()?, "");
    ensure_no_process_uses(&dir)
}
