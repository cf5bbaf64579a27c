//! The shards of one blockd process, behind the interface of a single node.
//!
//! As the daemon does, this module gives each drive to one shard, passes metad's updates to all of them, combines their
//! requests to metad, and opens an export again on the shard that its first one names. The links between siblings pass
//! through the simulated network, so the shards see each other's messages after random delays.

use crate::cluster::disk::disk_index;
use node::{Combined, Combiner, Effect, Event, ExportError, LinkId, Node, NodeParams};
use proto::{BranchId, ExportId, Map, ShardId, Time};
use std::collections::VecDeque;

/// The position of the shard's index in the link IDs that the rest of the simulator sees.
const LINK_SHIFT: u32 = 56;
const LINK_MASK: u64 = 0xf << LINK_SHIFT;

/// Returns the process-wide ID of a link that belongs to `shard`.
pub fn link_of(shard: u8, link: LinkId) -> LinkId {
    LinkId(link.0 | u64::from(shard) << LINK_SHIFT)
}

/// Reverses [`link_of`].
fn split(link: LinkId) -> (u8, LinkId) {
    (u8::try_from((link.0 & LINK_MASK) >> LINK_SHIFT).expect("four bits"), LinkId(link.0 & !LINK_MASK))
}

pub struct Shards {
    nodes: Vec<Node>,
    combiner: Combiner,
    /// Shifts the drives and the new exports to random shards with each restart.
    rotation: u64,
    /// The shard of each export, and the event that opens it.
    exports: Map<ExportId, (u8, Event)>,
    /// The shards that wait for each response from metad or the shared cache, with their own tokens.
    waiters: Map<u64, Vec<(u8, u64)>>,
    last_token: u64,
    /// Events that arose from effects. They are delivered once all effects have been drained.
    pending: VecDeque<(u8, Event)>,
}

impl Shards {
    /// Creates `count` shards. Their `shard` and `seed` are derived from `params`.
    pub fn new(params: &NodeParams, count: u8, now: Time) -> Shards {
        let create = |index| {
            let shard = ShardId { index, count };
            let seed = params.seed ^ u64::from(index) << 40;
            let mut node = Node::new(NodeParams { shard, seed, ..params.clone() }, now);
            // Half of the processes have fair sharing, with its smallest useful window.
            node.set_stream_window(if params.seed.is_multiple_of(2) { proto::limits::EXTENT } else { 0 });
            // The guests have no deep queues, so half of the processes relay every bulk write.
            if (params.seed / 2).is_multiple_of(2) {
                node.set_relay_backlog(Some(0));
            }
            node
        };
        Shards {
            nodes: (0..count).map(create).collect(),
            combiner: Combiner::new(count),
            rotation: params.seed,
            exports: Map::default(),
            waiters: Map::default(),
            last_token: 0,
            pending: VecDeque::new(),
        }
    }

    pub fn count(&self) -> u8 {
        u8::try_from(self.nodes.len()).expect("there are few shards")
    }

    pub fn all(&self) -> &[Node] {
        &self.nodes
    }

    /// Returns the shard that attaches `branch`.
    pub fn owner(&self, branch: BranchId) -> &Node {
        &self.nodes[usize::from(ShardId::index_of(branch, self.count()))]
    }

    /// Returns the session of `branch`.
    pub fn session(&self, branch: BranchId) -> Option<&replication::Session> {
        self.owner(branch).session(branch)
    }

    fn pick(&self, key: u64) -> u8 {
        u8::try_from(key.wrapping_add(self.rotation) % u64::from(self.count())).expect("below the count")
    }

