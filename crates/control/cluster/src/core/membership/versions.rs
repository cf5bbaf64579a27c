//! The Raft commands for the cluster's feature level, and for the programs that the nodes run.
//!
//! The *feature level* is the set of stored and sent formats that the cluster may use. A *build* is a
//! daemon's release with the range of levels that it supports. A node records its build when it registers,
//! and the leader proposes a raise when all daemons allow it (`upgrades.rs`).
//!
//! Invariant: the level never falls, and every node's recorded program supports it. A registration and a raise are
//! both commands, so a node that is downgraded during a raise either prevents the raise or is refused.

use crate::core::commands::answer::AdminResponse;
use crate::core::commands::op::{Apply, Decision, HoldRule};
use crate::core::hooks::Fact;
use crate::core::tables::changelog::Change;
use crate::state::MetaState;
use crate::stored::{LevelRaise, NodeBuild};
use errors::{ErrorCode, Failure};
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
        let message = format!(
            "{program} {} is too {} for this cluster",
            build.version,
            if build.levels.max < level { "old" } else { "new" }
        );
        let failure = Failure::new(ErrorCode::INCOMPATIBLE_RELEASE, message)
            .cause(format!(
                "it supports feature levels {}, and the cluster is at level {level}",
                build.levels
            ))
            .fix("install the release that the other hosts run; blockctl host list --versions shows it");
        Err(failure.into())
    }
}

impl Apply for NodeBuild {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, _: u64) -> Decision {
        let NodeBuild { node: id, ref build } = *self;
        state.admit_build("blockd", build)?;
        let missing = || AdminRefusal::NotFound { noun: ObjectKind::Node, name: id.to_string() };
        state.nodes.get_mut(&id).ok_or_else(missing)?.build = Some(build.clone());
        Ok(AdminResponse::Done)
    }

    fn request_text(&self, _: &MetaState) -> Option<String> {
        None
    }

    fn audit_text(&self) -> (String, String) {
        (self.node.to_string(), format!("version={}", self.build.version))
    }
}

impl Apply for LevelRaise {
    type Output = bool;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> bool {
        let to = self.to;
        let is_allowed = state.header.level.is_none_or(|level| level < to && !state.settings.hold_level);
        let mut builds = state.nodes.values().filter_map(|node| node.build.as_ref());
        if !is_allowed || !builds.all(|build| build.levels.contains(to)) {
            return false;
        }

        let from = state.level();
        let is_first_level = state.header.level.is_none();
        state.header.level = Some(to);
        if !is_first_level {
            state.log_event(at, EventKind::LevelRaised { from, to });
        }
        state.announce(Fact::LevelRaised { at, from });
        state.record_change(Change::Settings);
        true
    }
}
