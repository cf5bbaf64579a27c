//! Compares the replicas of a newly mounted drive with the metadata, and so finds the ones to erase.
//!
//! A node that has mounted a drive sends the list of its replicas. An *orphan* is a replica that this
//! metadata has placed, and that its chunk no longer uses. An *unknown* replica was never placed by this
//! metadata, for example because that was restored from a backup. Orphans are erased, but unknown replicas
//! are only counted.
//!
//! A drive has up to a quarter of a million replicas, so the leader takes one step after each event. It then
//! proposes [`DriveMounted`] with the findings, and that command checks each orphan again. The mount is
//! confirmed only after the comparison, because the *retention lists* that follow the confirmation tell the
//! drive which snapshots its replicas may serve, and must name the orphans as incomplete.

use crate::core::branches::chunks::Cursor;
use crate::core::calls::ids::Token;
use crate::core::commands::op::Op;
use crate::state::MetaState;
use crate::stored::DriveMounted;
use proto::Time;
use proto::control::StoredReplica;
use std::collections::VecDeque;

/// The number of replicas that one step examines.
const STEP_REPLICAS: usize = 1024;

#[derive(Debug)]
struct Check {
    /// Identifies the node's request, which waits for the confirmation.
    token: Token,
    /// The command with the findings so far.
    op: DriveMounted,
    remaining: std::vec::IntoIter<StoredReplica>,
}

/// The comparisons in progress, which take turns.
#[derive(Debug, Default)]
pub(crate) struct MountChecks(VecDeque<Check>);

impl MountChecks {
    /// Begins to complete `op`, which has no findings yet.
    pub fn begin(&mut self, token: Token, op: DriveMounted, replicas: Vec<StoredReplica>) {
        self.0.push_front(Check { token, op, remaining: replicas.into_iter() });
    }

    pub fn next_wake(&self) -> Time {
        if self.0.is_empty() { Time::NEVER } else { Time::ZERO }
    }

    /// Takes one step. Returns a request and its command if that has completed a comparison.
    pub fn step(&mut self, state: &MetaState) -> Option<(Token, Op)> {
        let mut check = self.0.pop_front()?;
        let DriveMounted { drive, orphans, unknown, .. } = &mut check.op;
        let mut cursor = Cursor::default();
        for replica in check.remaining.by_ref().take(STEP_REPLICAS) {
            // A long list omits the orphans whose deletion is already under way. A drive that has missed the
            // deletion of large volumes would otherwise make the command as large.
            let may_omit = orphans.len() >= STEP_REPLICAS && state.is_discarded(*drive, &replica);
            if !may_omit && state.is_orphan(&mut cursor, *drive, &replica) {
                orphans.push(replica);
            }
            if !state.was_placed(&replica) && !state.is_member(&mut cursor, *drive, &replica) {
                *unknown += 1;
            }
        }

        if check.remaining.as_slice().is_empty() {
            return Some((check.token, check.op.into()));
        }
        self.0.push_back(check);
        None
    }

    /// Forgets all comparisons, and returns their requests.
    pub fn abandon(&mut self) -> Vec<Token> {
        self.0.drain(..).map(|check| check.token).collect()
    }
}
