//! `cargo xtask package`: assembles the Debian packages from the programs and the files in `deploy`.
//!
//! The programs need only the C library. A package that is built on Debian 12 therefore also installs on Debian 13.

mod archive;
mod optional;
mod preinst;
mod proxmox;

use crate::manual;
use crate::publisher::Publisher;
use anyhow::{Context, Result};
use e2e::binaries::{self, cargo};
use e2e::{Json, Run, prerequisites};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

/// The options with which cargo selects the packages of the programs.
pub const PACKAGES: &str =
    "-p blockd -p metad -p blockctl -p blockd-map -p backupd -p shares -p files -p helper";
/// Debian requires a maintainer with an email address, and the project has none. RFC 2606 reserves `.invalid`, so mail to
/// this address is never delivered. The field `Homepage` of a published package leads to the repository instead.
const MAINTAINER: &str = "The blockd authors <noreply@blockd.invalid>";
/// Where metad reads the manual. A host may be configured not to install anything in `/usr/share/doc`.
const MANUAL_DIR: &str = "usr/share/blockd/docs";

/// The files of `deploy/debian` that are installed unchanged, each with its destination and mode.
const FILES: [(&str, &str, u32); 28] = [
    ("postinst", "DEBIAN/postinst", 0o755),
    ("prerm", "DEBIAN/prerm", 0o755),
    ("postrm", "DEBIAN/postrm", 0o755),
    // Debian 12's tools look for units below /lib, which is a link to /usr/lib in both releases.
    ("blockd.service", "lib/systemd/system/blockd.service", 0o644),
    ("blockd.socket", "lib/systemd/system/blockd.socket", 0o644),
    ("blockd-backup.service", "lib/systemd/system/blockd-backup.service", 0o644),
    ("blockd-backup-helper.socket", "lib/systemd/system/blockd-backup-helper.socket", 0o644),
    ("blockd-backup-helper.service", "lib/systemd/system/blockd-backup-helper.service", 0o644),
    ("blockd-helper.socket", "lib/systemd/system/blockd-helper.socket", 0o644),
    ("blockd-helper.service", "lib/systemd/system/blockd-helper.service", 0o644),
    ("blockd-power.socket", "lib/systemd/system/blockd-power.socket", 0o644),
    ("blockd-power@.service", "lib/systemd/system/blockd-power@.service", 0o644),
    ("blockd-smart.service", "lib/systemd/system/blockd-smart.service", 0o644),
    ("blockd-smart.timer", "lib/systemd/system/blockd-smart.timer", 0o644),
    ("blockd-upgrade.socket", "lib/systemd/system/blockd-upgrade.socket", 0o644),
    ("blockd-upgrade@.service", "lib/systemd/system/blockd-upgrade@.service", 0o644),
    ("upgrade", "usr/libexec/blockd/upgrade", 0o755),
    ("metad.service", "lib/systemd/system/metad.service", 0o644),
    ("blockd-map@.service", "lib/systemd/system/blockd-map@.service", 0o644),
    ("blockd-mapd.socket", "lib/systemd/system/blockd-mapd.socket", 0o644),
    ("blockd-mapd.service", "lib/systemd/system/blockd-mapd.service", 0o644),
    ("mount.blockd", "usr/sbin/mount.blockd", 0o755),
    ("blockd.rules", "lib/udev/rules.d/55-blockd.rules", 0o644),
    ("sysusers.conf", "usr/lib/sysusers.d/blockd.conf", 0o644),
    ("tmpfiles.conf", "usr/lib/tmpfiles.d/blockd.conf", 0o644),
    ("copyright", "usr/share/doc/blockd/copyright", 0o644),
    ("blockd.toml", "usr/share/doc/blockd/examples/blockd.toml", 0o644),
    ("metad.toml", "usr/share/doc/blockd/examples/metad.toml", 0o644),
];

/// The files that are installed in `/usr/share/blockd/monitoring`, where the Ansible role reads them.
const MONITORING_FILES: [(&str, &str); 4] = [
    ("deploy/monitoring", "prometheus.yml"),
    ("deploy/monitoring", "rules.yml"),
    ("deploy/monitoring", "grafana-dashboard.json"),
    ("docs/guides", "runbook.md"),
];

