//! Typed access to records.

use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;

/// The value of one kind of record. Its key is the kind's prefix followed by the record's name.
pub trait Record: Serialize + DeserializeOwned {
    /// The start of the keys of this kind. No kind's prefix may begin with that of another.
    const PREFIX: &'static str;

    /// Returns the key of the record with this name.
    #[must_use]
    fn key(name: &str) -> String {
        format!("{}{name}", Self::PREFIX)
    }
}

/// A record as it was read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Stored<T> {
    /// Its key without the prefix.
    pub name: String,
    /// Its value.
    pub value: T,
    /// Its version, for compare-and-swap. It is never 0.
    pub version: u64,
}

/// A set of records of any kinds. Collect it from keys, JSON values and versions.
///
/// A value that cannot be parsed, which only a later release can have written, is treated as absent.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Records(BTreeMap<String, (String, u64)>);

impl std::fmt::Debug for Records {
    /// Leaves out the values, which may be secret.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.0.keys()).finish()
    }
}

impl FromIterator<(String, String, u64)> for Records {
    fn from_iter<I: IntoIterator<Item = (String, String, u64)>>(records: I) -> Records {
        Records(records.into_iter().map(|(key, value, version)| (key, (value, version))).collect())
    }
}

impl Records {
    /// Returns the record of kind `T` with this name.
    #[must_use]
    pub fn get<T: Record>(&self, name: &str) -> Option<Stored<T>> {
        let (value, version) = self.0.get(&T::key(name))?;
        Some(Stored { name: name.into(), value: serde_json::from_str(value).ok()?, version: *version })
    }

    /// Returns the value of the record of kind `T` with this name.
    #[must_use]
    pub fn value<T: Record>(&self, name: &str) -> Option<T> {
        self.get(name).map(|stored| stored.value)
    }

    /// Returns the version of the record of kind `T` with this name, or 0 if there is none.
    #[must_use]
    pub fn version<T: Record>(&self, name: &str) -> u64 {
        self.0.get(&T::key(name)).map_or(0, |(_, version)| *version)
    }

    /// Returns the records of kind `T`, by name.
    #[must_use]
    pub fn all<T: Record>(&self) -> Vec<Stored<T>> {
        let names = self.0.range(T::PREFIX.to_owned()..).map_while(|(key, _)| key.strip_prefix(T::PREFIX));
        names.filter_map(|name| self.get(name)).collect()
    }

    /// Returns the key, the JSON value and the version of each record whose key starts with `prefix`.
    pub fn with_prefix<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = (&'a str, &'a str, u64)> {
        let records = self.0.range(prefix.to_owned()..).take_while(move |(key, _)| key.starts_with(prefix));
        records.map(|(key, (value, version))| (key.as_str(), value.as_str(), *version))
    }

    /// Returns the keys and the JSON values of all records.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(key, (value, _))| (key.as_str(), value.as_str()))
    }
}
