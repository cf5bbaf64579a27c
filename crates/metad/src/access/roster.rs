//! A copy of the part of the state that decides about access.
//!
//! The driver publishes it before it reports a change as applied. Checking a request therefore neither waits
//! for the driver nor misses a revocation that its caller has seen completed.

use cluster::MetaState;
use cluster::exports::access;
use cluster::stored::{IdRange, StoredAuthority};
use grpc::pki::{Authority, Certificate, Identity, Key, Subject};
use proto::{ClusterId, NodeId};
use schema::roles::Rights;
use std::collections::BTreeMap;
use std::time::SystemTime;
use tonic::Status;

/// A certificate's status according to the local state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Standing {
    /// Its key is on record for its holder.
    Good,
    /// It is not on record. Only the leader can be sure that it has not just been issued.
    Unknown,
    /// Its holder was removed.
    Revoked,
}

/// The authorities and the holders of certificates, as of the last applied command.
#[derive(Default)]
pub struct Roster {
    pub access: access::Tables,
    /// The name and the key ID of each node.
    pub nodes: BTreeMap<NodeId, (String, u128)>,
    pub cluster: Option<ClusterId>,
    /// The ranges of node IDs that were issued after a restored backup.
    lost_nodes: Vec<IdRange>,
    /// The parsed authorities, starting with the one that issues the daemons' certificates.
    authorities: Vec<Authority>,
}

/// Converts an authority to the form in which the state holds it.
pub fn stored(authority: &Authority) -> StoredAuthority {
    StoredAuthority { key: authority.key.der().to_vec(), certificate: authority.certificate.der().to_vec() }
}

fn parse(stored: &StoredAuthority) -> Option<Authority> {
    let key = Key::from_der(&stored.key).ok()?;
    Some(Authority { key, certificate: Certificate::from_der(&stored.certificate).ok()? })
}

impl Roster {
    pub fn of(state: &MetaState) -> Roster {
        let access = state.access();
        let mut authorities: Vec<_> = access.authorities().iter().collect();
        authorities.sort_by_key(|authority| Some(*authority) != access.signing_authority());
        Roster {
            access: access.clone(),
            nodes: state
                .nodes()
                .iter()
                .map(|(id, node)| (*id, (node.name.clone(), node.identity.0)))
                .collect(),
            cluster: state.header().cluster.as_ref().map(|cluster| cluster.id),
            lost_nodes: state.recovery().iter().flat_map(|r| &r.lost_ids).map(|lost| lost.nodes).collect(),
            authorities: authorities.into_iter().filter_map(parse).collect(),
        }
    }

    /// Returns the name and the current rights of the user whose sessions have this stamp.
    pub fn login(&self, stamp: &[u8]) -> Option<(&String, Rights)> {
        let name = self.access.stamped(stamp)?;
        Some((name, self.access.users().get(name)?.role.clone()))
    }

    /// Returns the names of a user's API tokens.
    pub fn tokens_of(&self, user: &str) -> Vec<String> {
        let own = self.access.api_tokens().iter().filter(|(_, token)| token.owner.as_deref() == Some(user));
        own.map(|(name, _)| name.clone()).collect()
    }

    pub fn standing(&self, subject: &Subject, key: u128) -> Standing {
        let (good, revoked) = match subject {
            Subject::Node(id) => {
                let number = u64::from(id.0);
                let lost = || self.lost_nodes.iter().any(|ids| ids.after < number && number <= ids.last);
                (self.nodes.get(id).map_or_else(lost, |node| node.1 == key), self.access.is_removed_node(*id))
            }
            Subject::Metad(id) => (
                self.access.metads().get(id).is_some_and(|m| m.key.0 == key),
                self.access.is_removed_metad(key),
            ),
            Subject::User(name) => {
                (self.access.users().get(name).is_some_and(|user| user.key.0 == key), false)
            }
        };
        match (good, revoked) {
            (_, true) => Standing::Revoked,
            (true, _) => Standing::Good,
            _ => Standing::Unknown,
        }
    }

    /// Returns the authority that issues the daemons' certificates.
    pub fn signing(&self) -> Result<&Authority, Status> {
        self.authorities
            .first()
            .ok_or_else(|| Status::internal("the metadata holds no certificate authority"))
    }

    /// Returns the authority that will remain after a rotation.
    pub fn newest(&self) -> Result<&Authority, Status> {
        let newest = self.access.authorities().last().map(|stored| &stored.certificate[..]);
        self.authorities
            .iter()
            .find(|a| Some(a.certificate.der()) == newest)
            .map_or_else(|| self.signing(), Ok)
    }

    /// Returns the certificates of the authorities, starting with that of `issuer`.
    pub fn trusted(&self, issuer: &Authority) -> Vec<Vec<u8>> {
        let others = self.authorities.iter().filter(|other| other.certificate != issuer.certificate);
        std::iter::once(issuer).chain(others).map(|authority| authority.certificate.der().to_vec()).collect()
    }

    /// Issues a certificate. A user gets it from the newest authority, so that it outlasts a rotation.
    pub fn issue(
        &self,
        subject: Subject,
        public_key: &[u8],
        hosts: &[String],
        expires: SystemTime,
    ) -> Result<grpc::v1::Certificates, Status> {
        let issuer = if matches!(subject, Subject::User(_)) { self.newest()? } else { self.signing()? };
        let identity = Identity { cluster: self.cluster.unwrap_or(ClusterId(0)), subject };
        let certificate = issuer.issue(&identity, public_key, hosts, expires);
        let certificate = certificate.map_err(|error| Status::invalid_argument(error.to_string()))?;
        if certificate.public_key() != public_key {
            return Err(Status::invalid_argument("the public key is not in canonical form"));
        }
        Ok(grpc::v1::Certificates {
            certificate: certificate.der().to_vec(),
            authorities: self.trusted(issuer),
            ..Default::default()
        })
    }
}