const COMPLETIONS: [(&str, &str); 3] = [
    ("bash", "usr/share/bash-completion/completions/blockctl"),
    ("zsh", "usr/share/zsh/vendor-completions/_blockctl"),
    ("fish", "usr/share/fish/vendor_completions.d/blockctl.fish"),
];

#[derive(clap::Args, Default)]
pub struct Options {
    /// Package the programs in this directory instead of building them
    #[arg(long, value_name = "DIR")]
    pub bin_dir: Option<PathBuf>,
    /// Version of the package [default: the workspace's]
    #[arg(long)]
    pub version: Option<String>,
    /// Directory for the package [default: target/package]
    #[arg(long, value_name = "DIR")]
    pub output: Option<PathBuf>,
}

impl Options {
    /// Returns the version of the packages, as Debian writes it.
    pub fn version(&self) -> String {
        // Debian sorts `0.3.0~dev` before `0.3.0`, as Cargo does with `0.3.0-dev`.
        self.version.clone().unwrap_or(env!("CARGO_PKG_VERSION").replace('-', "~"))
    }

    fn bin_dir(&self) -> Result<PathBuf> {
        self.bin_dir.clone().map_or_else(binaries::build_dist, Ok)
    }

    fn output(&self) -> PathBuf {
        self.output.clone().unwrap_or_else(|| binaries::target_dir().join("package"))
    }
}

/// Builds the packages and the plain archive, and prints their paths.
pub fn run(options: &Options) -> Result<()> {
    for file in build_all(options)? {
        println!("{}", file.display());
    }
    Ok(())
}

/// Builds the packages `blockd`, `blockd-pve`, `blockd-share` and `blockd-files` and the plain archive, and returns
/// their paths.
pub fn build_all(options: &Options) -> Result<[PathBuf; 5]> {
    let package = build(options)?;
    let archive = archive::build(&package, &options.version(), &source_time()?)?;
    Ok([package, build_plugin(options)?, build_share(options)?, build_files(options)?, archive])
}

/// Builds the package `blockd-share` and returns its path.
pub fn build_share(options: &Options) -> Result<PathBuf> {
    optional::SHARE.build(options)
}

/// Builds the package `blockd-files` and returns its path.
pub fn build_files(options: &Options) -> Result<PathBuf> {
    optional::FILES.build(options)
}

/// Builds the package `blockd-pve` and returns its path.
pub fn build_plugin(options: &Options) -> Result<PathBuf> {
    proxmox::build(&options.version(), &source_time()?, &options.output())
}

/// Builds the package `blockd` and returns its path.
pub fn build(options: &Options) -> Result<PathBuf> {
    if options.bin_dir.is_none() {
        crate::preflight::package()?;
    }
    prerequisites::require(&["dpkg-deb", "dpkg-shlibdeps", "strip"])?;
    // A missing tool should not be discovered after the long build.
    crate::tools::install("mdbook")?;
    let version = options.version();
    let architecture = architecture()?;
    let bin_dir = options.bin_dir()?;

    // The package takes its permissions from the staged files.
    rustix::process::umask(0o022.into());
    let scratch = tempfile::tempdir()?;
    let tree = Tree(scratch.path().join("debian/blockd"));
    for (source, destination, mode) in FILES {
        tree.write(destination, fs::read(Path::new("deploy/debian").join(source))?, mode)?;
    }
    tree.write("DEBIAN/preinst", preinst::script(), 0o755)?;
    for (dir, name) in MONITORING_FILES {
        let content = fs::read(Path::new(dir).join(name))?;
        tree.write(&format!("usr/share/blockd/monitoring/{name}"), content, 0o644)?;
    }
    tree.add_programs(&bin_dir, &binaries::PACKAGED)?;
    strip(&bin_dir.join(binaries::HELPER), &tree.directory("usr/libexec/blockd")?.join("helper"))?;
    tree.add_completions()?;
    tree.directory("etc/blockd/hooks")?;
    let time = source_time()?;
    tree.add_documents(&version, &time)?;
    tree.add_control(scratch.path(), &version, &architecture)?;
    tree.pack(&options.output().join(format!("blockd_{version}_{architecture}.deb")), &time)
}

/// Returns Debian's name for this machine's architecture, such as `amd64`.
pub fn architecture() -> Result<String> {
    Ok(Command::new("dpkg").arg("--print-architecture").run()?.trim().to_owned())
}

