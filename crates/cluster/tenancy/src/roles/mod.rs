//! Decides who may do what, for gRPC, HTTP and NBD. `docs/guides/roles.md` describes the result.
//!
//! [`table`] lists every *action* with the callers that may perform it, and [`Principal::may`] consults it. The table
//! knows nothing about objects: metad's leader confines a caller to the volumes of its project.

pub mod table;

use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// The role of a user or of an API token. Variants are stored by position, so new ones go at the end.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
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

    /// Returns the name that commands and the API use.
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
/// The API writes it as one string, `ROLE` or `ROLE:PROJECT`. A release that knows no projects therefore rejects the
/// administrator of a project, whereas it would ignore a separate field and create an administrator of the cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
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

    /// Returns whether the table allows `action` to the holder.
    #[must_use]
    pub fn allow(&self, action: &str) -> bool {
        table::admits(action, table::holder(self))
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
    /// Returns whether the table allows `action`. An action that it does not list is denied.
    #[must_use]
    pub fn may(&self, action: &str) -> bool {
        table::admits(action, table::principal(self))
    }

    /// Returns the project to which the caller is confined.
    #[must_use]
    pub fn project(&self) -> Option<&str> {
        if let Principal::Holder(rights) = self { rights.project.as_deref() } else { None }
    }
}

/// Returns the action for the path of a gRPC request: `CreateVolume` for `ClusterService`, and `NodeService/Call` for
/// any other service.
#[must_use]
pub fn grpc_action(path: &str) -> &str {
    let call = path.strip_prefix("/blockd.v1.").unwrap_or(path);
    call.strip_prefix("ClusterService/").unwrap_or(call)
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

    #[test]
    fn an_unlisted_action_is_denied_to_everyone() {
        let admin = Principal::Holder(Rights::cluster(Role::Admin));
        for caller in [Principal::Root, Principal::Metad, admin] {
            assert!(caller.may("DeleteVolume") && !caller.may("DeleteEverything") && !caller.may(""));
        }
    }

    #[test]
    fn no_action_is_listed_twice() {
        let mut actions = Vec::from_iter(table::actions());
        actions.sort_unstable();
        assert_eq!(actions.windows(2).find(|pair| pair[0] == pair[1]), None);
    }
}
