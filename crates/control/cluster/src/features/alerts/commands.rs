//! The commands for the targets of alerts, and for their incidents.

use super::{Leader, announced, targets, unknown_target};
use crate::core::commands::answer::AdminResponse;
use crate::core::commands::op::{Apply, Decision, HoldRule};
use crate::core::commands::validate::check_name;
use crate::registry::{Registry, View};
use crate::state::MetaState;
use crate::stored::{AlertTargetRemove, AlertTargetSet, AlertsAnnounced, Announced};
use schema::refusal::{AdminRefusal, RecordRefusal};
use schema::rows::NewEvent;
use schema::v1::EventKind;

/// The size limit of each command in bytes, which keeps its Raft entry and its row small.
const COMMAND_MAX: usize = 256 << 10;

pub(super) fn register(registry: &mut Registry<Leader>) {
    registry.command::<AlertTargetSet>();
    registry.command::<AlertTargetRemove>();
    registry.command::<AlertsAnnounced>();
}

fn check_size(command: &impl prost::Message) -> Result<(), AdminRefusal> {
    if command.encoded_len() > COMMAND_MAX {
        let problem = "the settings or the open problems of an alert target may have 256 KiB".into();
        return Err(RecordRefusal::Invalid { problem }.into());
    }
    Ok(())
}

impl Apply for AlertTargetSet {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let AlertTargetSet { name, target } = self;
        check_name(name)?;
        if targets(state).get(name).is_none_or(|old| old.url != target.url || old.to != target.to) {
            // New recipients know of no incident. Those that a wrong address has kept from them are still sent.
            let mut log = announced(state, name).map(|row| row.log.clone()).unwrap_or_default();
            for incident in &mut log.incidents {
                incident.delivered = 0;
            }
            log.summarized_ms = state.uptime_ms();
            let row = Announced { log, revision: state.applied().0 };
            state.features.alerts.announced.insert(name.clone(), row);
        }
        state.features.alerts.targets.insert(name.clone(), target.clone());
        let text = format!("Set alert target {name} ({})", target.kind());
        state.log_event(at, NewEvent::info(EventKind::AlertTargetSet, &text));
        Ok(AdminResponse::Done)
    }

    fn check_proposal(&self, _: &View) -> Result<(), AdminRefusal> {
        check_size(self)
    }

    fn audit_text(&self) -> (String, String) {
        (format!("alert/{}", self.name), format!("kind={}", self.target.kind()))
    }
}

impl Apply for AlertTargetRemove {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let name = &self.name;
        if state.features.alerts.targets.remove(name).is_none() {
            return Err(unknown_target(name));
        }
        state.features.alerts.announced.remove(name);
        let text = format!("Removed alert target {name}");
        state.log_event(at, NewEvent::info(EventKind::AlertTargetRemoved, &text));
        Ok(AdminResponse::Done)
    }

    fn check_proposal(&self, _: &View) -> Result<(), AdminRefusal> {
        check_size(self)
    }

    fn audit_text(&self) -> (String, String) {
        (format!("alert/{}", self.name), String::new())
    }
}

impl Apply for AlertsAnnounced {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, _: u64) -> Decision {
        let name = &self.name;
        let revision = announced(state, name).map_or(0, |row| row.revision);
        if !targets(state).contains_key(name) || self.announced.revision != revision {
            return Err(RecordRefusal::Conflict { key: format!("alert target {name}") }.into());
        }
        // Unlike a counter, the log index does not repeat if the target is removed and added again.
        let row = Announced { revision: state.applied().0, ..self.announced.clone() };
        state.features.alerts.announced.insert(name.clone(), row);
        Ok(AdminResponse::Done)
    }

    fn check_proposal(&self, _: &View) -> Result<(), AdminRefusal> {
        check_size(self)
    }

    fn request_text(&self, _: &MetaState) -> Option<String> {
        None
    }
}
