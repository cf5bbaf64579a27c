//! Builds the git revision that a benchmark is asked to compare with.

use anyhow::Result;
use e2e::{Run, binaries};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Returns a directory with the programs of a git revision, as its own `cargo xtask dist` builds them.
pub fn build(revision: &str) -> Result<PathBuf> {
    let output =
        Command::new("git").words("rev-parse --verify").arg(format!("{revision}^{{commit}}")).run()?;
    let commit = output.trim();
    let dir = binaries::target_dir().join("releases").join(commit);
    if !dir.exists() {
        eprintln!("Building commit {commit}");
        let work_dir = dir.with_file_name(format!("building-{commit}"));
        let programs = work_dir.join("output");
        fs::create_dir_all(&programs)?;
        export_source(commit, &work_dir)?;
        let mut cargo = binaries::cargo("xtask dist");
        cargo.current_dir(&work_dir).env("CARGO_TARGET_DIR", work_dir.join("target")).run_attached()?;
        for program in binaries::PACKAGED {
            fs::copy(work_dir.join("target/dist").join(program), programs.join(program))?;
        }
        fs::rename(programs, &dir)?;
        fs::remove_dir_all(work_dir)?;
    }
    Ok(dir)
}

fn export_source(commit: &str, work_dir: &Path) -> Result<()> {
    let archive = work_dir.join("source.tar");
    Command::new("git").args(["archive", commit, "--output"]).arg(&archive).run()?;
    Command::new("tar").current_dir(work_dir).arg("-xf").arg(archive).run()?;
    Ok(())
}