    pub fn handle(&mut self, now: Time, mut event: Event) {
        let shard = match &mut event {
            Event::AddDrive(node::event::DriveParams { handle, .. })
            | Event::Io { handle, .. }
            | Event::StopDrive { handle, .. }
            | Event::GrowDrive { handle, .. }
            | Event::CacheEnabled { handle } => self.pick(disk_index(*handle) as u64),
            Event::Accepted { link, .. } | Event::Dialled { link } | Event::LinkClosed { link } => {
                let (shard, own) = split(*link);
                *link = own;
                shard
            }
            &mut (Event::OpenExport { export, .. } | Event::ResumeExport { export, .. }) => {
                let shard = self.pick(export.0);
                self.exports.insert(export, (shard, event.clone()));
                shard
            }
            Event::Guest { export, .. } => self.exports.get(export).map_or(0, |(shard, _)| *shard),
            Event::CloseExport { export } => self.exports.remove(export).map_or(0, |(shard, _)| shard),
            Event::Meta { .. } | Event::SharedCacheValues { .. } => return self.respond(now, event),
            _ => {
                let (last, others) = self.nodes.split_last_mut().expect("there is a shard");
                others.iter_mut().for_each(|node| node.handle(now, event.clone()));
                return last.handle(now, event);
            }
        };
        self.nodes[usize::from(shard)].handle(now, event);
    }

    /// Delivers a response to each shard that waits for it.
    fn respond(&mut self, now: Time, mut event: Event) {
        fn token(event: &mut Event) -> &mut u64 {
            let (Event::Meta { token, .. } | Event::SharedCacheValues { token, .. }) = event else {
                unreachable!("the event is a response")
            };
            token
        }
        for (shard, own) in self.waiters.remove(token(&mut event)).unwrap_or_default() {
            *token(&mut event) = own;
            self.nodes[usize::from(shard)].handle(now, event.clone());
        }
    }

    pub fn receive(&mut self, now: Time, link: LinkId, bytes: &[u8]) {
        let (shard, link) = split(link);
        self.nodes[usize::from(shard)].receive(now, link, bytes);
    }

    /// Returns the next effect that concerns the world outside the process.
    pub fn poll(&mut self, now: Time) -> Option<Effect> {
        loop {
            let next = (0..).zip(&mut self.nodes).find_map(|(shard, node)| Some((shard, node.poll()?)));
            if let Some((shard, effect)) = next {
                if let Some(effect) = self.translate(shard, effect) {
                    return Some(effect);
                }
            } else {
                let (shard, event) = self.pending.pop_front()?;
                self.nodes[usize::from(shard)].handle(now, event);
            }
        }
    }

    /// Gives an effect of `shard` its process-wide IDs, or carries it out within the process.
    fn translate(&mut self, shard: u8, mut effect: Effect) -> Option<Effect> {
        match effect {
            Effect::Dial { ref mut link, .. }
            | Effect::Send { ref mut link, .. }
            | Effect::CloseLink { ref mut link } => {
                *link = link_of(shard, *link);
            }
            Effect::SharedCacheGet { ref mut token, .. } => *token = self.wait_for(vec![(shard, *token)]),
            Effect::Meta { token, request } => match self.combiner.submit(shard, token, *request) {
                Combined::Send { request, waiters } => {
                    return Some(Effect::Meta { token: self.wait_for(waiters), request: Box::new(request) });
                }
                Combined::Wait { prompts } => {
                    self.pending.extend(
                        prompts.into_iter().map(|(to, after)| (to, Event::HeartbeatWanted { after })),
                    );
                    return None;
                }
            },
            Effect::ExportRefused { export, error: ExportError::OtherShard(other) } => {
                let (current, open) = self.exports.get_mut(&export).expect("the export is being opened");
                *current = other;
                self.pending.push_back((other, open.clone()));
                return None;
            }
            _ => {}
        }
        Some(effect)
    }

    fn wait_for(&mut self, waiters: Vec<(u8, u64)>) -> u64 {
        self.last_token += 1;
        self.waiters.insert(self.last_token, waiters);
        self.last_token
    }

    pub fn next_wake(&self) -> Time {
        self.nodes.iter().map(Node::next_wake).fold(Time::NEVER, Time::min)
    }

    /// Returns a sent buffer to one of the shards.
    pub fn recycle(&mut self, buffer: Vec<u8>) {
        let shard = self.pick(self.last_token);
        self.nodes[usize::from(shard)].recycle(buffer);
    }
}
