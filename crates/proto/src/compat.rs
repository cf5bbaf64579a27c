//! Feature levels, which let the daemons of different releases work together.
//!
//! A release that adds a frame, a control message, a Raft command, a row or a disk feature defines a new level.
//! The cluster has one level, which rises when all daemons support a higher one. A format is used only from its
//! level on, and never changes once it is released. `docs/internals/compatibility.md` has the rules.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The number of a set of formats. Each level includes the formats of all lower ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
pub struct FeatureLevel(pub u16);

impl FeatureLevel {
    /// The oldest formats that this build knows. Lower numbers belong to builds that it cannot work with.
    pub const FIRST: FeatureLevel = FeatureLevel(14);
    /// The formats that version 0.4.0 adds. They may change until that version is released.
    pub const V0_4: FeatureLevel = FeatureLevel(15);
    /// The newest level that this release defines.
    pub const NEWEST: FeatureLevel = FeatureLevel::V0_4;
}

impl fmt::Display for FeatureLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// An inclusive range of levels.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Levels {
    /// The lowest level.
    pub min: FeatureLevel,
    /// The highest level.
    pub max: FeatureLevel,
}

impl Levels {
    /// Returns whether `level` is in the range.
    pub fn contains(self, level: FeatureLevel) -> bool {
        (self.min..=self.max).contains(&level)
    }
}

impl fmt::Display for Levels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}..={}", self.min, self.max)
    }
}

/// The levels at which this build can run.
pub const SUPPORTED: Levels = Levels { min: FeatureLevel::FIRST, max: FeatureLevel::NEWEST };

/// The version of this build.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// A daemon's report about its program.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Build {
    /// The release, such as `0.3.0`. It is only displayed.
    pub version: String,
    /// The levels at which the daemon can run.
    pub levels: Levels,
}

impl Build {
    /// Converts a daemon's report from the fields that gRPC has for it.
    pub fn reported(version: &str, min: u32, max: u32) -> Build {
        let level = |number| FeatureLevel(u16::try_from(number).unwrap_or(u16::MAX));
        Build { version: version.into(), levels: Levels { min: level(min), max: level(max) } }
    }
}

/// The number of optional fields that later releases can append to one type.
const APPENDED_MAX: usize = 64;

/// The reason why bytes are not the postcard encoding of a value.
pub type PostcardError = postcard::DeserializerError<postcard::UnexpectedEnd, std::convert::Infallible>;

/// Decodes a control message or a row from postcard, and allows for optional fields at its very end.
///
/// A field that an older writer did not know is `None`. A field that a newer writer has appended is ignored if it is
/// `None`, which postcard encodes as a zero.
///
/// # Errors
///
/// Fails if the bytes are malformed, or if an unknown field has a value.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, PostcardError> {
    match postcard::take_from_bytes(bytes) {
        Ok((value, rest)) if rest.iter().all(|byte| *byte == 0) => Ok(value),
        Ok(_) => Err(PostcardError::TrailingBytes),
        Err(PostcardError::Decode(postcard::DecodeError::Pop(postcard::UnexpectedEnd)))
            if !bytes.is_empty() =>
        {
            postcard::from_bytes(&[bytes, &[0; APPENDED_MAX]].concat())
        }
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::{MetaRequest, MetaResponse, WatchUpdate};

    fn check<T: fmt::Debug + Serialize + DeserializeOwned>(name: &'static str) {
        let format = fixtures::Format::<T>::postcard(name, SUPPORTED.max.0, |bytes| decode(bytes).ok());
        format.check_complete(&fixtures::samples(), |_| SUPPORTED.max.0);
    }

    #[test]
    fn released_control_messages_are_unchanged() {
        check::<MetaRequest>("control-requests");
        check::<MetaResponse>("control-responses");
        check::<WatchUpdate>("control-updates");
    }

    #[test]
    fn an_appended_field_is_compatible_until_it_has_a_value() {
        type Old = (u32, String);
        type New = (u32, String, Option<u64>);
        let old: Old = (300, "a".into());
        let new = |value| postcard::to_vec::<New>(&(300, "a".into(), value)).unwrap();
        assert_eq!(decode::<New>(&postcard::to_vec(&old).unwrap()), Ok((300, "a".into(), None)));
        assert_eq!(decode::<Old>(&new(None)), Ok(old));
        assert!(decode::<Old>(&new(Some(0))).is_err());
        assert!(decode::<Old>(&[]).is_err());
    }
}
