//! The commands for invitations, passwords, second factors, single sign-on and the dashboard's certificate.
//!
//! metad verifies passwords, codes and the provider's responses, and checks the syntax of new names. A command carries
//! only the result, with the stamp or the revision that metad has verified against, so it cannot overtake a revocation.

#[cfg(test)]
mod tests;

use super::rows::is_same_secret;
use super::users::check_rights;
use super::{Leader, Tables, conclude, with_flag};
use crate::core::commands::op::{Apply, Decision, HoldRule};
use crate::registry::Registry;
use crate::state::MetaState;
use crate::stored::{
    CertificateSet, InvitationAccept, PasswordLogin, PasswordSet, ProviderLogin, ProviderSet, TotpSet,
    UserInvite,
};
use proto::text::text_if;
use schema::access::AccessRefusal;
use schema::access::login::LoginEvent;
use schema::rows::credential::Method;
use schema::rows::{Account, Invitation, Password};

/// How long an invitation is valid, in milliseconds.
pub const INVITATION_TTL_MS: u64 = 24 * 3_600_000;
/// The number of addresses that are remembered for each user.
const FAMILIAR_MAX: usize = 8;

pub(super) fn register(registry: &mut Registry<Leader>) {
    registry.command::<UserInvite>();
    registry.command::<InvitationAccept>();
    registry.command::<PasswordLogin>();
    registry.command::<ProviderLogin>();
    registry.command::<PasswordSet>();
    registry.command::<TotpSet>();
    registry.command::<ProviderSet>();
    registry.command::<CertificateSet>();
}

impl Tables {
    /// Returns the user's password and second factor, unless the login has changed since metad saw `stamp`.
    fn password(&self, user: &str, stamp: &[u8]) -> Result<Password, AccessRefusal> {
        let account = self.accounts.get(user).filter(|account| is_same_secret(&account.stamp, stamp));
        match account.and_then(Account::method) {
            Some(Method::Password(password)) => Ok(password.clone()),
            _ => Err(AccessRefusal::BadLogin),
        }
    }

    /// Adds or replaces a login. A different stamp ends the user's sessions.
    fn put_account(&mut self, user: &str, stamp: &[u8], method: Method) {
        // A reset forgets the addresses, because one of them may be that of a thief.
        let old = self.accounts.get(user).filter(|_| matches!(method, Method::Password(_)));
        let familiar = old.map(|account| account.familiar.clone()).unwrap_or_default();
        self.accounts.insert(user.into(), Account { familiar, ..Account::new(stamp, method) });
    }

    /// Records the address from which an existing user has logged in.
    fn remember_address(&mut self, user: &str, address: Option<&String>) {
        let Some((account, address)) = self.accounts.get(user).zip(address) else { return };
        let mut account = account.clone();
        account.familiar.retain(|known| known != address);
        account.familiar.insert(0, address.clone());
        account.familiar.truncate(FAMILIAR_MAX);
        self.accounts.insert(user.into(), account);
    }
}

impl Apply for UserInvite {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let UserInvite { user: name, rights: wanted, hash, stamp, reset, inviter } = self.clone();
        if let Some(wanted) = &wanted {
            check_rights(state, wanted)?;
        }
        // An invitation never changes the rights of an existing user.
        let rights = match &wanted {
            Some(wanted) if !state.access().users.contains_key(&name) => wanted.clone(),
            _ => state.access().local_rights(&name)?,
        };
        if !rights.may_log_in() || wanted.is_some_and(|wanted| wanted != rights) {
            return Err(AccessRefusal::OtherRole { name, rights }.into());
        }
        if !reset && matches!(state.access().login_method(&name), Some(Method::Password(_))) {
            return Err(AccessRefusal::HasPassword { name }.into());
        }
        let expires_ms = at.saturating_add(INVITATION_TTL_MS);
        let expires_uptime_ms = state.uptime_ms().saturating_add(INVITATION_TTL_MS);
        let invitation = Invitation { hash, expires_ms, expires_uptime_ms, inviter };
        state.features.access.put_account(&name, &stamp, Method::Invitation(invitation));
        state.features.access.set_role(&name, &rights);
        conclude(state, at, LoginEvent::Invited { name, rights }.into())
    }

    fn audit_text(&self) -> (String, String) {
        let detail = match &self.rights {
            Some(rights) => with_flag(&format!("role={rights}"), "reset", self.reset),
            None => text_if(self.reset, "reset"),
        };
        (format!("user/{}", self.user), detail)
    }
}

