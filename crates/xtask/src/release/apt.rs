//! The APT repository. Its one suite, `stable`, serves Debian 12 and 13.

use super::signer::Signer;
use anyhow::Result;
use e2e::Run;
use std::fs;
use std::path::Path;
use std::process::Command;

const ARCHITECTURES: &str = "amd64 arm64";
/// The fields of the file `Release`. unattended-upgrades selects packages by origin and label, so it leaves blockd
/// alone by default. There is no `Valid-Until`, because the repository is signed only when a release is made.
const FIELDS: [(&str, &str); 6] = [
    ("Origin", "blockd"),
    ("Label", "blockd"),
    ("Suite", "stable"),
    ("Codename", "stable"),
    ("Components", "main"),
    ("Architectures", ARCHITECTURES),
];

/// Turns `dir`, whose directory `pool` has the packages, into a signed repository.
pub fn index(dir: &Path, signer: &Signer) -> Result<()> {
    let suite = dir.join("dists/stable");
    for architecture in ARCHITECTURES.split(' ') {
        let packages = Command::new("apt-ftparchive")
            .current_dir(dir)
            .args(["--arch", architecture, "packages", "pool"])
            .run()?;
        let lists = suite.join(format!("main/binary-{architecture}"));
        fs::create_dir_all(&lists)?;
        fs::write(lists.join("Packages"), packages)?;
    }
    let fields = FIELDS.map(|(name, value)| format!("-oAPT::FTPArchive::Release::{name}={value}"));
    let release = Command::new("apt-ftparchive").args(fields).arg("release").arg(&suite).run()?;
    fs::write(suite.join("Release"), release)?;
    signer.sign("--clearsign", &suite.join("Release"), &suite.join("InRelease"))?;
    signer.export(&dir.join("blockd.asc"))
}
