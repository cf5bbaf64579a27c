//! Loading and validation that `blockd.toml` and `metad.toml` have in common.
//!
//! An unknown key is an error, because a misspelled setting would otherwise be ignored silently. The error
//! suggests the closest valid key.

use serde::Serialize;
use serde::de::DeserializeOwned;
use std::path::{Path, PathBuf};

/// The reason why a configuration file was rejected.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file at this path could not be read.
    #[error("cannot read {0}: {1}")]
    Read(PathBuf, std::io::Error),
    /// The file at this path has invalid syntax, an unknown key or an invalid value, as the text explains.
    #[error("{0}: {1}")]
    Invalid(PathBuf, String),
}

/// Reads the configuration file at `path`.
///
/// # Errors
/// Fails if the file is unreadable or is not UTF-8.
pub fn read(path: &Path) -> Result<String, ConfigError> {
    crate::helper::read_file(path).map_err(|error| ConfigError::Read(path.into(), error))
}

/// Parses `text`, the contents of the file at `path`, and passes the result to `validate` together with the
/// file's directory, against which relative paths are resolved.
///
/// # Errors
/// Fails if the text is not valid TOML for `C`, if it has an unknown key, or if `validate` fails.
pub fn parse<C: Default + Serialize + DeserializeOwned>(
    text: &str,
    path: &Path,
    validate: impl FnOnce(C, &Path) -> Result<C, String>,
) -> Result<C, ConfigError> {
    let keys = keys::<C>();
    let parse = || {
        let table: toml::Table = toml::from_str(text).map_err(|error| error.to_string())?;
        if let Some(key) = table.keys().find(|key| !keys.contains(key)) {
            return Err(format!("unknown key \"{key}\"; {}", suggestion(key, &keys)));
        }
        let file = toml::from_str(text).map_err(|error| error.to_string())?;
        validate(file, path.parent().unwrap_or(Path::new(".")))
    };
    parse().map_err(|message| ConfigError::Invalid(path.into(), message))
}

/// Returns the keys of the configuration struct `C`.
///
/// # Panics
/// Panics if `C` does not serialize as a struct.
#[must_use]
pub fn keys<C: Default + Serialize>() -> Vec<String> {
    // JSON rather than TOML, because TOML omits the fields that are `None`.
    let defaults = serde_json::to_value(C::default()).expect("the defaults are serializable");
    defaults.as_object().expect("the configuration is a struct").keys().cloned().collect()
}

/// Suggests the closest valid key, or lists all keys if none is close enough to be a likely typo.
fn suggestion(unknown: &str, keys: &[String]) -> String {
    match keys.iter().map(|key| (strsim::levenshtein(unknown, key), key)).min() {
        Some((distance, key)) if distance <= (key.len() / 3).max(2) => format!("did you mean \"{key}\"?"),
        _ => format!("valid keys: {}", keys.join(", ")),
    }
}

/// Checks the addresses that `key` lists.
///
/// # Errors
/// Fails if [`is_endpoint`] rejects one of them.
pub fn check_endpoints(key: &str, endpoints: &[String]) -> Result<(), String> {
    let invalid = endpoints.iter().find(|endpoint| !is_endpoint(endpoint));
    invalid.map_or(Ok(()), |endpoint| Err(format!("{key}: \"{endpoint}\" is not host:port")))
}

/// Checks the value of the key `log`.
///
/// # Errors
/// Fails if the filter's syntax is invalid.
pub fn check_log_filter(filter: &str) -> Result<(), String> {
    // The parser would take a directive for a span, such as `node[flush]=debug`, for a target that never matches.
    if filter.contains('[') {
        return Err("log: a log filter can name only targets and levels, as in `info,node=debug`".into());
    }
    let parsed = crate::logging::parse_filter(filter);
    parsed.map(drop).map_err(|error| format!("log: invalid log filter: {error}"))
}

/// Returns whether `text` is `host:port` with a nonzero port. The host may be a name, an IPv4 address, or an
/// IPv6 address in brackets.
#[must_use]
pub fn is_endpoint(text: &str) -> bool {
    text.parse::<crate::Address>().is_ok_and(|address| address.port() != 0)
}
