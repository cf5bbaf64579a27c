//! The user's key, and the object `config`, which holds the master key encrypted with it.

use std::num::NonZeroU32;

use aws_lc_rs::{digest, pbkdf2};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::seal::{Keys, random};
use super::{is_hex, path, unique};
use crate::error::split_damage;
use crate::storage::Storage;
use crate::threads::blocking;
use crate::{Error, Result};

pub const NAME: &str = "config";
const COPIES: &str = "config-copy";
/// The size of a pack, in uncompressed chunks.
const PACK_CHUNKS: u64 = 32;
const KEY_PREFIX: &str = "blockd-key-";
/// OWASP's recommendation for PBKDF2 with SHA-256.
const PASSPHRASE_ITERATIONS: u32 = 600_000;
/// Keeps a forged configuration from occupying a CPU for hours.
const MAX_ITERATIONS: u32 = 100_000_000;

/// The secret that opens a repository: a generated key or a passphrase.
#[derive(Clone)]
pub struct Key(Zeroizing<String>);

impl Key {
    /// Generates a random key of 256 bits.
    pub fn generate() -> Self {
        Self(Zeroizing::new(format!("{KEY_PREFIX}{}", hex::encode(random::<32>()))))
    }

    /// Takes a printed key or a passphrase. White space at either end is ignored.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] if the text is empty.
    pub fn new(text: &str) -> Result<Self> {
        match text.trim() {
            "" => Err(Error::Invalid("the repository key is empty. Give the key or the passphrase".into())),
            text => Ok(Self(Zeroizing::new(text.to_owned()))),
        }
    }

    /// The key as text, to print or to store. [`Key::new`] accepts it.
    pub fn expose(&self) -> &str {
        &self.0
    }

    /// A generated key cannot be guessed, so it needs no stretching.
    fn iterations(&self) -> u32 {
        let generated = self.0.strip_prefix(KEY_PREFIX).is_some_and(|digits| is_hex(digits, 64));
        if generated { 1 } else { PASSPHRASE_ITERATIONS }
    }
}

impl std::fmt::Debug for Key {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Key(..)")
    }
}

/// How new backups store their chunks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Format {
    /// Each chunk is an object. Version 0.2.0 could write such backups, so they must stay restorable.
    Loose = 1,
    /// Many chunks share an object.
    Packed = 2,
    /// Like [`Format::Packed`], and a small change is stored without the rest of its chunk.
    Patched = 3,
}

/// How a repository divides images. It is fixed when the repository is created.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Geometry {
    /// The size of a chunk in bytes: a power of two from 512 B to 16 MiB. The default is 1 MiB.
    pub chunk_size: u64,
    /// The number of chunks in an index page, from 2 to 65,536. The default is 1,024.
    pub page_entries: u64,
}

impl Default for Geometry {
    fn default() -> Self {
        Self { chunk_size: 1 << 20, page_entries: 1024 }
    }
}

impl Geometry {
    fn is_valid(self) -> bool {
        self.chunk_size.is_power_of_two()
            && (512..=16 << 20).contains(&self.chunk_size)
            && (2..=65_536).contains(&self.page_entries)
    }

    /// The size in bytes at which a pack is closed.
    pub(crate) fn pack_size(self) -> u64 {
        self.chunk_size * PACK_CHUNKS
    }

    /// The bytes to set aside for a pack, including the chunk that fills it and the table.
    pub(crate) fn pack_capacity(self) -> u64 {
        self.pack_size() + 2 * self.chunk_size
    }

    /// The bytes of an image that one index page covers.
    pub(crate) fn page_span(self) -> u64 {
        self.chunk_size * self.page_entries
    }

    /// The number of index pages of an image.
    pub(crate) fn pages(self, size: u64) -> u64 {
        size.div_ceil(self.page_span())
    }
}

/// The only object that is not encrypted as a whole.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Config {
    format: u64,
    pub id: String,
    chunk_size: u64,
    page_entries: u64,
    iterations: u32,
    salt: String,
    master_key: String,
    /// Distinguishes a damaged configuration from a wrong key.
    checksum: String,
}

impl Config {
    pub fn create(key: &Key, geometry: Geometry, format: Format) -> Result<(Self, Keys)> {
        if !geometry.is_valid() {
            return Err(Error::Invalid(format!("{geometry:?} is out of range. Use the default")));
        }
        let mut config = Self {
            format: format as u64,
            id: unique(),
            chunk_size: geometry.chunk_size,
            page_entries: geometry.page_entries,
            iterations: key.iterations(),
            salt: unique(),
            master_key: String::new(),
            checksum: String::new(),
        };
        let master_key = Zeroizing::new(random::<32>());
        config.wrap(key, &*master_key);
        Ok((config, Keys::derive(&*master_key)))
    }

    pub fn geometry(&self) -> Geometry {
        Geometry { chunk_size: self.chunk_size, page_entries: self.page_entries }
    }

    /// Returns `None` if the key is wrong.
    pub fn unlock(&self, key: &Key) -> Option<Keys> {
        Some(Keys::derive(&self.master_key(key)?))
    }

    pub fn format(&self) -> Format {
        match self.format {
            3 => Format::Patched,
            2 => Format::Packed,
            _ => Format::Loose,
        }
    }

    /// The same configuration with the newest format. Returns `None` if the key is wrong.
    pub fn upgraded(mut self, key: &Key) -> Option<Self> {
        let master_key = self.master_key(key)?;
        self.format = Format::Patched as u64;
        self.wrap(key, &master_key);
        Some(self)
    }

