//! Searches all files of a cluster for plaintext and for unwrapped keys.

use super::{MARKER, PLAIN, key_file};
use crate::BLOCK_SIZE;
use anyhow::{Result, ensure};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use e2e::Cluster;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// The length of the longest pattern, in bytes.
const PATTERN_MAX: usize = 256;

/// Byte strings that no file may contain, each with a description.
pub struct Secrets {
    patterns: BTreeMap<Vec<u8>, String>,
    /// The wrapped form of a key that exists.
    wrapped: Vec<u8>,
}

impl Secrets {
    pub fn new() -> Secrets {
        Secrets { patterns: [(MARKER.to_vec(), "the marker".into())].into(), wrapped: Vec::new() }
    }

    /// Adds the data keys that the cluster has now, and the wrapping keys in its key file.
    pub fn add_keys(&mut self, cluster: &Cluster) -> Result<()> {
        let wrapped = key_wrapping::export::read(&cluster.ctl("key export -")?)?;
        ensure!(!wrapped.is_empty(), "the cluster has no keys");
        self.wrapped = wrapped[0].ciphertext.clone().into_bytes();
        for key in key_wrapping::WrappingKeys::load(&key_file(cluster))?.unwrap(&wrapped)? {
            key.bytes()
                .chunks(32)
                .for_each(|half| self.add(half, &format!("key {}", key_wrapping::id_of(&key))));
        }
        for line in std::fs::read_to_string(key_file(cluster))?.lines() {
            if let Some(secret) = line.strip_prefix("secret = ") {
                self.add(&hex::decode(secret.trim_matches('"'))?, "a wrapping key");
            }
        }
        Ok(())
    }

    /// Adds 32 bytes in every usual encoding.
    fn add(&mut self, secret: &[u8], name: &str) {
        // The Base64 form depends on the secret's position in the encoded data.
        let base64 = [0, 1, 2].map(|skip| BASE64_STANDARD.encode(&secret[skip..skip + 30]));
        let decimal = format!("{secret:?}").replace(['[', ']'], "");
        let texts = [hex::encode(secret), hex::encode_upper(secret), decimal.replace(' ', ""), decimal];
        let forms = texts.into_iter().chain(base64).map(String::into_bytes).chain([secret.to_vec()]);
        self.patterns.extend(forms.map(|form| (form, name.to_owned())));
    }

    /// Fails if a drive, a state file or a log contains a secret. To prove that the search reaches them, it must find
    /// the wrapped key in a metad's files, the secret in the key file, and [`PLAIN`] on every drive.
    pub fn ensure_absent(&self, cluster: &Cluster) -> Result<()> {
        let mut patterns = self.patterns.clone();
        patterns.extend([(PLAIN.to_vec(), "plain".into()), (self.wrapped.clone(), "wrapped".into())]);
        let mut found = BTreeSet::new();
        search(cluster.dir(), &patterns, &mut found)?;
        for node in cluster.nodes() {
            ensure!(found.remove(&(cluster.drive_path(&node), "plain")), "no plaintext on {node}: {found:?}");
        }
        ensure!(found.remove(&(key_file(cluster), "a wrapping key")), "the key file was missed: {found:?}");
        let is_wrapped = |(path, name): &(PathBuf, &str)| path.ends_with("metad.redb") && *name == "wrapped";
        ensure!(found.iter().any(is_wrapped), "no metadata server holds the wrapped key: {found:?}");
        found.retain(|(_, name)| *name != "wrapped");
        ensure!(found.is_empty(), "secrets were found: {found:?}");
        Ok(())
    }
}

/// Adds to `found` each file under `path` that contains a pattern, with the pattern's description.
fn search<'a>(
    path: &Path,
    patterns: &'a BTreeMap<Vec<u8>, String>,
    found: &mut BTreeSet<(PathBuf, &'a str)>,
) -> Result<()> {
    if path.is_dir() {
        return path.read_dir()?.try_for_each(|entry| search(&entry?.path(), patterns, found));
    }
    if !path.is_file() {
        return Ok(());
    }
    // The drives are large, so most positions must be ruled out by their first two bytes.
    let index = |bytes: &[u8]| usize::from(bytes[0]) << 8 | usize::from(bytes[1]);
    let mut by_start = vec![Vec::new(); 1 << 16];
    patterns.iter().for_each(|entry| by_start[index(entry.0)].push(entry));
    let data = std::fs::read(path)?;
    let mut names = BTreeSet::new();
    for start in (0..data.len()).step_by(BLOCK_SIZE) {
        let window = &data[start..data.len().min(start + BLOCK_SIZE + PATTERN_MAX)];
        if window == [0; BLOCK_SIZE + PATTERN_MAX] {
            continue;
        }
        for at in 0..BLOCK_SIZE.min(window.len() - 1) {
            for (pattern, name) in &by_start[index(&window[at..])] {
                if window[at..].starts_with(pattern) {
                    names.insert(name.as_str());
                }
            }
        }
    }
    found.extend(names.into_iter().map(|name| (path.to_owned(), name)));
    Ok(())
}
