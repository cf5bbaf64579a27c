//! The user of each daemon, and the files that root has named in its configuration.

use anyhow::Result;
use os::helper::Refusal;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

/// The kernel has the same limit for the symbolic links in one path.
const LINKS_MAX: u32 = 40;
/// blockd reads these to tell whether Proxmox VE keeps its quorum during a reboot.
const PROXMOX_FILES: [&str; 2] = ["/etc/pve/.members", "/etc/corosync/corosync.conf"];

#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub enum Kind {
    Metad,
    Blockd,
}

impl Kind {
    pub fn name(self) -> &'static str {
        match self {
            Kind::Metad => "metad",
            Kind::Blockd => "blockd",
        }
    }

    /// Returns the name of the user in `deploy/debian/sysusers.conf`.
    pub fn user(self) -> &'static str {
        match self {
            Kind::Metad => "blockd-meta",
            Kind::Blockd => "blockd-node",
        }
    }
}

#[derive(Debug)]
pub struct Daemon {
    pub kind: Kind,
    pub uid: u32,
    /// The directory of the configuration file, in which its relative paths begin.
    pub config_dir: PathBuf,
}

impl Daemon {
    /// Looks up the daemon's user on this host.
    pub fn installed(kind: Kind) -> Result<Daemon> {
        let user = kind.user();
        Ok(Daemon { kind, uid: os::users::find(user)?.uid, config_dir: "/etc/blockd".into() })
    }

    fn config_file(&self) -> PathBuf {
        self.config_dir.join(format!("{}.toml", self.kind.name()))
    }

    /// Reads a TOML file that the daemon cannot have written. It counts as empty if it is unusable.
    fn read_table(&self, path: &Path) -> toml::Table {
        let text = self.open_trusted(path).ok().and_then(|file| io::read_to_string(file).ok());
        text.and_then(|text| text.parse().ok()).unwrap_or_default()
    }

    /// Returns the path in a key of the configuration, as the daemon resolves it.
    pub fn setting(&self, key: &str) -> Option<PathBuf> {
        Some(self.config_dir.join(self.read_table(&self.config_file()).get(key)?.as_str()?))
    }

    /// Returns the files that the daemon may read. The configuration is read each time, because root may edit it.
    fn readable_files(&self) -> Vec<PathBuf> {
        let mut files = vec![self.config_file()];
        if self.kind == Kind::Blockd {
            files.extend(self.setting("metad_file"));
            files.extend(PROXMOX_FILES.map(PathBuf::from));
            return files;
        }

        files.extend(["web_certificate", "web_key"].into_iter().filter_map(|key| self.setting(key)));
        let key_file = self.setting("key_file").unwrap_or_else(|| self.config_dir.join("keys.toml"));
        let keys = self.read_table(&key_file);
        for key in keys.get("key").and_then(toml::Value::as_array).into_iter().flatten() {
            let of_vault = ["token_file", "ca_file"].into_iter().filter_map(|name| key.get(name)?.as_str());
            files.extend(of_vault.map(|path| key_file.with_file_name("").join(path)));
        }
        files.push(key_file);
        files
    }

    /// Serves `OpenFile`.
    pub fn open_file(&self, path: &Path) -> Result<File, Refusal> {
        if !self.readable_files().iter().any(|file| file == path) {
            let (config, user) = (self.config_file(), self.kind.user());
            let text = format!("{} does not name it. Let the user {user} read it", config.display());
            return Err(Refusal::Forbidden(text));
        }
        self.open_trusted(path)
    }

    /// Opens a regular file, unless the daemon could have written it or could have chosen where its path leads.
    fn open_trusted(&self, path: &Path) -> Result<File, Refusal> {
        let target = self.resolve(path)?;
        if !target.metadata()?.is_file() {
            return Err(Refusal::Forbidden("not a regular file".into()));
        }
        self.check_unchangeable(&target)?;
        Ok(File::open(target)?)
    }

    /// Resolves the links in an absolute path, and fails if it passes a directory that the daemon can change. The daemon could
    /// otherwise replace a certificate in its state directory with a link to any key of the host.
    pub fn resolve(&self, path: &Path) -> Result<PathBuf, Refusal> {
        self.resolve_from(PathBuf::from("/"), path, &mut 0)
    }

