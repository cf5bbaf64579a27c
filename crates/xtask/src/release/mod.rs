//! `cargo xtask release`: builds everything that a release publishes. See `docs/design/building.md#releases`.
//!
//! A *draft* can be built from any source, and is signed with a throwaway key. A *final* release must have no
//! [`obstacles`]. It is signed with the project's key, or not at all if the project has none.

mod apt;
mod notes;
mod sbom;
mod signer;

use crate::publisher::Publisher;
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
    /// Build a release for publication instead of a draft. The commit must be tagged and have passed `verify --all`.
    /// It is signed only if BLOCKD_SIGNING_KEY has the fingerprint of a key in your keyring
    #[arg(long = "final")]
    pub is_final: bool,
    /// Add the files in this directory: those of other architectures, and the packages and charts of earlier releases
    #[arg(long, value_name = "DIR")]
    pub include: Option<PathBuf>,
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
    let publisher = Publisher::from_env();
    let source = results::source_id()?;
    let results = Results::load()?;
    let changelog = fs::read_to_string("CHANGELOG.md")?;
    let obstacles = obstacles(&source, &results, &changelog)?;
    if !obstacles.is_empty() {
        let list = obstacles.join("\n- ");
        ensure!(!options.is_final, "cannot release {VERSION} from {source}:\n- {list}");
        eprintln!("Building a draft. A final release would be refused:\n- {list}");
    }
    prerequisites::require(&["apt-ftparchive", "gpg", "gpg-agent", "mmdebstrap"])?;
    ["helm", "mdbook", "syft"].into_iter().try_for_each(tools::install)?;
    let signer = if options.is_final {
        publisher.signing_key.as_deref().map(Signer::from_keyring).transpose()?
    } else {
        Some(Signer::throwaway()?)
    };
    let included = options.include.as_deref().map_or(Ok(Vec::new()), list_files)?;

    // A web server must be able to read the site.
    rustix::process::umask(0o022.into());
    if dir.exists() {
        fs::remove_dir_all(dir)?;
    }
    let files = dir.join("files");
    build_files(options, &publisher, &files)?;
    // The files for other architectures are part of this release. Those of earlier versions are only for the site.
    let version = format!("_{}_", package::Options::default().version());
    let (current, earlier): (Vec<_>, Vec<_>) = included
        .into_iter()
        .partition(|file| file.file_name().is_some_and(|name| name.to_string_lossy().contains(&version)));
    current.iter().try_for_each(|file| copy_into(file, &files))?;

    // apt refuses a repository without a signature, so an unsigned release has no site.
    if let Some(signer) = &signer {
        build_site(&publisher, signer, &[list_files(&files)?, earlier].concat(), &dir.join("site"))?;
        // For clusters without access to the internet.
        let archive = files.join(format!("blockd-site_{VERSION}.tar"));
        image::pack(dir, &["site"], &archive, &package::source_time()?)?;
    }

    let notes = notes::compose(&publisher, options.is_final, &source, &results.table(&source), &changelog)?;
    fs::write(files.join("NOTES.md"), notes)?;
    write_checksums(&files, signer.as_ref())
}

/// Returns the reasons why the work tree cannot become a final release, each with its remedy.
fn obstacles(source: &str, results: &Results, changelog: &str) -> Result<Vec<String>> {
    let mut obstacles = Vec::new();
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

/// Builds everything that users install, in `files`.
fn build_files(options: &Options, publisher: &Publisher, files: &Path) -> Result<()> {
    let package =
        package::Options { bin_dir: options.bin_dir.clone(), version: None, output: Some(files.into()) };
    package::build_all(&package)?;

    let repository = publisher.image.as_deref().unwrap_or(image::REPOSITORY);
    let archive = image::build(&image::Options {
        bin_dir: options.bin_dir.clone(),
        repository: repository.into(),
        tag: VERSION.into(),
        output: Some(files.into()),
    })?;
    sbom::write(&archive, files)?;

    let chart = with_repository("deploy/helm/blockd-csi", "values.yaml", image::REPOSITORY, repository)?;
    tools::command("helm")?.arg("package").arg(chart.path()).arg("--destination").arg(files).run()?;

    let source = publisher.source.as_deref().unwrap_or_default();
    let collection = with_repository("deploy/ansible", "galaxy.yml", "\"\"", source)?;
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
    ensure!(text.contains(&line), "{dir}/{file} lacks `{line}`; restore it, because the release replaces it");
    fs::write(copy.path().join(file), text.replace(&line, &format!("repository: \"{new}\"")))?;
    Ok(copy)
}

/// Builds the manual in `site`, and the APT and Helm repositories from the packages and charts among `files`.
fn build_site(publisher: &Publisher, signer: &Signer, files: &[PathBuf], site: &Path) -> Result<()> {
    manual::build(site, publisher)?;
    for file in files {
        match file.extension().and_then(|extension| extension.to_str()) {
            Some("deb") => copy_into(file, &site.join("apt/pool"))?,
            Some("tgz") => copy_into(file, &site.join("charts"))?,
            _ => {}
        }
    }
    apt::index(&site.join("apt"), signer)?;
    tools::command("helm")?.words("repo index").arg(site.join("charts")).run().map(drop)
}

/// Adds the checksums of everything in `files`. With a signer, it also adds their signature and the public key.
fn write_checksums(files: &Path, signer: Option<&Signer>) -> Result<()> {
    if let Some(signer) = signer {
        signer.export(&files.join("blockd.asc"))?;
    }
    let sums = Command::new("sh").current_dir(files).args(["-ec", "sha256sum -- *"]).run()?;
    fs::write(files.join("SHA256SUMS"), sums)?;
    if let Some(signer) = signer {
        signer.sign("--detach-sign", &files.join("SHA256SUMS"), &files.join("SHA256SUMS.asc"))?;
    }
    Ok(())
}

fn list_files(dir: &Path) -> Result<Vec<PathBuf>> {
    let entries = fs::read_dir(dir).with_context(|| format!("cannot list {}", dir.display()))?;
    entries.map(|entry| Ok(entry?.path())).collect()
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
    fn an_unsigned_release_has_checksums_and_no_key() -> Result<()> {
        let files = tempfile::tempdir()?;
        fs::write(files.path().join("blockd.deb"), "package")?;
        write_checksums(files.path(), None)?;
        let checked = Command::new("sha256sum").current_dir(&files).words("--check SHA256SUMS").run()?;
        assert_eq!(checked, "blockd.deb: OK\n");
        assert_eq!(list_files(files.path())?.len(), 2);
        Ok(())
    }

    #[test]
    fn the_chart_and_the_collection_have_this_version() {
        for file in ["deploy/helm/blockd-csi/Chart.yaml", "deploy/ansible/galaxy.yml"] {
            let text = fs::read_to_string(binaries::workspace_root().join(file)).unwrap();
            assert!(text.contains(&format!("\nversion: {VERSION}\n")), "{file} needs the version {VERSION}");
        }
    }
}
