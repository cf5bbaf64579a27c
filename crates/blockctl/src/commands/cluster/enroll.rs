//! `blockctl cluster init` and `cluster join`: giving the local metad a cluster.

use crate::context::Context;
use crate::error::Result;
use crate::output::Output;
use api::v1;
use client::control::LocalRpc;
use serde_json::json;
use std::time::Duration;

/// The time that the local metad may take to create or join a cluster.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Create a new cluster with this host's metad as its first member.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("cluster init"))]
pub struct Init {
    /// Name of the cluster.
    #[arg(long, default_value = "blockd")]
    name: String,
    /// Name of this host in the cluster [default: the short host name]
    #[arg(long)]
    node_name: Option<String>,
}

impl Init {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let (name, socket) = (self.name, context.local_socket()?);
        let change = context.local_change(&format!("create cluster {name}"))?;
        let request = v1::InitRequest { name: name.clone(), host_name: self.node_name.unwrap_or_default() };
        let Some(created) = change.send_local(&socket, TIMEOUT, request, LocalRpc::init).await? else {
            return Ok(change.preview());
        };
        let id = hex::encode(&created.cluster);
        Ok(Output::new(
            "cluster.init/1",
            json!({"name": name, "cluster": id}),
            format!("Created cluster {name} ({id})"),
        ))
    }
}

/// Add this host's metad to a cluster.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("cluster join $TOKEN"))]
pub struct Join {
    /// Join token, as printed by `cluster token`.
    token: String,
    /// Name of this host in the cluster [default: the short host name]
    #[arg(long)]
    node_name: Option<String>,
}

impl Join {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let (change, socket) = (context.local_change("join the cluster")?, context.local_socket()?);
        let request = v1::JoinRequest { token: self.token, name: self.node_name.unwrap_or_default() };
        let Some(joined) = change.send_local(&socket, TIMEOUT, request, LocalRpc::join).await? else {
            return Ok(change.preview());
        };
        let json = json!({"metad": joined.id, "cluster": hex::encode(&joined.cluster)});
        Ok(Output::new("cluster.join/1", json, format!("Joined the cluster as metad {}", joined.id)))
    }
}
