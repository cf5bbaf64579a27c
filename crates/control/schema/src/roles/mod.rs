//! Decides who may do what, for gRPC, HTTP and NBD. `docs/guides/users.md` describes the result.
//!
//! The schema gives the [`Callers`] of each call, and [`privileges`] those of the options that need more. Neither
//! depends on objects: metad's leader confines a caller to the volumes of its project.

pub mod privileges;

use privileges::Privilege;
use std::fmt;
use std::str::FromStr;

/// The role of a user or of an API token.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    /// May do everything. In a project, may do what an operator may, and also erase data and override safeguards.
    Admin,
    /// May read, and may create, change and delete volumes and snapshots.
    Operator,
    /// May only read metadata.
    Viewer,
    /// May create volumes, and manage those for which it has a writable grant.
    Provisioner,
    /// May only open the volumes that are granted to it.
    Nbd,
}

impl Role {
    const ALL: [Role; 5] = [Role::Admin, Role::Operator, Role::Viewer, Role::Provisioner, Role::Nbd];

    /// Returns the name that commands and the API use. The metadata stores it too, so it must not change.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Role::Admin => "admin",
            Role::Operator => "operator",
            Role::Viewer => "viewer",
            Role::Provisioner => "provisioner",
            Role::Nbd => "nbd",
        }
    }
}

/// A role, and where it applies.
///
/// The API writes it as one string, `ROLE` or `ROLE:PROJECT`, so that no reader can overlook the project.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Rights {
    /// The holder's role.
    pub role: Role,
    /// The project to which the holder is confined, if any.
    pub project: Option<String>,
}

impl Rights {
    /// Returns the rights of `role` in the whole cluster.
    #[must_use]
    pub fn cluster(role: Role) -> Rights {
        Rights { role, project: None }
    }

    /// Returns whether the holder has the privilege.
    #[must_use]
    pub fn allow(&self, privilege: Privilege) -> bool {
        Principal::Holder(self.clone()).may(privilege)
    }

    /// Returns whether the role is one for the dashboard and the HTTP API.
    #[must_use]
    pub fn may_log_in(&self) -> bool {
        matches!(self.role, Role::Admin | Role::Operator | Role::Viewer)
    }

    /// Returns whether these rights allow every call that `other` allows.
    #[must_use]
    pub fn cover(&self, other: &Rights) -> bool {
        let is_higher = matches!((self.role, other.role), (Role::Admin, _) | (Role::Operator, Role::Viewer));
        (is_higher || self.role == other.role) && (self.project.is_none() || self.project == other.project)
    }

    /// Describes the rights for a message, as `viewer` or `viewer in project lab`.
    #[must_use]
    pub fn describe(&self) -> String {
        match &self.project {
            Some(project) => format!("{} in project {project}", self.role.as_str()),
            None => self.role.as_str().into(),
        }
    }
}

impl fmt::Display for Rights {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.role.as_str())?;
        self.project.iter().try_for_each(|project| write!(f, ":{project}"))
    }
}

impl FromStr for Rights {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Rights, &'static str> {
        let (role, project) = text.split_once(':').map_or((text, None), |(role, name)| (role, Some(name)));
        let role = if role == "read-only" { "viewer" } else { role };
        match (Role::ALL.into_iter().find(|known| known.as_str() == role), project) {
            (None, _) => Err("the role must be admin, operator, viewer, provisioner or nbd"),
            (Some(Role::Nbd), Some(_)) => {
                Err("the role nbd has no project, and needs a grant for each volume")
            }
            (Some(_), Some("")) => Err("the name of the project is empty"),
            (Some(role), project) => Ok(Rights { role, project: project.map(String::from) }),
        }
    }
}

/// The kind of caller, as authentication has established it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Principal {
    /// A client without a certificate or a token.
    Anonymous,
    /// A blockd.
    Node,
    /// A metad, for itself or for root on its host.
    Metad,
    /// A client of a daemon's local socket.
    Root,
    /// A user or an API token.
    Holder(Rights),
}

impl Principal {
    /// Returns whether the caller has the privilege.
    #[must_use]
    pub fn may(&self, privilege: Privilege) -> bool {
        privilege.callers.include(self)
    }

