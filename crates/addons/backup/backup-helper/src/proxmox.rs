//! The program of the package `blockd-pve`, and the files of Proxmox VE that the daemon needs.
//!
//! The program checks its own input, and applies the allow-list for the configurations of guests.

use crate::hooks::POLL_INTERVAL;
use crate::protocol::{forbidden, reply, reply_with};
use os::channel::Channel;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

const DIR: &str = "/etc/pve";
/// The entries of [`DIR`] that `Records.pm` tells the daemon to watch.
const WATCHED: [&str; 5] = [".vmlist", ".members", "storage.cfg", "blockd-owner", "firewall"];

/// The command line of `crates/addons/proxmox/plugin/bin/guest`, which describes each action.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[expect(missing_docs, reason = "the program describes them")]
pub enum Action {
    List,
    Prepare,
    Finish,
    Abort,
    Freeze(u32),
    Thaw,
}

impl Action {
    /// Returns whether the program must run to its end. Any other is killed when its caller gives up, because the step of a
    /// cancelled restore must not take effect after the step that undoes it.
    #[must_use]
    pub fn thaws(self) -> bool {
        matches!(self, Action::Freeze(_) | Action::Thaw)
    }

    fn arguments(self) -> Vec<String> {
        let verb = match self {
            Action::List => "list",
            Action::Prepare => "prepare",
            Action::Finish => "finish",
            Action::Abort => "abort",
            Action::Freeze(vmid) => return vec!["freeze".into(), vmid.to_string()],
            Action::Thaw => "thaw",
        };
        vec![verb.into()]
    }
}

/// Serves `RunProxmox`. The channel ends once the program has exited or has been sent its signal.
pub(crate) fn run(program: &Path, action: Action, caller: &Channel) -> io::Result<()> {
    let (mut child, stream) = match spawn(program, action) {
        Ok(started) => started,
        Err(error) => return reply(caller, Err::<(), _>(error)),
    };
    // If the caller has gone, the loop notices that.
    let _ = reply_with(caller, Ok(((), stream)));

    while !action.thaws() && child.try_wait()?.is_none() {
        if caller.wait(POLL_INTERVAL) {
            child.kill()?;
            break;
        }
    }
    // A process that waits for a hung /etc/pve does not end, and the caller must not wait for it.
    caller.finish();
    child.wait().map(drop)
}

fn spawn(program: &Path, action: Action) -> io::Result<(Child, UnixStream)> {
    let (ours, theirs) = UnixStream::pair()?;
    let theirs = OwnedFd::from(theirs);
    let mut command = Command::new(program);
    Ok((command.args(action.arguments()).stdin(theirs.try_clone()?).stdout(theirs).spawn()?, ours))
}

/// Serves `ChecksumProxmoxFiles`. The times of the files in `/etc/pve` have only whole seconds.
pub(crate) fn checksum(paths: Vec<PathBuf>, is_trusted: bool) -> io::Result<u64> {
    let mut files = BTreeSet::new();
    for path in paths {
        // A checksum would let the caller test its guesses of a secret.
        if !is_trusted && WATCHED.iter().all(|name| path != Path::new(DIR).join(name)) {
            return Err(forbidden(format!("{} does not describe the guests", path.display())));
        }
        match path.read_dir() {
            Ok(entries) => files.extend(entries.flatten().map(|entry| entry.path())),
            Err(_) => drop(files.insert(path)),
        }
    }

    let mut sum = 0;
    for file in files {
        sum = proto::checksum::xxh3(sum, file.as_os_str().as_encoded_bytes());
        sum = proto::checksum::xxh3(sum, &std::fs::read(file).unwrap_or_default());
    }
    Ok(sum)
}

/// An NFS or SMB storage of Proxmox VE.
#[derive(Serialize, Deserialize)]
pub struct Storage {
    /// The address of its share, as a repository has it.
    pub url: String,
    /// Empty unless the share needs a login.
    pub user: String,
    /// Empty unless the share needs a login.
    pub password: String,
}

pub(crate) fn list_shares() -> io::Result<Vec<String>> {
    Ok(parse(&read("storage.cfg")?).into_keys().collect())
}

/// The caller gets the password of an SMB storage, but no other file of `/etc/pve/priv`.
pub(crate) fn show_share(name: &str) -> io::Result<Option<Storage>> {
    let Some(mut storage) = parse(&read("storage.cfg")?).remove(name) else { return Ok(None) };
    let file =
        if storage.user.is_empty() { String::new() } else { read(&format!("priv/storage/{name}.pw"))? };
    match file.lines().find_map(|line| line.strip_prefix("password=")) {
        Some(password) => storage.password = password.into(),
        // Without a password, Proxmox VE logs in as a guest too.
        None => storage.user.clear(),
    }
    Ok(Some(storage))
}

/// Reads a file of [`DIR`]. A missing one counts as empty.
fn read(name: &str) -> io::Result<String> {
    let path = Path::new(DIR).join(name);
    let text = os::files::read_optional(&path);
    Ok(text.map_err(|error| io::Error::other(format!("{}: {error}", path.display())))?.unwrap_or_default())
}

/// Returns the NFS and SMB storages in the text of `storage.cfg`, by name.
fn parse(text: &str) -> BTreeMap<String, Storage> {
    let mut storages = BTreeMap::new();
    let mut lines = text.lines().filter(|line| !line.trim_start().starts_with('#')).peekable();
    while let Some(header) = lines.next() {
        let mut properties = BTreeMap::new();
        while let Some(line) = lines.next_if(|line| line.starts_with([' ', '\t'])) {
            if let Some((key, value)) = line.trim().split_once([' ', '\t']) {
                properties.insert(key, value.trim());
            }
        }
        let get = |key: &'static str| properties.get(key).copied().unwrap_or_default();
        let server = get("server");
        let server = if server.contains(':') { format!("[{server}]") } else { server.to_owned() };
        let (name, url) = match header.split_once(':') {
            Some(("nfs", name)) => (name, format!("nfs://{server}{}", get("export"))),
            Some(("cifs", name)) => (name, format!("smb://{server}/{}{}", get("share"), get("subdir"))),
            _ => continue,
        };
        let user = match (get("domain"), get("username")) {
            ("", user) | (_, user @ "") => user.to_owned(),
            (domain, user) => format!("{domain}\\{user}"),
        };
        storages.insert(name.trim().to_owned(), Storage { url, user, password: String::new() });
    }
    storages
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_nfs_and_smb_storages_are_found() {
        let storages = parse(
            "nfs: a\n\texport /my tank\n#\tserver old\n\tserver fd00::1\n\n\
             pbs: b\n\tserver pbs\n\tusername root@pam\n\n\
             cifs: c\n\tserver nas\n\tshare s\n\tsubdir /lab\n\tdomain LAB\n\tusername ann\n\n\
             cifs: d\n\tdisable\n\tserver nas\n\tshare public\n\tdomain LAB\n",
        );
        let found = storages.iter().map(|(name, storage)| format!("{name} {} {}", storage.url, storage.user));
        let expected = ["a nfs://[fd00::1]/my tank ", "c smb://nas/s/lab LAB\\ann", "d smb://nas/public "];
        assert_eq!(Vec::from_iter(found), expected);
    }

    #[test]
    fn an_untrusted_caller_gets_no_checksum_of_a_secret() {
        assert!(checksum(vec!["/etc/pve/.vmlist".into()], false).is_ok());
        for path in ["/etc/shadow", "/etc/pve/priv", "/etc/pve/firewall/../priv/authkey.key"] {
            assert!(checksum(vec![path.into()], false).is_err(), "{path}");
        }
    }
}
