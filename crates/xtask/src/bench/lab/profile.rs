//! Records where processes spend their CPU time, with perf.

use anyhow::{Context, Result};
use e2e::{Process, Run, prerequisites, wait_until};
use rustix::process::Signal;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

pub struct Profile {
    perf: Process,
    file: PathBuf,
}

impl Profile {
    /// Starts to record into `file`, which it replaces.
    pub fn start(pids: &[u32], file: &Path) -> Result<Profile> {
        prerequisites::require(&["perf"])?;
        // The file does not exist before the first round.
        let _ = fs::remove_file(file);
        let pids = Vec::from_iter(pids.iter().map(u32::to_string)).join(",");
        // Many virtual machines have no cycle counter.
        let options = format!("record --event cpu-clock --pid {pids} --output");
        let mut perf = Command::new("perf").words(&options).arg(file).start()?;
        wait_until("perf to start", 60, || {
            perf.ensure_running()?;
            Ok(file.metadata().is_ok_and(|metadata| metadata.len() > 0))
        })?;
        Ok(Profile { perf, file: file.into() })
    }

    /// Stops recording, and writes the shares of each library and function to a text file beside the recording.
    pub fn finish(mut self) -> Result<()> {
        self.perf.signal(Signal::INT)?;
        // perf ends with the signal that stopped it, so its status does not show whether it has succeeded.
        let recorded = self.perf.wait()?;
        let mut text = String::new();
        for keys in ["dso", "dso,symbol"] {
            let options = format!("report --stdio --quiet --percent-limit 0.2 --sort {keys} --input");
            text += &Command::new("perf")
                .words(&options)
                .arg(&self.file)
                .run()
                .with_context(|| recorded.to_string())?;
        }
        Ok(fs::write(self.file.with_extension("txt"), text)?)
    }
}
