//! The packages of the previous release, from which the suites `upgrade` and `soak` start.

use crate::tools;
use anyhow::{Context, Result, ensure};
use e2e::{Run, binaries};
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The version of the previous release.
const VERSION: &str = "0.3.0";
/// The commit of the previous release.
const COMMIT: &str = "cb4b08a19dd5c83594db9ffbfa3ad5867b6ffc98";
/// Each package of that release, with the environment variable in which tests expect its path.
const PACKAGES: [(&str, &str); 3] = [
    ("blockd", "BLOCKD_PREVIOUS_PACKAGE"),
    ("blockd-pve", "BLOCKD_PREVIOUS_PVE_PACKAGE"),
    ("blockd-share", "BLOCKD_PREVIOUS_SHARE_PACKAGE"),
];

/// Returns the environment variables that name the packages in `dir`.
///
/// # Errors
///
/// Fails unless `dir` has every package of the previous release. An upgrade from any other version, such as the current
/// one, could pass although the real upgrade fails.
pub fn find(dir: &Path) -> Result<Vec<(&'static str, OsString)>> {
    let cannot_list = || format!("cannot list the previous release's packages in {}", dir.display());
    let mut files = Vec::new();
    for entry in fs::read_dir(std::path::absolute(dir)?).with_context(cannot_list)? {
        files.push(entry.with_context(cannot_list)?.path());
    }

    let mut variables = Vec::new();
    for (package, variable) in PACKAGES {
        // The suites run only on amd64.
        let names = ["amd64", "all"].map(|architecture| format!("{package}_{VERSION}_{architecture}.deb"));
        let file = files.iter().find(|file| names.iter().any(|name| file.ends_with(name)));
        let file = file.with_context(|| {
            format!("{} lacks {package}_{VERSION}_*.deb; copy all packages of {VERSION} there", dir.display())
        })?;
        variables.push((variable, file.into()));
    }
    Ok(variables)
}

/// Builds the packages from the git history with that release's own `cargo xtask package`, and returns their directory.
/// They are built only once.
///
/// # Errors
///
/// Fails in a tarball and in a shallow clone, which lack the commit.
pub fn build() -> Result<PathBuf> {
    let dir = binaries::target_dir().join("previous-release");
    let packages = dir.join("packages");
    if find(&packages).is_ok() {
        return Ok(packages);
    }

    let git = |args: &str| {
        let mut git = Command::new("git");
        // Without `--git-dir`, git would search any repository in which a tarball was unpacked.
        git.arg("--git-dir=.git").words(args);
        git
    };
    ensure!(
        git(&format!("cat-file -e {COMMIT}")).run().is_ok(),
        "the upgrade tests start from version {VERSION}, whose commit is not in this source; name the directory of \
         its packages with --previous, or run `git fetch --unshallow`"
    );
    eprintln!("Building the packages of {VERSION}. With --previous, existing ones are used instead.");
    let source = dir.join("source");
    let archive = dir.join("source.tar");
    fs::create_dir_all(&source)?;
    git(&format!("archive {COMMIT} --output")).arg(&archive).run()?;
    Command::new("tar").arg("-xf").arg(&archive).arg("-C").arg(&source).run()?;

    // An interrupted build must not leave a part of a package where the next run would use it.
    let unfinished = tempfile::tempdir_in(&dir)?;
    tools::install("mdbook")?;
    let mut package = binaries::cargo("xtask package --output");
    package.arg(unfinished.path()).current_dir(&source).env("PATH", tools::path()?);
    // In a common directory, the old programs would replace the current ones.
    package.env("CARGO_TARGET_DIR", source.join("target")).run_attached()?;
    if packages.exists() {
        fs::remove_dir_all(&packages)?;
    }
    fs::rename(unfinished.keep(), &packages)?;
    Ok(packages)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_all_packages_of_the_previous_version_are_accepted() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let add = |name: &str| fs::write(dir.path().join(name), "");
        add(&format!("blockd-pve_{VERSION}_all.deb"))?;
        add(&format!("blockd-share_{VERSION}_amd64.deb"))?;
        add(&format!("blockd_{VERSION}~dev_amd64.deb"))?;
        assert!(find(dir.path()).unwrap_err().to_string().contains(&format!("lacks blockd_{VERSION}_")));

        add(&format!("blockd_{VERSION}_amd64.deb"))?;
        let expected = dir.path().join(format!("blockd_{VERSION}_amd64.deb"));
        assert_eq!(find(dir.path())?[0], ("BLOCKD_PREVIOUS_PACKAGE", expected.into()));
        Ok(())
    }
}
