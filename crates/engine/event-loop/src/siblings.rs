//! Links between the shards of one process, which pass frames through the shards' mailboxes.
//!
//! A *shard* is one event loop thread with its own state machine, and the other shards of the process are its *siblings*.
//! A volume's writer on one shard reaches a drive of another over a *link*, as if that were on another node. The event
//! loop calls this module instead of opening a TCP connection.
//!
//! To the state machine these links behave like TCP links: frames arrive in order, and each end learns when the other has
//! closed. The state machine's window limits the bytes that wait in a mailbox. The mailbox's lock is taken once per link
//! and event loop iteration, not per request.
//!
//! Received frames travel back with the link's next output. Their buffers belong to the sending thread's pools, which
//! traffic in one direction would otherwise drain.

use super::group::Group;
use crate::to_shard::ToShard;
use node::{Event, LinkId};
use proto::{Frames, Map, NodeId};

/// The bits that mark the accepting end of a link between shards. An incoming TCP link has only the top one.
const ACCEPTED: u64 = 0b11 << 62;
/// The position of the dialling shard's index in the id of an accepting end. The bits below are the dialler's id.
const SHARD_SHIFT: u32 = 54;

/// A message from the other end of a link.
pub struct Message {
    /// The id of the link on the receiving shard.
    link: LinkId,
    content: Content,
}

enum Content {
    Connect(Peer),
    Frames { frames: Frames, returned: Vec<Frames> },
    Close,
}

/// The other end of a link.
struct Peer {
    shard: u8,
    link: LinkId,
    /// The frames from that end that have been processed.
    processed: Vec<Frames>,
}

/// The input for the state machine that results from a [`Message`].
pub(super) enum Input {
    Event(Event),
    /// The caller must pass `frames` to [`Siblings::processed`] afterwards. `returned` is this shard's earlier output.
    Frames {
        link: LinkId,
        frames: Frames,
        returned: Vec<Frames>,
    },
}

/// One shard's links to the other shards of its node. Dropping it closes them.
pub(super) struct Siblings {
    pub node: NodeId,
    pub shards: Group,
    /// The index of this shard.
    index: u8,
    links: Map<LinkId, Peer>,
}

impl Siblings {
    pub fn new(node: NodeId, index: u8, shards: Group) -> Siblings {
        Siblings { node, shards, index, links: Map::default() }
    }

    pub fn has(&self, link: LinkId) -> bool {
        self.links.contains_key(&link)
    }

    /// Opens a link to the shard with the index `shard`. It can be used at once.
    pub fn dial(&mut self, link: LinkId, shard: u8) -> Event {
        assert_eq!(link.0 >> SHARD_SHIFT, 0, "the state machine counts its links from zero");
        let accepted = LinkId(ACCEPTED | u64::from(self.index) << SHARD_SHIFT | link.0);
        let peer = Peer { shard, link: accepted, processed: Vec::new() };
        post(&self.shards, &peer, Content::Connect(Peer { shard: self.index, link, processed: Vec::new() }));
        self.links.insert(link, peer);
        Event::Dialled { link }
    }

    /// Sends `frames`, and returns the processed frames of the other end with them.
    pub fn send(&mut self, link: LinkId, frames: Frames) {
        if let Some(peer) = self.links.get_mut(&link) {
            let returned = std::mem::take(&mut peer.processed);
            post(&self.shards, peer, Content::Frames { frames, returned });
        }
    }

    /// Closes a link without producing an event here. The other end still receives what was sent before.
    pub fn close(&mut self, link: LinkId) {
        if let Some(peer) = self.links.remove(&link) {
            post(&self.shards, &peer, Content::Close);
        }
    }

