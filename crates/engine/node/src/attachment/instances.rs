//! Distinguishes the successive sessions and snapshot readers of a process.
//!
//! A session (the writer of a volume) or a snapshot reader is an *instance*. It matches replies to its requests by
//! *tokens*, which it numbers from 1. Each running instance gets a unique *tag*, which goes into the high bits of its
//! tokens on the wire (see [`crate::token`]). The tag routes a reply to the instance's *attachment*, the volume's state
//! on this node. It also keeps a late reply to a closed session from reaching the next session of the same volume.

use crate::ids::{AttachmentId, Instance};
use crate::token::INSTANCE_SHIFT;
use proto::Map;

/// The running instances.
#[derive(Default)]
pub(super) struct Instances {
    by_tag: Map<u64, AttachmentId>,
    last: u32,
}

impl Instances {
    /// Allocates an instance whose tag is neither 0 nor in use.
    pub fn allocate(&mut self, id: AttachmentId) -> Instance {
        loop {
            self.last += 1;
            let instance = Instance(self.last);
            if instance.tag() != 0 && !self.by_tag.contains_key(&instance.tag()) {
                self.by_tag.insert(instance.tag(), id);
                return instance;
            }
        }
    }

    pub fn remove(&mut self, instance: Instance) {
        self.by_tag.remove(&instance.tag());
    }

    /// Splits a wire token into the attachment that sent the request and the instance's own token.
    pub fn resolve(&self, wire_token: u64) -> Option<(AttachmentId, u64)> {
        let id = *self.by_tag.get(&(wire_token >> INSTANCE_SHIFT))?;
        Some((id, wire_token & ((1 << INSTANCE_SHIFT) - 1)))
    }

    #[cfg(debug_assertions)]
    pub fn attachments(&self) -> impl Iterator<Item = AttachmentId> {
        self.by_tag.values().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wire_token_resolves_only_to_its_own_instance() {
        let mut instances = Instances::default();
        let first = instances.allocate(AttachmentId(1));
        let second = instances.allocate(AttachmentId(2));
        assert_eq!(instances.resolve(first.wire_token(7)), Some((AttachmentId(1), 7)));
        assert_eq!(instances.resolve(second.wire_token(7)), Some((AttachmentId(2), 7)));
        instances.remove(first);
        assert_eq!(instances.resolve(first.wire_token(7)), None, "a reply to a closed session is dropped");
        assert_eq!(second.wire_token(0), 0, "token 0 is not tagged");
        assert_eq!(Instance(0x7fff).wire_token(7) & crate::token::RESYNC_BASE, 0);
    }

    #[test]
    fn running_instances_never_share_a_tag() {
        let mut instances = Instances::default();
        let old = instances.allocate(AttachmentId(1));
        for round in 2..0x10_0000 {
            let new = instances.allocate(AttachmentId(2));
            assert!(new.tag() != 0 && new.tag() != old.tag(), "round {round}");
            instances.remove(new);
        }
    }
}
