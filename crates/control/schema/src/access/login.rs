//! The rows and the events of logins.

use super::AccessEvent;
use super::web::WebEvent;
use crate::roles::Rights;
use crate::rows::credential::Method;
use crate::rows::{Account, Credential, Provider};
use std::fmt;

/// The random value for which all sessions of a user stand. Replacing it ends them on every host. It is looked up like
/// the digest of an API token, but no known token has this digest.
pub type Stamp = [u8; 32];

impl Account {
    /// Returns a login whose sessions have this stamp.
    #[must_use]
    pub fn new(stamp: &[u8], method: Method) -> Account {
        Account {
            stamp: stamp.to_vec(),
            credential: Credential { method: Some(method) },
            familiar: Vec::new(),
        }
    }

    /// Returns the stamp. `None` means that it has the wrong length, and that no login may succeed.
    #[must_use]
    pub fn valid_stamp(&self) -> Option<Stamp> {
        self.stamp.as_slice().try_into().ok()
    }

    /// Returns the way in which the user logs in.
    #[must_use]
    pub fn method(&self) -> Option<&Method> {
        self.credential.method.as_ref()
    }
}

impl Provider {
    /// Returns the rights of a member of `groups`. There is no default.
    #[must_use]
    pub fn rights_of(&self, groups: &[String]) -> Option<&Rights> {
        self.roles.iter().find(|role| groups.contains(&role.group)).map(|role| &role.rights)
    }

    /// Returns the groups and their rights as `GROUP=ROLE`, in order of precedence.
    #[must_use]
    pub fn role_texts(&self) -> Vec<String> {
        self.roles.iter().map(|role| format!("{}={}", role.group, role.rights)).collect()
    }
}

/// An event that concerns a login, or the settings of logins.
#[derive(Clone, PartialEq, Eq, Debug)]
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

impl From<LoginEvent> for AccessEvent {
    fn from(event: LoginEvent) -> AccessEvent {
        AccessEvent::Web(WebEvent::Login(event))
    }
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
