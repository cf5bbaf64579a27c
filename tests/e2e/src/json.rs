//! Typed access to JSON output.

use anyhow::{Context, Result};
use serde_json::Value;

/// Lookups that fail if a field is missing or has another type.
///
/// Indexing a [`Value`] yields `null` for a missing field, which can make a check pass by accident. A `path`
/// is a list of keys or indexes separated by slashes, such as `chunks/0/replicas`.
pub trait Json {
    /// Returns the unsigned integer at `path`.
    fn uint(&self, path: &str) -> Result<u64>;
    /// Returns the string at `path`.
    fn string(&self, path: &str) -> Result<&str>;
    /// Returns the array at `path`.
    fn list(&self, path: &str) -> Result<&[Value]>;

    /// Returns the string `key` of each element of the array at `path`.
    fn strings(&self, path: &str, key: &str) -> Result<Vec<String>> {
        self.list(path)?.iter().map(|element| Ok(element.string(key)?.to_owned())).collect()
    }
}

impl Json for Value {
    fn uint(&self, path: &str) -> Result<u64> {
        lookup(self, path, "an unsigned integer", Value::as_u64)
    }

    fn string(&self, path: &str) -> Result<&str> {
        lookup(self, path, "a string", Value::as_str)
    }

    fn list(&self, path: &str) -> Result<&[Value]> {
        lookup(self, path, "an array", Value::as_array).map(Vec::as_slice)
    }
}

fn lookup<'a, T>(json: &'a Value, path: &str, kind: &str, convert: fn(&'a Value) -> Option<T>) -> Result<T> {
    let found = json.pointer(&format!("/{path}")).and_then(convert);
    found.with_context(|| format!("expected {kind} at `{path}` in {json}"))
}
