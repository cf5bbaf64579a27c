//! The identifiers by which the parts of a node refer to its attachments, sessions and drives.
//!
//! An *attachment* is the state of a volume or snapshot that is in use on this node. It outlives the *sessions* (the
//! volume's successive writers) or the snapshot readers that serve it, each of which is an [`Instance`].

use crate::token::{INSTANCE_SHIFT, INSTANCE_TAG_MAX};

/// Identifies an attachment. Ids are not reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct AttachmentId(pub(crate) u32);

/// Identifies one session or snapshot reader within this process.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct Instance(pub(crate) u32);

impl Instance {
    /// Returns the number that the instance puts into the high bits of its requests' tokens, so that replies find it.
    pub(crate) fn tag(self) -> u64 {
        u64::from(self.0) & INSTANCE_TAG_MAX
    }

    /// Converts the instance's own token to a wire token. Token 0 expects no reply and stays 0.
    pub fn wire_token(self, token: u64) -> u64 {
        assert!(token >> INSTANCE_SHIFT == 0, "a session sends fewer than 2^48 requests");
        if token == 0 { 0 } else { self.tag() << INSTANCE_SHIFT | token }
    }
}

/// The position of a drive in `Drives`. It stays valid for the life of the process.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct DriveIndex(pub(crate) usize);
