//! The recovery kit that the previous release has saved.

use super::history::{CHANGING, History};
use super::packages::Packages;
use super::start_cluster;
use anyhow::Result;
use hosts::Host;

/// `arguments` follow the kit's file.
fn kit(host: &Host, command: &str, arguments: &str) -> Result<String> {
    host.sh(&format!(
        "echo a long passphrase | timeout 300 blockctl --yes kit {command} /mnt/nas/kit {arguments}"
    ))
}

pub fn save(host: &Host) -> Result<()> {
    kit(host, "save", "").map(drop)
}

/// Checks that the kit is up to date for the cluster of `source`, and restores guests with it in a new cluster on `host`.
pub fn restore_site(source: &Host, host: &Host, packages: &Packages, history: &History) -> Result<()> {
    kit(source, "verify", "")?;

    start_cluster(host, "replacement", packages)?;
    kit(host, "import", "")?;
    kit(host, "restore", "shop lab/db")?;
    CHANGING.iter().try_for_each(|guest| guest.check(host, &history.present()))
}
