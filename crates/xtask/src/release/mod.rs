//! `cargo xtask release`: builds everything that a release publishes. See `docs/decisions/0095-releases.md`.
//!
//! A *draft* can be built from any source, and is signed with a throwaway key. Only a *final* release is signed with the
//! project's key, and only if it has no [`obstacles`].

mod apt;
mod notes;
mod sbom;
mod signer;

use crate::publisher::{self, Publisher};
use crate::verify::results::{self, Results};
use crate::{image, manual, package, tools};
use anyhow::{Context, Result, ensure};
use e2e::{Run, binaries, prerequisites};
use signer::Signer;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

const VERSION: &str = env!("CARGO_PKG_VERSION");

#[derive(clap::Args, Default)]
pub struct Options {
    /// Sign with the project's key instead of a throwaway key. The commit must be tagged and have passed
    /// `verify --all`, and deploy/release.toml must be complete
    #[arg(long = "final")]
    pub is_final: bool,
    /// Add these packages and charts, of other architectures or of earlier releases, to the repositories
    #[arg(long, value_name = "FILE", num_args = 1..)]
    pub include: Vec<PathBuf>,
    /// Take the programs from this directory instead of building them
    #[arg(long, value_name = "DIR", conflicts_with = "is_final")]
    pub bin_dir: Option<PathBuf>,
}

/// Builds the release and prints its directory.
pub fn run(options: &Options) -> Result<()> {
    let dir = binaries::target_dir().join("publish");
    build(options, &dir)?;
    println!("{}", dir.display());
    Ok(())
}

/// Replaces `dir`, an absolute path, with a release.
pub fn build(options: &Options, dir: &Path) -> Result<()> {
    let publisher = Publisher::load()?;
    let source = results::source_id()?;
    let results = Results::load()?;
    let changelog = fs::read_to_string("CHANGELOG.md")?;
    let obstacles = obstacles(&publisher, &source, &results, &changelog)?;
    if !obstacles.is_empty() {
        let list = obstacles.join("\n- ");
        ensure!(!options.is_final, "cannot release {VERSION} from {source}:\n- {list}");
        eprintln!("Building a draft. A final release would be refused:\n- {list}");
    }
    prerequisites::require(&["apt-ftparchive", "gpg", "gpg-agent", "mmdebstrap"])?;
    ["helm", "mdbook", "syft"].into_iter().try_for_each(tools::install)?;
    let signer =
        if options.is_final { Signer::from_keyring(&publisher.signing_key)? } else { Signer::throwaway()? };

    // A web server must be able to read the site.
    rustix::process::umask(0o022.into());
    if dir.exists() {
        fs::remove_dir_all(dir)?;
    }
    let files = dir.join("files");
    let site = dir.join("site");
    manual::build(&site, &publisher)?;
    // A mistake in this list should fail before the long builds.
    options.include.iter().try_for_each(|file| add_to_site(file, &site))?;
    build_files(options, &publisher, &files, &site)?;
    apt::index(&site.join("apt"), &signer)?;
    tools::command("helm")?.words("repo index").arg(site.join("charts")).run()?;
    // For clusters without access to the internet.
    image::pack(dir, &["site"], &files.join(format!("blockd-site_{VERSION}.tar")), &package::source_time()?)?;

    let notes = notes::compose(&publisher, options.is_final, &source, &results.table(&source), &changelog)?;
    fs::write(files.join("NOTES.md"), notes)?;
    signer.export(&files.join("blockd.asc"))?;
    let sums = Command::new("sh").current_dir(&files).args(["-ec", "sha256sum -- *"]).run()?;
    fs::write(files.join("SHA256SUMS"), sums)?;
    signer.sign("--detach-sign", &files.join("SHA256SUMS"), &files.join("SHA256SUMS.asc"))
}

/// Returns the reasons why the work tree cannot become a final release, each with its remedy.
fn obstacles(publisher: &Publisher, source: &str, results: &Results, changelog: &str) -> Result<Vec<String>> {
    let mut obstacles = Vec::new();
    let unset = publisher.unset().join(", ");
    if !unset.is_empty() {
        obstacles.push(format!("{} is incomplete; set {unset}", publisher::FILE));
    }
    if !changelog.contains(&format!("\n## {VERSION} (")) {
        obstacles.push(format!("CHANGELOG.md lacks this version; name its first section `{VERSION} (DATE)`"));
    }
    for level in fs::read_dir("tests/fixtures/formats")? {
        let marker = level?.path().join("released");
        if !marker.exists() {
            obstacles.push(format!("a feature level can still change; commit an empty {}", marker.display()));
        }
    }
    if !results::is_commit(source) {
        obstacles.push("the work tree has changes; commit them".into());
    }
    let suites = results.outstanding(source).join(", ");
    if !suites.is_empty() {
        obstacles.push(format!(
            "these suites have not passed on this source: {suites}; run `cargo xtask verify --all`"
        ));
    }
    if !crate::source::is_checkout(Path::new(".")) {
        obstacles.push("the source is not a git checkout; release from a clone".into());
    } else if Command::new("git").words(&format!("tag --points-at HEAD --list v{VERSION}")).run()?.is_empty()
    {
        obstacles.push(format!("the commit is not tagged as this version; run `git tag v{VERSION}`"));
    }
    Ok(obstacles)
}