    pub fn to_json(&self) -> Bytes {
        serde_json::to_vec_pretty(self).expect("the configuration is plain data").into()
    }

    fn master_key(&self, key: &Key) -> Option<Zeroizing<Vec<u8>>> {
        let sealed = hex::decode(&self.master_key).ok()?;
        Some(Zeroizing::new(self.wrapping_keys(key).unseal(&self.header(), sealed.into())?.into()))
    }

    fn wrap(&mut self, key: &Key, master_key: &[u8]) {
        self.master_key = hex::encode(self.wrapping_keys(key).seal(&self.header(), master_key));
        self.checksum = self.expected_checksum();
    }

    /// The master key is sealed under this name, which authenticates the other fields.
    fn header(&self) -> String {
        let Self { format, id, chunk_size, page_entries, iterations, salt, .. } = self;
        format!("config:{format}:{id}:{chunk_size}:{page_entries}:{iterations}:{salt}")
    }

    fn expected_checksum(&self) -> String {
        let text = format!("{}:{}", self.header(), self.master_key);
        hex::encode(digest::digest(&digest::SHA256, text.as_bytes()))
    }

    fn wrapping_keys(&self, key: &Key) -> Keys {
        let iterations = NonZeroU32::new(self.iterations).unwrap_or(NonZeroU32::MIN);
        let salt = self.salt.as_bytes();
        let mut secret = Zeroizing::new([0; 32]);
        pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, iterations, salt, key.0.as_bytes(), &mut *secret);
        Keys::derive(&*secret)
    }

    fn is_intact(&self) -> bool {
        self.checksum == self.expected_checksum()
            && self.geometry().is_valid()
            && (1..=MAX_ITERATIONS).contains(&self.iterations)
    }
}

/// The name of the second copy of the configuration.
pub fn copy_name(id: &str) -> String {
    path(COPIES, id)
}

/// Writes the configuration to an empty location.
pub async fn write(storage: &Storage, config: &Config) -> Result<()> {
    let location = storage.url().to_owned();
    let entries = storage.top_level().await?;
    if entries.iter().any(|entry| entry == NAME) || !storage.list(COPIES).await?.is_empty() {
        return Err(Error::AlreadyExists { location });
    }
    if let Some(entry) = entries.into_iter().find(|entry| entry != "lost+found" && entry != COPIES) {
        return Err(Error::NotEmpty { location, entry });
    }
    // The copy has a unique name and is written first. Of two concurrent calls, at most one finds its copy alone.
    let json = config.to_json();
    storage.put(&copy_name(&config.id), json.clone()).await?;
    if storage.list(COPIES).await?.len() > 1 {
        storage.delete(&copy_name(&config.id)).await?;
        return Err(Error::AlreadyExists { location });
    }
    storage.put(NAME, json).await
}

/// Reads the configuration, or its copy if it is missing or corrupt.
pub async fn read(storage: &Storage) -> Result<Config> {
    let error = match read_one(storage, NAME).await {
        Err(error @ (Error::Damaged(_) | Error::UnsupportedFormat { .. })) => error,
        result => return result,
    };
    let location = storage.url().to_owned();
    let missing = error.damage().is_some_and(|damage| damage.problem == crate::Problem::Missing);
    let copies = match storage.names(COPIES, "").await {
        Err(Error::Storage { reason, .. }) if reason.contains("NoSuchBucket") => Vec::new(),
        result => result?,
    };
    if let [id] = copies.as_slice()
        && let Ok(config) = split_damage(read_one(storage, &copy_name(id)).await)?
    {
        tracing::warn!(%location, "the repository's object `config` is damaged; using its copy");
        return Ok(config);
    }
    Err(if missing && copies.is_empty() { Error::NoRepository { location } } else { error })
}

/// Finds a version of the configuration or of its copy that `key` opens.
pub async fn recover(storage: &Storage, key: &Key) -> Result<Option<(Config, Keys)>> {
    let mut names = vec![NAME.to_owned()];
    for id in storage.names(COPIES, "").await? {
        names.push(copy_name(&id));
    }
    for name in names {
        for version in storage.versions(&name) {
            let config = match read_version(storage, &name, version).await {
                Err(Error::Damaged(_) | Error::UnsupportedFormat { .. }) => continue,
                result => result?,
            };
            let key = key.clone();
            let opened = blocking(move || Ok(config.unlock(&key).map(|keys| (config, keys)))).await?;
            if opened.is_some() {
                return Ok(opened);
            }
        }
    }
    Ok(None)
}

/// Reads one copy of the configuration.
pub async fn read_one(storage: &Storage, name: &str) -> Result<Config> {
    read_version(storage, name, 0).await
}

async fn read_version(storage: &Storage, name: &str, version: usize) -> Result<Config> {
    let json = storage.get_version(name, version).await?.ok_or_else(|| Error::missing(name))?;
    let value: serde_json::Value = serde_json::from_slice(&json).map_err(|_| Error::corrupt(name))?;
    if let Some(format) = value["format"].as_u64().filter(|&format| format > Format::Patched as u64) {
        return Err(Error::UnsupportedFormat { location: storage.url().to_owned(), format });
    }
    serde_json::from_value(value).ok().filter(Config::is_intact).ok_or_else(|| Error::corrupt(name))
}
