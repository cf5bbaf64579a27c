//! Where alerts go, and which incidents each target has been notified of. metad sends them.
//!
//! This feature builds on no other.

mod commands;
#[cfg(test)]
mod tests;

use crate::registry::{Feature, Registry};
use crate::state::MetaState;
use crate::stored::Announced;
use errors::{ErrorCode, Failure};
use schema::refusal::AdminRefusal;
use schema::rows::AlertTarget;
use schema::table::Table;
use std::collections::BTreeMap;

schema::tables! {
    /// This feature's part of the replicated state.
    pub(crate) struct Tables in "alerts" {
        targets: Table<String, AlertTarget>,
        announced: Table<String, Announced>,
    }
}

/// This feature's part of the leader.
#[derive(Debug, Default)]
pub(crate) struct Leader {}

impl Feature for Leader {
    fn register(registry: &mut Registry<Self>) {
        commands::register(registry);
    }
}

/// Returns all targets by name.
pub fn targets(state: &MetaState) -> &BTreeMap<String, AlertTarget> {
    &state.features.alerts.targets
}

/// Returns the incidents of a target, if it exists.
pub fn announced<'a>(state: &'a MetaState, target: &str) -> Option<&'a Announced> {
    state.features.alerts.announced.get(target)
}

/// Returns the refusal for a name that no target has.
pub fn unknown_target(name: &str) -> AdminRefusal {
    let failure = Failure::new(ErrorCode::NOT_FOUND, format!("Alert target {name:.80} does not exist"));
    failure.fix("blockctl alert list").into()
}