/// Builds everything that users install in `files`, and copies the packages and the chart to `site`.
fn build_files(options: &Options, publisher: &Publisher, files: &Path, site: &Path) -> Result<()> {
    let package =
        package::Options { bin_dir: options.bin_dir.clone(), version: None, output: Some(files.into()) };
    add_to_site(&package::build(&package)?, site)?;
    add_to_site(&package::build_plugin(&package)?, site)?;
    add_to_site(&package::build_share(&package)?, site)?;
    // The packages for other architectures are part of this release, unlike those of earlier versions.
    let version = format!("_{}_", package.version());
    for file in &options.include {
        if file.file_name().is_some_and(|name| name.to_string_lossy().contains(&version)) {
            copy_into(file, files)?;
        }
    }

    let repository = if publisher.image.is_empty() { image::REPOSITORY } else { &publisher.image };
    let archive = image::build(&image::Options {
        bin_dir: options.bin_dir.clone(),
        repository: repository.into(),
        tag: VERSION.into(),
        output: Some(files.into()),
    })?;
    sbom::write(&archive, files)?;

    let chart = with_repository("deploy/helm/blockd-csi", "values.yaml", image::REPOSITORY, repository)?;
    tools::command("helm")?.arg("package").arg(chart.path()).arg("--destination").arg(files).run()?;
    add_to_site(&files.join(format!("blockd-csi-{VERSION}.tgz")), site)?;

    let collection = with_repository("deploy/ansible", "galaxy.yml", "\"\"", &publisher.source)?;
    let mut galaxy = Command::new(hosts::ansible_program("ansible-galaxy")?);
    galaxy.env("LC_ALL", "C.UTF-8").stdin(Stdio::null()).words("collection build --output-path");
    galaxy.arg(files).arg(collection.path()).run().map(drop)
}

/// Returns a copy of `dir`, in whose YAML `file` the key `repository` has the value `new` instead of `old`.
fn with_repository(dir: &str, file: &str, old: &str, new: &str) -> Result<tempfile::TempDir> {
    let copy = tempfile::tempdir()?;
    Command::new("cp").args(["--recursive", &format!("{dir}/."), "LICENSE"]).arg(copy.path()).run()?;
    let text = fs::read_to_string(copy.path().join(file))?;
    let line = format!("repository: {old}");
    ensure!(
        text.contains(&line),
        "{dir}/{file} lacks `{line}`; restore it, and set the address in {}",
        publisher::FILE
    );
    fs::write(copy.path().join(file), text.replace(&line, &format!("repository: \"{new}\"")))?;
    Ok(copy)
}

/// Copies a package or a chart to its repository.
fn add_to_site(file: &Path, site: &Path) -> Result<()> {
    match file.extension().and_then(|extension| extension.to_str()) {
        Some("deb") => copy_into(file, &site.join("apt/pool")),
        Some("tgz") => copy_into(file, &site.join("charts")),
        _ => anyhow::bail!("cannot include {}; give only packages (.deb) and charts (.tgz)", file.display()),
    }
}

fn copy_into(file: &Path, dir: &Path) -> Result<()> {
    let copy = dir.join(file.file_name().unwrap_or_default());
    ensure!(!copy.exists(), "the release would have {} twice; remove it from --include", copy.display());
    fs::create_dir_all(dir)?;
    fs::copy(file, copy)
        .map(drop)
        .with_context(|| format!("cannot copy {} to {}", file.display(), dir.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_chart_and_the_collection_have_this_version() {
        for file in ["deploy/helm/blockd-csi/Chart.yaml", "deploy/ansible/galaxy.yml"] {
            let text = fs::read_to_string(binaries::workspace_root().join(file)).unwrap();
            assert!(text.contains(&format!("\nversion: {VERSION}\n")), "{file} needs the version {VERSION}");
        }
    }
}
