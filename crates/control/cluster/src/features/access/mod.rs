//! Who has access to the cluster: its certificate authorities, join tokens, enrolled metads, users and API tokens.
//!
//! This feature builds on `projects`, because a role in a project gives access to its volumes.
//!
//! The leader has no handlers for the calls about access. They need cryptography or must wait for other daemons, so
//! metad serves them and submits their commands. Keys, certificates and digests are opaque values here.
//!
//! A *key ID* is a digest of a public key. Each metad, node and user has one in its row, and a certificate is honoured
//! only if it is for that key. Deleting the row therefore revokes the certificate at once.
//!
//! # Invariants
//!
//! - Every login, grant and owned token belongs to an existing user, and such a token has at most that user's rights.
//! - No audit text contains a secret or its digest, because the audit log is copied to other systems.

mod daemons;
mod departure;
mod grants;
mod login;
mod rows;
#[cfg(test)]
mod tests;
mod users;

pub use daemons::{found, may_rejoin};
pub use departure::{Host, find_host};
pub(crate) use grants::grant_to_creator;
pub use grants::{access_list, grants_for};
pub(crate) use grants::{check_may_become_standby, is_provisioner, move_grants, writer_key};
pub use login::INVITATION_TTL_MS;

use crate::core::commands::answer::AdminResponse;
use crate::core::commands::op::Decision;
use crate::core::hooks::{Fact, Hooks};
use crate::registry::{Feature, Registry};
use crate::state::MetaState;
use crate::stored::{ApiToken, EnrolledMetad, Grant, JoinToken, Trust, User};
use proto::{PublicKeyId, VolumeId};
use rows::Digest;
use schema::access::AccessEvent;
use schema::event::EventKind;
use schema::rows::{Account, Site};
use schema::table::{Single, Table};
use schema::v1::HoldKind;

/// The key ID of a user without a certificate. Finding a key with this digest is infeasible.
pub const NO_KEY: PublicKeyId = PublicKeyId(0);

schema::tables! {
    /// This feature's part of the replicated state.
    pub struct Tables in "access" {
        trust: Single<Trust>,
        metads: Table<u64, EnrolledMetad>,
        /// The join tokens, by the digests of their secrets.
        join_tokens: Table<Digest, JoinToken>,
        users: Table<String, User>,
        /// The grants, by volume and user.
        grants: Table<(VolumeId, String), Grant>,
        /// The logins, by user.
        accounts: Table<String, Account>,
        /// An expired token stays until it is revoked, so that listing it explains why it fails.
        api_tokens: Table<String, ApiToken>,
        site: Single<Site>,
    }
}

/// This feature's part of the leader.
#[derive(Debug, Default)]
pub(crate) struct Leader {}

impl Feature for Leader {
    fn register(registry: &mut Registry<Self>) {
        daemons::register(registry);
        users::register(registry);
        grants::register(registry);
        login::register(registry);
        registry.hooks(&Reactions);
    }
}

struct Reactions;

impl Hooks for Reactions {
    fn on(&self, state: &mut MetaState, fact: Fact) {
        let access = &mut state.features.access;
        match fact {
            Fact::NodeRemoved(node) => {
                access.trust.removed_nodes.insert(node);
            }
            // A metad has the name of the node on its host.
            Fact::NodeRenamed { from, to } => {
                for metad in access.metads.values_mut().filter(|metad| metad.name == from) {
                    metad.name = to.into();
                }
            }
            Fact::HoldPlaced { at, volume, kind: HoldKind::Standby } => {
                grants::revoke_from_standby(state, at, volume)
            }
            Fact::ProjectDeleted { at, name } => users::revoke_project_members(state, at, name),
            Fact::VolumeErased(volume) => grants::forget_grants(state, volume),
            _ => {}
        }
    }
}

/// Ends a command that has succeeded: removes the credentials that it has made invalid, and logs its event.
fn conclude(state: &mut MetaState, at: u64, event: AccessEvent) -> Decision {
    state.features.access.follow_users();
    state.log_event(at, EventKind::Access(event));
    Ok(AdminResponse::Done)
}

/// Appends a flag to the arguments of an audit text, if it is set.
fn with_flag(arguments: &str, flag: &str, is_set: bool) -> String {
    if is_set { format!("{arguments} {flag}") } else { arguments.into() }
}
