//! `cargo xtask image`: assembles the container image of the CSI driver without a container engine.
//!
//! The result is an archive in the format of `docker save`, which containerd and Podman also import. It has two layers,
//! a minimal Debian and the driver. `deploy/container/Containerfile` describes the same image.

use crate::package;
use anyhow::{Context, Result, bail};
use e2e::binaries;
use e2e::{Run, prerequisites};
use serde_json::json;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

const PROGRAM: &str = "blockd-csi";
const PROGRAMS: [&str; 2] = [PROGRAM, "blockd-map"];
/// The options with which cargo selects the programs of the image.
pub const CRATES: &str = "-p csi -p blockd-map";
/// The chart's default. The host name keeps a kubelet that lacks the image from asking a public registry for it.
pub const REPOSITORY: &str = "localhost/blockd-csi";
/// Newer mkfs programs enable features that the kernels of older hosts cannot mount.
const SUITE: &str = "bookworm";
/// The node plugin and the mapping service run programs from these packages.
const PACKAGES: [&str; 5] = ["e2fsprogs", "kmod", "mount", "util-linux", "xfsprogs"];
const LAYERS: [&str; 2] = ["debian.tar", "driver.tar"];

#[derive(clap::Args)]
pub struct Options {
    /// Take blockd-csi and blockd-map from this directory instead of building them
    #[arg(long, value_name = "DIR")]
    pub bin_dir: Option<PathBuf>,
    /// Name of the image, without the tag
    #[arg(long, value_name = "NAME", default_value = REPOSITORY)]
    pub repository: String,
    /// Tag of the image
    #[arg(long, default_value = env!("CARGO_PKG_VERSION"))]
    pub tag: String,
    /// Directory for the archive [default: target/package]
    #[arg(long, value_name = "DIR")]
    pub output: Option<PathBuf>,
}

/// Builds the archive and returns its path.
pub fn build(options: &Options) -> Result<PathBuf> {
    prerequisites::require(&["mmdebstrap", "strip"])?;
    let architecture = architecture()?;
    let time = package::source_time()?;
    let bin_dir = bin_dir(options)?;

    // The layers take their permissions from the staged files.
    rustix::process::umask(0o022.into());
    let scratch = tempfile::tempdir()?;
    let contents = scratch.path().join("archive");
    fs::create_dir(&contents)?;
    let driver = scratch.path().join("driver");
    stage_driver(&bin_dir, &driver)?;
    pack(&driver, &["usr"], &contents.join(LAYERS[1]), &time)?;
    build_debian(&contents.join(LAYERS[0]), &time)?;
    write_metadata(&contents, options, architecture, &time)?;

    let dir = options.output.clone().unwrap_or_else(|| binaries::target_dir().join("package"));
    fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
    let archive = std::path::absolute(dir.join(format!("{PROGRAM}_{}_{architecture}.tar", options.tag)))?;
    pack(&contents, &["manifest.json", "config.json", LAYERS[0], LAYERS[1]], &archive, &time)?;
    Ok(archive)
}

/// Returns the name that container images use for this machine's architecture.
fn architecture() -> Result<&'static str> {
    match std::env::consts::ARCH {
        "x86_64" => Ok("amd64"),
        "aarch64" => Ok("arm64"),
        other => bail!("cannot build an image on {other}; use deploy/container/Containerfile"),
    }
}

/// Builds the programs if necessary, and returns their directory.
fn bin_dir(options: &Options) -> Result<PathBuf> {
    if let Some(dir) = &options.bin_dir {
        return Ok(dir.clone());
    }
    binaries::build_for_installation(&PROGRAMS)
}

fn stage_driver(bin_dir: &Path, root: &Path) -> Result<()> {
    let bin = root.join("usr/bin");
    let doc = root.join("usr/share/doc").join(PROGRAM);
    fs::create_dir_all(&bin)?;
    fs::create_dir_all(&doc)?;
    for program in PROGRAMS {
        Command::new("strip")
            .words("--strip-unneeded -o")
            .arg(bin.join(program))
            .arg(bin_dir.join(program))
            .run()?;
    }
    fs::write(doc.join("LICENSE"), fs::read("LICENSE")?)?;
    Ok(fs::write(doc.join("third-party-licenses"), package::third_party_licenses(CRATES)?)?)
}

