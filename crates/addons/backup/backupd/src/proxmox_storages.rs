//! Finds the NFS and SMB storages of Proxmox VE on this host.
//!
//! Only their addresses and logins are used. Proxmox VE's own mounts cache listings, which is unsafe for a repository,
//! and the name of a storage means nothing once the site is lost.

use crate::{Daemon, Error, Result};
use errors::ErrorCode;
use protection_rules::backups::share::PROXMOX_SCHEME;
use schema::rows::{DaemonStatus, RepositoryConfig, RepositorySecret};
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::time::Duration;

const CONFIG: &str = "/etc/pve/storage.cfg";
const PASSWORDS: &str = "/etc/pve/priv/storage";
const INTERVAL: Duration = Duration::from_secs(15);

struct Storage {
    url: String,
    /// Empty unless the share needs a login.
    user: String,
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
        storages.insert(name.trim().to_owned(), Storage { url, user });
    }
    storages
}

/// A missing file counts as empty.
pub(crate) async fn read(path: &str) -> Result<String> {
    match tokio::fs::read_to_string(path).await {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(String::new()),
        result => result.map_err(|error| Error::io(path, &error)),
    }
}

/// Keeps the names of the storages in this daemon's announcement, so that the dashboard can offer them. Never returns.
pub(crate) async fn announce(daemon: &Daemon) {
    loop {
        if let Ok(text) = read(CONFIG).await {
            let names = Vec::from_iter(parse(&text).into_keys());
            let own = daemon.state().value::<DaemonStatus>(&daemon.node);
            if own.is_some_and(|own| own.proxmox_storages != names)
                && let Err(error) = daemon.announce(|status| status.proxmox_storages.clone_from(&names)).await
            {
                tracing::warn!(%error, "cannot announce the storages of Proxmox VE");
            }
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// If the URL names a storage, replaces it and the credentials by those of the storage's share. Returns whether it did.
pub(crate) async fn resolve(
    daemon: &Daemon,
    config: &mut RepositoryConfig,
    secret: &mut RepositorySecret,
) -> Result<bool> {
    let Some(name) = config.url.strip_prefix(PROXMOX_SCHEME) else { return Ok(false) };
    let Some(Storage { url, user }) = parse(&read(CONFIG).await?).remove(name) else {
        let message = format!("Proxmox VE on host {} has no NFS or SMB storage named {name}", daemon.node);
        return Err(Error::new(ErrorCode::UNUSABLE_REPOSITORY, message).fix(
            "choose a storage of type nfs or cifs from `pvesm status`, or give the server and the share",
        ));
    };
    let file = if user.is_empty() { String::new() } else { read(&format!("{PASSWORDS}/{name}.pw")).await? };
    let password = file.lines().find_map(|line| line.strip_prefix("password="));
    // Without a password, Proxmox VE logs in as a guest too.
    secret.access_key_id = if password.is_some() { user } else { String::new() };
    secret.secret_access_key = password.unwrap_or_default().to_owned();
    config.url = url;
    Ok(true)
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
}
