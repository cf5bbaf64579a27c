//! The programs that Debian 12 does not package. They are installed into `target/tools`, normally from conda-forge.

use anyhow::{Context, Result};
use e2e::{Run, binaries, prerequisites};
use std::ffi::OsString;
use std::path::PathBuf;
use std::process::Command;

/// Returns the directory that has a conda environment for each installed tool.
fn tools_dir() -> PathBuf {
    binaries::target_dir().join("tools")
}

/// Installs `program`, unless it is on the `PATH` or was installed before.
pub fn install(program: &str) -> Result<()> {
    let is_installed = |program: &str| prerequisites::missing_packages(&[program]).is_none();
    let prefix = tools_dir().join(program);
    if is_installed(program) || prefix.join("bin").join(program).exists() {
        return Ok(());
    }
    let installer = ["micromamba", "mamba", "conda"].into_iter().find(|program| is_installed(program));
    // The packages contain the manual, and building them must need no second package manager.
    if installer.is_none() && program == "mdbook" {
        eprintln!("Building mdBook in {}", prefix.display());
        // It runs for seconds, so optimizing it would cost more time than it saves.
        return binaries::cargo("install --locked --debug --config profile.dev.debug=false mdbook@0.5.2")
            .words("--no-default-features --features search --root")
            .arg(&prefix)
            .run_attached();
    }
    let advice =
        format!("`{program}` is missing; put it on the PATH, or install micromamba, which can download it");
    eprintln!("Installing {program} from conda-forge in {}", prefix.display());
    let package = match program {
        // The package `minio` is a client library.
        "minio" => "minio-server",
        "kube-apiserver" => "kubernetes-server",
        "helm" => "kubernetes-helm",
        same_name => same_name,
    };
    let mut create = Command::new(installer.context(advice)?);
    create
        .words(&format!("create --yes --channel conda-forge {package} --prefix"))
        .arg(&prefix)
        .run()
        .map(drop)
}

/// Returns the `PATH`, followed by the directories of the tools that were installed from conda-forge.
pub fn path() -> Result<OsString> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let tools = std::fs::read_dir(tools_dir()).into_iter().flatten().flatten();
    Ok(std::env::join_paths(std::env::split_paths(&path).chain(tools.map(|tool| tool.path().join("bin"))))?)
}

/// Returns a command that runs `program`, which is first installed if it is missing.
pub fn command(program: &str) -> Result<Command> {
    install(program)?;
    let mut command = Command::new(program);
    command.env("PATH", path()?);
    Ok(command)
}
