//! Boots Debian hosts in `systemd-nspawn` containers, for tests of installation and of integrations.
//!
//! Each [`Host`] runs systemd and sshd, has its own address on the bridge of a [`Lab`], and can be given loop devices
//! as drives. The hosts share this machine's kernel, and cannot reach any network outside the lab.
//!
//! ```no_run
//! # fn main() -> anyhow::Result<()> {
//! let lab = hosts::Lab::new()?;
//! let mut host = lab.host(1, hosts::Release::Debian12)?;
//! let drive = host.add_drive("SERIAL1")?;
//! host.boot()?;
//! host.install(&hosts::package()?)?;
//! host.sh(&format!("blockctl cluster init --address {}", host.address()))?;
//! host.sh(&format!("blockctl drive add {drive} --yes"))?;
//! # Ok(())
//! # }
//! ```
//!
//! Everything here needs root, and installs missing programs with `apt-get`. As in [`e2e`], a function fails if a
//! program that it runs fails.
//!
//! # Environment variables
//!
//! | Variable | Effect |
//! | --- | --- |
//! | `BLOCKD_PACKAGE`, `BLOCKD_PVE_PACKAGE`, `BLOCKD_SHARE_PACKAGE`, `BLOCKD_FILES_PACKAGE` | The packages to test. `cargo xtask verify` builds them. |
//! | `BLOCKD_PREVIOUS_PACKAGE`, `BLOCKD_PREVIOUS_PVE_PACKAGE`, `BLOCKD_PREVIOUS_SHARE_PACKAGE` | The packages of the previous release, which upgrades start from. |
//! | `BLOCKD_RELEASE` | The output of `cargo xtask release`. `cargo xtask verify` builds a draft. |
//! | `BLOCKD_HOSTS_CACHE` | Where root file systems and Ansible are cached, by default `/var/cache/blockd-hosts`. |
//! | `TMPDIR` | Where the hosts' changed files and their drives are stored. |

#![warn(missing_docs)]

mod ansible;
mod cache;
mod ceph;
mod host;
mod lab;
mod power;

pub use ansible::{Ansible, Play};
pub use cache::{Release, ansible_program, cached, mirror};
pub use ceph::Ceph;
pub use host::Host;
pub use lab::Lab;

use anyhow::{Context, Result};
use std::path::PathBuf;

/// Returns the path of the package under test.
pub fn package() -> Result<PathBuf> {
    path_in("BLOCKD_PACKAGE")
}

/// Returns the path of the package `blockd-pve`.
pub fn proxmox_package() -> Result<PathBuf> {
    path_in("BLOCKD_PVE_PACKAGE")
}

/// Returns the path of the package `blockd-share`.
pub fn share_package() -> Result<PathBuf> {
    path_in("BLOCKD_SHARE_PACKAGE")
}

/// Returns the path of the package `blockd-files`.
pub fn files_package() -> Result<PathBuf> {
    path_in("BLOCKD_FILES_PACKAGE")
}

/// Returns the path of the previous release's package `blockd`, which upgrades start from.
pub fn previous_package() -> Result<PathBuf> {
    path_in("BLOCKD_PREVIOUS_PACKAGE")
}

/// Returns the path of the previous release's package `blockd-pve`.
pub fn previous_proxmox_package() -> Result<PathBuf> {
    path_in("BLOCKD_PREVIOUS_PVE_PACKAGE")
}

/// Returns the path of the previous release's package `blockd-share`.
pub fn previous_share_package() -> Result<PathBuf> {
    path_in("BLOCKD_PREVIOUS_SHARE_PACKAGE")
}

/// Returns the directory of the release under test, which contains `files` and `site`.
pub fn release_dir() -> Result<PathBuf> {
    path_in("BLOCKD_RELEASE")
}

fn path_in(variable: &str) -> Result<PathBuf> {
    let path = std::env::var_os(variable).map(PathBuf::from);
    path.with_context(|| format!("{variable} is not set; run these tests with `cargo xtask verify --suite`"))
}
