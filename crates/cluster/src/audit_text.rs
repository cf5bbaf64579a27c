//! Describes the commands that metad submits, for the audit log. The text of a call comes from [`schema::request`].

use crate::core::commands::command::Op;
use crate::core::placement::pools::PoolOp;
use crate::features::access::web::WebOp;
use crate::features::access::{AccessOp, Applicant};
use crate::features::keys::KeyOp;

fn words(words: impl IntoIterator<Item = String>) -> String {
    Vec::from_iter(words.into_iter().filter(|word| !word.is_empty())).join(" ")
}

fn flag(name: &str, is_set: bool) -> String {
    if is_set { name.into() } else { String::new() }
}

impl Op {
    /// Returns the object and the arguments of a command that metad has built, for the audit log.
    pub fn audit_text(&self) -> (String, String) {
        match self {
            Op::Access(op) => (access_object(op), access_detail(op)),
            Op::ClusterInit { name, .. } => (name.clone(), String::new()),
            Op::NodeAdd { name, zone, address, .. } | Op::NodeRejoin { name, zone, address, .. } => {
                (name.clone(), format!("zone={zone} address={address}"))
            }
            Op::NodeRegister { node, zone, address, .. } => {
                (node.to_string(), format!("zone={zone} address={address}"))
            }
            Op::NodeBuild { node, build } => (node.to_string(), format!("version={}", build.version)),
            Op::DriveAdd { node, drive, path, .. } => (drive.to_string(), format!("node={node} path={path}")),
            // The mount history is the proof that a node has the drive.
            Op::DriveMove { drive, to, .. } => (drive.to_string(), format!("to={to}")),
            Op::Pools(PoolOp::Register(new)) => (new.drive.to_string(), format!("{new:?}")),
            Op::Keys(KeyOp::Erase(key)) => (key.to_string(), String::new()),
            Op::Keys(KeyOp::Rewrap(keys) | KeyOp::Import(keys)) => {
                (String::new(), format!("keys={}", keys.len()))
            }
            // The values and the tickets may be secret.
            Op::Records(commit) => (
                words(commit.writes.keys().take(4).cloned()),
                commit.event.iter().map(|event| event.text.clone()).collect(),
            ),
            _ => Default::default(),
        }
    }
}

fn access_object(op: &AccessOp) -> String {
    match op {
        AccessOp::UserCreate { name, .. } | AccessOp::UserDelete { name } => format!("user/{name}"),
        AccessOp::Web(WebOp::TokenCreate { name, .. } | WebOp::TokenRevoke { name }) => {
            format!("token/{name}")
        }
        AccessOp::Web(WebOp::Login(op)) => op.audit_object(),
        AccessOp::Grant { volume, user, .. } | AccessOp::Revoke { volume, user } => {
            format!("{volume} user/{user}")
        }
        AccessOp::MetadMove { id, .. } | AccessOp::MetadRemove { id } => format!("metad/{id}"),
        AccessOp::NodeRevoke { name }
        | AccessOp::Enroll {
            applicant: Applicant::Node { name, .. } | Applicant::Metad { name, .. }, ..
        } => name.clone(),
        _ => String::new(),
    }
}

/// Even the digests of tokens stay out of the log, because it is copied to other systems.
fn access_detail(op: &AccessOp) -> String {
    match op {
        AccessOp::TokenCreate { ttl_ms, node_only, .. } => {
            words([format!("ttl_ms={ttl_ms}"), flag("node-only", *node_only)])
        }
        AccessOp::Enroll { applicant: Applicant::Node { address, .. }, .. } => {
            format!("node address={address}")
        }
        AccessOp::Enroll { applicant: Applicant::Metad { address, .. }, .. } => {
            format!("metad address={address}")
        }
        AccessOp::MetadMove { address, .. } => format!("address={address}"),
        AccessOp::UserCreate { user, replace, .. } => {
            words([format!("role={}", user.role), flag("replace", *replace)])
        }
        AccessOp::Web(WebOp::TokenCreate { rights, replace, .. }) => {
            words([format!("role={rights}"), flag("replace", *replace)])
        }
        AccessOp::Grant { read_only, .. } => flag("read-only", *read_only),
        AccessOp::Web(WebOp::Login(op)) => op.audit_detail(),
        AccessOp::Rotate(step) => format!("{step:?}"),
        AccessOp::Log(event) => event.to_string(),
        _ => String::new(),
    }
}
