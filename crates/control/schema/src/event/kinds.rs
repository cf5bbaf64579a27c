//! Gives each event its message, and the kind by which clients filter it.

use crate::access::AccessEvent;
use crate::access::login::LoginEvent;
use crate::access::web::WebEvent;
use crate::catalog::CatalogEvent;
use crate::rows::Owner;
use crate::v1;

/// Declares an enum of events, each with its fields and its message. An event has the `Kind` with its own name, unless
/// another follows `as`.
macro_rules! events {
    (
        $(#[$doc:meta])*
        pub enum $name:ident {$(
            $variant:ident $({ $($field:ident: $type:ty),+ })? $(($inner:ident: $inner_type:ty))? $(as $kind:expr)?
                => $message:expr,
        )+}
    ) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, Debug)]
        #[expect(missing_docs, reason = "the message describes each variant")]
        pub enum $name {
            $($variant $({ $($field: $type),+ })? $(($inner_type))?,)+
        }

        #[allow(unused_variables, reason = "a message need not use every field")]
        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                let message: String = match self {
                    $($name::$variant $({ $($field),+ })? $(($inner))? => $message,)+
                };
                f.write_str(&message)
            }
        }

        #[allow(unused_variables, reason = "only the kind of a nested event depends on a field")]
        impl From<&$name> for Kind {
            fn from(event: &$name) -> Kind {
                match event {
                    $($name::$variant $({ $($field),+ })? $(($inner))? => events!(@kind $variant $($kind)?),)+
                }
            }
        }
    };
    (@kind $variant:ident) => { Kind::$variant };
    (@kind $variant:ident $kind:expr) => { $kind };
}
pub(super) use events;

impl From<&AccessEvent> for v1::EventKind {
    fn from(event: &AccessEvent) -> Self {
        match event {
            AccessEvent::TokenCreated { .. } => Self::TokenCreated,
            AccessEvent::NodeEnrolled { .. } => Self::NodeEnrolled,
            AccessEvent::MetadEnrolled { .. } => Self::MetadEnrolled,
            AccessEvent::MetadPromoted { .. } => Self::MetadPromoted,
            AccessEvent::MetadDemoted { .. } => Self::MetadDemoted,
            AccessEvent::MetadMoved { .. } => Self::MetadMoved,
            AccessEvent::MetadRemoved { .. } => Self::MetadRemoved,
            AccessEvent::UserCreated { .. } => Self::UserCreated,
            AccessEvent::UserDeleted { .. } => Self::UserDeleted,
            AccessEvent::AuthorityAdded => Self::AuthorityAdded,
            AccessEvent::AuthoritySwitched => Self::AuthoritySwitched,
            AccessEvent::AuthorityRetired => Self::AuthorityRetired,
            AccessEvent::Requested { .. } => Self::Requested,
            AccessEvent::Granted { .. } => Self::VolumeGranted,
            AccessEvent::Revoked { .. } => Self::VolumeRevoked,
            AccessEvent::NodeRevoked { .. } => Self::NodeRevoked,
            AccessEvent::TokensCancelled => Self::TokensCancelled,
            AccessEvent::Web(event) => event.into(),
        }
    }
}

impl From<&WebEvent> for v1::EventKind {
    fn from(event: &WebEvent) -> Self {
        match event {
            WebEvent::TokenCreated { .. } => Self::ApiTokenCreated,
            WebEvent::TokenRevoked { .. } => Self::ApiTokenRevoked,
            WebEvent::Login(LoginEvent::Invited { .. }) => Self::UserInvited,
            WebEvent::Login(LoginEvent::LoggedIn { .. }) => Self::UserLoggedIn,
            WebEvent::Login(LoginEvent::PasswordSet { .. }) => Self::PasswordSet,
            WebEvent::Login(LoginEvent::TotpSet { .. }) => Self::TotpSet,
            WebEvent::Login(LoginEvent::RoleSet { .. }) => Self::UserRoleSet,
            WebEvent::Login(LoginEvent::ProviderSet { .. }) => Self::OidcSet,
            WebEvent::Login(LoginEvent::CertificateSet { .. }) => Self::HttpsCertificateSet,
        }
    }
}

impl From<&CatalogEvent> for v1::EventKind {
    fn from(event: &CatalogEvent) -> Self {
        match event {
            CatalogEvent::Defined { owner: Owner::Project, .. } => Self::ProjectSet,
            CatalogEvent::Defined { .. } => Self::ClassSet,
            CatalogEvent::Deleted { owner: Owner::Project, .. } => Self::ProjectDeleted,
            CatalogEvent::Deleted { .. } => Self::ClassDeleted,
            CatalogEvent::Configured { .. } => Self::VolumeConfigured,
            CatalogEvent::Expired { .. } => Self::VolumeExpired,
        }
    }
}