impl Apply for InvitationAccept {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let name = self.user.clone();
        if !state.access().is_invited(&name, &self.invitation, at, state.uptime_ms()) {
            return Err(AccessRefusal::BadInvitation.into());
        }
        let stamp = state.access().accounts[&name].stamp.clone();
        let password = Password { hash: self.password.clone(), totp: None };
        state.features.access.put_account(&name, &stamp, Method::Password(password));
        state.features.access.remember_address(&name, self.address.as_ref());
        conclude(state, at, LoginEvent::PasswordSet { name }.into())
    }

    fn audit_text(&self) -> (String, String) {
        (format!("user/{}", self.user), String::new())
    }

    fn on_behalf_of(&self, state: &MetaState) -> Option<String> {
        state.access().users().get(&self.user)?.role.project.clone()
    }
}

impl Apply for PasswordLogin {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let name = self.user.clone();
        let mut password = state.access().password(&name, &self.stamp)?;
        if let Some(totp) = &mut password.totp {
            totp.last_step =
                self.step.filter(|step| *step > totp.last_step).ok_or(AccessRefusal::BadLogin)?;
            state.features.access.put_account(&name, &self.stamp, Method::Password(password));
        }
        state.features.access.remember_address(&name, self.address.as_ref());
        conclude(state, at, LoginEvent::LoggedIn { name }.into())
    }

    fn audit_text(&self) -> (String, String) {
        (format!("user/{}", self.user), String::new())
    }

    fn on_behalf_of(&self, state: &MetaState) -> Option<String> {
        state.access().users().get(&self.user)?.role.project.clone()
    }
}

impl Apply for ProviderLogin {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let ProviderLogin { user: name, subject, rights, revision, stamp } = self.clone();
        check_rights(state, &rights)?;
        let access = &mut state.features.access;
        let is_new = !access.users.contains_key(&name);
        let is_own = access.of_subject(&subject).map_or(is_new, |known| *known == name);
        if !is_own || revision != access.site.revision {
            return Err(AccessRefusal::ProviderChanged.into());
        }
        if is_new {
            access.put_account(&name, &stamp, Method::Subject(subject));
        }
        access.set_role(&name, &rights);
        conclude(state, at, LoginEvent::LoggedIn { name }.into())
    }

    fn on_behalf_of(&self, _: &MetaState) -> Option<String> {
        self.rights.project.clone()
    }

    fn audit_text(&self) -> (String, String) {
        (format!("user/{}", self.user), format!("role={}", self.rights))
    }
}

impl Apply for PasswordSet {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let name = self.user.clone();
        let mut password = state.access().password(&name, &self.stamp)?;
        password.hash.clone_from(&self.password);
        state.features.access.put_account(&name, &self.next, Method::Password(password));
        conclude(state, at, LoginEvent::PasswordSet { name }.into())
    }

    fn audit_text(&self) -> (String, String) {
        (format!("user/{}", self.user), String::new())
    }

    fn is_self_service(&self) -> bool {
        true
    }
}

impl Apply for TotpSet {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let name = self.user.clone();
        let mut password = state.access().password(&name, &self.stamp)?;
        password.totp.clone_from(&self.totp);
        state.features.access.put_account(&name, &self.next, Method::Password(password));
        conclude(state, at, LoginEvent::TotpSet { name, is_on: self.totp.is_some() }.into())
    }

    fn audit_text(&self) -> (String, String) {
        (format!("user/{}", self.user), text_if(self.totp.is_none(), "remove"))
    }

    fn is_self_service(&self) -> bool {
        true
    }
}

impl Apply for ProviderSet {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        for role in self.provider.iter().flat_map(|provider| &provider.roles) {
            check_rights(state, &role.rights)?;
        }
        let access = &mut state.features.access;
        if access.site.provider != self.provider {
            access.site.provider.clone_from(&self.provider);
            access.site.revision += 1;
            for name in Vec::from_iter(access.accounts.keys().cloned()) {
                if matches!(access.login_method(&name), Some(Method::Subject(_))) {
                    access.remove_user(&name);
                }
            }
        }
        conclude(state, at, LoginEvent::ProviderSet { is_on: self.provider.is_some() }.into())
    }

    fn audit_text(&self) -> (String, String) {
        match &self.provider {
            Some(provider) => (provider.issuer.clone(), provider.role_texts().join(" ")),
            None => (String::new(), "remove".into()),
        }
    }
}

impl Apply for CertificateSet {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        state.features.access.site.certificate.clone_from(&self.certificate);
        conclude(state, at, LoginEvent::CertificateSet { is_on: self.certificate.is_some() }.into())
    }

    fn audit_text(&self) -> (String, String) {
        (String::new(), text_if(self.certificate.is_none(), "remove"))
    }
}
