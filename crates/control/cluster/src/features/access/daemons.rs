//! The commands for join tokens, the daemons' certificates and the authorities.

use super::departure::find_host;
use super::rows::Digest;
use super::{Leader, Tables, conclude, with_flag};
use crate::core::calls::call::invalid;
use crate::core::commands::answer::AdminResponse;
use crate::core::commands::op::{Apply, Decision, HoldRule};
use crate::core::commands::validate::check_name;
use crate::registry::Registry;
use crate::state::MetaState;
use crate::stored::applicant::Daemon;
use crate::stored::authority_rotate::RotationStep;
use crate::stored::enrollment::Enrolled;
use crate::stored::{
    AuthorityRotate, Departure, Enroll, EnrolledMetad, Enrollment, HostRemove, JoinToken, JoinTokenCreate,
    JoinTokensCancel, MetadApplicant, MetadMove, MetadRemove, NodeAdd, NodeAdded, NodeApplicant,
    NodeRegister, NodeRejoin, NodeRevoke, StoredAuthority,
};
use proto::{NodeId, ProcessNumber, PublicKeyId};
use schema::access::{AccessEvent, AccessRefusal};
use schema::event::EventKind;
use schema::refusal::AdminRefusal;
use schema::table::Key;

/// The number of join tokens that are kept. Beyond it, the one that expires first is dropped.
const TOKENS_MAX: usize = 1000;

pub(super) fn register(registry: &mut Registry<Leader>) {
    registry.command::<JoinTokenCreate>();
    registry.command::<JoinTokensCancel>();
    registry.command::<Enroll>();
    registry.command::<MetadMove>();
    registry.command::<HostRemove>();
    registry.command::<MetadRemove>();
    registry.command::<NodeRevoke>();
    registry.command::<AuthorityRotate>();
}

/// Makes `metad` the only metad of a new or restored state, and revokes all others and all join tokens.
/// `authority` is used only if the state has none. The caller must store all rows.
pub fn found(state: &mut MetaState, id: u64, metad: EnrolledMetad, authority: StoredAuthority) {
    let access = &mut state.features.access;
    if access.trust.authorities.is_empty() {
        access.trust.authorities.push(authority);
    }
    access.join_tokens.retain(|_, _| false);
    while let Some((_, old)) = access.metads.pop_first() {
        access.trust.removed_metads.insert(old.key);
    }
    access.add_metad(id, metad);
    state.take_changes();
}

/// Returns whether an unknown node may have been added after the backup that was restored.
pub fn may_rejoin(state: &MetaState, node: NodeId) -> bool {
    !state.nodes().contains_key(&node) && state.is_lost_node_id(node) && !state.access().is_removed_node(node)
}

impl Tables {
    /// Cancels the unused tokens. Used ones stay, so that an enrollment whose response was lost can still be retried.
    pub(super) fn cancel_join_tokens(&mut self) {
        self.join_tokens.retain(|_, token| token.used.is_some());
    }

    /// Enrolls a metad, and returns its ID. Refuses one that was removed, or whose ID, name or address is taken.
    fn enroll_metad(&mut self, key: PublicKeyId, applicant: &MetadApplicant) -> Result<u64, AdminRefusal> {
        let MetadApplicant { id, name, address, returning } = applicant.clone();
        if let Some((id, _)) = self.metads.iter().find(|(_, known)| known.key == key) {
            return Ok(*id);
        }
        if returning || self.is_removed_metad(key.0) {
            return Err(AccessRefusal::MetadWasRemoved.into());
        }
        check_name(&name)?;
        let id = id.unwrap_or(self.next_metad_id());
        for (other, known) in &self.metads {
            if *other == id || known.name == name || known.address == address {
                let EnrolledMetad { name, address, .. } = known.clone();
                return Err(AccessRefusal::MetadExists { id: *other, name, address }.into());
            }
        }
        self.add_metad(id, EnrolledMetad { name, address, key, departure: None });
        Ok(id)
    }

