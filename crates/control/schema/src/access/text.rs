//! The events and refusals that concern access to the cluster, and their wording.

use super::web::WebEvent;
use crate::roles::Rights;
use proto::text::format_ms;
use std::fmt;

/// An event that concerns access.
#[derive(Clone, PartialEq, Eq, Debug)]
#[expect(missing_docs, reason = "the `Display` implementation describes each variant")]
pub enum AccessEvent {
    TokenCreated { ttl_ms: u64, node_only: bool },
    NodeEnrolled { name: String },
    MetadEnrolled { id: u64, name: String },
    MetadPromoted { id: u64 },
    MetadDemoted { id: u64 },
    MetadMoved { id: u64, address: String },
    MetadRemoved { id: u64, name: String },
    UserCreated { name: String, role: Rights, replaced: bool },
    UserDeleted { name: String },
    AuthorityAdded,
    AuthoritySwitched,
    AuthorityRetired,
    Requested { action: String },
    Granted { volume: String, user: String, read_only: bool },
    Revoked { volume: String, user: String },
    NodeRevoked { name: String },
    TokensCancelled,
    Web(WebEvent),
}

impl fmt::Display for AccessEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            AccessEvent::TokenCreated { ttl_ms, node_only } => {
                let kind = if *node_only { "storage-only join token" } else { "join token" };
                write!(f, "Created a {kind} that is valid for {}", format_ms(*ttl_ms))
            }
            AccessEvent::NodeEnrolled { name } => write!(f, "Enrolled host {name} with a join token"),
            AccessEvent::MetadEnrolled { id, name } => {
                write!(f, "Enrolled metadata server {id} on {name} with a join token")
            }
            AccessEvent::MetadPromoted { id } => write!(f, "Metadata server {id} is now active"),
            AccessEvent::MetadDemoted { id } => write!(f, "Metadata server {id} is no longer active"),
            AccessEvent::MetadMoved { id, address } => {
                write!(f, "Metadata server {id} has moved to {address}")
            }
            AccessEvent::MetadRemoved { id, name } => write!(f, "Removed metadata server {id} on {name}"),
            AccessEvent::UserCreated { name, role, replaced: false } => {
                write!(f, "Created user {name} with role {}", role.describe())
            }
            AccessEvent::UserCreated { name, role, replaced: true } => {
                write!(f, "Replaced the certificate of user {name}, with role {}", role.describe())
            }
            AccessEvent::UserDeleted { name } => write!(f, "Deleted user {name}"),
            AccessEvent::AuthorityAdded => f.write_str("Created a new certificate authority"),
            AccessEvent::AuthoritySwitched => f.write_str("Switched to the new certificate authority"),
            AccessEvent::AuthorityRetired => f.write_str("Retired the old certificate authority"),
            AccessEvent::Requested { action } => write!(f, "Requested {action}"),
            AccessEvent::Granted { volume, user, read_only } => {
                write!(
                    f,
                    "Granted volume {volume} to user {user}{}",
                    if *read_only { " (read-only)" } else { "" }
                )
            }
            AccessEvent::Revoked { volume, user } => write!(f, "Revoked volume {volume} from user {user}"),
            AccessEvent::NodeRevoked { name } => write!(f, "Revoked the certificate of host {name}"),
            AccessEvent::TokensCancelled => f.write_str("Cancelled all unused join tokens"),
            AccessEvent::Web(event) => event.fmt(f),
        }
    }
}

