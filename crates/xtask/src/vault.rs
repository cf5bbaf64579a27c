//! `cargo xtask vault`: runs the end-to-end test that needs a Vault server.

use anyhow::{Context, Result};
use e2e::binaries::{cargo, target_dir};
use e2e::{Run, prerequisites};
use std::process::Command;

pub fn run() -> Result<()> {
    let is_installed = |program: &str| prerequisites::missing_packages(&[program]).is_none();
    let prefix = target_dir().join("vault");
    // Debian has no package of Vault.
    if !is_installed("vault") && !prefix.join("bin/vault").exists() {
        let installer = ["micromamba", "mamba", "conda"].into_iter().find(|program| is_installed(program));
        let installer =
            installer.context("put `vault` on the PATH, or install micromamba, which can download it")?;
        Command::new(installer)
            .words("create --yes --channel conda-forge vault --prefix")
            .arg(&prefix)
            .run_attached()?;
    }
    let path = std::env::var_os("PATH").unwrap_or_default();
    let path = std::env::join_paths(std::env::split_paths(&path).chain([prefix.join("bin")]))?;
    cargo("test --workspace --test e2e -- --ignored encryption::vault").env("PATH", path).run_attached()
}
