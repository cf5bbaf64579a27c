//! The package `blockd-share`, which contains the share daemon and the files of `deploy/share`.

use super::{Tree, preinst};
use anyhow::Result;
use e2e::binaries::SHARE_DAEMON;
use std::fs;
use std::path::{Path, PathBuf};

/// The files of `deploy` that are installed unchanged, each with its destination and mode.
const FILES: &[(&str, &str, u32)] = &[
    ("share/postinst", "DEBIAN/postinst", 0o755),
    ("share/prerm", "DEBIAN/prerm", 0o755),
    ("share/postrm", "DEBIAN/postrm", 0o755),
    ("share/blockd-share.service", "lib/systemd/system/blockd-share.service", 0o644),
    ("share/blockd.conf", "lib/systemd/system/blockd.service.d/blockd-share.conf", 0o644),
    ("debian/copyright", "usr/share/doc/blockd-share/copyright", 0o644),
];

/// Builds the package in the directory `output`, and returns its path.
pub fn build(bin_dir: &Path, version: &str, time: &str, output: &Path) -> Result<PathBuf> {
    // The package takes its permissions from the staged files.
    rustix::process::umask(0o022.into());
    let scratch = tempfile::tempdir()?;
    let tree = Tree(scratch.path().join("debian/blockd-share"));
    for &(source, destination, mode) in FILES {
        tree.write(destination, fs::read(Path::new("deploy").join(source))?, mode)?;
    }
    tree.write("DEBIAN/preinst", preinst::script(), 0o755)?;
    tree.add_programs(bin_dir, &[SHARE_DAEMON])?;
    tree.add_short_changelog("blockd-share", version, time)?;

    let architecture = super::architecture()?;
    let control = fs::read_to_string("deploy/share/control")?
        .replace("@VERSION@", version)
        .replace("@ARCHITECTURE@", &architecture)
        .replace("@LIBRARIES@", &tree.libraries(scratch.path(), &[SHARE_DAEMON])?);
    tree.write_control(&control)?;
    tree.pack(&output.join(format!("blockd-share_{version}_{architecture}.deb")), time)
}
