//! Who belongs to the cluster: its certificate authorities, join tokens, enrolled metads and users.
//!
//! This module does no cryptography. Keys, certificates and hashes are opaque values that metad supplies.
//! A *key ID* is a digest of a public key. Each metad, node and user has one on record, and a certificate is
//! honoured only if it is for that key. Deleting the record therefore revokes the certificate at once.
//! A node's key ID is stored in its row of the metadata.

mod changes;
pub mod login;
mod text;
pub mod web;

pub use text::{AccessEvent, AccessRefusal};

use crate::roles::Rights;
use proto::{NodeId, ProcessNumber, VolumeId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// The SHA-256 digest of a join token's secret.
pub type TokenHash = [u8; 32];

/// A certificate authority. Both parts are in DER encoding.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredAuthority {
    /// The private key.
    pub key: Vec<u8>,
    /// The self-signed certificate.
    pub certificate: Vec<u8>,
}

impl fmt::Debug for StoredAuthority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("StoredAuthority(..)")
    }
}

/// The steps that replace the authority, in order. Daemons must catch up with each before the next.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RotationStep {
    /// Trusts this authority too. Has no effect during a rotation.
    Trust(StoredAuthority),
    /// Issues the daemons' certificates with the new authority.
    Sign,
    /// Forgets the old authority. Has no effect before `Sign`.
    Retire,
}

/// A metad that has a certificate. It is a voter if it is a member of the Raft group, and otherwise a standby.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct EnrolledMetad {
    /// The name of its host, which is also the name of the node on that host.
    pub name: String,
    /// Its advertised address, as `host:port`.
    pub address: String,
    /// Its key ID.
    pub key: u128,
}

/// A person or program. [`login`] has its credentials other than the certificate.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct User {
    /// The user's permissions.
    pub role: Rights,
    /// The key ID of the user's current certificate, or [`login::NO_KEY`].
    pub key: u128,
    /// The key ID of the authority that has issued it.
    pub issuer: u128,
    /// When that certificate expires, in Unix milliseconds.
    pub expires_ms: u64,
}

/// The daemon that a token has enrolled.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Enrolled {
    /// A blockd.
    Node(NodeId),
    /// A metad.
    Metad(u64),
}

/// A join token. It expires as soon as either clock says so, because the wall clock can be set back and the
/// uptime stands still while the cluster is off.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct JoinToken {
    expires_ms: u64,
    expires_uptime_ms: u64,
    /// Whether the token cannot enroll a metad.
    pub node_only: bool,
    /// The key that has used the token, and the result, which a retry receives again.
    pub used: Option<(u128, Enrolled)>,
}

impl JoinToken {
    fn is_current(&self, wall_ms: u64, uptime_ms: u64) -> bool {
        wall_ms < self.expires_ms && uptime_ms < self.expires_uptime_ms
    }
}

/// A daemon that asks to be enrolled.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the documentation of each variant covers its fields")]
pub enum Applicant {
    /// A blockd. It has an `id` if it was added in advance or has been enrolled before.
    Node { id: Option<NodeId>, name: String, zone: String, address: String, process: ProcessNumber },
    /// A metad, with the `id` from its configuration. One that is `returning` may have Raft state, so it is
    /// accepted only if it is still enrolled.
    Metad { id: Option<u64>, name: String, address: String, returning: bool },
}

