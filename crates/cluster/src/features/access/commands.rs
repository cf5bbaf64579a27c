//! The handlers of [`AccessOp`], and the attribution of events to their callers.

use super::grants::apply_grant;
use super::web::{ApiToken, Web, WebEvent, WebOp};
use super::{
    Access, AccessEvent, AccessOp, AccessRefusal, Applicant, Enrolled, EnrolledMetad, REVOKED_KEY,
    StoredAuthority, TokenHash,
};
use crate::core::commands::answer::{AdminResponse, Response};
use crate::core::commands::command::{Command, Op};
use crate::core::commands::dispatch::Decision;
use crate::core::commands::validate::check_name;
use crate::core::placement::pools::PoolOp;
use crate::core::tables::Key;
use crate::features::projects::{CatalogRefusal, Owner};
use crate::state::MetaState;
use proto::NodeId;
use schema::event::EventKind;
use schema::refusal::{AdminRefusal, ObjectKind};
use schema::roles::Rights;

/// Returns the cluster's authorities and the holders of its certificates.
pub fn access(state: &MetaState) -> &Access {
    &state.access
}

/// Makes `metad` the only metad of a new or restored state, and revokes all others and all tokens.
/// `authority` is used only if the state has none. The caller must store all rows.
pub fn found(state: &mut MetaState, id: u64, metad: EnrolledMetad, authority: StoredAuthority) {
    state.access.found(id, metad, authority);
}

/// Returns whether an unknown node may have been added after the backup that was restored.
pub fn may_rejoin(state: &MetaState, node: NodeId) -> bool {
    !state.nodes.contains_key(&node) && state.is_lost_node_id(node) && !state.access.is_removed_node(node)
}

pub(super) fn revoke_node(state: &mut MetaState, node: NodeId) {
    state.access.remove_node(node);
    state.mark_dirty(Key::Access);
}

pub(crate) fn dispatch_access(state: &mut MetaState, at: u64, op: &AccessOp) -> Decision {
    let event = match op {
        AccessOp::Enroll { token, key, applicant } => {
            return apply_enroll(state, at, token, *key, applicant).map(AdminResponse::Enrolled);
        }
        AccessOp::Web(op) => return apply_web(state, at, op),
        AccessOp::TokenCreate { hash, ttl_ms, node_only } => {
            Some(state.access.create_token(at, state.uptime_ms(), *hash, *ttl_ms, *node_only))
        }
        AccessOp::MetadMove { id, address } => Some(state.access.move_metad(*id, address)?),
        AccessOp::MetadRemove { id } => Some(state.access.remove_metad(*id)?),
        AccessOp::UserCreate { name, user, replace } => {
            check_name(name)?;
            check_rights(state, &user.role)?;
            Some(state.access.create_user(name, user, *replace)?)
        }
        AccessOp::UserDelete { name } => Some(state.access.delete_user(name)?),
        AccessOp::Grant { volume, user, read_only } => apply_grant(state, volume, user, Some(*read_only))?,
        AccessOp::Revoke { volume, user } => apply_grant(state, volume, user, None)?,
        AccessOp::NodeRevoke { name } => Some(apply_node_revoke(state, name)?),
        AccessOp::TokensCancel => {
            state.access.cancel_tokens();
            Some(AccessEvent::TokensCancelled)
        }
        AccessOp::Rotate(step) => state.access.rotate(step),
        AccessOp::Log(event) => Some(event.clone()),
    };
    if state.web.follow_users(&state.access) {
        state.mark_dirty(Key::Web);
    }
    if let Some(event) = event {
        state.mark_dirty(Key::Access);
        state.log_event(at, EventKind::Access(event));
    }
    Ok(AdminResponse::Done)
}

