//! The names that certificates carry.

use crate::pki::{Error, invalid};
use proto::{ClusterId, NodeId};
use std::fmt;
use std::str::FromStr;

/// The holder of a certificate. The variant determines what the holder may do.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Subject {
    /// A blockd. It may replicate data and use metad's node service.
    Node(NodeId),
    /// A metad, with its Raft member id.
    Metad(u64),
    /// A person or program that metad knows by this name.
    User(String),
}

/// A subject within one cluster. A certificate holds it as the URI `blockd://CLUSTER/KIND/NAME`.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Identity {
    /// The cluster whose authority issued the certificate.
    pub cluster: ClusterId,
    /// The holder.
    pub subject: Subject,
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Subject::Node(node) => write!(f, "node/{}", node.0),
            Subject::Metad(id) => write!(f, "metad/{id}"),
            Subject::User(name) => write!(f, "user/{name}"),
        }
    }
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "blockd://{:032x}/{}", self.cluster.0, self.subject)
    }
}

impl FromStr for Identity {
    type Err = Error;

    fn from_str(uri: &str) -> Result<Identity, Error> {
        let parse = || {
            let (cluster, rest) = uri.strip_prefix("blockd://")?.split_once('/')?;
            let subject = match rest.split_once('/')? {
                ("node", id) => Subject::Node(NodeId(id.parse().ok()?)),
                ("metad", id) => Subject::Metad(id.parse().ok()?),
                ("user", name) if !name.is_empty() => Subject::User(name.into()),
                _ => return None,
            };
            Some(Identity { cluster: ClusterId(u128::from_str_radix(cluster, 16).ok()?), subject })
        };
        parse().ok_or(uri).map_err(invalid("identity"))
    }
}
