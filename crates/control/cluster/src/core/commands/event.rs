//! The event log that `blockctl events` shows.
//!
//! The log is part of the replicated state and holds the newest events of each project. Each metad words an event when it
//! applies the command. The text can therefore differ between releases, and no decision may depend on it.
//!
//! A command logs its events while it runs. `MetaState::apply` then adds the caller to them, and drops the oldest
//! events of any project that has too many.

use crate::core::commands::answer::{AdminResponse, Response};
use crate::core::commands::command::Command;
use crate::core::commands::op::{Apply, Decision, HoldRule};
use crate::state::MetaState;
use crate::stored::EventLog;
use schema::access::AccessEvent;
use schema::event::EventKind;
use schema::rows::NewEvent;
use schema::v1;

/// The number of events retained, apart from those of projects.
pub const EVENTS_MAX: usize = 10_000;

impl MetaState {
    /// Appends an event.
    pub(crate) fn log_event(&mut self, time_ms: u64, event: impl Into<NewEvent>) {
        let NewEvent { kind, severity, text, project } = event.into();
        let project = project.unwrap_or_default();
        self.header.last_event += 1;
        let number = self.header.last_event;
        self.index.events.insert(&project, number);
        let event = v1::Event { number, time_ms, severity, kind, text, caller: String::new(), project };
        self.events.insert(number, event);
    }

    /// Makes room for the events of a command, once their projects are known.
    pub(crate) fn trim_events(&mut self) {
        while let Some(number) = self.index.events.pop_surplus(EVENTS_MAX) {
            self.events.remove(&number);
        }
    }

    /// Names the command's caller in the events after number `last`. A change that has logged no event gets a generic one.
    pub(crate) fn attribute_events(
        &mut self,
        command: &Command,
        response: &Response,
        last: u64,
        project: &str,
    ) {
        let Some(name) = command.caller.as_ref().and_then(|caller| caller.name.as_ref()) else { return };
        if self.header.last_event == last
            && matches!(response, Response::Admin(Ok(_)))
            && let Some(action) = command.op.request_text(self)
        {
            self.log_event(command.at_ms, EventKind::Access(AccessEvent::Requested { action }));
        }

        // The events count against the project that has caused them, so that one project cannot displace those of
        // another.
        for number in last + 1..=self.header.last_event {
            if let Some(event) = self.events.get_mut(&number) {
                event.caller.clone_from(name);
                self.index.events.remove(&event.project, number);
                self.index.events.insert(project, number);
                event.project = project.into();
            }
        }
    }
}

impl Apply for EventLog {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        state.log_event(at, self.event.clone());
        Ok(AdminResponse::Done)
    }

    fn audit_text(&self) -> (String, String) {
        (String::new(), self.event.text.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::commands::log_allowances::FULL_ALLOWANCES;
    use crate::stored::Requester;
    use crate::testing::World;

    #[test]
    fn a_busy_project_evicts_only_its_own_events() {
        let World { mut state, index, at_ms, .. } = World::with_nodes(1);
        let before = state.events().len();
        let admin = Requester { name: Some("user/ann".into()), ..Requester::default() };
        let member = Requester { project: Some("ci".into()), ..admin.clone() };
        let quiet = [(Some(admin), "ci/v"), (None, "prod/v")];
        let flood = [(Some(member), "v"), (None, "ci/v")].into_iter().cycle().take(EVENTS_MAX);
        for (index, (caller, name)) in (index + 1..).zip(quiet.into_iter().chain(flood)) {
            let op = EventLog { event: EventKind::VolumeReady { name: name.into() }.into() }.into();
            state.apply(
                proto::LogIndex(index),
                &Command { at_ms, uptime_ms: at_ms, request: None, caller, op },
            );
        }
        let count = |project: &str| state.events().values().filter(|event| event.project == project).count();
        assert_eq!(["", "prod", "ci"].map(count), [before + 1, 1, EVENTS_MAX / FULL_ALLOWANCES]);
        assert_eq!(MetaState::load(state.rows()).unwrap().index.events, state.index.events);
    }
}
