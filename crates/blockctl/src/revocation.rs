//! Warns where the replacement of a credential, a role or a grant is not yet in force. metad checks deletions itself.
//!
//! A daemon without a leader keeps its NBD connections and its recent tokens, so that guests and monitoring survive a
//! lost quorum. Only the administrator can tell whether such a daemon is stopped or cut off.

use crate::prelude::*;

/// Describes each daemon that cannot learn of a revocation.
#[derive(Default)]
pub struct Unreached(Vec<String>);

impl Unreached {
    /// Finds the nodes, which enforce grants. A dry run finds none.
    pub async fn nodes(context: &Context) -> Result<Unreached> {
        if context.dry_run {
            return Ok(Unreached::default());
        }
        let nodes =
            empty_if_denied(context.control()?.call(v1::ListNodesRequest {}, Rpc::list_nodes).await)?.nodes;
        // A node that is held down still sends heartbeats.
        let down = nodes.iter().filter(|node| !node.up && node.held_out_ms.is_none());
        Ok(Unreached(down.map(|node| format!("node {} is down", node.name)).collect()))
    }

    /// Also finds the metads, which accept tokens. Call it before the change, which may revoke the caller's own access.
    pub async fn daemons(context: &Context) -> Result<Unreached> {
        let mut all = Unreached::nodes(context).await?;
        if !context.dry_run {
            let status = empty_if_denied(context.control()?.call(v1::StatusRequest {}, Rpc::status).await)?;
            let down =
                status.checks.into_iter().filter(|check| check.code == proto::health_codes::METAD_DOWN);
            all.0.extend(down.map(|check| check.text));
        }
        Ok(all)
    }

    /// Prints the daemons. The command still succeeds, because a script must not discard its new secret.
    pub fn warn(&self) {
        if !self.0.is_empty() {
            eprintln!(
                "The change is saved, but not yet in force everywhere: {}.\n\
                 A daemon that is only cut off keeps its NBD connections, and lets old tokens read for up to two hours.\n\
                 Make sure that these daemons are stopped, or reconnect them. Do not repeat the command.",
                self.0.join("; ")
            );
        }
    }
}
