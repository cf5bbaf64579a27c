//! Snapshots of many volumes, guest by guest.
//!
//! A *batch* makes one nested `CreateSnapshots` call for each guest. The calls overlap, so a guest that is stuck
//! does not delay the others. The batch continues if its client disconnects, and a retry joins it.
//!
//! Nothing here needs to survive a leader change. The retry starts the batch again, and finds the results of the
//! earlier calls in the cache.

use crate::core::calls::call::{Call, Result, invalid};
use crate::core::calls::ids::Token;
use crate::core::calls::lookup::find_volume;
use crate::core::calls::nested::Parent;
use crate::core::commands::answer::AdminResponse;
use crate::core::commands::validate::check_name;
use crate::core::leader::Notice;
use crate::features::protection::plans;
use crate::features::publications;
use crate::registry::Context;
use crate::state::MetaState;
use proto::{RequestId, Time};
use schema::refusal::{AdminRefusal, ObjectKind};
use schema::request::Request;
use schema::v1::SnapshotName;
use schema::{rpc, v1};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The most calls of one batch that are open at a time. Each waiting call is examined after every event.
const OPEN_MAX: usize = 128;

/// Snapshots that are to be sealed at the same instant.
type Group = Vec<SnapshotName>;

#[derive(Debug)]
struct Batch {
    parent: Parent,
    /// The call and its retries.
    waiters: Vec<Token>,
    /// The request for each group, without its names.
    template: v1::CreateSnapshotsRequest,
    /// Whether the volumes of a group that has failed are attempted one by one.
    may_separate: bool,
    queue: VecDeque<Group>,
    /// The calls that have begun, in that order, each with its result once it has ended.
    attempts: Vec<(Group, Option<Result<AdminResponse>>)>,
    /// The index in `attempts` of each open call.
    open: BTreeMap<Token, usize>,
}

/// The batches in progress, by their request IDs and by whether they are dry runs.
#[derive(Debug, Default)]
pub(super) struct Batches(BTreeMap<(RequestId, bool), Batch>);

impl Batches {
    /// Takes over a call whose privileges have been checked. Its handler must return `Reply::Later`.
    pub fn begin(
        &mut self,
        state: &MetaState,
        call: &Call,
        request: v1::SnapshotVolumesRequest,
    ) -> Result<()> {
        let batch = match self.0.entry((call.stable_id, call.is_dry_run)) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(Batch::new(state, call, request)?),
        };
        batch.waiters.push(call.token);
        Ok(())
    }

    pub fn next_wake(&self) -> Time {
        let has_work = self.0.values().any(|batch| batch.can_begin_call() || batch.is_finished());
        if has_work { Time::ZERO } else { Time::NEVER }
    }

    pub fn maintain(&mut self, cx: &mut Context) {
        for (key, mut batch) in std::mem::take(&mut self.0) {
            if batch.is_finished() {
                let response = batch.report().map(|report| AdminResponse::of(&report));
                for token in batch.waiters {
                    cx.core.respond_to_admin(token, response.clone());
                }
                continue;
            }
            // One call per event keeps each step of the leader short, however many volumes there are.
            if batch.can_begin_call() {
                batch.begin_call(cx);
            }
            self.0.insert(key, batch);
        }
    }

    pub fn notice(&mut self, cx: &mut Context, notice: &Notice) {
        match notice {
            Notice::NestedCallEnded { token, result } => {
                for batch in self.0.values_mut() {
                    batch.record(*token, result);
                }
            }
            Notice::LostLeader => {
                for token in std::mem::take(&mut self.0).into_values().flat_map(|batch| batch.waiters) {
                    cx.core.respond_not_leader(token);
                }
            }
            _ => {}
        }
    }
}