    /// Returns the project to which the caller is confined.
    #[must_use]
    pub fn project(&self) -> Option<&str> {
        if let Principal::Holder(rights) = self { rights.project.as_deref() } else { None }
    }
}

/// A set of kinds of callers. The default is empty. Each set of users includes the higher roles.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Callers(u16);

/// Anonymous clients and users with the role `nbd`.
const OTHER: u16 = 1;
const NODE: u16 = 1 << 1;
const METAD: u16 = 1 << 2;
const ROOT: u16 = 1 << 3;
const ADMIN: u16 = 1 << 4;
const OPERATOR: u16 = 1 << 5;
const VIEWER: u16 = 1 << 6;
const PROJECT_ADMIN: u16 = 1 << 7;
const PROJECT_OPERATOR: u16 = 1 << 8;
const PROJECT_VIEWER: u16 = 1 << 9;
const PROVISIONER: u16 = 1 << 10;

impl Callers {
    /// Every client, even without a certificate or a token.
    pub const ANYONE: Callers = Callers(u16::MAX);
    /// The blockd daemons.
    pub const NODES: Callers = Callers(NODE);
    /// The metad daemons.
    pub const METADS: Callers = Callers(METAD);
    /// The clients of a daemon's local socket.
    pub const ROOT: Callers = Callers(ROOT);
    /// The administrators of the whole cluster, including root on a host with a metad.
    pub const CLUSTER_ADMINS: Callers = Callers(ADMIN);
    /// The operators of the whole cluster.
    pub const CLUSTER_OPERATORS: Callers = Callers(ADMIN | OPERATOR);
    /// The viewers of the whole cluster.
    pub const CLUSTER_VIEWERS: Callers = Callers(ADMIN | OPERATOR | VIEWER);
    /// The operators of a project, but not those of the whole cluster.
    pub const PROJECT_OPERATORS: Callers = Callers(PROJECT_ADMIN | PROJECT_OPERATOR);
    /// The administrators of the cluster or of a project.
    pub const ADMINS: Callers = Callers(ADMIN | PROJECT_ADMIN);
    /// The operators of the cluster or of a project.
    pub const OPERATORS: Callers = Callers::CLUSTER_OPERATORS.and(Callers::PROJECT_OPERATORS);
    /// The viewers of the cluster or of a project.
    pub const VIEWERS: Callers = Callers::OPERATORS.and(Callers(VIEWER | PROJECT_VIEWER));
    /// The users with the role `provisioner`, with or without a project.
    pub const PROVISIONERS: Callers = Callers(PROVISIONER);

    /// Returns the union of two sets.
    #[must_use]
    pub const fn and(self, others: Callers) -> Callers {
        Callers(self.0 | others.0)
    }

    /// Returns whether `principal` is in the set.
    #[must_use]
    pub fn include(self, principal: &Principal) -> bool {
        let kinds = match principal {
            Principal::Anonymous => OTHER,
            Principal::Node => NODE,
            Principal::Metad => METAD | ADMIN,
            Principal::Root => ROOT | ADMIN,
            Principal::Holder(Rights { role, project }) => match (role, project) {
                (Role::Admin, None) => ADMIN,
                (Role::Operator, None) => OPERATOR,
                (Role::Viewer, None) => VIEWER,
                (Role::Admin, Some(_)) => PROJECT_ADMIN,
                (Role::Operator, Some(_)) => PROJECT_OPERATOR,
                (Role::Viewer, Some(_)) => PROJECT_VIEWER,
                (Role::Provisioner, _) => PROVISIONER,
                (Role::Nbd, _) => OTHER,
            },
        };
        self.0 & kinds != 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rights_are_parsed_and_printed() {
        for text in ["admin", "operator:lab", "viewer", "provisioner:lab", "nbd"] {
            assert_eq!(text.parse::<Rights>().unwrap().to_string(), text);
        }
        assert_eq!("read-only:lab".parse::<Rights>().unwrap().to_string(), "viewer:lab");
        for text in ["", "root", "admin:", "nbd:lab", ":lab"] {
            assert!(text.parse::<Rights>().is_err(), "{text}");
        }
    }
}
