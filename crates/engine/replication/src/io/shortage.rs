//! Asks metad whether space can be freed, before a client's write fails for lack of it.
//!
//! metad may be able to make room, for example by erasing rewind history or volumes in the trash. A
//! *shortage* is a set of drives that a write has found full. For as long as [`Shortages::should_wait`] says
//! so, the write *probes* them again instead of failing, which means that it asks whether they have space for
//! it now.
//!
//! All writes that need the same drives share one request. This module allocates, but runs only while a drive
//! is full.

use crate::context::Context;
use crate::rpc::MetaPurpose;
use proto::control::MetaRequest;
use proto::{DriveId, Span, Time};
use std::collections::BTreeMap;

/// The pause between a response and the next request.
const REQUEST_INTERVAL: Span = Span::millis(100);
/// How long writes fail without a further request. It exceeds the time for which a drive holds a probe.
const REFUSED_FOR: Span = Span::secs(1);
/// How long writes wait without a response. It outlasts an election.
const METAD_TIMEOUT: Span = Span::secs(10);
/// A shortage is forgotten if no write has met it for this long.
const FORGET_AFTER: Span = Span::secs(5);

#[derive(Clone, Debug)]
struct Shortage {
    last_write: Time,
    last_response: Time,
    /// `Time::NEVER` while a request is in flight.
    next_request: Time,
    refused_until: Time,
}

/// The current shortages, by their drives.
#[derive(Clone, Debug, Default)]
pub(super) struct Shortages(BTreeMap<Vec<DriveId>, Shortage>);

impl Shortages {
    /// Returns whether a write that has found these drives full should probe again instead of failing.
    pub fn should_wait(&mut self, cx: &mut Context, drives: Vec<DriveId>) -> bool {
        let now = cx.now;
        self.0.retain(|_, shortage| now.since(shortage.last_write) < FORGET_AFTER);
        let new = Shortage { last_write: now, last_response: now, next_request: now, refused_until: now };
        let shortage = self.0.entry(drives.clone()).or_insert(new);
        shortage.last_write = now;

        if now < shortage.refused_until {
            return false;
        }

        if now >= shortage.next_request {
            shortage.next_request = Time::NEVER;
            let request =
                MetaRequest::NeedSpace { branch: cx.branch, epoch: cx.epoch, drives: drives.clone() };
            cx.call_metad(MetaPurpose::NeedSpace(drives), request);
        }
        now.since(shortage.last_response) < METAD_TIMEOUT
    }

    /// Handles metad's decision whether to wait. `None` means that metad was unavailable.
    pub fn decided(&mut self, now: Time, drives: &[DriveId], wait: Option<bool>) {
        let Some(shortage) = self.0.get_mut(drives) else { return };
        shortage.next_request = now + REQUEST_INTERVAL;
        if wait.is_some() {
            shortage.last_response = now;
        }
        if wait == Some(false) {
            shortage.refused_until = now + REFUSED_FOR;
        }
    }
}