errors::refusals! {
    /// The reason why a change of access was refused.
    pub enum AccessRefusal {
        /// A metad has presented a storage-only token.
        NodeOnly => INVALID_JOIN_TOKEN {
            message: "The join token cannot enroll a metadata server",
            cause: "it was created with --storage-only",
            fix: "create another token: blockctl host add",
        }
        /// This enrolled metad has the same ID, name or address as the applicant.
        MetadExists { id: u64, name: String, address: String } => METAD_ENROLLED {
            message: format!("Metadata server {id} is already enrolled as {name} at {address}"),
            cause: "each metadata server needs its own ID, host name and address",
            fix: format!(
                "choose another --host-name or --address; or, if this host replaces {name}, first run blockctl \
                 cluster remove-server {id} and blockctl host readmit {name}"
            ),
        }
        /// The applicant was enrolled before, but no longer is.
        MetadWasRemoved => CERTIFICATE_REVOKED {
            message: "This metadata server no longer belongs to the cluster",
            cause: "it was removed, or the metadata was restored on another metadata server",
            fix: "if the host was removed, run blockctl host reset; otherwise empty the metadata server's state_dir. Then \
                  join again",
        }
        /// No metad has this ID.
        NoMetad { id: u64 } => NOT_A_MEMBER {
            message: format!("Metadata server {id} not found"),
            cause: "no metadata server is enrolled with this ID",
            fix: "blockctl host list --metadata",
        }
        /// A user has this name.
        UserExists { name: String } => NAME_IN_USE {
            message: format!("User {name} already exists"),
            cause: "user names must be unique",
            fix: "to give the user a new certificate, add --replace",
        }
        /// No user has this name.
        NoUser { name: String } => NOT_FOUND {
            message: format!("User {name} not found"),
            cause: "no user has this name",
            fix: "blockctl user list",
        }
        /// An API token has this name.
        ApiTokenExists { name: String } => NAME_IN_USE {
            message: format!("Token {name} already exists"),
            cause: "token names must be unique",
            fix: "choose another name, or add --replace to revoke the existing token",
        }
        /// No API token has this name.
        NoApiToken { name: String } => NOT_FOUND {
            message: format!("Token {name} not found"),
            cause: "no token has this name",
            fix: "blockctl token list",
        }
        /// The rights of `caller` do not include `action`, which is a phrase such as `erase data`.
        Forbidden { caller: String, rights: Rights, action: String } => FORBIDDEN {
            message: format!("{caller} ({}) may not {action}", rights.describe()),
            cause: "the role does not permit this",
            fix: match &rights.project {
                Some(project) => {
                    format!("ask an administrator; the role covers only volumes named {project}/NAME")
                }
                None => "ask an administrator; docs/guides/users.md lists what each role may do".into(),
            },
        }
        /// The refusal does not tell which part of a login is wrong.
        BadLogin => LOGIN_FAILED {
            message: "The login has failed",
            cause: "the name, the password or the code is wrong, or the code has been used",
            fix: "try again, or ask an administrator to reset your password",
        }
        /// No current invitation has this secret.
        BadInvitation => INVALID_INVITATION {
            message: "The invitation is not valid",
            cause: "it has been used or replaced, has expired, or its creator is no longer an administrator",
            fix: "log in with your password, or get another link with blockctl user invite NAME",
        }
        /// An invitation would remove a password.
        HasPassword { name: String } => NAME_IN_USE {
            message: format!("User {name} already has a password"),
            cause: "an invitation removes the password and the second factor",
            fix: "to do that, add --reset",
        }
        /// The user's `rights` do not suit an invitation or a token.
        OtherRole { name: String, rights: Rights } => WRONG_KIND_OF_USER {
            message: format!("User {name} has the role {}", rights.describe()),
            cause: "a login has its user's role, which must be admin, operator or viewer, and a token has at \
                    most that role",
            fix: format!("change the role first: blockctl user set {name} --role ROLE"),
        }
        /// The provider decides about this user.
        ProviderUser { name: String } => WRONG_KIND_OF_USER {
            message: format!("User {name} logs in with single sign-on"),
            cause: "such a user has only the role and the credentials that the provider confirms",
            fix: "change the groups at the provider, or create a user with another name",
        }
        /// A login through the provider was verified against an earlier state.
        ProviderChanged => OIDC_FAILED {
            message: "Single sign-on has failed",
            cause: "the settings or the users have changed during the login",
            fix: "log in again",
        }
        /// The caller's session is too old for a sensitive change.
        StaleLogin => FRESH_LOGIN_REQUIRED {
            message: "This request needs a fresh login",
            cause: "it changes keys or users, or can erase data, and the login was not in the last ten minutes",
            fix: "log in again, and repeat the request",
        }
    }
}

impl AccessRefusal {
    /// Builds the refusal for a caller whose rights do not include `action`.
    pub fn forbidden(caller: &str, rights: &Rights, action: &str) -> AccessRefusal {
        AccessRefusal::Forbidden { caller: caller.into(), rights: rights.clone(), action: action.into() }
    }
}
