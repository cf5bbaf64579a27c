//! `cargo xtask vault`: runs the end-to-end test that needs a Vault server.

use anyhow::{Context, Result};
use e2e::binaries::{cargo, target_dir};
use e2e::{Run, prerequisites};
use std::ffi::OsString;
use std::process::Command;

pub fn run() -> Result<()> {
    let path = path_with("vault")?;
    cargo("test --workspace --test e2e -- --ignored encryption::vault").env("PATH", path).run_attached()
}

/// Returns a `PATH` that has `program`, which Debian does not package. If necessary, installs it from conda-forge.
pub fn path_with(program: &str) -> Result<OsString> {
    let is_installed = |program: &str| prerequisites::missing_packages(&[program]).is_none();
    let prefix = target_dir().join(program);
    if !is_installed(program) && !prefix.join("bin").join(program).exists() {
        let installer = ["micromamba", "mamba", "conda"].into_iter().find(|program| is_installed(program));
        let advice = format!("put `{program}` on the PATH, or install micromamba, which can download it");
        Command::new(installer.context(advice)?)
            .words(&format!("create --yes --channel conda-forge {program} --prefix"))
            .arg(&prefix)
            .run_attached()?;
    }
    let path = std::env::var_os("PATH").unwrap_or_default();
    Ok(std::env::join_paths(std::env::split_paths(&path).chain([prefix.join("bin")]))?)
}
