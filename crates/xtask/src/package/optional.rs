//! The optional packages that consist of one daemon, which starts together with blockd.

use super::{Options, Tree, preinst};
use anyhow::Result;
use e2e::binaries::{FILE_DAEMON, SHARE_DAEMON};
use std::fs;
use std::path::{Path, PathBuf};

/// The package `blockd-share`.
pub const SHARE: Daemon = Daemon { name: SHARE_DAEMON, dir: "deploy/share" };
/// The package `blockd-files`.
pub const FILES: Daemon = Daemon { name: FILE_DAEMON, dir: "crates/addons/files/debian" };

/// The package of an optional daemon.
pub struct Daemon {
    /// The name of the package, of its program and of its service.
    name: &'static str,
    /// The directory with the control file, the maintainer scripts, the unit and the drop-in for `blockd.service`.
    dir: &'static str,
}

impl Daemon {
    /// Builds the package and returns its path.
    pub fn build(&self, options: &Options) -> Result<PathBuf> {
        let name = self.name;
        let bin_dir = options.bin_dir()?;
        let version = options.version();
        let time = super::source_time()?;

        // The package takes its permissions from the staged files.
        rustix::process::umask(0o022.into());
        let scratch = tempfile::tempdir()?;
        let tree = Tree(scratch.path().join("debian").join(name));
        tree.write("DEBIAN/preinst", self.preinst()?, 0o755)?;
        for script in ["postinst", "prerm", "postrm"] {
            tree.write(&format!("DEBIAN/{script}"), self.read(script)?, 0o755)?;
        }
        let unit = format!("{name}.service");
        tree.write(&format!("lib/systemd/system/{unit}"), self.read(&unit)?, 0o644)?;
        let drop_in = format!("lib/systemd/system/blockd.service.d/{name}.conf");
        tree.write(&drop_in, self.read("blockd.conf")?, 0o644)?;
        tree.write(&format!("usr/share/doc/{name}/copyright"), fs::read("deploy/debian/copyright")?, 0o644)?;
        tree.add_programs(&bin_dir, &[name])?;
        tree.add_short_changelog(name, &version, &time)?;

        let architecture = super::architecture()?;
        let control = self
            .read("control")?
            .replace("@VERSION@", &version)
            .replace("@ARCHITECTURE@", &architecture)
            .replace("@LIBRARIES@", &tree.libraries(scratch.path(), &[name])?);
        tree.write_control(&control)?;
        tree.pack(&options.output().join(format!("{name}_{version}_{architecture}.deb")), &time)
    }

    /// Returns the script that all packages have, followed by the package's own steps if it has any.
    fn preinst(&self) -> Result<String> {
        let mut script = preinst::script();
        if Path::new(self.dir).join("preinst").exists() {
            script += &self.read("preinst")?;
        }
        Ok(script)
    }

    fn read(&self, file: &str) -> Result<String> {
        Ok(fs::read_to_string(Path::new(self.dir).join(file))?)
    }
}