/// Returns the time of the source in Unix seconds, so that the same source gives the same package.
pub fn source_time() -> Result<String> {
    std::env::var("SOURCE_DATE_EPOCH").or_else(|_| crate::source::time(binaries::workspace_root()))
}

/// Returns the file name and the text of a package's changelog.
fn changelog(version: &str, time: &str) -> Result<(&'static str, String)> {
    let date = Command::new("date").words(&format!("--utc --rfc-email --date=@{time}")).run()?;
    let text = format!(
        "blockd ({version}) stable; urgency=medium\n\n  * NEWS.gz lists the changes in this version.\n\n \
         -- {MAINTAINER}  {date}"
    );
    // Debian expects another name if the version has a revision.
    Ok((if version.contains('-') { "changelog.Debian" } else { "changelog" }, text))
}

/// Copies a program without its symbols.
fn strip(from: &Path, to: &Path) -> Result<()> {
    Command::new("strip")
        .words("--strip-unneeded --remove-section=.comment -o")
        .args([to, from])
        .run()
        .map(drop)
}

/// The directory that becomes the package.
struct Tree(PathBuf);

impl Tree {
    fn directory(&self, path: &str) -> Result<PathBuf> {
        let dir = self.0.join(path);
        fs::create_dir_all(&dir)?;
        Ok(dir)
    }

    fn write(&self, path: &str, content: impl AsRef<[u8]>, mode: u32) -> Result<()> {
        self.directory(path.rsplit_once('/').map_or("", |(dir, _)| dir))?;
        fs::write(self.0.join(path), content)?;
        Ok(fs::set_permissions(self.0.join(path), fs::Permissions::from_mode(mode))?)
    }

    /// Returns a command that runs a shell script in the tree.
    fn shell(&self, script: &str) -> Command {
        let mut shell = Command::new("sh");
        shell.current_dir(&self.0).args(["-ec", script]);
        shell
    }

    /// Adds the programs, and the manual pages that they generate.
    fn add_programs(&self, bin_dir: &Path, programs: &[&str]) -> Result<()> {
        let bin = self.directory("usr/bin")?;
        let manual = self.directory("usr/share/man/man1")?;
        for program in programs {
            strip(&bin_dir.join(program), &bin.join(program))?;
            Command::new(bin.join(program)).arg("--write-manual").arg(&manual).run()?;
        }
        self.shell("gzip -9n usr/share/man/man1/*").run().map(drop)
    }

    fn add_completions(&self) -> Result<()> {
        let blockctl = self.0.join("usr/bin/blockctl");
        for (shell, path) in COMPLETIONS {
            self.write(path, Command::new(&blockctl).args(["completion", shell]).run()?, 0o644)?;
        }
        Ok(())
    }

    /// Adds the changelog of an optional package, which refers to the main package's.
    fn add_short_changelog(&self, package: &str, version: &str, time: &str) -> Result<()> {
        let (name, text) = changelog(version, time)?;
        let path = format!("usr/share/doc/{package}/{name}");
        self.write(&path, text.replace("NEWS.gz", "/usr/share/doc/blockd/NEWS.gz"), 0o644)?;
        self.shell(&format!("gzip -9n {path}")).run().map(drop)
    }

    fn add_documents(&self, version: &str, time: &str) -> Result<()> {
        let (name, changelog) = changelog(version, time)?;
        let news = fs::read_to_string("CHANGELOG.md")?;
        let licenses = third_party_licenses(PACKAGES)?;
        for (name, text) in [(name, changelog), ("NEWS", news), ("third-party-licenses", licenses)] {
            let path = format!("usr/share/doc/blockd/{name}");
            self.write(&path, text, 0o644)?;
            self.shell(&format!("gzip -9n {path}")).run()?;
        }
        manual::build(&self.directory(MANUAL_DIR)?, &Publisher::from_env())?;
        Ok(symlink("../../blockd/docs", self.0.join("usr/share/doc/blockd/docs"))?)
    }

    /// Returns the dependencies of `programs` on libraries. `source` is the directory that contains the tree as
    /// `debian/PACKAGE`.
    fn libraries(&self, source: &Path, programs: &[&str]) -> Result<String> {
        // dpkg-shlibdeps runs only in something that looks like a source package.
        fs::write(source.join("debian/control"), "Source: blockd\n\nPackage: blockd\nArchitecture: any\n")?;
        let programs = programs.iter().map(|program| self.0.join("usr/bin").join(program));
        let libraries = Command::new("dpkg-shlibdeps").current_dir(source).arg("-O").args(programs).run()?;
        Ok(libraries.trim().trim_start_matches("shlibs:Depends=").into())
    }

