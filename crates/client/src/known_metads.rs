//! The addresses that a client has learned from the cluster, which can outlive all hosts in its configuration file.
//!
//! They are stored beside the credential, so that the file which the user edits stays as it is. They are only hints:
//! a server must present a certificate of the cluster at any address.

use crate::control::is_endpoint;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// The name of the file. It has one address per line.
const FILE: &str = "known-metads";
/// How often a long-running client asks for the addresses.
const REFRESH_INTERVAL: Duration = Duration::from_secs(600);

pub(crate) struct KnownMetads {
    path: PathBuf,
    /// The addresses from the configuration file.
    configured: Vec<String>,
    refreshed_at: Mutex<Option<Instant>>,
}

impl KnownMetads {
    /// `dir` is the directory of the credential.
    pub(crate) fn new(dir: &Path, configured: Vec<String>) -> KnownMetads {
        KnownMetads { path: dir.join(FILE), configured, refreshed_at: Mutex::default() }
    }

    fn learned(&self) -> Vec<String> {
        let text = fs::read_to_string(&self.path).unwrap_or_default();
        text.lines().filter(|line| is_endpoint(line)).map(String::from).collect()
    }

    /// Returns the addresses to try. The configured ones come last, because each dead one delays every command.
    pub(crate) fn endpoints(&self) -> Vec<String> {
        let mut endpoints = self.learned();
        add_missing(&mut endpoints, &self.configured);
        endpoints
    }

    /// Returns true for the first caller in each interval, who must then ask the leader.
    pub(crate) fn begin_refresh(&self) -> bool {
        let mut refreshed_at = self.refreshed_at.lock().unwrap_or_else(PoisonError::into_inner);
        let is_due = refreshed_at.is_none_or(|at| at.elapsed() >= REFRESH_INTERVAL);
        if is_due {
            *refreshed_at = Some(Instant::now());
        }
        is_due
    }

    /// Stores the `members` that the leader has reported at `address`. That address comes first, because it may be a
    /// tunnel without which the client reaches none of them.
    pub(crate) fn store(&self, address: &str, members: &[String]) -> io::Result<()> {
        let mut current = vec![address.to_owned()];
        add_missing(&mut current, members);
        let learned = self.learned();
        if learned == current
            || (learned.is_empty() && current.iter().all(|one| self.configured.contains(one)))
        {
            return Ok(());
        }
        let temporary = self.path.with_extension(std::process::id().to_string());
        let mut file = File::create_new(&temporary)?;
        writeln!(file, "{}", current.join("\n"))
            .and_then(|()| file.sync_all())
            .and_then(|()| fs::rename(&temporary, &self.path))
            .inspect_err(|_| drop(fs::remove_file(&temporary)))
    }
}

/// Appends those of `addresses` that `list` lacks.
pub(crate) fn add_missing(list: &mut Vec<String>, addresses: &[String]) {
    for address in addresses {
        if !list.contains(address) {
            list.push(address.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn learned_addresses_replace_each_other_and_precede_the_configured_ones() {
        let dir = tempfile::tempdir().unwrap();
        let client = || KnownMetads::new(dir.path(), vec!["a:1".into(), "b:1".into()]);
        client().store("b:1", &["a:1".into(), "b:1".into()]).unwrap();
        assert!(!dir.path().join(FILE).exists(), "nothing is new");
        client().store("b:1", &["c:1".into(), "b:1".into()]).unwrap();
        assert_eq!(client().endpoints(), ["b:1", "c:1", "a:1"]);
        client().store("tunnel:1", &["d:1".into()]).unwrap();
        assert_eq!(client().endpoints(), ["tunnel:1", "d:1", "a:1", "b:1"]);
    }
}
