//! The plain archive, with which a user can run `blockctl demo` without root and without installing anything.

use crate::image;
use anyhow::Result;
use e2e::Run;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Writes the programs, the manual and the licenses of the Debian `package` to an archive beside it, together with a
/// README. Returns the archive's path.
///
/// The archive unpacks to one directory, because `blockctl` looks for the daemons beside its own file.
pub fn build(package: &Path, version: &str, time: &str) -> Result<PathBuf> {
    let scratch = tempfile::tempdir()?;
    let root = scratch.path().join("root");
    Command::new("dpkg-deb").arg("--extract").arg(package).arg(&root).run()?;

    let name = format!("blockd-{version}");
    let dir = scratch.path().join(&name);
    fs::rename(root.join("usr/bin"), &dir)?;
    for document in ["copyright", "third-party-licenses.gz"] {
        fs::rename(root.join("usr/share/doc/blockd").join(document), dir.join(document))?;
    }
    // The manual links to these files.
    for document in ["LICENSE", "CHANGELOG.md", "SECURITY.md"] {
        fs::write(dir.join(document), fs::read(document)?)?;
    }
    fs::rename(root.join(super::MANUAL_DIR), dir.join("docs"))?;
    let readme = fs::read_to_string("deploy/archive/README")?.replace("@VERSION@", version);
    fs::write(dir.join("README"), readme)?;

    let archive = package.with_extension("tar.gz");
    image::pack(scratch.path(), &[&name], &archive, time)?;
    Ok(archive)
}
