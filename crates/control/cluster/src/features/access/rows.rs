//! Looks up daemons, users and their credentials.

use super::Tables;
use crate::stored::{ApiToken, EnrolledMetad, JoinToken, StoredAuthority, User};
use proto::{NodeId, PublicKeyId, VolumeId};
use schema::access::TokenHash;
use schema::rows::credential::Method;
use schema::rows::{Account, Site};
use schema::table::Key;
use std::collections::BTreeMap;
use std::fmt;

/// Compares two digests or stamps. One of the wrong length, such as that of a default message, matches nothing.
pub(super) fn is_same_secret(stored: &[u8], presented: &[u8]) -> bool {
    stored.len() == size_of::<TokenHash>() && stored == presented
}

/// The digest of a join token, as the key of its row. Debug output omits it, like every other digest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Digest(TokenHash);

impl Key for Digest {
    fn append_to(&self, bytes: &mut Vec<u8>) {
        bytes.extend(self.0);
    }

    fn take_from(bytes: &mut &[u8]) -> Option<Digest> {
        TokenHash::try_from(std::mem::take(bytes)).ok().map(Digest)
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Digest(..)")
    }
}

impl JoinToken {
    pub(super) fn is_current(&self, wall_ms: u64, uptime_ms: u64) -> bool {
        wall_ms < self.expires_ms && uptime_ms < self.expires_uptime_ms
    }
}

impl ApiToken {
    /// Returns whether the token has not expired by `wall_ms`.
    pub fn is_current(&self, wall_ms: u64) -> bool {
        self.expires_ms.is_none_or(|expires| wall_ms < expires)
    }
}

impl Tables {
    /// Returns the trusted authorities, oldest first. There are two during a rotation.
    pub fn authorities(&self) -> &[StoredAuthority] {
        &self.trust.authorities
    }

    /// Returns the authority that issues the daemons' certificates.
    pub fn signing_authority(&self) -> Option<&StoredAuthority> {
        self.trust.authorities.get(self.trust.signing as usize)
    }

    /// Returns the voters and the standbys by ID.
    pub fn metads(&self) -> &BTreeMap<u64, EnrolledMetad> {
        &self.metads
    }

    /// Returns an ID that no metad has had.
    pub fn next_metad_id(&self) -> u64 {
        self.trust.last_metad.saturating_add(1)
    }

    /// Returns whether the metad with this key ID was removed.
    pub fn is_removed_metad(&self, key: u128) -> bool {
        self.trust.removed_metads.contains(&PublicKeyId(key))
    }

    /// Returns whether the node was removed.
    pub fn is_removed_node(&self, node: NodeId) -> bool {
        self.trust.removed_nodes.contains(&node)
    }

    /// Returns the join token with this digest, if the holder of `key` may use it at the given time.
    pub fn token(&self, hash: &[u8], key: u128, wall_ms: u64, uptime_ms: u64) -> Option<&JoinToken> {
        let token = self.join_tokens.get(&Digest::from_key(hash)?)?;
        let is_available = token.used.is_none_or(|enrollment| enrollment.key.0 == key);
        (is_available && token.is_current(wall_ms, uptime_ms)).then_some(token)
    }

    /// Returns the users by name.
    pub fn users(&self) -> &BTreeMap<String, User> {
        &self.users
    }

    /// Returns whether the user has a writable grant for the volume.
    pub fn may_write(&self, user: &str, volume: VolumeId) -> bool {
        self.grants.get(&(volume, user.to_owned())).is_some_and(|grant| !grant.read_only)
    }

    /// Returns the API tokens by name, including the expired ones.
    pub fn api_tokens(&self) -> &BTreeMap<String, ApiToken> {
        &self.api_tokens
    }

    /// Returns the API token with this digest and its name, unless it has expired by `wall_ms`.
    pub fn valid_api_token(&self, hash: &[u8], wall_ms: u64) -> Option<(&String, &ApiToken)> {
        self.api_tokens
            .iter()
            .find(|(_, token)| is_same_secret(&token.hash, hash) && token.is_current(wall_ms))
    }

    /// Returns the settings of the dashboard's login.
    pub fn site(&self) -> &Site {
        &self.site
    }

    /// Returns the logins by user name.
    pub fn accounts(&self) -> &BTreeMap<String, Account> {
        &self.accounts
    }

    /// Returns the way in which the user logs in.
    pub fn login_method(&self, user: &str) -> Option<&Method> {
        self.accounts.get(user)?.method()
    }

    /// Returns the user whose sessions have this stamp.
    pub fn stamped(&self, stamp: &[u8]) -> Option<&String> {
        self.find_account(|account| is_same_secret(&account.stamp, stamp))
    }

    /// Returns the user that the provider knows as `wanted`.
    pub fn of_subject(&self, wanted: &str) -> Option<&String> {
        self.find_account(
            |account| matches!(account.method(), Some(Method::Subject(subject)) if subject == wanted),
        )
    }

    /// Returns whether the user has an invitation with this digest that has not expired.
    pub fn is_invited(&self, user: &str, hash: &[u8], wall_ms: u64, uptime_ms: u64) -> bool {
        let Some(Method::Invitation(invitation)) = self.login_method(user) else { return false };
        let is_current = wall_ms < invitation.expires_ms && uptime_ms < invitation.expires_uptime_ms;
        is_current && is_same_secret(&invitation.hash, hash)
    }

    fn find_account(&self, is_wanted: impl Fn(&Account) -> bool) -> Option<&String> {
        self.accounts.iter().find(|(_, account)| is_wanted(account)).map(|(name, _)| name)
    }
}
