//! The cluster's feature level, and the programs that the nodes run.
//!
//! Invariant: the level never falls, and every node's recorded program supports it. A registration and a raise are
//! both commands, so a node that is downgraded during a raise either prevents the raise or is refused.

use crate::core::commands::answer::AdminResponse;
use crate::core::commands::dispatch::Decision;
use crate::core::tables::Key;
use crate::core::tables::changelog::Change;
use crate::state::MetaState;
use proto::NodeId;
use proto::compat::{Build, FeatureLevel};
use schema::event::EventKind;
use schema::refusal::{AdminRefusal, ObjectKind};

impl MetaState {
    /// Returns the feature level up to which formats may be used.
    pub fn level(&self) -> FeatureLevel {
        self.header.level.unwrap_or(FeatureLevel::FIRST)
    }

    /// Checks that a daemon can run at the cluster's feature level. `program` is `blockd` or `metad`.
    ///
    /// # Errors
    ///
    /// Refuses a daemon that is too old or too new.
    pub fn admit_build(&self, program: &str, build: &Build) -> Result<(), AdminRefusal> {
        let level = self.level();
        // Until the first leader has chosen the level, a daemon can only be too old.
        let is_admitted = match self.header.level {
            Some(_) => build.levels.contains(level),
            None => build.levels.max >= level,
        };
        if is_admitted {
            return Ok(());
        }
        Err(AdminRefusal::IncompatibleBuild { program: program.into(), build: build.clone(), level })
    }

    pub(crate) fn apply_node_build(&mut self, id: NodeId, build: &Build) -> Decision {
        self.admit_build("blockd", build)?;
        let missing = || AdminRefusal::NotFound { noun: ObjectKind::Node, name: id.to_string() };
        self.nodes.get_mut(&id).ok_or_else(missing)?.build = Some(build.clone());
        self.mark_dirty(Key::Node(id));
        Ok(AdminResponse::Done)
    }

    pub(crate) fn apply_level_raise(&mut self, at: u64, to: FeatureLevel) -> bool {
        let is_allowed = self.header.level.is_none_or(|level| level < to && !self.settings.hold_level);
        let mut builds = self.nodes.values().filter_map(|node| node.build.as_ref());
        if !is_allowed || !builds.all(|build| build.levels.contains(to)) {
            return false;
        }
        if let Some(from) = self.header.level.replace(to) {
            self.log_event(at, EventKind::LevelRaised { from, to });
        }
        self.record_change(Change::Settings);
        true
    }
}