fn apply_enroll(
    state: &mut MetaState,
    at: u64,
    hash: &TokenHash,
    key: u128,
    applicant: &Applicant,
) -> Result<Enrolled, AdminRefusal> {
    let token = state.access.token(hash, key, at, state.uptime_ms()).ok_or(AdminRefusal::BadToken)?.clone();
    let enrolled = match (token.used, applicant) {
        // A retry changes nothing, so that one token cannot add several daemons with one key.
        (Some((_, enrolled @ Enrolled::Node(id))), Applicant::Node { .. }) if has_key(state, id, key) => {
            return Ok(enrolled);
        }
        (Some((_, enrolled @ Enrolled::Metad(id))), Applicant::Metad { .. })
            if state.access.metads().get(&id).is_some_and(|metad| metad.key == key) =>
        {
            return Ok(enrolled);
        }
        (Some(_), _) => return Err(AdminRefusal::BadToken),
        (None, Applicant::Node { .. }) => Enrolled::Node(enroll_node(state, at, key, applicant)?),
        (None, Applicant::Metad { .. }) if token.node_only => return Err(AccessRefusal::NodeOnly.into()),
        (None, Applicant::Metad { id, name, address, returning }) => {
            let metad = EnrolledMetad { name: name.clone(), address: address.clone(), key };
            Enrolled::Metad(state.access.enroll_metad(*id, metad, *returning, check_name)?)
        }
    };
    state.access.use_token(hash, key, enrolled);
    state.mark_dirty(Key::Access);
    let event = match enrolled {
        Enrolled::Node(id) => AccessEvent::NodeEnrolled { name: state.node_name(id) },
        Enrolled::Metad(id) => {
            AccessEvent::MetadEnrolled { id, name: state.access.metads()[&id].name.clone() }
        }
    };
    state.log_event(at, EventKind::Access(event));
    Ok(enrolled)
}

fn has_key(state: &MetaState, node: NodeId, key: u128) -> bool {
    state.nodes.get(&node).is_some_and(|row| row.identity == key)
}

fn enroll_node(
    state: &mut MetaState,
    at: u64,
    key: u128,
    applicant: &Applicant,
) -> Result<NodeId, AdminRefusal> {
    let Applicant::Node { id, name, zone, address, process } = applicant.clone() else {
        unreachable!("the caller matched the variant")
    };
    // The applicant has not proved that it holds the key, so it must not change an enrolled node.
    if let Some(known) = id.or_else(|| state.node_named(&name)).filter(|id| has_key(state, *id, key)) {
        return Ok(known);
    }
    let identity = key;
    let response = state.dispatch_op(
        at,
        &match id {
            None => Op::NodeAdd { name, zone, address, identity },
            Some(node) if may_rejoin(state, node) => {
                Op::NodeRejoin { node, name, zone, address, identity, process }
            }
            Some(node) => Op::NodeRegister { node, zone, address, identity, process: Default::default() },
        },
    );
    match response {
        Response::Admin(Ok(AdminResponse::NodeAdded { node, .. })) => Ok(node),
        Response::Admin(Err(refusal)) => Err(refusal),
        _ => unreachable!("these operations add a node or are refused"),
    }
}

/// Refuses rights in a project that does not exist, because a later project of that name would inherit them.
fn check_rights(state: &MetaState, rights: &Rights) -> Result<(), AdminRefusal> {
    match rights.project.clone().filter(|project| state.project(project).is_none()) {
        Some(name) => Err(CatalogRefusal::NotFound { owner: Owner::Project, name }.into()),
        None => Ok(()),
    }
}

/// Deletes the users and the API tokens of a project that is being deleted.
pub(crate) fn revoke_project_members(state: &mut MetaState, at: u64, project: &str) {
    if state.web.forget_project(project) {
        state.mark_dirty(Key::Web);
    }
    let is_member = |rights: &Rights| rights.project.as_deref() == Some(project);
    let users = state.access.users().iter().filter(|(_, user)| is_member(&user.role));
    let users = users.map(|(name, _)| AccessOp::UserDelete { name: name.clone() });
    let tokens = state.web.tokens.iter().filter(|(_, token)| is_member(&token.rights));
    let tokens = tokens.map(|(name, _)| AccessOp::Web(WebOp::TokenRevoke { name: name.clone() }));
    for op in Vec::from_iter(users.chain(tokens)) {
        // This fails only for a token that has just ended with its user.
        let _ = dispatch_access(state, at, &op);
    }
}

