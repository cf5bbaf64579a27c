//! The effects of [`LoginOp`]. They are those of Raft commands, so they must be the same in every release.

use super::{
    Account, Hidden, INVITATION_TTL_MS, Inviter, LoginEvent, LoginOp, Logins, Method, NO_KEY, Provider,
    Stamp, Totp, UserChange,
};
use crate::access::web::{ApiToken, Web, WebEvent};
use crate::access::{Access, AccessRefusal, User};
use crate::roles::{Rights, Role};
use std::collections::BTreeMap;

impl Web {
    /// Applies `op` at the wall time `at` (Unix ms).
    ///
    /// # Errors
    /// A refused operation changes nothing.
    pub fn apply_login(
        &mut self,
        access: &mut Access,
        at: u64,
        uptime_ms: u64,
        op: LoginOp,
    ) -> Result<WebEvent, AccessRefusal> {
        let logins = self.logins.clone().unwrap_or_default();
        let mut edit = Edit { logins, access: &mut *access, tokens: &mut self.tokens, at, uptime_ms };
        let event = match op {
            LoginOp::User(name, change) => edit.change_user(name, change)?,
            LoginOp::SetProvider(provider) => WebEvent::Login(edit.set_provider(provider)),
            LoginOp::SetCertificate(certificate) => {
                let is_on = certificate.is_some();
                edit.logins.site.certificate = certificate;
                WebEvent::Login(LoginEvent::CertificateSet { is_on })
            }
        };
        self.logins = Some(edit.logins);
        self.follow_users(access);
        Ok(event)
    }

    /// Removes the logins and tokens that their users' roles no longer cover, and the invitations of former
    /// administrators. Returns whether anything has changed.
    pub fn follow_users(&mut self, access: &Access) -> bool {
        let Some(Logins { accounts, owners, .. }) = &mut self.logins else { return false };
        let before = accounts.len() + owners.len();
        accounts.retain(|name, account| {
            // A certificate makes a user local. The provider must not decide about the role of that certificate.
            let is_local = !matches!(account.method, Method::Provider { .. });
            access
                .users
                .get(name)
                .is_some_and(|user| user.role.may_log_in() && (is_local || user.key == NO_KEY))
        });
        self.tokens.retain(|_, token| {
            let covers = |user: &User| user.role.cover(&token.rights);
            owners.get(&token.hash).is_none_or(|owner| access.users.get(owner).is_some_and(covers))
        });
        owners.retain(|hash, _| self.tokens.values().any(|token| token.hash == *hash));
        accounts.retain(|_, account| match &account.method {
            Method::Invitation { inviter: Inviter::User(name), .. } => {
                access.users.get(name).is_some_and(|user| user.role == Rights::cluster(Role::Admin))
            }
            Method::Invitation { inviter: Inviter::Token(hash), .. } => {
                self.tokens.values().any(|token| token.hash == *hash)
            }
            _ => true,
        });
        before != accounts.len() + owners.len()
    }

    /// Unmaps the groups of a deleted project, so that a later project of that name does not inherit them. Returns
    /// whether there were any.
    pub fn forget_project(&mut self, project: &str) -> bool {
        let Some(Logins { site, .. }) = &mut self.logins else { return false };
        let Some(Provider { roles, .. }) = &mut site.provider else { return false };
        let before = roles.len();
        roles.retain(|(_, rights)| rights.project.as_deref() != Some(project));
        site.revision += u64::from(roles.len() < before);
        roles.len() < before
    }
}

/// One operation in progress. `logins` is a copy, and the other parts change only after the last check.
struct Edit<'a> {
    logins: Logins,
    access: &'a mut Access,
    tokens: &'a mut BTreeMap<String, ApiToken>,
    at: u64,
    uptime_ms: u64,
}

