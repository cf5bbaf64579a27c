//! Decodes the chunk configurations with which a session starts.
//!
//! metad's response to the *attach*, which grants the session, lists the replicas of every chunk in compact
//! *pages*. A volume has up to a million chunks, so they are decoded in short [steps](crate::steps), between
//! which the thread serves other guests.
//!
//! Invariant: until it knows every chunk, the session sends nothing and handles no event. It then behaves as
//! if metad's response had only just arrived.

use super::Session;
use crate::event::{CloseReason, Event};
use proto::pages::{ChunkPage, PAGE_CHUNKS};

/// The cost of adopting the chunks of one page.
const PAGE_POINTS: u32 = 4 * PAGE_CHUNKS;

#[derive(Clone, Debug)]
pub(super) struct Loading {
    pages: std::vec::IntoIter<ChunkPage>,
    /// The events that have arrived meanwhile, in order.
    deferred: Vec<Event>,
}

impl Loading {
    pub fn new(pages: Vec<ChunkPage>) -> Loading {
        Loading { pages: pages.into_iter(), deferred: Vec::new() }
    }

    /// Keeps an event until all chunks are known.
    pub fn defer(&mut self, event: Event) {
        if !matches!(event, Event::Wake) {
            self.deferred.push(event);
        }
    }
}

impl Session {
    /// Loads as many pages as the current step allows. Returns true if none is left.
    pub(super) fn load(&mut self) -> bool {
        let Some(mut loading) = self.loading.take() else { return true };
        while let Some(page) = loading.pages.as_slice().first() {
            if !self.cx.steps.take(self.cx.now, PAGE_POINTS) {
                self.loading = Some(loading);
                return false;
            }

            // A short page would give all later chunks the replicas of other chunks.
            if page.checked_len().is_none() || !self.cx.members.end().0.is_multiple_of(PAGE_CHUNKS) {
                break;
            }
            for configuration in page.iter() {
                self.adopt(self.cx.members.end(), &configuration);
            }
            loading.pages.next();
        }

        self.provisioner.open(&mut self.cx);
        let has_invalid_page = !loading.pages.as_slice().is_empty();
        if has_invalid_page {
            self.end(CloseReason::Aborted);
        }

        self.next_tick = self.cx.now;
        for event in loading.deferred {
            self.accept(self.cx.now, event);
        }
        true
    }
}
