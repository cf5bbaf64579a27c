//! Root's consent to the settings of a restored guest that reach its host, such as a hook script.
//!
//! The request of a restore passes through metad and the backup daemon, so its `allow` proves nothing to the program that writes
//! the configuration as root. `Settings.pm` therefore also wants a file that only root can create.

use crate::prelude::*;
use grpc::pki::Fingerprint;
use std::path::Path;
use std::time::Duration;

/// Proxmox VE shares this directory between its hosts, and only root can write to it.
const PRIVATE_DIR: &str = "/etc/pve/priv";
const PREFIX: &str = "blockd-allowed-";
/// For how long `Settings.pm` accepts a file.
const LIFETIME: Duration = Duration::from_secs(3 * 86400);
/// The number of hexadecimal digits of a value's SHA-256 with which the id of a setting ends.
const HASH_DIGITS: usize = 32;

/// Records root's consent to the settings with these ids. It does nothing for another user, or outside Proxmox VE.
pub fn consent(change: &Change, ids: &[String]) -> Result<()> {
    if change.is_dry_run() || !rustix::process::geteuid().is_root() || !Path::new(PRIVATE_DIR).is_dir() {
        return Ok(());
    }
    remove_expired();

    for (name, hash) in ids.iter().filter_map(|id| id.split_once(':')) {
        // At a terminal, the ids come from the backup daemon.
        let file = format!("{PREFIX}{name}-{hash}");
        if file.contains('/') {
            continue;
        }
        let path = Path::new(PRIVATE_DIR).join(file);
        std::fs::write(&path, "\n").map_err(|error| Failure::io(path.display(), &error))?;
    }
    Ok(())
}

/// An expired file has no effect, so a failure does not matter.
fn remove_expired() {
    for entry in Path::new(PRIVATE_DIR).read_dir().into_iter().flatten().flatten() {
        let age = entry.metadata().ok().and_then(|status| status.modified().ok()?.elapsed().ok());
        if entry.file_name().to_string_lossy().starts_with(PREFIX) && age > Some(LIFETIME) {
            let _ = std::fs::remove_file(entry.path());
        }
    }
}

/// Returns whether allowing `id` allows the value that the user sees. Each character of the value is one byte.
pub fn is_id_of(id: &str, value: &str) -> bool {
    let Some((name, hash)) = id.split_once(':') else { return false };
    let bytes: Option<Vec<u8>> = value.chars().map(|c| u8::try_from(c).ok()).collect();
    let hex = |bytes: Vec<u8>| String::from_iter(Fingerprint::of(&bytes).0.map(|byte| format!("{byte:02x}")));
    // The rules of a firewall are shown only in part, and need no consent.
    name == "firewall" || bytes.map(hex).is_some_and(|digits| digits[..HASH_DIGITS] == *hash)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_stands_for_one_value() {
        let id = "args:eab6b8b065131cab9718da4fc7c26d8f";
        assert_eq!(["-S", "-name harmless"].map(|value| is_id_of(id, value)), [true, false]);
    }
}
