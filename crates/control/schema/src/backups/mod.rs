//! The accessors of the rows of backups. The crate `protection-rules` decides from these rows.

mod catalog;
mod messages;
mod work;

use crate::rows::{LostRanges, Need, NeedKind, Verification};
use proto::text::{format_size, list, text_if};
use std::fmt;

/// The name by which a user asks for the backups of any cluster's metadata. A repository holds them under this name,
/// followed by the start of the cluster's ID. No volume can have such a name.
pub const METADATA_NAME: &str = ".metadata";

impl Need {
    /// Returns the need for the repository with this name.
    #[must_use]
    pub fn repository(name: &str) -> Need {
        Need { kind: NeedKind::Repository.into(), name: name.into() }
    }

    /// Returns the need for the hook with this name.
    #[must_use]
    pub fn hook(name: &str) -> Need {
        Need { kind: NeedKind::Hook.into(), name: name.into() }
    }

    /// Returns the need for the Redis server at this address.
    #[must_use]
    pub fn redis(address: &str) -> Need {
        Need { kind: NeedKind::Redis.into(), name: address.into() }
    }
}

impl fmt::Display for Need {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let noun = match self.kind() {
            NeedKind::Repository => "repository",
            NeedKind::Hook => "hook",
            NeedKind::Redis => "Redis server",
        };
        write!(f, "{noun} {}", self.name)
    }
}

/// Names the total and the first three ranges.
impl fmt::Display for LostRanges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let named = &self.ranges[..self.ranges.len().min(3)];
        let more = text_if(self.ranges.len() > named.len(), " and more");
        write!(f, "{} ({}{more})", format_size(self.bytes), list(named))
    }
}

impl Verification {
    /// Returns whether nothing is damaged now.
    #[must_use]
    pub fn is_ok(&self) -> bool {
        self.damaged_count == 0 && self.problems.is_empty()
    }
}
