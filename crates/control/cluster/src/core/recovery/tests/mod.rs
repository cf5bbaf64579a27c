//! Tests of recovery.

mod absence;
pub(crate) mod restore;
mod restore_costs;
mod stale;

use proto::inventory::BranchInventory;

/// Splits an inventory into messages of at most `max_replicas` replicas each. A branch may span several
/// messages. The result has at least one message, even for an empty drive.
fn split_into_parts(branches: Vec<BranchInventory>, max_replicas: usize) -> Vec<Vec<BranchInventory>> {
    let mut parts = vec![Vec::new()];
    let mut remaining = max_replicas;
    for mut branch in branches {
        loop {
            let rest = branch.replicas.split_off(branch.replicas.len().min(remaining));
            remaining -= branch.replicas.len();
            let more = BranchInventory { replicas: rest, ..branch.clone() };
            parts.last_mut().expect("there is always a current part").push(branch);
            if more.replicas.is_empty() {
                break;
            }
            parts.push(Vec::new());
            branch = more;
            remaining = max_replicas;
        }
        if remaining == 0 {
            parts.push(Vec::new());
            remaining = max_replicas;
        }
    }
    parts
}
