//! The handshake that starts every data-plane connection.
//!
//! The initiator sends a [`Hello`]. The acceptor either responds with its own, or sends a refusal and closes
//! the connection. No other frame is accepted before that. The cluster, node, process and connection numbers
//! bind the connection to one pair of processes. The `node` crate decides which of several connections
//! between a pair is the newest.

use crate::frame::{PROTOCOL_VERSION, PROTOCOL_VERSION_MIN};
use crate::ids::{ClusterId, ConnectionNumber, NodeId, ProcessNumber};
use crate::message::{DriveHello, Hello};
use crate::refusal::Refusal;
use crate::shard::ShardId;

/// The identity that a local shard presents in every handshake.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Identity {
    /// The cluster that this node belongs to.
    pub cluster: ClusterId,
    /// This node's ID.
    pub node: NodeId,
    /// This process's number, which increases with every restart.
    pub process: ProcessNumber,
    /// This shard.
    pub shard: ShardId,
}

/// The result of a successful handshake.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Negotiated {
    /// The highest protocol version that both sides support.
    pub protocol: u16,
    /// The peer's node ID.
    pub peer: NodeId,
    /// The peer's process number.
    pub process: ProcessNumber,
    /// The peer's shard.
    pub shard: ShardId,
    /// The connection number that the initiator chose.
    pub connection: ConnectionNumber,
    /// The peer's drives. Only the acceptor reports them.
    pub drives: Vec<DriveHello>,
}

