//! The clusters that nodes claim to belong to when they contact this metad.
//!
//! A recovery from the drives starts with an empty state, which any cluster ID would fit. Only the nodes can
//! tell that the operator has mistyped it.

use api::v1::ErrorDetail;
use proto::{ClusterId, exit};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tonic::{Code, Status};

/// How long a recovery waits for a node. Nodes without a leader contact every metad several times a second.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of different clusters that are remembered.
const CLUSTERS_MAX: usize = 16;

/// A cloneable handle to the set of claimed clusters.
#[derive(Clone, Default)]
pub struct Claims(Arc<watch::Sender<BTreeSet<ClusterId>>>);

impl Claims {
    /// Records the cluster ID in a node's request. It is empty if the node has not joined yet.
    pub fn record(&self, cluster: &[u8]) {
        let Ok(id) = cluster.try_into().map(u128::from_be_bytes) else { return };
        self.0.send_if_modified(|all| all.len() < CLUSTERS_MAX && all.insert(ClusterId(id)));
    }

    /// Waits for a node of `cluster`, and fails if none appears.
    pub async fn confirm(&self, cluster: ClusterId) -> Result<(), Status> {
        let mut claimed = self.0.subscribe();
        let confirmed = claimed.wait_for(|all| all.contains(&cluster));
        if tokio::time::timeout(CONFIRMATION_TIMEOUT, confirmed).await.is_ok() {
            return Ok(());
        }
        let others: Vec<String> = self.0.borrow().iter().map(|id| format!("{:032x}", id.0)).collect();
        let (cause, fix) = if others.is_empty() {
            let fix = "start a node that has this metad's address in its blockd.toml, \
                       or check the ID and add --offline";
            ("no node has contacted this metad".into(), fix)
        } else {
            (
                format!("the nodes that contact this metad belong to {}", others.join(" and ")),
                "correct --cluster",
            )
        };
        let detail = ErrorDetail {
            code: 1784,
            message: format!("no node confirms the cluster ID {:032x}; nothing was changed", cluster.0),
            cause,
            fix: fix.into(),
            leader: None,
            exit_code: exit::PRECONDITION.into(),
        };
        Err(api::error::status(Code::FailedPrecondition, &detail))
    }
}
