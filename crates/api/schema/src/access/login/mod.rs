//! The credentials of users besides their certificates, and the settings of the dashboard's login.
//!
//! A user's name and role are in [`super::Access`]. Everything here belongs to such a user and ends with it. metad
//! verifies passwords, codes and the provider's responses, and a [`LoginOp`] carries only the result. The operation names
//! the [`Stamp`] or the revision that metad has verified against, so it cannot overtake a revocation.

mod changes;
#[cfg(test)]
mod tests;

use super::TokenHash;
use crate::roles::Rights;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

/// How long an invitation is valid, in milliseconds.
pub const INVITATION_TTL_MS: u64 = 24 * 3_600_000;
/// The key ID of a user without a certificate. Finding a key with this digest is infeasible.
pub const NO_KEY: u128 = 0;

/// The random value for which all sessions of a user stand. Replacing it ends them on every host. It is looked up like
/// the digest of an API token, but no known token has this digest.
pub type Stamp = [u8; 32];

/// A text that does not appear in debug output.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Hidden(pub String);

impl fmt::Debug for Hidden {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Hidden(..)")
    }
}

/// The secret of an authenticator app (RFC 6238).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Totp {
    /// The secret in Base32.
    pub secret: Hidden,
    /// The time step of the latest accepted code. Only later ones are accepted.
    pub last_step: u64,
}

/// The creator of an invitation. The creator knows the link, so the invitation ends with the creator's rights.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Inviter {
    /// root on a host of the cluster.
    Root,
    /// The user with this name.
    User(String),
    /// The API token with this digest.
    Token(TokenHash),
}

/// The way in which a user logs in.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the documentation of each variant covers its fields")]
pub enum Method {
    /// The holder of the secret with this `hash` may choose a password. Like a join token, it expires by either clock.
    Invitation { hash: TokenHash, expires_ms: u64, expires_uptime_ms: u64, inviter: Inviter },
    /// A password, as a PHC string, and optionally a second factor.
    Password { hash: Hidden, totp: Option<Totp> },
    /// The OpenID Connect provider, which knows the user as `subject`.
    Provider { subject: String },
}

/// A user's login.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Account {
    /// Identifies the user's sessions.
    pub stamp: Stamp,
    /// The credential.
    pub method: Method,
}

/// An OpenID Connect provider.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Provider {
    /// The URL that identifies the provider.
    pub issuer: String,
    /// The cluster's name at the provider.
    pub client_id: String,
    /// Empty for a public client.
    pub client_secret: Hidden,
    /// The authorities of the provider's certificate. If empty, the system's are used.
    pub ca_pem: String,
    /// The claim that lists a user's groups.
    pub groups_claim: String,
    /// Groups and their rights, in order of precedence.
    pub roles: Vec<(String, Rights)>,
}

impl Provider {
    /// Returns the rights of a member of `groups`. There is no default.
    pub fn rights_of(&self, groups: &[String]) -> Option<&Rights> {
        self.roles.iter().find(|(group, _)| groups.contains(group)).map(|(_, rights)| rights)
    }
}

/// An administrator's certificate for the dashboard.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HttpsCertificate {
    /// The server's certificate, followed by the intermediate ones. Some tools put the key into the same file.
    pub chain_pem: Hidden,
    /// The private key.
    pub key_pem: Hidden,
}

/// The settings that every dashboard needs before a login.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Site {
    /// The provider, if single sign-on is set up.
    pub provider: Option<Provider>,
    /// Counts the changes of `provider`.
    pub revision: u64,
    /// The installed certificate.
    pub certificate: Option<HttpsCertificate>,
}

/// The logins of all users.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Logins {
    /// The logins by user name.
    pub accounts: BTreeMap<String, Account>,
    /// The user of each API token that has one, by the token's digest.
    pub owners: BTreeMap<TokenHash, String>,
    /// The settings.
    pub site: Site,
}

impl Logins {
    /// Returns the user whose sessions have this stamp.
    pub fn stamped(&self, stamp: &[u8]) -> Option<&String> {
        self.find(|account| account.stamp == stamp)
    }

    /// Returns the user that the provider knows as `wanted`.
    pub fn of_subject(&self, wanted: &str) -> Option<&String> {
        self.find(|account| matches!(&account.method, Method::Provider { subject } if subject == wanted))
    }

    /// Returns the user whose invitation has this digest and has not expired.
    pub fn invited(&self, digest: &TokenHash, wall_ms: u64, uptime_ms: u64) -> Option<&String> {
        self.find(|account| match account.method {
            Method::Invitation { hash, expires_ms, expires_uptime_ms, .. } => {
                hash == *digest && wall_ms < expires_ms && uptime_ms < expires_uptime_ms
            }
            _ => false,
        })
    }

    /// Returns the way in which the user logs in.
    pub fn method(&self, name: &str) -> Option<&Method> {
        self.accounts.get(name).map(|account| &account.method)
    }

    fn find(&self, is_wanted: impl Fn(&Account) -> bool) -> Option<&String> {
        self.accounts.iter().find(|(_, account)| is_wanted(account)).map(|(name, _)| name)
    }
}