    /// Handles a message from the mailbox. Returns `None` if this end has closed the link already.
    pub fn receive(&mut self, Message { link, content }: Message) -> Option<Input> {
        match content {
            Content::Connect(peer) => {
                self.links.insert(link, peer);
                Some(Input::Event(Event::Accepted { link, peer: self.node }))
            }
            Content::Frames { frames, returned } => {
                if self.has(link) {
                    Some(Input::Frames { link, frames, returned })
                } else {
                    None
                }
            }
            Content::Close => {
                self.links.remove(&link)?;
                Some(Input::Event(Event::LinkClosed { link }))
            }
        }
    }

    /// Keeps received frames until they can be returned to their sender.
    pub fn processed(&mut self, link: LinkId, frames: Frames) {
        if let Some(peer) = self.links.get_mut(&link) {
            peer.processed.push(frames);
        }
    }
}

impl Drop for Siblings {
    fn drop(&mut self) {
        for peer in self.links.values() {
            post(&self.shards, peer, Content::Close);
        }
    }
}

fn post(shards: &Group, to: &Peer, content: Content) {
    shards.get(to.shard).send(ToShard::Sibling(Message { link: to.link, content }));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mailbox::Mailbox;

    struct End {
        siblings: Siblings,
        mailbox: Mailbox<ToShard>,
    }

    impl End {
        /// Handles the mail as a shard does, and describes what its state machine would receive.
        fn inputs(&mut self) -> Vec<(LinkId, String)> {
            let describe = |message| {
                let ToShard::Sibling(message) = message else { panic!("only siblings send mail here") };
                Some(match self.siblings.receive(message)? {
                    Input::Event(Event::Accepted { link, .. }) => (link, "accepted".into()),
                    Input::Event(Event::LinkClosed { link }) => (link, "closed".into()),
                    Input::Event(_) => panic!("a link causes no other event"),
                    Input::Frames { link, frames, returned } => {
                        let text = format!("{:?}, {} returned", frames.clone().into_vec(), returned.len());
                        self.siblings.processed(link, frames);
                        (link, text)
                    }
                })
            };
            self.mailbox.take().into_iter().filter_map(describe).collect()
        }
    }

    fn three_shards() -> [End; 3] {
        let mailboxes = [(); 3].map(|()| Mailbox::new().unwrap().0);
        let shards = Group::new(mailboxes.iter().map(Mailbox::sender).collect());
        let mut indexes = 0..;
        let mut siblings = || Siblings::new(NodeId(1), indexes.next().unwrap(), shards.clone());
        mailboxes.map(|mailbox| End { siblings: siblings(), mailbox })
    }

    #[test]
    fn frames_arrive_in_order_and_return_with_the_reply() {
        let [mut a, mut b, _] = three_shards();
        a.siblings.dial(LinkId(7), 1);
        a.siblings.send(LinkId(7), vec![1].into());
        a.siblings.send(LinkId(7), vec![2].into());
        let (links, inputs): (Vec<_>, Vec<_>) = b.inputs().into_iter().unzip();
        assert_eq!(inputs, ["accepted", "[1], 0 returned", "[2], 0 returned"]);
        b.siblings.send(links[0], vec![3].into());
        b.siblings.close(links[0]);
        assert_eq!(a.inputs(), [(LinkId(7), "[3], 2 returned".into()), (LinkId(7), "closed".into())]);
    }

    #[test]
    fn a_closed_end_receives_nothing() {
        let [mut a, mut b, _] = three_shards();
        a.siblings.dial(LinkId(7), 1);
        let link = b.inputs()[0].0;
        a.siblings.send(LinkId(7), vec![1].into());
        a.siblings.close(LinkId(7));
        b.siblings.close(link);
        assert_eq!((a.inputs(), b.inputs()), (vec![], vec![]));
    }

    #[test]
    fn a_shard_that_stops_closes_only_its_own_links() {
        let [mut a, mut b, mut c] = three_shards();
        a.siblings.dial(LinkId(7), 2);
        b.siblings.dial(LinkId(7), 2);
        let accepted = c.inputs();
        drop(a);
        assert_eq!(c.inputs(), [(accepted[0].0, "closed".into())]);
        assert!(c.siblings.has(accepted[1].0));
    }
}