    fn resolve_from(&self, mut reached: PathBuf, path: &Path, links: &mut u32) -> Result<PathBuf, Refusal> {
        for component in path.components() {
            let Component::Normal(name) = component else {
                match component {
                    Component::RootDir => reached = "/".into(),
                    Component::ParentDir => drop(reached.pop()),
                    _ => {}
                }
                continue;
            };

            // In a sticky directory, only its owner can replace an entry.
            let entry = reached.join(name);
            let status = entry.symlink_metadata()?;
            let directory = reached.metadata()?;
            let is_sticky = directory.mode() & 0o1000 != 0;
            if !is_sticky || directory.uid() == self.uid || status.uid() == self.uid {
                self.check_unchangeable(&reached)?;
            }

            if !status.is_symlink() {
                reached = entry;
                continue;
            }
            *links += 1;
            if *links > LINKS_MAX {
                return Err(rustix::io::Errno::LOOP.into());
            }
            reached = self.resolve_from(reached, &entry.read_link()?, links)?;
        }
        Ok(reached)
    }

    fn check_unchangeable(&self, path: &Path) -> Result<(), Refusal> {
        let status = path.metadata()?;
        // The daemon may be in any group but root's.
        let foreign_writers = if status.gid() == 0 { 0o002 } else { 0o022 };
        if status.uid() != self.uid && status.mode() & foreign_writers == 0 {
            return Ok(());
        }
        let (path, user) = (path.display(), self.kind.user());
        Err(Refusal::Forbidden(format!(
            "the user {user} could change {path}. Let only root write to it, or let {user} read the file"
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::{self, Permissions};
    use std::os::unix::fs::{PermissionsExt, symlink};

    /// Returns a metad whose directory has these files, and a directory `open` that it could write.
    fn metad(files: &[(&str, &str)]) -> (tempfile::TempDir, Daemon) {
        let dir = tempfile::Builder::new().permissions(Permissions::from_mode(0o700)).tempdir().unwrap();
        fs::create_dir(dir.path().join("open")).unwrap();
        fs::set_permissions(dir.path().join("open"), Permissions::from_mode(0o777)).unwrap();
        for (name, text) in [("secret", "secret")].iter().chain(files) {
            fs::write(dir.path().join(name), text).unwrap();
            fs::set_permissions(dir.path().join(name), Permissions::from_mode(0o600)).unwrap();
        }
        let daemon = Daemon { kind: Kind::Metad, uid: u32::MAX - 1, config_dir: dir.path().into() };
        (dir, daemon)
    }

    fn can_read(daemon: &Daemon, name: &str) -> bool {
        daemon.open_file(&daemon.config_dir.join(name)).is_ok()
    }

    #[test]
    fn a_daemon_reads_only_the_files_that_its_configuration_names() {
        let keys = "[[key]]\ntoken_file = 'token'";
        let files = [("metad.toml", "web_key = 'link'"), ("keys.toml", keys), ("token", ""), ("web.key", "")];
        let (dir, metad) = metad(&files);
        symlink("web.key", dir.path().join("link")).unwrap();
        for name in ["metad.toml", "keys.toml", "token", "link"] {
            assert!(can_read(&metad, name), "{name}");
        }
        for name in ["secret", "web.key", "token/../secret", "."] {
            assert!(!can_read(&metad, name), "{name}");
        }

        let blockd = Daemon { kind: Kind::Blockd, ..metad };
        assert!(!can_read(&blockd, "keys.toml") && !can_read(&blockd, "metad.toml"));
    }

    #[test]
    fn a_path_through_a_directory_that_the_daemon_can_write_is_refused() {
        let config = "web_key = 'open/key'\nweb_certificate = 'link'\nkey_file = 'open/keys.toml'";
        let (dir, metad) = metad(&[("metad.toml", config), ("open/keys.toml", "")]);
        let secret = dir.path().join("secret");
        symlink(&secret, dir.path().join("open/key")).unwrap();
        symlink("open/key", dir.path().join("link")).unwrap();
        fs::write(dir.path().join("open/keys.toml"), format!("[[key]]\ntoken_file = {secret:?}")).unwrap();
        for name in ["open/key", "link", "secret"] {
            assert!(!can_read(&metad, name), "{name}");
        }
    }
}
