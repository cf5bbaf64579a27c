//! Dry runs: administrative requests whose commands are applied to a copy of the state instead of being
//! proposed.
//!
//! A dry run takes the same path as a real request until its command is submitted, so it meets the same
//! checks, and a new kind of request needs no code here. The session of a volume is assumed to complete, or *seal*,
//! each snapshot, and the takeover of a volume from a failed node is assumed to succeed.
//!
//! A dry run can span several requests, which carry the same ID of the run. Each request sees the effects of the
//! earlier ones, because the leader remembers their commands and applies them again to a fresh copy.

use crate::core::calls::ids::{Proposal, Token};
use crate::core::commands::answer::Response;
use crate::core::commands::command::Command;
use crate::state::MetaState;
use crate::stored::SnapshotsStarted;
use proto::{LogIndex, RequestId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The number of commands that are remembered for later requests of their dry runs.
const COMMANDS_MAX: usize = 256;

/// Identifies one request of a dry run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Origin {
    run: RequestId,
    request: Option<RequestId>,
}

#[derive(Debug, Default)]
pub(crate) struct DryRuns {
    /// The requests that await a response.
    open: BTreeMap<Token, Origin>,
    /// The open requests that have recorded a command. Their handlers continue on its result.
    with_commands: BTreeSet<Token>,
    /// The commands that recent dry runs would have proposed, oldest first.
    commands: VecDeque<(Origin, Command)>,
    /// The requests whose last command has yet to be evaluated.
    pub(crate) due: Vec<(Token, Proposal)>,
}

impl DryRuns {
    /// Notes that the request with `token` belongs to the dry run `run`.
    pub(crate) fn begin(&mut self, token: Token, run: RequestId, request: Option<RequestId>) {
        let origin = Origin { run, request };
        // A retry must not conflict with its own first attempt.
        self.commands.retain(|(earlier, _)| request.is_none() || *earlier != origin);
        self.open.insert(token, origin);
    }

    pub(crate) fn end(&mut self, token: Token) {
        self.open.remove(&token);
        self.with_commands.remove(&token);
    }

    pub(crate) fn has_commands(&self, token: Token) -> bool {
        self.with_commands.contains(&token)
    }

    pub(crate) fn contains(&self, token: Token) -> bool {
        self.open.contains_key(&token)
    }

    /// Records a command of the request. With `proposal`, its result becomes the request's response.
    pub(crate) fn record(&mut self, token: Token, command: Command, proposal: Option<Proposal>) {
        if self.commands.len() == COMMANDS_MAX {
            self.commands.pop_front();
        }
        self.commands.push_back((self.open[&token], command));
        self.with_commands.insert(token);
        self.due.extend(proposal.map(|proposal| (token, proposal)));
    }

    /// Returns `state` as the request's dry run would leave it, and the result of the request's last command.
    pub(crate) fn evaluate(&self, token: Token, state: &MetaState) -> (MetaState, Option<Response>) {
        let mut copy = state.clone();
        let mut result = None;
        let Some(own) = self.open.get(&token) else { return (copy, None) };

        for (origin, command) in self.commands.iter().filter(|(origin, _)| origin.run == own.run) {
            let response = copy.apply(LogIndex(copy.applied().0 + 1), command).response;
            // No session will report that these snapshots are sealed.
            if let Response::Admin(Ok(output)) = &response
                && let Ok(SnapshotsStarted { views }) = output.get()
            {
                copy.assume_sealed(command.at_ms, views.iter().map(|view| view.branch));
            }
            if origin == own {
                result = Some(response);
            }
        }
        (copy, result)
    }
}