impl Identity {
    fn hello(&self, to: NodeId, connection: ConnectionNumber, drives: Vec<DriveHello>) -> Hello {
        Hello {
            protocol: PROTOCOL_VERSION,
            protocol_min: PROTOCOL_VERSION_MIN,
            cluster: self.cluster,
            from: self.node,
            to,
            process: self.process,
            connection,
            auth: Vec::new(),
            drives,
            shard: self.shard,
        }
    }
    /// Returns the initiator's first frame.
    pub fn initiate(&self, to: NodeId, connection: ConnectionNumber) -> Hello {
        self.hello(to, connection, Vec::new())
    }
    /// Validates the initiator's `Hello` on the accepting side. On success, send [`Identity::respond`].
    ///
    /// # Errors
    ///
    /// Returns the refusal to send if the cluster, node or shard is wrong, or there is no common protocol version.
    pub fn accept(&self, hello: &Hello) -> Result<Negotiated, Refusal> {
        if hello.cluster != self.cluster {
            return Err(Refusal::WrongCluster);
        }
        let is_sibling = hello.process == self.process
            && hello.shard.count == self.shard.count
            && hello.shard.index != self.shard.index;
        if hello.to != self.node || (hello.from == self.node && !is_sibling) || hello.from == NodeId(0) {
            return Err(Refusal::WrongNode);
        }
        if !hello.shard.is_valid() {
            return Err(Refusal::Invalid);
        }
        let protocol = PROTOCOL_VERSION.min(hello.protocol);
        let ordered = hello.protocol_min <= hello.protocol;
        if !ordered || protocol < PROTOCOL_VERSION_MIN || protocol < hello.protocol_min {
            return Err(Refusal::WrongVersion);
        }
        Ok(Negotiated {
            protocol,
            peer: hello.from,
            process: hello.process,
            shard: hello.shard,
            connection: hello.connection,
            drives: hello.drives.clone(),
        })
    }
    /// Returns the response to an accepted `Hello`.
    #[must_use]
    pub fn respond(&self, agreed: &Negotiated, drives: Vec<DriveHello>) -> Hello {
        self.hello(agreed.peer, agreed.connection, drives)
    }
    /// Validates the acceptor's response on the initiating side. `to` and `connection` are the arguments that
    /// were passed to [`Identity::initiate`].
    ///
    /// # Errors
    ///
    /// Fails like [`Identity::accept`], and also if the response comes from another node or names another
    /// connection.
    pub fn finish(
        &self,
        to: NodeId,
        connection: ConnectionNumber,
        response: &Hello,
    ) -> Result<Negotiated, Refusal> {
        let agreed = self.accept(response)?;
        if response.from != to {
            return Err(Refusal::WrongNode);
        }
        if response.connection != connection {
            return Err(Refusal::OldConnection);
        }
        Ok(agreed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity(node: u32) -> Identity {
        Identity {
            cluster: ClusterId(7),
            node: NodeId(node),
            process: ProcessNumber(3),
            shard: ShardId::ONLY,
        }
    }

    #[test]
    fn handshake_succeeds_within_a_cluster() {
        let a = identity(1);
        let b = identity(2);
        let hello = a.initiate(NodeId(2), ConnectionNumber(9));
        let agreed = b.accept(&hello).unwrap();
        assert_eq!(
            (agreed.peer, agreed.process, agreed.connection),
            (NodeId(1), a.process, ConnectionNumber(9))
        );
        let drives = vec![DriveHello {
            drive: crate::DriveId(5),
            failed: false,
            serving: true,
            in_doubt: vec![],
            uncompared: vec![],
        }];
        let back = a.finish(NodeId(2), ConnectionNumber(9), &b.respond(&agreed, drives.clone())).unwrap();
        assert_eq!((back.peer, back.protocol, back.drives), (NodeId(2), PROTOCOL_VERSION, drives));
    }

    #[test]
    fn each_invalid_field_is_refused() {
        type Edit = fn(&mut Hello);
        let b = identity(2);
        let cases: [(Edit, Refusal); 9] = [
            (|h| h.shard = ShardId { index: 2, count: 2 }, Refusal::Invalid),
            (|h| h.shard = ShardId { index: 0, count: 17 }, Refusal::Invalid),
            (|h| h.cluster = ClusterId(8), Refusal::WrongCluster),
            (|h| h.to = NodeId(3), Refusal::WrongNode),
            (|h| h.from = NodeId(2), Refusal::WrongNode),
            (|h| h.from = NodeId(0), Refusal::WrongNode),
            (|h| h.protocol = 0, Refusal::WrongVersion),
            (
                |h| (h.protocol, h.protocol_min) = (PROTOCOL_VERSION + 5, PROTOCOL_VERSION + 1),
                Refusal::WrongVersion,
            ),
            (|h| (h.protocol, h.protocol_min) = (1, 2), Refusal::WrongVersion),
        ];
        for (edit, refusal) in cases {
            let mut hello = identity(1).initiate(NodeId(2), ConnectionNumber(9));
            edit(&mut hello);
            assert_eq!(b.accept(&hello), Err(refusal), "{hello:?}");
        }
    }

    #[test]
    fn a_node_accepts_only_the_other_shards_of_its_own_process() {
        let shard = |index| Identity { shard: ShardId { index, count: 2 }, ..identity(1) };
        let accept = |from: Identity| shard(0).accept(&from.initiate(NodeId(1), ConnectionNumber(1)));
        assert_eq!(accept(shard(1)).unwrap().shard.index, 1);
        assert_eq!(accept(shard(0)), Err(Refusal::WrongNode));
        assert_eq!(accept(Identity { process: ProcessNumber(4), ..shard(1) }), Err(Refusal::WrongNode));
    }

    #[test]
    fn a_newer_compatible_peer_is_accepted() {
        let mut hello = identity(1).initiate(NodeId(2), ConnectionNumber(9));
        hello.protocol = PROTOCOL_VERSION + 4;
        assert_eq!(identity(2).accept(&hello).unwrap().protocol, PROTOCOL_VERSION);
    }

    #[test]
    fn a_response_from_another_node_or_connection_is_refused() {
        let a = identity(1);
        let b = identity(2);
        let agreed = b.accept(&a.initiate(NodeId(2), ConnectionNumber(9))).unwrap();
        let response = b.respond(&agreed, vec![]);
        assert_eq!(a.finish(NodeId(3), ConnectionNumber(9), &response), Err(Refusal::WrongNode));
        assert_eq!(a.finish(NodeId(2), ConnectionNumber(10), &response), Err(Refusal::OldConnection));
    }
}