fn build_debian(layer: &Path, time: &str) -> Result<()> {
    let mut mmdebstrap = Command::new("mmdebstrap");
    mmdebstrap.env("SOURCE_DATE_EPOCH", time);
    mmdebstrap.words(&format!("--quiet --variant=essential --include={}", PACKAGES.join(",")));
    for unused in ["doc", "info", "locale", "man"] {
        mmdebstrap.arg(format!("--dpkgopt=path-exclude=/usr/share/{unused}/*"));
    }
    mmdebstrap.args(["--dpkgopt=path-include=/usr/share/doc/*/copyright", "--dpkgopt=force-unsafe-io"]);
    // These are copies of the build host's files. The container runtime supplies its own.
    mmdebstrap.arg(r#"--customize-hook=rm -f "$1/etc/hostname" "$1/etc/resolv.conf""#);
    mmdebstrap.arg(r#"--customize-hook=rm -f "$1/etc/apt/sources.list" "$1"/etc/apt/sources.list.d/*"#);
    mmdebstrap.arg(SUITE).arg(layer);
    for (label, suite) in [("Debian", SUITE.to_owned()), ("Debian-Security", format!("{SUITE}-security"))] {
        // Use the mirrors of this machine's apt. If it has none for Debian, mmdebstrap uses the official ones.
        let mut apt = Command::new("apt-get");
        let mirrors =
            apt.args(["indextargets", "--format", "$(REPO_URI)", &format!("Label: {label}")]).run()?;
        mmdebstrap.args(mirrors.lines().next().map(|mirror| format!("deb {mirror} {suite} main")));
    }
    mmdebstrap.run().map(drop)
}

/// Writes the image's configuration and the archive's manifest to `dir`, which has the layers.
fn write_metadata(dir: &Path, options: &Options, architecture: &str, time: &str) -> Result<()> {
    let sums = Command::new("sha256sum").current_dir(dir).args(LAYERS).run()?;
    let digests: Vec<String> =
        sums.lines().filter_map(|line| Some(format!("sha256:{}", line.split_once(' ')?.0))).collect();
    let created = Command::new("date").words(&format!("--utc --date=@{time} +%FT%TZ")).run()?;
    let config = json!({
        "architecture": architecture,
        "os": "linux",
        "created": created.trim(),
        "config": {
            "Entrypoint": [format!("/usr/bin/{PROGRAM}")],
            "Env": ["PATH=/usr/sbin:/usr/bin:/sbin:/bin"],
            "Labels": {
                "org.opencontainers.image.title": PROGRAM,
                "org.opencontainers.image.version": options.tag,
                "org.opencontainers.image.licenses": "Apache-2.0",
            },
        },
        "rootfs": { "type": "layers", "diff_ids": digests },
    });
    let name = format!("{}:{}", options.repository, options.tag);
    let manifest = json!([{ "Config": "config.json", "RepoTags": [name], "Layers": LAYERS }]);
    fs::write(dir.join("config.json"), config.to_string())?;
    Ok(fs::write(dir.join("manifest.json"), manifest.to_string())?)
}

/// Archives the `members` of `dir`, so that the result depends only on their contents and modes.
///
/// The archive is compressed if its name ends in `.gz`.
pub fn pack(dir: &Path, members: &[&str], archive: &Path, time: &str) -> Result<()> {
    let mut tar = Command::new("tar");
    tar.words(&format!("--create --sort=name --owner=0 --group=0 --numeric-owner --mtime=@{time}"));
    tar.words("--auto-compress --file").arg(archive).arg("--directory").arg(dir).args(members).run().map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn has_line(path: &str, expected: &str) -> bool {
        let text = fs::read_to_string(binaries::workspace_root().join(path)).unwrap();
        text.lines().any(|line| line.contains(expected))
    }

    #[test]
    fn the_chart_uses_this_image_by_default() {
        let version = format!("appVersion: {}", env!("CARGO_PKG_VERSION"));
        assert!(has_line("deploy/helm/blockd-csi/Chart.yaml", &version), "Chart.yaml needs `{version}`");
        assert!(has_line("deploy/helm/blockd-csi/values.yaml", &format!("repository: {REPOSITORY}")));
    }

    #[test]
    fn the_containerfile_installs_the_same_packages() {
        assert!(has_line("deploy/container/Containerfile", &format!("debian:{SUITE}-slim")));
        assert!(has_line("deploy/container/Containerfile", &PACKAGES.join(" ")));
    }
}