/// A change of [`Access`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the documentation of each variant covers its fields")]
pub enum AccessOp {
    /// Creates a join token that is valid for `ttl_ms`.
    TokenCreate { hash: TokenHash, ttl_ms: u64, node_only: bool },
    /// Uses a token to put the key ID of a daemon on record.
    Enroll { token: TokenHash, key: u128, applicant: Applicant },
    /// Records the new address of a metad.
    MetadMove { id: u64, address: String },
    /// Revokes a metad, which must not be a member of the Raft group.
    MetadRemove { id: u64 },
    /// Creates a user, or with `replace` gives an existing one a new certificate and role.
    UserCreate { name: String, user: User, replace: bool },
    /// Deletes a user. Deleting or replacing an administrator also cancels all unused join tokens.
    UserDelete { name: String },
    /// Advances the rotation of the authority.
    Rotate(RotationStep),
    /// Only logs a change that was made outside the replicated state.
    Log(AccessEvent),
    /// Allows a user to open a volume and its snapshots with NBD over TCP. It replaces an earlier grant.
    Grant { volume: String, user: String, read_only: bool },
    /// Removes a user's grant for a volume, if there is one.
    Revoke { volume: String, user: String },
    /// Revokes the certificate of a node, even a running one, until the node is readmitted. The node keeps its
    /// drives and replicas. Unused tokens are cancelled, because its host may have created some.
    NodeRevoke { name: String },
    /// Cancels all unused join tokens.
    TokensCancel,
    /// Changes the API tokens or the logins.
    Web(web::WebOp),
}

/// The cluster's authorities and the holders of its certificates. It is stored as one row.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Access {
    /// The trusted authorities, oldest first. There are two during a rotation.
    authorities: Vec<StoredAuthority>,
    /// The index of the authority that issues the daemons' certificates.
    signing: usize,
    tokens: BTreeMap<TokenHash, JoinToken>,
    metads: BTreeMap<u64, EnrolledMetad>,
    last_metad: u64,
    /// The key IDs of removed metads. A follower cannot refuse every metad that it does not know, because it
    /// may be behind.
    removed_metads: BTreeSet<u128>,
    /// After a restore, an unknown node may have been added since the backup. These were removed instead.
    removed_nodes: BTreeSet<NodeId>,
    users: BTreeMap<String, User>,
    /// Whether each grant is read-only, by user and volume. Both exist, but the volume may be in the trash.
    grants: BTreeMap<String, BTreeMap<VolumeId, bool>>,
}

impl Access {
    /// Returns the trusted authorities, oldest first. There are two during a rotation.
    pub fn authorities(&self) -> &[StoredAuthority] {
        &self.authorities
    }

    /// Returns the authority that issues the daemons' certificates.
    pub fn signing_authority(&self) -> Option<&StoredAuthority> {
        self.authorities.get(self.signing)
    }

    /// Returns the voters and the standbys by ID.
    pub fn metads(&self) -> &BTreeMap<u64, EnrolledMetad> {
        &self.metads
    }

    /// Returns an ID that no metad has had.
    pub fn next_metad_id(&self) -> u64 {
        self.last_metad.saturating_add(1)
    }

    /// Returns the users by name.
    pub fn users(&self) -> &BTreeMap<String, User> {
        &self.users
    }

    /// Returns whether the user has a writable grant for the volume.
    pub fn may_write(&self, user: &str, volume: VolumeId) -> bool {
        self.grants.get(user).and_then(|grants| grants.get(&volume)) == Some(&false)
    }

    /// Returns whether the metad with this key ID was removed.
    pub fn is_removed_metad(&self, key: u128) -> bool {
        self.removed_metads.contains(&key)
    }

    /// Returns whether the node was removed.
    pub fn is_removed_node(&self, node: NodeId) -> bool {
        self.removed_nodes.contains(&node)
    }

    /// Returns the removed nodes.
    pub fn removed_nodes(&self) -> &BTreeSet<NodeId> {
        &self.removed_nodes
    }

    /// Returns whether each grant is read-only, by user and volume.
    pub fn grants(&self) -> &BTreeMap<String, BTreeMap<VolumeId, bool>> {
        &self.grants
    }

    /// Returns the token if the holder of `key` may use it at the given time.
    pub fn token(&self, hash: &TokenHash, key: u128, wall_ms: u64, uptime_ms: u64) -> Option<&JoinToken> {
        self.tokens.get(hash).filter(|token| {
            token.is_current(wall_ms, uptime_ms) && token.used.is_none_or(|(user, _)| user == key)
        })
    }
}
