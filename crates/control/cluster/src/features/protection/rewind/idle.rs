//! Finds out which guests have not changed since their newest points.
//!
//! The leader asks the sessions after a minute has begun, and an answer repeats the minute and the point. Every member
//! of an idle group therefore equalled its point when the question was sent, so the group needs no pause.

use super::View;
use super::commands::{extensible_points, is_idle};
use crate::state::MetaState;
use crate::stored::IdlePoint;
use proto::bugs::Bug;
use proto::control::WatchUpdate;
use proto::{Epoch, NodeId, Span, Time, VolumeId};
use std::collections::{BTreeMap, BTreeSet};

/// A group is sealed if one of its sessions has not answered within this time.
const ANSWER_TIMEOUT: Span = Span::secs(2);
/// How long idle groups wait for the answers of the others, so that one command extends them all.
const GATHER_TIME: Span = Span::millis(500);

/// The way in which a group gets its minute.
pub(super) enum Verdict {
    Extend(Vec<IdlePoint>),
    AwaitAnswers,
    Seal,
}

/// The questions and answers of one minute.
#[derive(Debug, Default)]
pub(super) struct IdlePoll {
    minute_ms: u64,
    asked_at: Time,
    unanswered: BTreeSet<View>,
    /// The points that sessions have confirmed, each with the session's epoch.
    confirmed: BTreeMap<View, Epoch>,
}

impl IdlePoll {
    /// Begins a new minute, and returns the questions for the nodes.
    pub(super) fn ask<'a>(
        &mut self,
        state: &MetaState,
        now: Time,
        minute_ms: u64,
        groups: impl Iterator<Item = &'a Vec<VolumeId>>,
    ) -> Vec<(NodeId, WatchUpdate)> {
        *self = IdlePoll { minute_ms, asked_at: now, ..IdlePoll::default() };
        let mut by_node = BTreeMap::<NodeId, Vec<View>>::new();
        for members in groups {
            for view in self.points(state, members).unwrap_or_default() {
                if let Some(session) = state.branches()[&view.0].session {
                    self.unanswered.insert(view);
                    by_node.entry(session.node).or_default().push(view);
                }
            }
        }
        by_node
            .into_iter()
            .map(|(node, points)| (node, WatchUpdate::IdleQuery { minute_ms, points }))
            .collect()
    }

    fn points(&self, state: &MetaState, members: &[VolumeId]) -> Option<Vec<View>> {
        extensible_points(state, members.iter().map(|volume| state.volumes()[volume].branch), self.minute_ms)
    }

    /// Takes the answer to an open question, and ignores any other. Returns whether it was the last one.
    pub(super) fn answered(&mut self, minute_ms: u64, point: View, confirmed_in: Option<Epoch>) -> bool {
        if minute_ms != self.minute_ms || !self.unanswered.remove(&point) {
            return false;
        }
        if let Some(epoch) = confirmed_in {
            self.confirmed.insert(point, epoch);
        }
        self.unanswered.is_empty()
    }

    pub(super) fn is_gathering(&self, now: Time) -> bool {
        !self.unanswered.is_empty() && now.since(self.asked_at) < GATHER_TIME
    }

    /// Decides about a group, whose members must not be in the trash.
    pub(super) fn verdict(&self, state: &MetaState, now: Time, members: &[VolumeId]) -> Verdict {
        let Some(views) = self.points(state, members) else { return Verdict::Seal };
        let mut points = Vec::new();
        for view in views {
            let mut confirmed_in = self.confirmed.get(&view).copied();
            if self.unanswered.contains(&view) {
                if now.since(self.asked_at) < ANSWER_TIMEOUT {
                    continue;
                }
                if Bug::SilenceIsIdle.fires() {
                    confirmed_in = Some(state.branches()[&view.0].epoch);
                }
            }
            let point = IdlePoint { view: view.into(), confirmed_in };
            if !is_idle(state, point) {
                return Verdict::Seal;
            }
            points.push(point);
        }
        if points.len() == members.len() { Verdict::Extend(points) } else { Verdict::AwaitAnswers }
    }
}