    /// Adds the main package's metadata. `source` is the directory that contains the tree as `debian/blockd`.
    fn add_control(&self, source: &Path, version: &str, architecture: &str) -> Result<()> {
        let about = Command::new(self.0.join("usr/bin/blockd")).arg("--version").run()?;
        let levels = about.lines().find_map(|line| line.strip_prefix("feature levels: "));
        let control = fs::read_to_string("deploy/debian/control")?
            .replace("@FEATURE_LEVELS@", levels.context("blockd --version prints no feature levels")?)
            .replace("@VERSION@", version)
            .replace("@ARCHITECTURE@", architecture)
            .replace("@LIBRARIES@", &self.libraries(source, &binaries::PACKAGED)?);
        self.write_control(&control)
    }

    /// Writes the control file and the checksums. The tree must be complete otherwise.
    fn write_control(&self, control: &str) -> Result<()> {
        let size = self.shell("du -sk --apparent-size --exclude=DEBIAN . | cut -f1").run()?;
        let mut control = control.replace("@MAINTAINER@", MAINTAINER);
        if let Some(source) = Publisher::from_env().source {
            control = control.replace("\nDescription:", &format!("\nHomepage: {source}\nDescription:"));
        }
        self.write("DEBIAN/control", control.replace("@INSTALLED_SIZE@", size.trim()), 0o644)?;
        self.shell("find lib usr -type f | LC_ALL=C sort | xargs md5sum > DEBIAN/md5sums").run().map(drop)
    }

    /// Writes the tree to the file `package`, and returns that file's absolute path.
    fn pack(&self, package: &Path, time: &str) -> Result<PathBuf> {
        let package = std::path::absolute(package)?;
        let dir = package.with_file_name("");
        fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let mut dpkg_deb = Command::new("dpkg-deb");
        dpkg_deb.env("SOURCE_DATE_EPOCH", time).words("--root-owner-group -Zgzip -z6 --build");
        dpkg_deb.arg(&self.0).arg(&package).run()?;
        Ok(package)
    }
}

/// Returns cargo's metadata of the third-party libraries that are linked into some programs. `packages` selects the
/// programs with cargo's `-p` options.
pub fn linked_libraries(packages: &str) -> Result<Vec<Value>> {
    let tree = cargo(&format!("tree --edges normal,no-proc-macro --prefix none {packages}")).run()?;
    let linked: BTreeSet<Vec<&str>> = tree.lines().map(|line| line.split(' ').take(2).collect()).collect();
    let metadata =
        cargo("metadata --format-version 1 --filter-platform host-tuple").outcome()?.success()?.json()?;
    let mut libraries = Vec::new();
    for package in metadata.list("packages")?.iter().filter(|package| !package["source"].is_null()) {
        let version = format!("v{}", package.string("version")?);
        if linked.contains(&vec![package.string("name")?, version.as_str()]) {
            libraries.push(package.clone());
        }
    }
    Ok(libraries)
}

/// Lists the [`linked_libraries`], followed by the license files that they ship.
pub fn third_party_licenses(packages: &str) -> Result<String> {
    let libraries = linked_libraries(packages)?;
    let mut list = String::new();
    let mut users_by_text = BTreeMap::<String, Vec<&str>>::new();
    for package in &libraries {
        let name = package.string("name")?;
        let version = package.string("version")?;
        list += &format!("{name} v{version}: {}\n", package.string("license").unwrap_or("see below"));
        for entry in fs::read_dir(Path::new(package.string("manifest_path")?).with_file_name(""))? {
            let entry = entry?;
            let file_name = entry.file_name().to_string_lossy().to_uppercase();
            let is_license =
                ["LICENSE", "COPYING", "NOTICE"].iter().any(|start| file_name.starts_with(start));
            if is_license && entry.path().is_file() {
                users_by_text
                    .entry(String::from_utf8_lossy(&fs::read(entry.path())?).into())
                    .or_default()
                    .push(name);
            }
        }
    }
    Ok(users_by_text
        .iter()
        .fold(list, |all, (text, users)| format!("{all}\n==== {}\n\n{text}", users.join(", "))))
}
