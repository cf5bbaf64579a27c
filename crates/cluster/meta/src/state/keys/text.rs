//! The events and refusals that concern encryption, and their wording.

use crate::api::counted;
use crate::api::refusal::AdminRefusal;
use crate::state::catalog::Source;
use proto::ErrorCode;
use proto::keys::DataKeyId;
use serde::{Deserialize, Serialize};
use std::fmt;

/// An event. Variants are stored by position, so new ones go at the end.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the `Display` implementation describes each variant")]
pub enum KeyEvent {
    Rewrapped { count: u64, wrapping_key: String },
    Imported { count: u64 },
    Destroyed { key: DataKeyId, volume: Option<String> },
}

impl KeyEvent {
    pub(crate) fn name(&self) -> &'static str {
        match self {
            KeyEvent::Rewrapped { .. } => "KeysRewrapped",
            KeyEvent::Imported { .. } => "KeysImported",
            KeyEvent::Destroyed { .. } => "KeyDestroyed",
        }
    }
}

impl fmt::Display for KeyEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            KeyEvent::Rewrapped { count, wrapping_key } => {
                write!(f, "Wrapped {} with {wrapping_key}", counted(*count, "data key"))
            }
            KeyEvent::Imported { count } => write!(f, "Imported {}", counted(*count, "data key")),
            KeyEvent::Destroyed { key, volume: Some(name) } => {
                write!(f, "Destroyed key {key} of volume {name}")
            }
            KeyEvent::Destroyed { key, volume: None } => write!(f, "Destroyed key {key}"),
        }
    }
}

/// A refusal. Variants are stored by position, so new ones go at the end.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the documentation of each variant covers its fields")]
pub enum KeyRefusal {
    /// The new volume is to be encrypted, and the request brings no key. metad's I/O layer then generates one and
    /// repeats the request, so clients never see this refusal.
    KeyNeeded,
    /// No stored key has this ID.
    NotFound { key: DataKeyId },
    /// The key cannot be erased, because these volumes need it.
    InUse { key: DataKeyId, needed_by: String },
    /// The volume `name` would be unencrypted, although its class or project requires encryption.
    Required { name: String, source: Source },
    /// The clone `name` would be unencrypted, although its source is encrypted.
    SourceEncrypted { name: String },
    /// The project cannot require encryption, because it has these unencrypted volumes.
    Unencrypted { project: String, volumes: String },
}

impl From<KeyRefusal> for AdminRefusal {
    fn from(refusal: KeyRefusal) -> AdminRefusal {
        AdminRefusal::Keys(refusal)
    }
}

impl KeyRefusal {
    /// Returns the error code.
    pub(crate) fn code(&self) -> ErrorCode {
        match self {
            KeyRefusal::KeyNeeded => ErrorCode::KEY_UNAVAILABLE,
            KeyRefusal::NotFound { .. } => ErrorCode::NOT_FOUND,
            KeyRefusal::InUse { .. } => ErrorCode::KEY_IN_USE,
            KeyRefusal::Required { .. }
            | KeyRefusal::SourceEncrypted { .. }
            | KeyRefusal::Unencrypted { .. } => ErrorCode::ENCRYPTION_REQUIRED,
        }
    }

    /// Returns the message, the cause and the remedy.
    pub fn text(&self) -> [String; 3] {
        const CONVERT: &str = "clone it with --encrypt, flatten the clone, and delete the original";
        match self {
            KeyRefusal::KeyNeeded => {
                ["The volume needs a data key", "none was generated", "blockctl key status"].map(String::from)
            }
            KeyRefusal::NotFound { key } => [
                format!("No such key: {key}"),
                "the ID is misspelled, or the key was destroyed with its volume".into(),
                "blockctl key list".into(),
            ],
            KeyRefusal::InUse { key, needed_by } => [
                format!("Key {key} is in use"),
                format!("it is needed by {needed_by}"),
                "flatten or delete the clones, then delete its volume with --now; that destroys the key"
                    .into(),
            ],
            KeyRefusal::Required { name, source } => [
                format!("Volume {name} must be encrypted"),
                format!("{source} requires encryption, also of the data that a clone inherits"),
                "leave out encryption=off; to convert an existing volume, clone it with --encrypt to a name without \
                 this requirement, and flatten the clone"
                    .into(),
            ],
            KeyRefusal::SourceEncrypted { name } => [
                format!("Volume {name} must be encrypted"),
                "it is a clone of an encrypted volume".into(),
                "leave out encryption=off, or copy the data with blockctl volume export and import".into(),
            ],
            KeyRefusal::Unencrypted { project, volumes } => [
                format!("Project {project} has unencrypted volumes"),
                format!("not encrypted: {volumes}"),
                format!("use encryption=on for new volumes; for each existing one, {CONVERT}"),
            ],
        }
    }
}