    fn add_metad(&mut self, id: u64, metad: EnrolledMetad) {
        self.metads.insert(id, metad);
        self.trust.last_metad = self.trust.last_metad.max(id);
    }
}

impl Apply for JoinTokenCreate {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let digest = Digest::from_key(&self.hash)
            .ok_or_else(|| invalid("the digest of a join token must be 32 bytes long"))?;
        let JoinTokenCreate { ttl_ms, node_only, .. } = *self;
        let uptime_ms = state.uptime_ms();
        let tokens = &mut state.features.access.join_tokens;
        tokens.retain(|_, token| token.is_current(at, uptime_ms));
        if tokens.len() >= TOKENS_MAX
            && let Some((&first, _)) = tokens.iter().min_by_key(|(_, token)| token.expires_uptime_ms)
        {
            tokens.remove(&first);
        }
        let expires_ms = at.saturating_add(ttl_ms);
        let expires_uptime_ms = uptime_ms.saturating_add(ttl_ms);
        // A duplicate of this command must not make a used token usable again.
        tokens.entry(digest).or_insert(JoinToken { expires_ms, expires_uptime_ms, node_only, used: None });
        conclude(state, at, AccessEvent::TokenCreated { ttl_ms, node_only })
    }

    fn audit_text(&self) -> (String, String) {
        (
            String::new(),
            with_flag(
                &format!("ttl={}", proto::text::format_ms(self.ttl_ms)),
                "storage-only",
                self.node_only,
            ),
        )
    }
}

impl Apply for JoinTokensCancel {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        state.features.access.cancel_join_tokens();
        conclude(state, at, AccessEvent::TokensCancelled)
    }
}

impl Apply for Enroll {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let key = self.key;
        let digest = Digest::from_key(&self.token).ok_or(AdminRefusal::BadToken)?;
        let token = state.access().token(&self.token, key.0, at, state.uptime_ms());
        let token = *token.ok_or(AdminRefusal::BadToken)?;
        let daemon = self.applicant.daemon.as_ref().ok_or(AdminRefusal::BadToken)?;
        if let Some(earlier) = token.used {
            // A retry changes nothing, so that one token cannot add several daemons with one key.
            let is_still_enrolled = match (earlier.enrolled, daemon) {
                (Some(Enrolled::Node(id)), Daemon::Node(_)) => has_key(state, id, key),
                (Some(Enrolled::Metad(id)), Daemon::Metad(_)) => {
                    state.access().metads.get(&id).is_some_and(|metad| metad.key == key)
                }
                _ => false,
            };
            return if is_still_enrolled {
                Ok(AdminResponse::of(&earlier))
            } else {
                Err(AdminRefusal::BadToken)
            };
        }
        let enrolled = match daemon {
            Daemon::Node(node) => Enrolled::Node(enroll_node(state, at, key, node)?),
            Daemon::Metad(_) if token.node_only => return Err(AccessRefusal::NodeOnly.into()),
            Daemon::Metad(metad) => Enrolled::Metad(state.features.access.enroll_metad(key, metad)?),
        };
        let enrollment = Enrollment { key, enrolled: Some(enrolled) };
        state.features.access.join_tokens.insert(digest, JoinToken { used: Some(enrollment), ..token });
        let event = match enrolled {
            Enrolled::Node(id) => AccessEvent::NodeEnrolled { name: state.node_name(id) },
            Enrolled::Metad(id) => {
                AccessEvent::MetadEnrolled { id, name: state.access().metads[&id].name.clone() }
            }
        };
        state.log_event(at, EventKind::Access(event));
        Ok(AdminResponse::of(&enrollment))
    }

    fn request_text(&self, _: &MetaState) -> Option<String> {
        None
    }

    fn audit_text(&self) -> (String, String) {
        match &self.applicant.daemon {
            Some(Daemon::Node(node)) => (node.name.clone(), format!("host address={}", node.address)),
            Some(Daemon::Metad(metad)) => {
                (metad.name.clone(), format!("metadata server address={}", metad.address))
            }
            None => Default::default(),
        }
    }
}