/// A change of one user. Variants are stored by position, so new ones go at the end.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the documentation of each variant covers its fields")]
pub enum UserChange {
    /// Replaces the login by an invitation. A new user needs `rights`, and a user with a password needs `reset`.
    Invite { rights: Option<Rights>, hash: TokenHash, stamp: Stamp, reset: bool, inviter: Inviter },
    /// Uses up an invitation.
    Accept { invitation: TokenHash, password: Hidden },
    /// Records a login with a password, and uses up the code of this time `step`.
    LogIn { stamp: Stamp, step: Option<u64> },
    /// Records a login through this `revision` of the provider. `stamp` is used if the user is new.
    Admit { subject: String, rights: Rights, revision: u64, stamp: Stamp },
    /// Replaces the password, and `stamp` by `next`.
    SetPassword { stamp: Stamp, password: Hidden, next: Stamp },
    /// Sets or removes the second factor, and replaces `stamp` by `next`.
    SetTotp { stamp: Stamp, totp: Option<Totp>, next: Stamp },
    /// Changes the role.
    SetRole { rights: Rights },
    /// Creates the API token `name` for the user.
    CreateToken { name: String, hash: TokenHash, rights: Rights, ttl_ms: Option<u64>, replace: bool },
}

/// A change of [`Logins`]. The proposer has checked the syntax of its names.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum LoginOp {
    /// Changes the user with this name.
    User(String, UserChange),
    /// Sets or removes the provider. A change deletes the provider's users, whose roles followed from the old settings.
    SetProvider(Option<Provider>),
    /// Installs or removes the dashboard's certificate.
    SetCertificate(Option<HttpsCertificate>),
}

impl LoginOp {
    /// Returns the rights that the operation hands out. Their projects must exist.
    pub fn rights(&self) -> Vec<&Rights> {
        match self {
            LoginOp::User(
                _,
                UserChange::Invite { rights: Some(rights), .. }
                | UserChange::Admit { rights, .. }
                | UserChange::SetRole { rights }
                | UserChange::CreateToken { rights, .. },
            ) => vec![rights],
            LoginOp::SetProvider(Some(provider)) => provider.roles.iter().map(|(_, rights)| rights).collect(),
            _ => Vec::new(),
        }
    }

    /// Returns whether users of any role make this change to themselves.
    pub fn is_self_service(&self) -> bool {
        matches!(self, LoginOp::User(_, UserChange::SetPassword { .. } | UserChange::SetTotp { .. }))
    }

    /// Returns the object for the audit log.
    pub fn audit_object(&self) -> String {
        match self {
            LoginOp::User(user, UserChange::CreateToken { name, .. }) => format!("token/{name} user/{user}"),
            LoginOp::User(user, _) => format!("user/{user}"),
            LoginOp::SetProvider(Some(provider)) => provider.issuer.clone(),
            _ => String::new(),
        }
    }

    /// Returns the arguments for the audit log, without secrets or their digests.
    pub fn audit_detail(&self) -> String {
        match self {
            LoginOp::User(_, UserChange::SetTotp { totp: None, .. })
            | LoginOp::SetProvider(None)
            | LoginOp::SetCertificate(None) => "remove".into(),
            LoginOp::User(_, UserChange::Invite { rights: None, reset: true, .. }) => "reset".into(),
            LoginOp::SetProvider(Some(Provider { roles, .. })) => {
                Vec::from_iter(roles.iter().map(|(group, rights)| format!("{group}={rights}"))).join(" ")
            }
            _ => self.rights().first().map(|rights| format!("role={rights}")).unwrap_or_default(),
        }
    }
}

/// An event that concerns [`Logins`]. Variants are stored by position, so new ones go at the end.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the `Display` implementation describes each variant")]
pub enum LoginEvent {
    Invited { name: String, rights: Rights },
    LoggedIn { name: String },
    PasswordSet { name: String },
    TotpSet { name: String, is_on: bool },
    RoleSet { name: String, rights: Rights },
    ProviderSet { is_on: bool },
    CertificateSet { is_on: bool },
}

impl fmt::Display for LoginEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verb = |is_on: &bool| if *is_on { "Set" } else { "Removed" };
        match self {
            LoginEvent::Invited { name, rights } => {
                write!(f, "Invited user {name} with role {}", rights.describe())
            }
            LoginEvent::LoggedIn { name } => write!(f, "User {name} logged in"),
            LoginEvent::PasswordSet { name } => write!(f, "Set the password of user {name}"),
            LoginEvent::TotpSet { name, is_on } => {
                write!(f, "{} the second factor of user {name}", verb(is_on))
            }
            LoginEvent::RoleSet { name, rights } => {
                write!(f, "Gave user {name} the role {}", rights.describe())
            }
            LoginEvent::ProviderSet { is_on } => write!(f, "{} the OpenID Connect provider", verb(is_on)),
            LoginEvent::CertificateSet { is_on } => write!(f, "{} the dashboard's certificate", verb(is_on)),
        }
    }
}
