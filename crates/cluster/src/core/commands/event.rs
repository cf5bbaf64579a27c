//! The event log that `blockctl events` shows.
//!
//! The log is part of the replicated state and holds the newest [`EVENTS_MAX`] events. Events are stored as
//! structured data and formatted when they are read.

pub use schema::event::{EventKind, cause_text};

use crate::core::tables::Key;
use crate::state::MetaState;
use serde::{Deserialize, Serialize};

/// The number of events retained.
pub const EVENTS_MAX: usize = 10_000;

impl MetaState {
    /// Appends an event, and evicts the oldest one if the log is full.
    pub(crate) fn log_event(&mut self, at_ms: u64, kind: EventKind) {
        self.header.last_event += 1;
        let number = self.header.last_event;
        self.events.insert(number, EventRecord { at_ms, kind, caller: None });
        self.mark_dirty(Key::Event(number));
        while self.events.len() > EVENTS_MAX {
            if let Some((old, _)) = self.events.pop_first() {
                self.mark_dirty(Key::Event(old));
            }
        }
    }
}

/// One entry of the event log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct EventRecord {
    /// When the event happened, in Unix milliseconds.
    pub at_ms: u64,
    /// The event and its details.
    pub kind: EventKind,
    /// Who requested the change, or `None` if the cluster acted by itself.
    pub caller: Option<String>,
}
