//! The reasons why a node refuses a data-plane request.
//!
//! A refusal is an expected outcome with a stable wire code. In contrast, a bug is an assertion failure, and
//! a fault of a drive or peer is an event.

use serde::{Deserialize, Serialize};

macro_rules! refusals {
    ($($(#[$doc:meta])* $name:ident = $code:literal, $text:literal;)*) => {
        /// The reason why a request or a handshake was refused. The discriminant is the wire code.
        #[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug, Serialize, Deserialize, thiserror::Error)]
        #[repr(u16)]
        pub enum Refusal { $($(#[$doc])* #[error($text)] $name = $code),* }
        impl Refusal {
            /// Every refusal, in the order of their codes.
            pub const ALL: &[Refusal] = &[$(Refusal::$name),*];
            /// Returns the wire code.
            pub const fn code(self) -> u16 { self as u16 }
            /// Returns the refusal with this wire code, or `None` if the code is unknown.
            pub fn from_code(code: u16) -> Option<Refusal> {
                match code { $($code => Some(Refusal::$name),)* _ => None }
            }
        }
    };
}

refusals! {
    /// A newer session exists, so the sender is fenced.
    OldEpoch = 1, "a newer session of this volume exists";
    /// The frame's epoch is newer than the stored one. The session must fence the replica first.
    NotFenced = 2, "this session has not fenced the copy yet";
    /// The drive has no such replica, or has another incarnation of it.
    UnknownReplica = 3, "no such copy on this drive";
    /// The node does not serve this drive.
    NoDrive = 4, "the drive is not served by this host";
    /// The drive has stopped after an I/O error.
    DriveFailed = 5, "the drive has failed";
    /// The drive has no space for a new extent. Nothing was written.
    NoSpace = 6, "the drive has no free space";
    /// A read found a block that does not match its checksum.
    BadBlock = 7, "a block is corrupt (checksum mismatch)";
    /// The replica is in doubt or not in-sync, so it cannot serve a reader or a resync.
    InDoubt = 8, "the copy is in doubt";
    /// The view is not in this replica's retention list.
    UnknownView = 9, "the copy does not retain this view";
    /// The request is malformed, for example because of a wrong length or a range beyond the chunk.
    Invalid = 10, "malformed request";
    /// The checksums in the record do not match the payload.
    BadChecksum = 11, "the payload does not match its checksums";
    /// The request belongs to a resync attempt that is no longer current.
    ResyncAborted = 12, "the resync attempt was aborted";
    /// The block has changed since it was found to be bad, so it needs no repair.
    BlockChanged = 13, "the block has changed since it was found to be bad";
    /// metad has not confirmed this drive yet, or has found that it was restored from an image or copied.
    DriveNotConfirmed = 14, "the cluster has not confirmed this drive";
    /// Handshake: the peer belongs to another cluster.
    WrongCluster = 15, "the peer belongs to another cluster";
    /// Handshake: there is no common protocol version.
    WrongVersion = 16, "the two hosts have no feature level in common; upgrade the older one";
    /// Handshake: the same peer already has a newer connection or process.
    OldConnection = 17, "a newer connection exists";
    /// The lease of an older session has not expired yet. The sender should retry.
    LeasePending = 18, "an older lease has not expired yet";
    /// The process is shutting down.
    ShuttingDown = 19, "the host is shutting down";
    /// Handshake: this process is not the node that the peer intended to reach.
    WrongNode = 20, "the connection reached a different host than intended";
    /// The view to compare with was deleted, so the changes since then are no longer known.
    BaseViewDeleted = 21, "the snapshot to compare with was deleted";
    /// A space probe has waited without getting an extent, but the drive is freeing some. The sender should
    /// retry.
    SpacePending = 22, "the drive is freeing space";
    /// The replica has not been compared with its peers since an unclean mount, so a reader should try the
    /// others first.
    Uncompared = 23, "the copy has not been compared since an unclean shutdown";
    /// Handshake: the sender of the `Hello` is not the node that the connection's certificate names.
    WrongIdentity = 24, "the peer claims to be another host than its certificate names";
}
