//! Raises the feature level once all daemons support a higher one, and notices upgrades that are left unfinished.
//!
//! The *feature level* is the set of stored and sent formats that the cluster may use. Each *build* of a
//! daemon supports a range of levels. The leader surveys the builds in the call `ListVersions`, and
//! `versions.rs` has the command that raises the level. An administrator can prevent that with the setting
//! `hold_level`.
//!
//! A daemon that is down prevents the raise, whatever it last ran. It may be in the middle of a downgrade.

use crate::core::calls::ids::ProposalKey;
use crate::core::leader::Core;
use crate::core::placement::planner::MixedVersions;
use crate::state::MetaState;
use crate::stored::LevelRaise;
use errors::health_codes;
use proto::Span;
use proto::compat::Build;
use schema::v1::{self, DaemonKind, Health, HealthCheck};
use std::collections::BTreeMap;

/// Mixed versions cause a warning after this long, which is enough for a rolling upgrade of most clusters.
const MIXED_WARN_AFTER: Span = Span::secs(3600);

impl Core {
    /// Describes all daemons, and proposes to raise the level if they are up and support a higher one.
    pub(crate) fn survey_versions(
        &mut self,
        state: &MetaState,
        metads: BTreeMap<u64, Option<Build>>,
    ) -> v1::Versions {
        let nodes = || state.nodes().iter().filter(|(_, node)| node.build.is_some());
        let mut daemons =
            Vec::from_iter(metads.iter().map(|(id, build)| {
                daemon(DaemonKind::Metad, id.to_string(), build.is_some(), build.as_ref())
            }));
        daemons.extend(nodes().map(|(id, node)| {
            let up = self.current_report(state, *id).is_some() && !node.is_stopped();
            daemon(DaemonKind::Blockd, node.name.clone(), up, node.build.as_ref())
        }));

        let builds = || metads.values().chain(nodes().map(|(_, node)| &node.build)).flatten();
        let supported = builds().map(|build| build.levels.max).min().unwrap_or(state.level());
        let hold = state.settings().hold_level;
        let all_up = daemons.iter().all(|daemon| daemon.up);
        // A new cluster has no level yet, and gets one without waiting.
        let may_rise = state.header().level.is_none_or(|level| level < supported && all_up && !hold);
        if may_rise && state.header().cluster.is_some() {
            self.propose_internal(ProposalKey::Level, LevelRaise { to: supported }.into());
        }

        let mixed = &mut self.planner.versions;
        mixed.versions = builds().map(|build| build.version.clone()).collect();
        if mixed.versions.len() > 1 {
            mixed.since.get_or_insert(self.now);
        } else {
            mixed.since = None;
        }
        v1::Versions { level: state.level().0.into(), hold, supported: supported.0.into(), daemons }
    }

    /// Returns a warning if the daemons have run different releases for a long time.
    pub(crate) fn versions_check(&self) -> Option<HealthCheck> {
        let MixedVersions { versions, since } = &self.planner.versions;
        let lasted = self.now.since((*since)?);
        if lasted < MIXED_WARN_AFTER {
            return None;
        }
        Some(HealthCheck {
            health: Health::Warn.into(),
            code: health_codes::CLUSTER_VERSIONS_MIXED.into(),
            text: format!(
                "The daemons run different releases: {}",
                Vec::from_iter(versions.clone()).join(", ")
            ),
            since_ms: Some(self.stamp_ms().saturating_sub(lasted.as_millis())),
            action: "finish the upgrade; blockctl host list --versions lists the daemons".into(),
            ..Default::default()
        })
    }
}

fn daemon(kind: DaemonKind, name: String, up: bool, build: Option<&Build>) -> v1::DaemonVersion {
    let Build { version, levels } = build.cloned().unwrap_or_else(|| Build::reported("", 0, 0));
    v1::DaemonVersion {
        kind: kind.into(),
        name,
        up,
        version,
        level_min: levels.min.0.into(),
        level_max: levels.max.0.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::calls::ids::Token;
    use crate::core::commands::op::Op;
    use crate::service::{ServiceEffect, ServiceEvent};
    use crate::stored::setting_set::Setting;
    use crate::stored::{ClusterInit, SettingSet};
    use proto::compat::FeatureLevel;
    use schema::refusal::AdminRefusal;

    /// Returns the effect of proposing a command of the first level for an administrator at `level`.
    fn propose_at(level: FeatureLevel) -> Option<ServiceEffect> {
        let op = Op::from(SettingSet { setting: Some(Setting::AutoBalance(false)) });
        let mut state = MetaState::new();
        let mut service = crate::Service::new();
        let init = Op::from(ClusterInit { cluster: proto::ClusterId(1), name: "c".into() });
        for (index, op) in (1..).zip([init, LevelRaise { to: level }.into()]) {
            state.apply(
                proto::LogIndex(index),
                &crate::core::commands::command::Command {
                    at_ms: 0,
                    uptime_ms: 0,
                    request: None,
                    caller: None,
                    op,
                },
            );
        }
        service.handle(proto::Time::ZERO, 0, &state, ServiceEvent::Wake);
        service.core.propose_for_admin(Token(1), None, op.clone());
        let effect = service.poll();
        let proposed = matches!(effect, Some(ServiceEffect::Propose { .. }));
        assert_eq!(service.core.propose_internal(ProposalKey::Level, op), proposed);
        effect
    }

    #[test]
    fn a_command_is_proposed_only_from_its_level_on() {
        let needed = FeatureLevel::FIRST;
        let level = FeatureLevel(needed.0 - 1);
        let response = Some(Err(AdminRefusal::LevelTooLow { needed, level }));
        assert_eq!(propose_at(level), Some(ServiceEffect::RespondToAdmin { token: Token(1), response }));
        assert!(matches!(propose_at(needed), Some(ServiceEffect::Propose { .. })));
    }
}
