//! The daemons: built with cargo, as a user would.

use anyhow::{Context, Result, bail};
use std::path::{Path, PathBuf};
use std::process::Command;

const PROGRAMS: [&str; 5] = ["blockd", "metad", "blockctl", "blockd-inspect", "forgetful"];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).expect("it lies two below the root").into()
}

/// Where runs are kept.
pub fn target_dir() -> PathBuf {
    std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| root().join("target"), PathBuf::from)
}

/// The folder that holds them: the one that was named, or the one that they are built into.
pub fn find(named: Option<&Path>, release: bool) -> Result<PathBuf> {
    let dir = match named {
        Some(dir) => dir.to_path_buf(),
        None => build(release)?,
    };
    let dir = std::path::absolute(dir)?;
    if let Some(name) = PROGRAMS.iter().find(|p| !dir.join(p).is_file()) {
        bail!("{} has no {name}", dir.display());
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
        bail!("the daemons cannot be built ({status})");
    }
    Ok(target_dir().join(folder))
}
