//! An interrupted `blockctl dev up` leaves neither processes nor files behind.

use anyhow::{Result, ensure};
use e2e::{Host, Run, eventually};
use rustix::process::Signal;
use std::path::Path;
use std::time::Duration;

#[test]
fn interrupted_dev_up_leaves_nothing_behind() -> Result<()> {
    // The delays select a phase of the startup, which works only on an otherwise idle machine.
    let host = Host::exclusive()?;
    let parent = tempfile::tempdir()?;
    for (delay_ms, signal) in [(150, Signal::INT), (600, Signal::KILL), (1500, Signal::INT)] {
        let dir = parent.path().join(format!("after-{delay_ms}ms"));
        let blockctl = |args| host.command("blockctl").arg("--dir").arg(&dir).words(args).start();
        let mut up = blockctl("dev up --nodes 3 --drive-size 512MiB")?;
        std::thread::sleep(Duration::from_millis(delay_ms));
        up.signal(signal)?;
        up.wait()?;

        // `dev up` cleans up by itself unless it was killed or had finished already.
        let killed = signal == Signal::KILL;
        if killed || dir.join("cluster.json").exists() {
            blockctl("dev down --wipe --yes")?.wait()?.success()?;
        }
        assert!(!dir.exists(), "{} is left", dir.display());
        // A `blockd format` that SIGKILL has orphaned exits by itself a little later.
        eventually(if killed { 10 } else { 0 }, || ensure_no_process_uses(&dir))?;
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
