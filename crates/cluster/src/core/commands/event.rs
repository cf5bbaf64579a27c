//! The event log that `blockctl events` shows.
//!
//! The log is part of the replicated state and holds the newest [`EVENTS_MAX`] events. Each metad words an event when it
//! applies the command. The text can therefore differ between releases, and no decision may depend on it.

use crate::core::commands::answer::{AdminResponse, Response};
use crate::core::commands::command::Command;
use crate::core::commands::op::{Apply, Decision, HoldRule};
use crate::state::MetaState;
use crate::stored::EventLog;
use schema::access::AccessEvent;
use schema::event::EventKind;
use schema::rows::NewEvent;
use schema::v1;

/// The number of events retained.
pub const EVENTS_MAX: usize = 10_000;

impl MetaState {
    /// Appends an event, and evicts the oldest one if the log is full.
    pub(crate) fn log_event(&mut self, time_ms: u64, event: impl Into<NewEvent>) {
        let NewEvent { kind, severity, text } = event.into();
        self.header.last_event += 1;
        let number = self.header.last_event;
        self.events
            .insert(number, v1::Event { number, time_ms, severity, kind, text, caller: String::new() });
        while self.events.len() > EVENTS_MAX {
            self.events.pop_first();
        }
    }

    /// Names the command's caller in the events after number `last`. A change that has logged no event gets a generic one.
    pub(crate) fn attribute_events(&mut self, command: &Command, response: &Response, last: u64) {
        let Some(name) = command.caller.as_ref().and_then(|caller| caller.name.as_ref()) else { return };
        if self.header.last_event == last
            && matches!(response, Response::Admin(Ok(_)))
            && let Some(action) = command.op.request_text(self)
        {
            self.log_event(command.at_ms, EventKind::Access(AccessEvent::Requested { action }));
        }
        for number in last + 1..=self.header.last_event {
            if let Some(event) = self.events.get_mut(&number) {
                event.caller.clone_from(name);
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