fn has_key(state: &MetaState, node: NodeId, key: PublicKeyId) -> bool {
    state.nodes().get(&node).is_some_and(|row| row.identity == key)
}

fn enroll_node(
    state: &mut MetaState,
    at: u64,
    identity: PublicKeyId,
    applicant: &NodeApplicant,
) -> Result<NodeId, AdminRefusal> {
    let NodeApplicant { id, name, zone, address, process } = applicant.clone();
    // The applicant has not proved that it holds the key, so it must not change an enrolled node.
    if let Some(known) = id.or_else(|| state.node_named(&name)).filter(|id| has_key(state, *id, identity)) {
        return Ok(known);
    }
    let output = match id {
        None => NodeAdd { name, zone, address, identity }.apply(state, at)?,
        Some(node) if may_rejoin(state, node) => {
            NodeRejoin { node, name, zone, address, identity, process }.apply(state, at)?
        }
        Some(node) => NodeRegister { node, zone, address, identity, process: ProcessNumber::default() }
            .apply(state, at)?,
    };
    Ok(output.get::<NodeAdded>().expect("these commands return the host").node)
}

impl Apply for MetadMove {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let MetadMove { id, address } = self.clone();
        let metad = state.features.access.metads.get_mut(&id).ok_or(AccessRefusal::NoMetad { id })?;
        metad.address.clone_from(&address);
        conclude(state, at, AccessEvent::MetadMoved { id, address })
    }

    fn audit_text(&self) -> (String, String) {
        (format!("metad/{}", self.id), format!("address={}", self.address))
    }
}

impl Apply for MetadRemove {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let id = self.id;
        let metad = state.features.access.metads.remove(&id).ok_or(AccessRefusal::NoMetad { id })?;
        state.features.access.trust.removed_metads.insert(metad.key);
        if metad.departure.is_some_and(|departure| departure.is_revocation) {
            state.features.access.cancel_join_tokens();
        }
        conclude(state, at, AccessEvent::MetadRemoved { id, name: metad.name })
    }

    fn audit_text(&self) -> (String, String) {
        (format!("metad/{}", self.id), String::new())
    }
}

impl Apply for NodeRevoke {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let host = find_host(state, &self.name)?;
        state.features.access.cancel_join_tokens();
        if let Some(node) = host.node {
            state.revoke_identity(node);
            conclude(state, at, AccessEvent::NodeRevoked { name: host.name.clone() })?;
        } else {
            conclude(state, at, AccessEvent::TokensCancelled)?;
        }
        Ok(host.depart(state, Departure { is_revocation: true }))
    }

    fn audit_text(&self) -> (String, String) {
        (self.name.clone(), String::new())
    }
}

impl Apply for AuthorityRotate {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let Tables { trust, join_tokens, .. } = &mut state.features.access;
        let event = match (&self.rotation_step, trust.authorities.len(), trust.signing) {
            (Some(RotationStep::Trust(authority)), 1, _) => {
                trust.authorities.push(authority.clone());
                AccessEvent::AuthorityAdded
            }
            (Some(RotationStep::Sign(())), 2, 0) => {
                trust.signing = 1;
                // Their holders would accept only the old authority.
                join_tokens.retain(|_, _| false);
                AccessEvent::AuthoritySwitched
            }
            (Some(RotationStep::Retire(())), 2, 1) => {
                trust.authorities.remove(0);
                trust.signing = 0;
                AccessEvent::AuthorityRetired
            }
            // The step is not the next one, as with a retry.
            _ => return Ok(AdminResponse::Done),
        };
        conclude(state, at, event)
    }

    fn request_text(&self, _: &MetaState) -> Option<String> {
        None
    }

    fn audit_text(&self) -> (String, String) {
        let detail = match self.rotation_step {
            Some(RotationStep::Trust(_)) => "step=trust",
            Some(RotationStep::Sign(())) => "step=sign",
            Some(RotationStep::Retire(())) => "step=retire",
            None => "",
        };
        (String::new(), detail.into())
    }
}