impl Batch {
    fn new(state: &MetaState, call: &Call, request: v1::SnapshotVolumesRequest) -> Result<Batch> {
        let v1::SnapshotVolumesRequest { mut names, all_as, labels, protect_until_ms, .. } = request;
        if names.is_empty() == all_as.is_empty() {
            return Err(invalid("give either names or all_as"));
        }
        let is_emergency = names.is_empty();
        if is_emergency {
            check_name(&all_as)?;
            for (name, &volume) in &state.index().volume_names {
                let is_in_service =
                    state.hold(volume).is_none() && publications::retired_name(state, volume).is_none();
                if is_in_service && call.sees(state, name) {
                    names.push(SnapshotName::new(name, &all_as));
                }
            }
        }
        Ok(Batch {
            parent: Parent::of(call),
            waiters: Vec::new(),
            template: v1::CreateSnapshotsRequest { labels, protect_until_ms, ..Default::default() },
            // In an emergency, disks from different instants are better than none.
            may_separate: is_emergency,
            queue: by_guest(state, &names)?,
            attempts: Vec::new(),
            open: BTreeMap::new(),
        })
    }

    fn can_begin_call(&self) -> bool {
        !self.queue.is_empty() && self.open.len() < OPEN_MAX
    }

    fn is_finished(&self) -> bool {
        self.queue.is_empty() && self.open.is_empty()
    }

    fn begin_call(&mut self, cx: &mut Context) {
        let group = self.queue.pop_front().expect("the caller has checked the queue");
        let key = Vec::from_iter(group.iter().map(ToString::to_string)).join(" ");
        let message = v1::CreateSnapshotsRequest { names: group.clone(), ..self.template.clone() };
        let token = cx.core.begin_nested(&self.parent, &key, Request::new(rpc::CreateSnapshots, message));
        self.open.insert(token, self.attempts.len());
        self.attempts.push((group, None));
    }

    /// Stores the result of a nested call, if that belongs to this batch.
    fn record(&mut self, token: Token, result: &Result<AdminResponse>) {
        let Some(index) = self.open.remove(&token) else { return };
        let (group, outcome) = &mut self.attempts[index];
        *outcome = Some(result.clone());
        // A group with an unknown outcome may still be sealed together.
        let has_failed = result.as_ref().is_err_and(|refusal| *refusal != AdminRefusal::OutcomeUnknown);
        if has_failed && self.may_separate && group.len() > 1 {
            self.queue.extend(group.iter().map(|name| vec![name.clone()]));
        }
    }

    /// Sums a finished batch up. Fails if any outcome is unknown, so that the client retries.
    fn report(&self) -> Result<v1::SnapshotReport> {
        let mut report = v1::SnapshotReport::default();
        for (group, outcome) in &self.attempts {
            match outcome.as_ref().expect("the batch is finished") {
                Ok(AdminResponse::DryRunPassed) => {}
                Ok(created) => report.snapshots.extend(created.get::<v1::Snapshots>()?.snapshots),
                Err(AdminRefusal::OutcomeUnknown) => return Err(AdminRefusal::OutcomeUnknown),
                Err(refusal) => {
                    let volumes = group.iter().map(|name| name.volume.clone()).collect();
                    let failure = v1::SnapshotFailure { volumes, failure: Some(refusal.failure().into()) };
                    if self.may_separate && group.len() > 1 {
                        // Its volumes count with their own attempts.
                        report.separated.push(failure);
                        continue;
                    }
                    report.failed.push(failure);
                }
            }
            report.attempted += group.len() as u64;
        }
        Ok(report)
    }
}

/// Divides new snapshots into those that share their name and their guest. The groups are in the order
/// of their first members.
fn by_guest(state: &MetaState, names: &[SnapshotName]) -> Result<VecDeque<Group>> {
    let mut seen = BTreeSet::new();
    let mut first_members = BTreeMap::new();
    let mut groups = BTreeMap::<usize, Group>::new();
    for (index, name) in names.iter().enumerate() {
        let volume = find_volume(state, &name.volume)?;
        if !seen.insert((volume, &name.snapshot)) {
            return Err(AdminRefusal::Exists { noun: ObjectKind::Snapshot, name: name.to_string() });
        }
        let first = *first_members.entry((plans::guest_of(state, volume), &name.snapshot)).or_insert(index);
        groups.entry(first).or_default().push(name.clone());
    }
    Ok(groups.into_values().collect())
}
