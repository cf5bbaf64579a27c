//! The commands for users and API tokens, and the rules by which credentials end with their user's rights.

use super::rows::is_same_secret;
use super::{Leader, NO_KEY, Tables, conclude, with_flag};
use crate::core::commands::op::{Apply, Decision, HoldRule};
use crate::core::commands::validate::check_name;
use crate::registry::Registry;
use crate::state::MetaState;
use crate::stored::{ApiToken, ApiTokenCreate, ApiTokenRevoke, User, UserCreate, UserDelete, UserRoleSet};
use schema::access::login::LoginEvent;
use schema::access::web::WebEvent;
use schema::access::{AccessEvent, AccessRefusal};
use schema::catalog::CatalogRefusal;
use schema::refusal::AdminRefusal;
use schema::roles::{Rights, Role};
use schema::rows::Owner;
use schema::rows::credential::Method;

pub(super) fn register(registry: &mut Registry<Leader>) {
    registry.command::<UserCreate>();
    registry.command::<UserDelete>();
    registry.command::<UserRoleSet>();
    registry.command::<ApiTokenCreate>();
    registry.command::<ApiTokenRevoke>();
}

fn is_cluster_admin(user: &User) -> bool {
    user.role == Rights::cluster(Role::Admin)
}

impl Tables {
    /// Removes the logins and tokens that their users' roles no longer cover, and the invitations of former
    /// administrators.
    pub(super) fn follow_users(&mut self) {
        let Tables { users, accounts, api_tokens, .. } = self;
        accounts.retain(|name, account| {
            // A certificate makes a user local. The provider must not decide about the role of that certificate.
            let is_local = !matches!(account.method(), Some(Method::Subject(_)));
            users.get(name).is_some_and(|user| user.role.may_log_in() && (is_local || user.key == NO_KEY))
        });
        api_tokens.retain(|_, token| {
            let Some(owner) = &token.owner else { return true };
            users.get(owner).is_some_and(|user| user.role.cover(&token.rights))
        });
        // This comes last, because a token that has just ended may have created an invitation.
        accounts.retain(|_, account| {
            let Some(Method::Invitation(invitation)) = account.method() else { return true };
            let is_admin = |name: &str| users.get(name).is_some_and(is_cluster_admin);
            let exists = |hash: &[u8]| api_tokens.values().any(|token| is_same_secret(&token.hash, hash));
            let inviter = &invitation.inviter;
            inviter.user.as_deref().is_none_or(is_admin) && inviter.token.as_deref().is_none_or(exists)
        });
    }

    /// Refuses a user of the provider, because any other credential would outlast that user's groups.
    pub(super) fn local_rights(&self, name: &str) -> Result<Rights, AccessRefusal> {
        match (self.users.get(name), self.login_method(name)) {
            (None, _) => Err(AccessRefusal::NoUser { name: name.into() }),
            (_, Some(Method::Subject(_))) => Err(AccessRefusal::ProviderUser { name: name.into() }),
            (Some(user), _) => Ok(user.role.clone()),
        }
    }

    /// Creates the user if necessary.
    pub(super) fn set_role(&mut self, name: &str, rights: &Rights) {
        let user = match self.users.get(name) {
            Some(user) if user.role == *rights => return,
            Some(user) => User { role: rights.clone(), ..user.clone() },
            None => User {
                role: rights.clone(),
                key: NO_KEY,
                issuer: NO_KEY,
                expires_ms: 0,
                endpoints: Vec::new(),
            },
        };
        self.put_user(name, user);
    }

    /// Adds or replaces a user. The holder of an administrator's old credential may have created join tokens.
    fn put_user(&mut self, name: &str, user: User) {
        if self.users.insert(name.into(), user).is_some_and(|old| is_cluster_admin(&old)) {
            self.cancel_join_tokens();
        }
    }

    /// Removes a user and its grants. Its login and its tokens remain until [`Tables::follow_users`] runs.
    pub(super) fn remove_user(&mut self, name: &str) {
        self.grants.retain(|(_, user), _| user != name);
        if self.users.remove(name).is_some_and(|old| is_cluster_admin(&old)) {
            self.cancel_join_tokens();
        }
    }
}

/// Refuses rights in a project that does not exist, because a later project of that name would inherit them.
pub(super) fn check_rights(state: &MetaState, rights: &Rights) -> Result<(), AdminRefusal> {
    match rights.project.clone().filter(|project| state.project(project).is_none()) {
        Some(name) => Err(CatalogRefusal::NotFound { owner: Owner::Project, name }.into()),
        None => Ok(()),
    }
}

