//! A message of any type.

use prost::Name;
use prost::bytes::Bytes;
use std::fmt;

/// `google.protobuf.Any`. Its `Debug` form shows only the type, because the value may contain secrets.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
#[prost(skip_debug)]
pub struct Any {
    #[prost(string, tag = "1")]
    type_url: String,
    /// The encoded message. Equal messages can have different encodings.
    #[prost(bytes = "bytes", tag = "2")]
    pub value: Bytes,
}

impl Any {
    /// Encodes a message.
    pub fn of<M: Name>(message: &M) -> Any {
        Any { type_url: M::type_url(), value: message.encode_to_vec().into() }
    }

    /// Returns the full name of the message's type, such as `blockd.v1.Done`.
    #[must_use]
    pub fn type_name(&self) -> &str {
        self.type_url.rsplit('/').next().unwrap_or_default()
    }

    /// Returns whether the message is an `M`.
    #[must_use]
    pub fn is<M: Name>(&self) -> bool {
        self.type_name().rsplit_once('.') == Some((M::PACKAGE, M::NAME))
    }

    /// Decodes the message, if it is a valid `M`.
    #[must_use]
    pub fn get<M: Name + Default>(&self) -> Option<M> {
        if self.is::<M>() { M::decode(self.value.clone()).ok() } else { None }
    }
}

impl fmt::Debug for Any {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Any({})", self.type_name())
    }
}
