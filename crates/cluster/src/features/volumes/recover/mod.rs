//! Returns a volume to a snapshot or a backup.

mod points;
#[cfg(test)]
mod tests;

use super::Leader;
use crate::registry::Registry;
use schema::rpc;

pub(super) fn register(registry: &mut Registry<Leader>) {
    registry.read(rpc::ListRestorePoints, points::list);
}
