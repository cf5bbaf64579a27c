//! Identifies the source, which is either a git checkout or an unpacked tarball.

use anyhow::Result;
use e2e::Run;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;

/// Returns the time of the last commit, or `None` unless `root` is the top of a checkout that git can read.
fn commit_time(root: &Path) -> Option<String> {
    // Without `--git-dir`, git would describe any repository in which the tarball was unpacked.
    let time =
        Command::new("git").current_dir(root).words("--git-dir=.git log -1 --format=%ct").run().ok()?;
    Some(time.trim().to_owned())
}

/// Returns whether git can describe the source in `root`.
pub fn is_checkout(root: &Path) -> bool {
    commit_time(root).is_some()
}

/// Returns the time of the source in `root`, in Unix seconds.
pub fn time(root: &Path) -> Result<String> {
    match commit_time(root) {
        Some(time) => Ok(time),
        // `git archive` gives every file the time of the commit.
        None => Ok(root.join("Cargo.toml").metadata()?.mtime().to_string()),
    }
}

/// Returns six hexadecimal digits that depend on all files below `root`, except for build output and logs.
pub fn hash(root: &Path) -> Result<String> {
    let script = r#"find "$0" \( -name target -o -path "$1" -o -name '*.log' -o -name nohup.out \) -prune \
        -o -type f -exec sha256sum {} + | LC_ALL=C sort | sha256sum | head -c 6"#;
    Command::new("sh").args(["-c", script]).arg(root).arg(e2e::binaries::target_dir()).run()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::time::{Duration, UNIX_EPOCH};

    #[test]
    fn a_tarball_is_described_by_its_own_files() -> Result<()> {
        // In a checkout, this directory is usually inside the project's own repository.
        let dir = tempfile::tempdir_in(e2e::binaries::target_dir())?;
        let root = dir.path();
        fs::File::create(root.join("Cargo.toml"))?.set_modified(UNIX_EPOCH + Duration::from_secs(1234))?;
        assert!(!is_checkout(root));
        assert_eq!(time(root)?, "1234");

        let unchanged = hash(root)?;
        fs::write(root.join("verify.log"), "output")?;
        assert_eq!(hash(root)?, unchanged);
        fs::write(root.join("Cargo.toml"), "edited")?;
        assert_ne!(hash(root)?, unchanged);
        Ok(())
    }
}