fn apply_node_revoke(state: &mut MetaState, name: &str) -> Result<AccessEvent, AdminRefusal> {
    let id = state.node_named(name);
    let Some((id, node)) = id.and_then(|id| Some((id, state.nodes.get_mut(&id)?))) else {
        return Err(AdminRefusal::NotFound { noun: ObjectKind::Node, name: name.into() });
    };
    node.identity = REVOKED_KEY;
    state.mark_dirty(Key::Node(id));
    state.access.cancel_tokens();
    Ok(AccessEvent::NodeRevoked { name: name.into() })
}

/// Names the command's caller in the events after number `last`. A change that has logged no event gets a
/// generic one, so that no change is anonymous.
pub(crate) fn attribute_events(state: &mut MetaState, command: &Command, response: &Response, last: u64) {
    let Some(caller) = &command.caller else { return };
    if state.header.last_event == last
        && matches!(response, Response::Admin(Ok(_)))
        && let Some(action) = describe_request(state, &command.op)
    {
        state.log_event(command.at_ms, EventKind::Access(AccessEvent::Requested { action }));
    }
    for (_, event) in state.events.range_mut(last + 1..) {
        event.caller = Some(caller.clone());
    }
}

/// Describes an operation as a noun phrase. Returns `None` for routine ones that have changed nothing.
fn describe_request(state: &MetaState, op: &Op) -> Option<String> {
    Some(match op {
        Op::Pools(PoolOp::Register(_))
        | Op::NodeRegister { .. }
        | Op::NodeBuild { .. }
        | Op::DriveAdd { .. }
        | Op::Access(_)
        | Op::AuditAppend(_)
        | Op::Catalog(_)
        | Op::Records(_)
        | Op::Provision { .. } => {
            return None;
        }
        Op::SnapshotCreate { items, .. } => {
            let names = items.iter().map(|item| format!("{}@{}", state.branch_name(item.branch), item.name));
            format!("snapshot {}", names.collect::<Vec<_>>().join(", "))
        }
        Op::SnapshotLabel { branch, name, .. } => {
            format!("new labels for snapshot {}@{name}", state.branch_name(*branch))
        }
        Op::Flatten { branch, .. } => format!("flattening of volume {}", state.branch_name(*branch)),
        Op::JobCancel { job } => format!("cancellation of job {job}"),
        Op::Balance => "a balance job".into(),
        other => {
            let text = format!("{other:?}");
            format!("the operation {}", text.split([' ', '(']).next().unwrap_or_default())
        }
    })
}

/// Returns the API tokens and the logins.
pub fn web(state: &MetaState) -> &Web {
    &state.web
}

fn apply_web(state: &mut MetaState, at: u64, op: &WebOp) -> Decision {
    let event = match op.clone() {
        WebOp::TokenCreate { name, hash, rights, ttl_ms, replace } => {
            check_name(&name)?;
            check_rights(state, &rights)?;
            if !replace && state.web.tokens.contains_key(&name) {
                return Err(AccessRefusal::ApiTokenExists { name }.into());
            }
            let expires_ms = ttl_ms.map(|ttl_ms| at.saturating_add(ttl_ms));
            state
                .web
                .tokens
                .insert(name.clone(), ApiToken { hash, rights: rights.clone(), created_ms: at, expires_ms });
            WebEvent::TokenCreated { name, rights }
        }
        WebOp::Login(op) => {
            op.rights().into_iter().try_for_each(|rights| check_rights(state, rights))?;
            let uptime_ms = state.uptime_ms();
            let event = state.web.apply_login(&mut state.access, at, uptime_ms, *op)?;
            state.mark_dirty(Key::Access);
            event
        }
        WebOp::TokenRevoke { name } => match state.web.tokens.remove(&name) {
            Some(_) => WebEvent::TokenRevoked { name },
            None => return Err(AccessRefusal::NoApiToken { name }.into()),
        },
    };
    state.web.follow_users(&state.access);
    state.mark_dirty(Key::Web);
    state.log_event(at, EventKind::Access(AccessEvent::Web(event)));
    Ok(AdminResponse::Done)
}