impl Edit<'_> {
    fn change_user(&mut self, name: String, change: UserChange) -> Result<WebEvent, AccessRefusal> {
        Ok(WebEvent::Login(match change {
            UserChange::Invite { rights, hash, stamp, reset, inviter } => {
                let rights = self.check_invitation(&name, rights, reset)?;
                let expires_ms = self.at.saturating_add(INVITATION_TTL_MS);
                let expires_uptime_ms = self.uptime_ms.saturating_add(INVITATION_TTL_MS);
                let method = Method::Invitation { hash, expires_ms, expires_uptime_ms, inviter };
                self.logins.accounts.insert(name.clone(), Account { stamp, method });
                self.set_role(&name, &rights)?;
                LoginEvent::Invited { name, rights }
            }
            UserChange::Accept { invitation, password } => {
                let is_invited = self.logins.invited(&invitation, self.at, self.uptime_ms) == Some(&name);
                let account = self.logins.accounts.get_mut(&name).filter(|_| is_invited);
                account.ok_or(AccessRefusal::BadInvitation)?.method =
                    Method::Password { hash: password, totp: None };
                LoginEvent::PasswordSet { name }
            }
            UserChange::LogIn { stamp, step } => {
                if let (_, Some(totp)) = self.password(&name, stamp)? {
                    totp.last_step =
                        step.filter(|step| *step > totp.last_step).ok_or(AccessRefusal::BadLogin)?;
                }
                LoginEvent::LoggedIn { name }
            }
            UserChange::Admit { subject, rights, revision, stamp } => {
                let is_free = !self.access.users.contains_key(&name);
                let is_own = self.logins.of_subject(&subject).map_or(is_free, |known| *known == name);
                if !is_own || revision != self.logins.site.revision {
                    return Err(AccessRefusal::ProviderChanged);
                }
                self.logins
                    .accounts
                    .entry(name.clone())
                    .or_insert(Account { stamp, method: Method::Provider { subject } });
                self.set_role(&name, &rights)?;
                LoginEvent::LoggedIn { name }
            }
            UserChange::SetPassword { stamp, password, next } => {
                *self.password(&name, stamp)?.0 = password;
                self.logins.accounts.entry(name.clone()).and_modify(|account| account.stamp = next);
                LoginEvent::PasswordSet { name }
            }
            UserChange::SetTotp { stamp, totp, next } => {
                let is_on = totp.is_some();
                *self.password(&name, stamp)?.1 = totp;
                self.logins.accounts.entry(name.clone()).and_modify(|account| account.stamp = next);
                LoginEvent::TotpSet { name, is_on }
            }
            UserChange::SetRole { rights } => {
                self.local_rights(&name)?;
                self.set_role(&name, &rights)?;
                LoginEvent::RoleSet { name, rights }
            }
            UserChange::CreateToken { name: token, hash, rights, ttl_ms, replace } => {
                let expires_ms = ttl_ms.map(|ttl_ms| self.at.saturating_add(ttl_ms));
                let row = ApiToken { hash, rights, created_ms: self.at, expires_ms };
                return self.create_token(name, token, row, replace);
            }
        }))
    }

    fn create_token(
        &mut self,
        user: String,
        name: String,
        token: ApiToken,
        replace: bool,
    ) -> Result<WebEvent, AccessRefusal> {
        let rights = self.local_rights(&user)?;
        if !rights.cover(&token.rights) {
            return Err(AccessRefusal::OtherRole { name: user, rights });
        }
        if !replace && self.tokens.contains_key(&name) {
            return Err(AccessRefusal::ApiTokenExists { name });
        }
        self.logins.owners.insert(token.hash, user);
        self.tokens.insert(name.clone(), token.clone());
        Ok(WebEvent::TokenCreated { name, rights: token.rights })
    }

    /// Returns the rights of the invited user. An invitation never changes those of an existing user.
    fn check_invitation(
        &self,
        name: &str,
        wanted: Option<Rights>,
        reset: bool,
    ) -> Result<Rights, AccessRefusal> {
        let rights = match &wanted {
            Some(rights) if !self.access.users.contains_key(name) => rights.clone(),
            _ => self.local_rights(name)?,
        };
        if !rights.may_log_in() || wanted.is_some_and(|wanted| wanted != rights) {
            return Err(AccessRefusal::OtherRole { name: name.into(), rights });
        }
        if !reset && matches!(self.logins.method(name), Some(Method::Password { .. })) {
            return Err(AccessRefusal::HasPassword { name: name.into() });
        }
        Ok(rights)
    }

    /// Refuses a user of the provider, because any other credential would outlast that user's groups.
    fn local_rights(&self, name: &str) -> Result<Rights, AccessRefusal> {
        match (self.access.users.get(name), self.logins.method(name)) {
            (None, _) => Err(AccessRefusal::NoUser { name: name.into() }),
            (_, Some(Method::Provider { .. })) => Err(AccessRefusal::ProviderUser { name: name.into() }),
            (Some(user), _) => Ok(user.role.clone()),
        }
    }

    fn password(
        &mut self,
        name: &str,
        stamp: Stamp,
    ) -> Result<(&mut Hidden, &mut Option<Totp>), AccessRefusal> {
        match self.logins.accounts.get_mut(name).filter(|account| account.stamp == stamp) {
            Some(Account { method: Method::Password { hash, totp }, .. }) => Ok((hash, totp)),
            _ => Err(AccessRefusal::BadLogin),
        }
    }

    /// Creates the user if necessary.
    fn set_role(&mut self, name: &str, rights: &Rights) -> Result<(), AccessRefusal> {
        let user = match self.access.users.get(name) {
            Some(user) if user.role == *rights => return Ok(()),
            Some(user) => User { role: rights.clone(), ..*user },
            None => User { role: rights.clone(), key: NO_KEY, issuer: NO_KEY, expires_ms: 0 },
        };
        self.access.create_user(name, &user, true).map(drop)
    }

    fn set_provider(&mut self, provider: Option<Provider>) -> LoginEvent {
        let is_on = provider.is_some();
        if self.logins.site.provider != provider {
            self.logins.site.provider = provider;
            self.logins.site.revision += 1;
            for (name, account) in &self.logins.accounts {
                if matches!(account.method, Method::Provider { .. }) {
                    self.access.delete_user(name).expect("every login has a user");
                }
            }
        }
        LoginEvent::ProviderSet { is_on }
    }
}
