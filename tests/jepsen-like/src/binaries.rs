//! Locates the programs under test, and builds them with cargo if necessary.

use anyhow::{Context, Result, bail};
use std::path::{Path, PathBuf};
use std::process::Command;

const PROGRAMS: [&str; 4] = ["blockd", "metad", "blockctl", "forgetful"];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .ancestors()
        .nth(2)
        .expect("the package is two levels below the root")
        .into()
}

/// Returns cargo's target directory, under which results are stored by default.
pub fn target_dir() -> PathBuf {
    std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| root().join("target"), PathBuf::from)
}

/// Returns the directory with the programs: `named` if it is given, or else that of a fresh build.
pub fn find(named: Option<&Path>, release: bool) -> Result<PathBuf> {
    let dir = match named {
        Some(dir) => dir.to_path_buf(),
        None => build(release)?,
    };
    let dir = std::path::absolute(dir)?;
    if let Some(name) = PROGRAMS.iter().find(|p| !dir.join(p).is_file()) {
        bail!("{} does not contain the program {name}", dir.display());
    }
    Ok(dir)
}

fn build(release: bool) -> Result<PathBuf> {
    let (profile, folder) = if release { ("release", "release") } else { ("dev", "debug") };
    let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo.current_dir(root()).args(["build", "--quiet", "--bins", "--profile", profile]);
    let status = cargo
        .args(["-p", "blockd", "-p", "metad", "-p", "blockctl", "-p", "forgetful"])
        .status()
        .context("cargo")?;
    if !status.success() {
        bail!("cannot build the daemons ({status})");
    }
    Ok(target_dir().join(folder))
}
