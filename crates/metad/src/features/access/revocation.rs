//! Checks that the daemons that enforce a revocation were in contact with the leader after its commit.
//!
//! A daemon without a leader keeps its NBD connections and its recent tokens, so that guests and monitoring survive a
//! lost quorum. Only the administrator can tell whether such a daemon is stopped or cut off.
//!
//! A call may skip the check if the state before it proves that it only adds access. That must not include the case
//! in which nothing changes, because such a call may be the retry of a revocation.

use crate::access::refuse;
use crate::driver::{Driver, ShuttingDown};
use crate::rpc::members::Members;
use errors::ErrorCode;
use grpc::v1::Done;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::Status;

/// How long to wait for the daemons. It does not follow `node_dead`, because clients retry a call after five seconds.
const TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A node that is marked down is awaited only if it was in contact this recently, as it is while it is held down.
const RECENT: Duration = Duration::from_millis(1500);

/// The kind of access that a committed change has removed. It determines which daemons must learn of the change.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Revoked<'a> {
    /// Access to a volume, which the nodes enforce.
    Grant,
    /// The certificate of the named node, which the other nodes must refuse.
    Node(&'a str),
    /// A user's certificate, role, token or session, which nodes and metads accept.
    Credential,
}

impl Revoked<'_> {
    /// Waits for the daemons, and fails with E2108 if any is missing.
    pub async fn confirm(self, members: &Members) -> Result<Done, Status> {
        let unreached = self.unreached(members).await?;
        if unreached.is_empty() {
            return Ok(Done {});
        }
        let message = format!("the change is saved, but not yet in force on {}", unreached.join(", "));
        let cause =
            "a daemon that is cut off keeps its connections, and lets old tokens read for up to two hours";
        let fix = "make sure that these daemons are stopped, or reconnect them; do not repeat the request";
        Err(refuse(ErrorCode::REVOCATION_NOT_IN_FORCE, [&message, cause, fix]))
    }

    /// Waits for the daemons, and names the missing ones, as in `node n1`.
    ///
    /// A call that issues a new credential returns this list, because an error would make its caller discard the credential.
    pub async fn unreached(self, members: &Members) -> Result<Vec<String>, ShuttingDown> {
        if self == Revoked::Credential {
            // Each daemon forgets the token at its next check.
            sleep(grpc::tokens::RECHECK_INTERVAL).await;
        }
        let committed = Instant::now();
        let mut unreached = Vec::new();
        if self == Revoked::Credential {
            unreached.extend(unreached_metads(members, committed + TIMEOUT).await);
        }
        unreached.extend(unreached_nodes(&members.driver, self, committed).await?);
        Ok(unreached)
    }
}

/// Names the nodes that do not make contact twice after `committed`.
///
/// Nodes do not acknowledge the updates on their watch streams, and a single heartbeat may have been sent before the commit.
async fn unreached_nodes(
    driver: &Driver,
    revoked: Revoked<'_>,
    committed: Instant,
) -> Result<Vec<String>, ShuttingDown> {
    loop {
        let mut nodes = driver.node_contacts().await?;
        nodes.retain(|node| revoked != Revoked::Node(&node.name));
        nodes.retain(|node| node.previous.is_none_or(|at| at <= committed));
        let may_respond =
            nodes.iter().any(|node| node.is_up || node.latest.is_some_and(|at| at.elapsed() < RECENT));
        if !may_respond || committed.elapsed() >= TIMEOUT {
            return Ok(nodes.iter().map(|node| format!("host {}", node.name)).collect());
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Names the other metads that do not respond, or do not apply the leader's current log by `deadline`.
///
/// A standby only has to respond, because it receives no log and asks the leader about each token.
async fn unreached_metads(members: &Members, deadline: Instant) -> Vec<String> {
    let metrics = members.leadership.metrics();
    let index = metrics.last_log_index.unwrap_or(0);
    let voters = members.voters().unwrap_or_default();
    let mut unreached = members.driver.roster().access.metads().clone();
    unreached.remove(&members.id);
    let mut awaited = unreached.clone();
    awaited.retain(|id, _| voters.get(id) != Some(&false));
    while !awaited.is_empty() && Instant::now() < deadline {
        let addresses = awaited.iter().map(|(id, metad)| (*id, metad.address.clone())).collect();
        let Ok(responses) = timeout_at(deadline, members.contact(addresses)).await else { break };
        for (id, response) in responses {
            if let Some(info) = response {
                let receives_log = metrics.membership_config.membership().get_node(&id).is_some();
                if receives_log && info.applied < index {
                    continue;
                }
                unreached.remove(&id);
            }
            awaited.remove(&id);
        }
        sleep(POLL_INTERVAL).await;
    }
    unreached.values().map(|metad| format!("metadata server {}", metad.name)).collect()
}
