//! The key file, which lists the wrapping keys. `docs/reference/formats.md` documents its format.

use crate::local::{LocalKey, SECRET_LEN};
use crate::vault::VaultKey;
use crate::{Error, generate, id_of, random};
use proto::keys::{DataKey, WrappedKey};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::{Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// Where the packaged metad looks for the key file.
pub const DEFAULT_FILE: &str = "/etc/blockd/keys.toml";
/// The most keys in one request to a key service.
const BATCH: usize = 250;

const HEADER: &str = "# The wrapping keys of blockd's encrypted volumes. Without this file, their data is lost.\n\
                      # The last key wraps new data keys. Earlier ones only unwrap.\n";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct KeyFile {
    #[serde(default)]
    key: Vec<Entry>,
}

#[derive(Deserialize, Default, PartialEq)]
#[serde(deny_unknown_fields)]
struct Entry {
    secret: Option<String>,
    vault: Option<String>,
    name: Option<String>,
    mount: Option<String>,
    token_file: Option<PathBuf>,
    ca_file: Option<PathBuf>,
    namespace: Option<String>,
}

enum Provider {
    Local(LocalKey),
    Vault(VaultKey),
}

impl Provider {
    /// Relative paths in `entry` start at `base`.
    fn new(mut entry: Entry, base: &Path) -> Result<Provider, String> {
        if let Some(secret) = entry.secret.take() {
            let key = LocalKey::parse(&secret).filter(|_| entry == Entry::default());
            return key
                .map(Provider::Local)
                .ok_or("secret must be 64 hexadecimal digits, and stand alone".into());
        }
        let (Some(address), Some(key), Some(token_file)) = (entry.vault, entry.name, entry.token_file) else {
            return Err("it needs either secret, or vault, name and token_file".into());
        };
        let key = VaultKey {
            address: address.trim_end_matches('/').into(),
            mount: entry.mount.unwrap_or_else(|| "transit".into()),
            key,
            token_file: base.join(token_file),
            ca_file: entry.ca_file.map(|path| base.join(path)),
            namespace: entry.namespace,
        };
        key.validate().map(|()| Provider::Vault(key))
    }

    fn name(&self) -> String {
        match self {
            Provider::Local(key) => key.name.clone(),
            Provider::Vault(key) => key.name(),
        }
    }

    fn unwrap(&self, wrapped: &[&WrappedKey]) -> Result<Vec<DataKey>, Error> {
        let keys = match self {
            Provider::Local(key) => wrapped.iter().map(|each| key.unwrap(&each.ciphertext)).collect(),
            Provider::Vault(key) => key.unwrap(&Vec::from_iter(wrapped.iter().map(|each| &*each.ciphertext))),
        }?;
        // XTS cannot detect a wrong key, so a mix-up would silently give the guest garbage.
        match wrapped.iter().zip(&keys).find(|(wrapped, key)| wrapped.id != id_of(key)) {
            Some((wrapped, _)) => {
                Err(Error(format!("the wrapped form of key {} holds another key", wrapped.id)))
            }
            None => Ok(keys),
        }
    }
}

/// Returns whether the key file's entry `name` can unwrap what `wrapping_key` has wrapped. The latter may name a version.
pub fn covers(name: &str, wrapping_key: &str) -> bool {
    wrapping_key.strip_prefix(name).is_some_and(|version| version.is_empty() || version.starts_with(':'))
}

/// The contents of a key file. Its methods block while they wait for a key service, for up to 2.5 s per request.
pub struct WrappingKeys {
    path: PathBuf,
    /// At least one, oldest first.
    providers: Vec<Provider>,
}

impl WrappingKeys {
    /// Reads the key file at `path`.
    ///
    /// # Errors
    /// Fails if the file cannot be read, is open to all users, is malformed, or lists no key.
    pub fn load(path: &Path) -> Result<WrappingKeys, Error> {
        let unreadable = |error| Error(format!("cannot read the key file {}: {error}", path.display()));
        let invalid = |problem: &str| Error(format!("the key file {} {problem}", path.display()));
        let mut file = os::helper::open_file(path).map_err(unreadable)?;
        let mut text = String::new();
        if file.metadata().map_err(unreadable)?.mode() & 0o007 != 0 {
            return Err(invalid("is open to all users; restrict it with chmod 600"));
        }
        file.read_to_string(&mut text).map_err(unreadable)?;
        // The parser's own message can quote the file, and with it a secret.
        let parsed: KeyFile = toml::from_str(&text).map_err(|error| {
            let line =
                text.bytes().take(error.span().map_or(0, |span| span.start)).filter(|byte| *byte == b'\n');
            invalid(&format!("has invalid syntax or an unknown setting in line {}", line.count() + 1))
        })?;
        let provider = |(entry, number)| {
            Provider::new(entry, path.parent().unwrap_or(path))
                .map_err(|problem| invalid(&format!("has an invalid key (number {number}): {problem}")))
        };
        let providers = parsed.key.into_iter().zip(1..).map(provider).collect::<Result<Vec<_>, _>>()?;
        if providers.is_empty() {
            return Err(invalid("lists no key"));
        }
        Ok(WrappingKeys { path: path.into(), providers })
    }

    /// Appends a random key to the key file at `path`, which is created if necessary. Returns the key's name.
    ///
    /// # Errors
    /// Fails if an existing file is invalid, or if the file cannot be written.
    pub fn append_generated(path: &Path) -> Result<String, Error> {
        let header = if path.exists() { WrappingKeys::load(path).map(|_| "")? } else { HEADER };
        let entry = format!("{header}\n[[key]]\nsecret = \"{}\"\n", hex::encode(&random::<SECRET_LEN>()[..]));
        let append = || {
            let mut file = OpenOptions::new().append(true).create(true).mode(0o600).open(path)?;
            file.write_all(entry.as_bytes())?;
            file.sync_all()?;
            File::open(std::path::absolute(path)?.parent().unwrap_or(path))?.sync_all()
        };
        append().map_err(|error| Error(format!("cannot write the key file {}: {error}", path.display())))?;
        Ok(WrappingKeys::load(path)?.current_name())
    }

    /// Adds those of the [`secrets`](Self::secrets) that it lacks to the key file at `path`, which is created if
    /// necessary. Returns their number. They go first, so an existing file keeps the key that wraps new data keys.
    ///
    /// # Errors
    /// Fails if a secret or an existing file is invalid, or if the file cannot be written. The file is then unchanged.
    pub fn install(path: &Path, secrets: &[String]) -> Result<usize, Error> {
        let failed =
            |error: std::io::Error| Error(format!("cannot write the key file {}: {error}", path.display()));
        let exists = path.try_exists().map_err(failed)?;
        let known = if exists { WrappingKeys::load(path)?.names() } else { Vec::new() };
        let mut entries = Vec::new();
        for secret in secrets {
            let key = LocalKey::parse(secret).ok_or_else(|| Error("a wrapping key is malformed".into()))?;
            if !known.contains(&key.name) {
                entries.push(format!("\n[[key]]\nsecret = \"{secret}\"\n"));
            }
        }
        if entries.is_empty() {
            return Ok(0);
        }
        let old = if exists { std::fs::read_to_string(path).map_err(failed)? } else { String::new() };
        let text = [HEADER, entries.concat().as_str(), old.trim_start_matches(HEADER)].concat();
        // The file may be a link to an encrypted file system, where the secrets must stay.
        let target = path.canonicalize().or_else(|_| std::path::absolute(path)).map_err(failed)?;
        let directory = target.parent().unwrap_or(&target);
        let mut partial = tempfile::NamedTempFile::new_in(directory).map_err(failed)?;
        partial.write_all(text.as_bytes()).map_err(failed)?;
        partial.as_file().sync_all().map_err(failed)?;
        WrappingKeys::load(partial.path())?;
        let stored = if exists { partial.persist(&target) } else { partial.persist_noclobber(&target) };
        stored.map_err(|error| failed(error.error))?;
        File::open(directory).and_then(|directory| directory.sync_all()).map_err(failed)?;
        Ok(entries.len())
    }

    /// Returns the secrets in the file in hexadecimal, oldest first. A key in Vault has none.
    pub fn secrets(&self) -> Vec<String> {
        let secret = |provider: &Provider| match provider {
            Provider::Local(key) => Some(hex::encode(&key.secret[..])),
            Provider::Vault(_) => None,
        };
        self.providers.iter().filter_map(secret).collect()
    }

    fn current(&self) -> &Provider {
        self.providers.last().expect("a key file lists at least one key")
    }

    /// Returns the name of the key that wraps new data keys.
    pub fn current_name(&self) -> String {
        self.current().name()
    }

    /// Returns whether the key that wraps new data keys is kept in Vault instead of in the file.
    pub fn is_in_vault(&self) -> bool {
        matches!(self.current(), Provider::Vault(_))
    }

    /// Returns the names of all keys, oldest first.
    pub fn names(&self) -> Vec<String> {
        self.providers.iter().map(Provider::name).collect()
    }

    /// Wraps data keys with the newest wrapping key.
    ///
    /// # Errors
    /// Fails if the key service is unreachable or refuses.
    pub fn wrap(&self, keys: &[DataKey]) -> Result<Vec<WrappedKey>, Error> {
        let mut wrapped = Vec::new();
        for batch in keys.chunks(BATCH) {
            let outputs: Vec<_> = match self.current() {
                Provider::Local(local) => {
                    batch.iter().map(|key| (local.name.clone(), local.wrap(key))).collect()
                }
                Provider::Vault(vault) => vault
                    .wrap(batch)?
                    .into_iter()
                    .map(|output| (vault.version_name(&output), output))
                    .collect(),
            };
            for (key, (wrapping_key, ciphertext)) in batch.iter().zip(outputs) {
                wrapped.push(WrappedKey { id: id_of(key), wrapping_key, ciphertext });
            }
        }
        // A token may be allowed to encrypt and not to decrypt. That must show before anything depends on the result.
        self.unwrap(&wrapped).map(|_| wrapped)
    }

    /// Unwraps data keys, and returns them in the same order.
    ///
    /// # Errors
    /// Fails if the file lacks a wrapping key, a wrapped key is damaged, or the key service is unreachable or refuses.
    pub fn unwrap(&self, wrapped: &[WrappedKey]) -> Result<Vec<DataKey>, Error> {
        let mut groups: BTreeMap<&str, Vec<&WrappedKey>> = BTreeMap::new();
        wrapped.iter().for_each(|key| groups.entry(&key.wrapping_key).or_default().push(key));
        let mut keys = BTreeMap::new();
        for (name, group) in groups {
            for batch in group.chunks(BATCH) {
                keys.extend(batch.iter().map(|key| key.id).zip(self.unwrap_with(name, batch)?));
            }
        }
        Ok(wrapped.iter().map(|key| keys[&key.id].clone()).collect())
    }

    /// Tries each entry of that name, because the same key can be listed at several addresses.
    fn unwrap_with(&self, name: &str, wrapped: &[&WrappedKey]) -> Result<Vec<DataKey>, Error> {
        let mut result =
            Err(Error(format!("the key file {} lacks the wrapping key {name}", self.path.display())));
        for provider in self.providers.iter().rev().filter(|provider| covers(&provider.name(), name)) {
            result = result.or_else(|_| provider.unwrap(wrapped));
        }
        result
    }

    /// Has the key service create a new version of the newest wrapping key. It does nothing for a key in the file.
    ///
    /// # Errors
    /// Fails if the key service is unreachable or refuses.
    pub fn rotate(&self) -> Result<(), Error> {
        if let Provider::Vault(key) = self.current() { key.rotate() } else { Ok(()) }
    }

    /// Checks that new keys can be wrapped and that `samples` can be unwrapped. It also renews the key service's token,
    /// so calling it regularly keeps a periodic token alive.
    ///
    /// # Errors
    /// Fails as [`wrap`](Self::wrap) and [`unwrap`](Self::unwrap) do.
    pub fn check(&self, samples: &[WrappedKey]) -> Result<(), Error> {
        let result = self.wrap(&[generate()]).and_then(|_| self.unwrap(samples));
        // Older keys need their tokens too, for the data keys and the exports that they have wrapped.
        for provider in &self.providers {
            if let Provider::Vault(key) = provider {
                key.renew_token();
            }
        }
        result.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::Permissions;
    use std::os::unix::fs::PermissionsExt;

    fn load(text: &str) -> Result<WrappingKeys, Error> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, text).unwrap();
        WrappingKeys::load(file.path())
    }

    #[test]
    fn the_last_key_wraps_and_every_key_unwraps() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("keys.toml");
        let other = dir.path().join("other.toml");
        let keys = [generate(), generate()];
        let first = WrappingKeys::append_generated(&path).unwrap();
        let old = WrappingKeys::load(&path).unwrap().wrap(&keys[..1]).unwrap();
        let second = WrappingKeys::append_generated(&path).unwrap();
        let file = WrappingKeys::load(&path).unwrap();
        let all = [old, file.wrap(&keys[1..]).unwrap()].concat();
        assert_eq!(Vec::from_iter(all.iter().map(|key| key.wrapping_key.clone())), [first.clone(), second]);
        assert_eq!(file.unwrap(&all).unwrap(), keys);

        let swapped = WrappedKey { id: all[1].id, ..all[0].clone() };
        assert!(file.unwrap(&[swapped]).unwrap_err().0.contains("holds another key"));
        let damaged = WrappedKey { ciphertext: all[1].ciphertext.clone(), ..all[0].clone() };
        assert!(file.unwrap(&[damaged]).unwrap_err().0.contains("is damaged"));
        WrappingKeys::append_generated(&other).unwrap();
        let error = WrappingKeys::load(&other).unwrap().unwrap(&all[..1]).unwrap_err().0;
        assert!(error.ends_with(&format!("lacks the wrapping key {first}")), "{error}");
        std::fs::set_permissions(&path, Permissions::from_mode(0o644)).unwrap();
        assert!(WrappingKeys::append_generated(&path).unwrap_err().0.contains("chmod 600"));
    }

    #[test]
    fn installed_keys_unwrap_but_do_not_replace_the_current_one() {
        let dir = tempfile::tempdir().unwrap();
        let [lost, empty, used] = ["lost", "empty", "used"].map(|name| dir.path().join(name));
        WrappingKeys::append_generated(&lost).unwrap();
        let newest = WrappingKeys::append_generated(&lost).unwrap();
        let own = WrappingKeys::append_generated(&used).unwrap();
        let lost = WrappingKeys::load(&lost).unwrap();
        let keys = [generate()];
        let wrapped = lost.wrap(&keys).unwrap();
        for (path, current) in [(empty, newest), (used, own)] {
            assert_eq!(WrappingKeys::install(&path, &lost.secrets()), Ok(2));
            assert_eq!(WrappingKeys::install(&path, &lost.secrets()), Ok(0));
            assert!(WrappingKeys::install(&path, &["\"\nvault = \"".into()]).is_err());
            let file = WrappingKeys::load(&path).unwrap();
            assert_eq!(file.current_name(), current);
            assert_eq!(file.unwrap(&wrapped).unwrap(), keys);
        }
    }

    /// Python's `cryptography` package has produced this wrapped key.
    #[test]
    fn the_wrapped_format_never_changes() {
        let file = load(&format!("[[key]]\nsecret = '{}'", "ab".repeat(32))).unwrap();
        let key = DataKey::from_bytes(&Vec::from_iter(0..64)).unwrap();
        let ciphertext = "AAECAwQFBgcICQoLIFoEXUoSY19MJlOCdZcgrbXyZ1jKYG+EslzRhX3aE7sClC/u\
                          pCVUyciZ2xoCR41ZRY9NeFaVX0q08GmSXoZVLK0OlBr4MXRm2ovbMZyO9DY=";
        let wrapping_key = "file:ba4cdebe2709bc2a".into();
        let wrapped = WrappedKey { id: id_of(&key), wrapping_key, ciphertext: ciphertext.into() };
        assert_eq!(file.unwrap(&[wrapped]).unwrap(), [key]);
    }

    #[test]
    fn errors_in_the_file_are_explained_without_quoting_it() {
        let vault = |address| format!("[[key]]\nvault = '{address}'\nname = 'k'\ntoken_file = 't'");
        for (text, expected) in [
            (String::new(), "lists no key"),
            ("[[key]]\nsecret = 'c0ffee".into(), "in line 2"),
            ("[[key]]\n\nc0ffee = 1".into(), "in line 3"),
            ("[[key]]\nsecret = 'c0ffee'".into(), "(number 1): secret must be 64"),
            ("[[key]]\nvault = 'https://v'".into(), "it needs either"),
            (vault("http://10.0.0.1:8200"), "must be an https:// URL"),
            (vault("https://v") + "\nmount = 'a?b'", "only letters"),
        ] {
            let error = load(&text).err().unwrap().0;
            assert!(error.contains(expected) && !error.contains("c0ffee"), "{error}");
        }
        assert_eq!(load(&vault("http://[::1]:8200/")).unwrap().names(), ["vault:transit/k"]);
        assert!(load(&vault("http://[::1]:8200/")).unwrap().is_in_vault());
        assert!(
            covers("vault:transit/k", "vault:transit/k:v2")
                && !covers("vault:transit/k", "vault:transit/k2:v1")
        );
    }
}
