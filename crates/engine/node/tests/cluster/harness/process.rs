//! A node's process, optionally with a spare shard.
//!
//! The main shard has the drives and the exports, and talks to metad. The spare shard can only borrow sessions. It has
//! the index 0, because shard 1 of 2 owns the first branch.

use node::{Effect, Event, LinkId, Node, NodeParams};
use proto::{ShardId, Time};

/// Marks the links of the spare shard.
const SPARE_LINK: u64 = 1 << 56;

pub struct Process {
    pub main: Node,
    pub spare: Option<Node>,
}

impl Process {
    pub fn new(params: &NodeParams, has_spare: bool, now: Time) -> Process {
        let count = 1 + u8::from(has_spare);
        let create = |index| Node::new(NodeParams { shard: ShardId { index, count }, ..params.clone() }, now);
        Process { main: create(count - 1), spare: has_spare.then(|| create(0)) }
    }

    /// Returns the ID under which `shard` accepts a link.
    pub fn accepted_link(&self, shard: u8, number: u64) -> LinkId {
        LinkId(1 << 63 | number | if shard == 0 && self.spare.is_some() { SPARE_LINK } else { 0 })
    }

    /// Returns the shard of a link, and converts the ID to that shard's own.
    fn shard_of(&mut self, link: &mut LinkId) -> &mut Node {
        let is_spare = link.0 & SPARE_LINK != 0;
        link.0 &= !SPARE_LINK;
        self.spare.as_mut().filter(|_| is_spare).unwrap_or(&mut self.main)
    }

    pub fn handle(&mut self, now: Time, mut event: Event) {
        match &mut event {
            Event::Accepted { link, .. } | Event::Dialled { link } | Event::LinkClosed { link } => {
                return self.shard_of(link).handle(now, event);
            }
            Event::Watch(_) | Event::Wake | Event::IterationEnd | Event::Shutdown => {
                self.spare.iter_mut().for_each(|spare| spare.handle(now, event.clone()));
            }
            _ => {}
        }
        self.main.handle(now, event);
    }

    pub fn receive(&mut self, now: Time, mut link: LinkId, bytes: &[u8]) {
        self.shard_of(&mut link).receive(now, link, bytes);
    }

    pub fn poll(&mut self) -> Option<Effect> {
        while let Some(mut effect) = self.spare.as_mut().and_then(Node::poll) {
            match &mut effect {
                Effect::Dial { link, .. } | Effect::Send { link, .. } | Effect::CloseLink { link } => {
                    link.0 |= SPARE_LINK
                }
                Effect::Meta { .. } | Effect::Stopped => continue,
                _ => {}
            }
            return Some(effect);
        }
        self.main.poll()
    }

    pub fn next_wake(&self) -> Time {
        self.spare.iter().map(Node::next_wake).fold(self.main.next_wake(), Time::min)
    }
}
