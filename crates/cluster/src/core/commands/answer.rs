//! The result of applying a command.

use crate::core::tables::KeyChange;
use proto::control::MetaResponse;
use proto::{BranchId, ClusterId, Generation, JobId, NodeId, VolumeId};
use schema::refusal::AdminRefusal;
use serde::{Deserialize, Serialize};

/// The response to a command, for its proposer.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum Response {
    /// The response to a node's request.
    Node(MetaResponse),
    /// The response to an administrator's request.
    Admin(Result<AdminResponse, AdminRefusal>),
    /// The response to a command of the leader itself: whether it changed anything.
    Internal(bool),
}

/// The result of applying one command.
#[derive(Clone, PartialEq, Debug)]
pub struct Outcome {
    /// The response for the proposer.
    pub response: Response,
    /// The rows that changed. The I/O layer must commit them atomically with the applied index.
    pub changes: Vec<KeyChange>,
}

/// The result of an administrator's command or call that succeeded.
///
/// The response cache stores a result by the position of its variant. The `Reserved` variants only hold their positions,
/// and never occur.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the documentation of each variant covers its fields")]
pub enum AdminResponse {
    /// The request has no result to return.
    Done,
    /// The request was a dry run, and its command would have succeeded.
    DryRunPassed,
    /// The new cluster's ID.
    ClusterCreated {
        cluster: ClusterId,
    },
    Reserved3,
    Reserved4,
    Reserved5,
    /// The ID of the node that was added or registered, and of its cluster.
    NodeAdded {
        node: NodeId,
        cluster: ClusterId,
    },
    Reserved7,
    Reserved8,
    Reserved9,
    /// The ID of a volume that was created, cloned, restored or adopted.
    VolumeCreated {
        volume: VolumeId,
    },
    Reserved11,
    Reserved12,
    /// Whether an `Op::Migrate` has left the volume with a target to migrate to.
    ConditionMet(bool),
    Reserved14,
    Reserved15,
    Reserved16,
    /// The snapshots are committed but may not be sealed yet.
    SnapshotsStarted {
        keys: Vec<(BranchId, Generation)>,
    },
    Reserved18,
    /// The ID of the new job, or of the identical job that was already running.
    JobStarted {
        job: JobId,
    },
    Reserved20,
    /// The deleted volume is retained in the trash until this time, in Unix milliseconds.
    Trashed {
        until_ms: u64,
    },
    Reserved22,
    Reserved23,
    Reserved24,
    Reserved25,
    /// The daemon that a token has enrolled.
    Enrolled(crate::features::access::Enrolled),
    Reserved27,
    Reserved28,
    Reserved29,
    Reserved30,
    /// The version of the records that a commit has written.
    Committed {
        version: u64,
    },
    /// The response to a call, as an encoded message of the API. It is never stored.
    Encoded(#[serde(skip)] Vec<u8>),
}

impl AdminResponse {
    /// Returns the message in the response to the call `M`, or `None` if the response has none, as after a dry run.
    pub fn message<M: schema::calls::Method>(&self, _: M) -> Option<M::Response> {
        let AdminResponse::Encoded(bytes) = self else { return None };
        prost::Message::decode(bytes.as_slice()).ok()
    }
}