/// Deletes the users and the API tokens of a project that is being deleted, and unmaps its groups at the provider.
pub(super) fn revoke_project_members(state: &mut MetaState, at: u64, project: &str) {
    let is_member = |rights: &Rights| rights.project.as_deref() == Some(project);
    let site = &mut *state.features.access.site;
    if let Some(provider) = &mut site.provider
        && provider.roles.iter().any(|role| is_member(&role.rights))
    {
        provider.roles.retain(|role| !is_member(&role.rights));
        site.revision += 1;
    }
    let users = state.access().users.iter().filter(|(_, user)| is_member(&user.role));
    for name in Vec::from_iter(users.map(|(name, _)| name.clone())) {
        UserDelete { name }.apply(state, at).expect("the user exists");
    }
    // The tokens of those users have ended with them.
    let tokens = state.access().api_tokens.iter().filter(|(_, token)| is_member(&token.rights));
    for name in Vec::from_iter(tokens.map(|(name, _)| name.clone())) {
        ApiTokenRevoke { name }.apply(state, at).expect("the token exists");
    }
}

impl Apply for UserCreate {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let name = self.name.clone();
        check_name(&name)?;
        check_rights(state, &self.user.role)?;
        let replaced = state.access().users.contains_key(&name);
        if replaced && !self.replace {
            return Err(AccessRefusal::UserExists { name }.into());
        }
        state.features.access.put_user(&name, self.user.clone());
        conclude(state, at, AccessEvent::UserCreated { name, role: self.user.role.clone(), replaced })
    }

    fn audit_text(&self) -> (String, String) {
        let detail = with_flag(&format!("role={}", self.user.role), "replace", self.replace);
        (format!("user/{}", self.name), detail)
    }
}

impl Apply for UserDelete {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let name = self.name.clone();
        if !state.access().users.contains_key(&name) {
            return Err(AccessRefusal::NoUser { name }.into());
        }
        state.features.access.remove_user(&name);
        conclude(state, at, AccessEvent::UserDeleted { name })
    }

    fn audit_text(&self) -> (String, String) {
        (format!("user/{}", self.name), String::new())
    }
}

impl Apply for UserRoleSet {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let UserRoleSet { user: name, rights } = self.clone();
        check_rights(state, &rights)?;
        state.access().local_rights(&name)?;
        state.features.access.set_role(&name, &rights);
        conclude(state, at, LoginEvent::RoleSet { name, rights }.into())
    }

    fn audit_text(&self) -> (String, String) {
        (format!("user/{}", self.user), format!("role={}", self.rights))
    }
}

impl Apply for ApiTokenCreate {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let ApiTokenCreate { name, hash, rights, ttl_ms, replace, owner } = self.clone();
        check_name(&name)?;
        check_rights(state, &rights)?;
        let access = &mut state.features.access;
        if let Some(owner) = &owner {
            let limit = access.local_rights(owner)?;
            if !limit.cover(&rights) {
                return Err(AccessRefusal::OtherRole { name: owner.clone(), rights: limit }.into());
            }
        }
        if !replace && access.api_tokens.contains_key(&name) {
            return Err(AccessRefusal::ApiTokenExists { name }.into());
        }
        let expires_ms = ttl_ms.map(|ttl_ms| at.saturating_add(ttl_ms));
        let token = ApiToken { hash, rights: rights.clone(), created_ms: at, expires_ms, owner };
        access.api_tokens.insert(name.clone(), token);
        conclude(state, at, AccessEvent::Web(WebEvent::TokenCreated { name, rights }))
    }

    fn audit_text(&self) -> (String, String) {
        let object = match &self.owner {
            Some(owner) => format!("token/{} user/{owner}", self.name),
            None => format!("token/{}", self.name),
        };
        (object, with_flag(&format!("role={}", self.rights), "replace", self.replace))
    }
}

impl Apply for ApiTokenRevoke {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let name = self.name.clone();
        if state.features.access.api_tokens.remove(&name).is_none() {
            return Err(AccessRefusal::NoApiToken { name }.into());
        }
        conclude(state, at, AccessEvent::Web(WebEvent::TokenRevoked { name }))
    }

    fn audit_text(&self) -> (String, String) {
        (format!("token/{}", self.name), String::new())
    }
}
