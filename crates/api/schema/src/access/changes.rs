//! The changes of [`Access`]. They are the effects of Raft commands, so they must be the same in every release.

use super::{
    Access, AccessEvent, AccessRefusal, Enrolled, EnrolledMetad, JoinToken, RotationStep, StoredAuthority,
    TokenHash, User,
};
use crate::roles::{Rights, Role};
use proto::{NodeId, VolumeId};

/// The number of tokens that are kept. Beyond it, the one that expires first is dropped.
const TOKENS_MAX: usize = 1000;

impl Access {
    /// Makes `metad` the only metad, and revokes all tokens. `authority` is used only if there is none.
    pub fn found(&mut self, id: u64, metad: EnrolledMetad, authority: StoredAuthority) {
        if self.authorities.is_empty() {
            self.authorities.push(authority);
        }
        self.tokens.clear();
        self.removed_metads.extend(std::mem::take(&mut self.metads).into_values().map(|old| old.key));
        self.metads.insert(id, metad);
        self.last_metad = self.last_metad.max(id);
    }

    /// Records that a node was removed.
    pub fn remove_node(&mut self, node: NodeId) {
        self.removed_nodes.insert(node);
    }

    /// Records the new address of a metad, which must be enrolled.
    pub fn move_metad(&mut self, id: u64, address: &str) -> Result<AccessEvent, AccessRefusal> {
        self.metads.get_mut(&id).ok_or(AccessRefusal::NoMetad { id })?.address = address.into();
        Ok(AccessEvent::MetadMoved { id, address: address.into() })
    }

    /// Renames the metad of the host `from`, if that host has one.
    pub fn rename_host(&mut self, from: &str, to: &str) {
        self.metads.values_mut().filter(|metad| metad.name == from).for_each(|metad| metad.name = to.into());
    }

    /// Revokes a metad, which must be enrolled.
    pub fn remove_metad(&mut self, id: u64) -> Result<AccessEvent, AccessRefusal> {
        let metad = self.metads.remove(&id).ok_or(AccessRefusal::NoMetad { id })?;
        self.removed_metads.insert(metad.key);
        Ok(AccessEvent::MetadRemoved { id, name: metad.name })
    }

    /// Adds a user. An existing name is refused without `replace`.
    pub fn create_user(
        &mut self,
        name: &str,
        user: &User,
        replace: bool,
    ) -> Result<AccessEvent, AccessRefusal> {
        let replaced = self.users.contains_key(name);
        if replaced && !replace {
            return Err(AccessRefusal::UserExists { name: name.into() });
        }
        if self
            .users
            .insert(name.into(), user.clone())
            .is_some_and(|old| old.role == Rights::cluster(Role::Admin))
        {
            self.cancel_tokens();
        }
        Ok(AccessEvent::UserCreated { name: name.into(), role: user.role.clone(), replaced })
    }

    /// Deletes a user, which must exist, and its grants.
    pub fn delete_user(&mut self, name: &str) -> Result<AccessEvent, AccessRefusal> {
        let user = self.users.remove(name).ok_or_else(|| AccessRefusal::NoUser { name: name.into() })?;
        self.grants.remove(name);
        if user.role == Rights::cluster(Role::Admin) {
            self.cancel_tokens();
        }
        Ok(AccessEvent::UserDeleted { name: name.into() })
    }

    /// Sets whether the grant of an existing user is read-only, or with `None` removes it. Returns whether it has changed.
    pub fn set_grant(
        &mut self,
        user: String,
        volume: VolumeId,
        read_only: Option<bool>,
    ) -> Result<bool, AccessRefusal> {
        if !self.users.contains_key(&user) {
            return Err(AccessRefusal::NoUser { name: user });
        }
        let before = match read_only {
            Some(read_only) => self.grants.entry(user).or_default().insert(volume, read_only),
            None => self.grants.get_mut(&user).and_then(|grants| grants.remove(&volume)),
        };
        Ok(before != read_only)
    }

    /// Removes the grants for a volume, and returns whether it had any.
    pub fn forget_volume(&mut self, volume: VolumeId) -> bool {
        self.grants.values_mut().filter_map(|grants| grants.remove(&volume)).count() > 0
    }

    /// Adds a join token at the wall time `at` (Unix ms), and drops the expired ones.
    pub fn create_token(
        &mut self,
        at: u64,
        uptime_ms: u64,
        hash: TokenHash,
        ttl_ms: u64,
        node_only: bool,
    ) -> AccessEvent {
        let tokens = &mut self.tokens;
        tokens.retain(|_, token| token.is_current(at, uptime_ms));
        if tokens.len() >= TOKENS_MAX
            && let Some((&first, _)) = tokens.iter().min_by_key(|(_, token)| token.expires_uptime_ms)
        {
            tokens.remove(&first);
        }
        let expires_ms = at.saturating_add(ttl_ms);
        let expires_uptime_ms = uptime_ms.saturating_add(ttl_ms);
        tokens.entry(hash).or_insert(JoinToken { expires_ms, expires_uptime_ms, node_only, used: None });
        AccessEvent::TokenCreated { ttl_ms, node_only }
    }

    /// Records which daemon a token has enrolled.
    pub fn use_token(&mut self, hash: &TokenHash, key: u128, enrolled: Enrolled) {
        self.tokens.entry(*hash).and_modify(|token| token.used = Some((key, enrolled)));
    }

    /// Cancels the unused tokens. Used ones stay, so that an enrollment whose response was lost can still be retried.
    pub fn cancel_tokens(&mut self) {
        self.tokens.retain(|_, token| token.used.is_some());
    }

    /// Enrolls a metad, and returns its ID. Refuses one that was removed, or whose ID, name or address is taken.
    pub fn enroll_metad<E: From<AccessRefusal>>(
        &mut self,
        id: Option<u64>,
        metad: EnrolledMetad,
        returning: bool,
        check_name: fn(&str) -> Result<(), E>,
    ) -> Result<u64, E> {
        if let Some((id, _)) = self.metads.iter().find(|(_, known)| known.key == metad.key) {
            return Ok(*id);
        }
        if returning || self.is_removed_metad(metad.key) {
            return Err(AccessRefusal::MetadWasRemoved.into());
        }
        check_name(&metad.name)?;
        let id = id.unwrap_or(self.next_metad_id());
        let conflicts = |(other, known): &(&u64, &EnrolledMetad)| {
            **other == id || known.name == metad.name || known.address == metad.address
        };
        if let Some((id, known)) = self.metads.iter().find(conflicts) {
            let name = known.name.clone();
            let address = known.address.clone();
            return Err(AccessRefusal::MetadExists { id: *id, name, address }.into());
        }
        self.metads.insert(id, metad);
        self.last_metad = self.last_metad.max(id);
        Ok(id)
    }

    /// Advances the rotation of the authority. Returns `None` if the step is not the next one, as with a retry.
    pub fn rotate(&mut self, step: &RotationStep) -> Option<AccessEvent> {
        match (step, self.authorities.len(), self.signing) {
            (RotationStep::Trust(authority), 1, _) => {
                self.authorities.push(authority.clone());
                Some(AccessEvent::AuthorityAdded)
            }
            (RotationStep::Sign, 2, 0) => {
                self.signing = 1;
                // Their holders would accept only the old authority.
                self.tokens.clear();
                Some(AccessEvent::AuthoritySwitched)
            }
            (RotationStep::Retire, 2, 1) => {
                self.authorities.remove(0);
                self.signing = 0;
                Some(AccessEvent::AuthorityRetired)
            }
            _ => None,
        }
    }
}
