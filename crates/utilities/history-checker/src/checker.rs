//! The checker, which routes the entries of a history to the registers and tracks flushes, clients and faults
//! for each volume.

use crate::history::{Entry, History, OpId, OpKind, Outcome, SnapshotNumber, Span, VolumeNumber};
use crate::register::{BROKEN_FLUSH, Register, Stamp, Value};
use crate::violation::{Rule, Violation};
use std::collections::{BTreeMap, BTreeSet};

/// Counts the checks that were performed, so that a test can assert that it exercised each rule.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Counts {
    /// Values read and writes acknowledged, counted per register.
    pub linearizable: u64,
    /// Registers that started a new era after a permitted loss.
    pub flush: u64,
    /// Completions for which an error would have been a violation.
    pub errors_forbidden: u64,
    /// Errors that occurred while they were permitted.
    pub errors_permitted: u64,
    /// Completed flushes.
    pub flushes: u64,
    /// Register values checked in snapshots.
    pub snapshot_values: u64,
    /// Initial register values given for clones and rolled-back volumes.
    pub initial_values: u64,
}

#[derive(Clone, Debug)]
struct Op {
    volume: VolumeNumber,
    client: u32,
    kind: OpKind,
    invoked: Stamp,
    /// Whether errors were permitted at any time during the operation.
    error_permitted: bool,
}

#[derive(Default, Debug)]
pub(crate) struct Volume {
    pub(crate) registers: BTreeMap<u64, Register>,
    /// The newest client that has attached, and when it did.
    newest_client: u32,
    attached_at: Stamp,
    /// The invocation time of the latest completed flush. Writes that completed before it are durable.
    flushed: Stamp,
    /// The invocation times of acknowledged FUA writes.
    fua: BTreeSet<Stamp>,
    /// The client of each pending write, by invocation time. It is needed to set deadlines when a client is
    /// replaced.
    pending_writes: BTreeMap<Stamp, u32>,
    /// The registers that may lose unflushed writes at the next attach.
    pending_loss: Vec<Span>,
    /// When a loss was last permitted.
    loss_permitted_at: Stamp,
    /// When a loss was last resolved by an attach. The affected registers have no history from before then.
    pub(crate) loss_resolved_at: Stamp,
    errors_permitted: bool,
}

/// Checks a history incrementally, one entry at a time.
#[derive(Default, Debug)]
pub struct Checker {
    pub(crate) now: Stamp,
    ops: BTreeMap<OpId, Op>,
    pub(crate) volumes: BTreeMap<VolumeNumber, Volume>,
    /// The request time of each snapshot in progress.
    pub(crate) snapshots: BTreeMap<SnapshotNumber, Stamp>,
    /// The checks performed so far.
    pub counts: Counts,
}

impl Checker {
    /// Checks a complete history.
    ///
    /// # Errors
    ///
    /// Returns the first violation.
    pub fn check_history(history: &History) -> Result<Counts, Violation> {
        let mut checker = Checker::default();
        for e in &history.0 {
            checker.record(e.clone())?;
        }
        Ok(checker.counts)
    }

    /// Checks the next entry of the history.
    ///
    /// # Errors
    ///
    /// Returns the violation that this entry reveals.
    ///
    /// # Panics
    ///
    /// Panics if the ID of a pending operation is reused, or a non-zero value is written to a register twice.
    pub fn record(&mut self, entry: Entry) -> Result<(), Violation> {
        self.now += 1;
        match entry {
            Entry::Invoke { op, volume, client, kind } => self.invoke(op, volume, client, kind),
            Entry::Complete { op, outcome } => return self.complete(op, &outcome),
            Entry::Attached { volume, client } => self.attached(volume, client),
            Entry::LossPermitted { volume, span } => {
                let now = self.now;
                let state = self.volume(volume);
                state.pending_loss.push(span);
                state.loss_permitted_at = now;
            }
            Entry::LossRuledOut { volume } => self.volume(volume).pending_loss.clear(),
            Entry::SnapshotRequested { snapshot } => drop(self.snapshots.insert(snapshot, self.now)),
            Entry::SnapshotCreated { snapshot, volumes } => return self.snapshot_created(snapshot, &volumes),
            Entry::InitialValues { volume, values } => return self.set_initial_values(volume, &values),
            Entry::ErrorsPermitted { volume, permitted } => {
                self.volume(volume).errors_permitted = permitted;
                for op in self.ops.values_mut().filter(|o| o.volume == volume) {
                    op.error_permitted |= permitted;
                }
            }
        }
        Ok(())
    }

    /// Forgets the history of a register, which holds `value` from now on. This lets a caller that has an explanation for a
    /// [`Violation`] go on checking.
    pub fn restart_register(&mut self, volume: VolumeNumber, register: u64, value: Value) {
        let now = self.now;
        self.volume(volume).registers.insert(register, Register::holding(value, now));
    }

    pub(crate) fn volume(&mut self, number: VolumeNumber) -> &mut Volume {
        self.volumes.entry(number).or_default()
    }

    fn set_initial_values(
        &mut self,
        volume: VolumeNumber,
        values: &[(u64, Option<Value>)],
    ) -> Result<(), Violation> {
        let now = self.now;
        let state = self.volume(volume);
        for (register, value) in values {
            let r = state.registers.entry(*register).or_default();
            let op = OpId(0);
            let read = value.unwrap_or_default();
            let violation = |detail| Violation {
                rule: Rule::Linearizable,
                volume,
                register: *register,
                op,
                value: read,
                detail,
            };
            r.set_initial(*value, now).map_err(violation)?;
        }
        self.counts.initial_values += values.len() as u64;
        Ok(())
    }

    fn invoke(&mut self, id: OpId, volume: VolumeNumber, client: u32, kind: OpKind) {
        let now = self.now;
        let state = self.volume(volume);
        let error_permitted = state.errors_permitted;
        if let Some((span, value)) = kind.writes() {
            let deadline =
                if client < state.newest_client { state.attached_at } else { crate::register::NEVER };
            for r in span.registers() {
                state.registers.entry(r).or_default().write_invoked(value, now, deadline);
            }
            state.pending_writes.insert(now, client);
        }
        let duplicate = self.ops.insert(id, Op { volume, client, kind, invoked: now, error_permitted });
        assert!(duplicate.is_none(), "operation IDs must be unique");
    }

    fn complete(&mut self, id: OpId, outcome: &Outcome) -> Result<(), Violation> {
        let Some(op) = self.ops.remove(&id) else {
            return Err(Violation {
                rule: Rule::Log,
                volume: VolumeNumber(0),
                register: 0,
                op: id,
                value: 0,
                detail: "completion without an invocation",
            });
        };
        let fail = |rule, register, value, detail| {
            Err(Violation { rule, volume: op.volume, register, op: id, value, detail })
        };
        self.counts.errors_forbidden +=
            u64::from(!op.error_permitted && !matches!(outcome, Outcome::Unknown));
        match (outcome, &op.kind) {
            (Outcome::Unknown, _) => Ok(()),
            (Outcome::Failed, _) if op.error_permitted => {
                self.counts.errors_permitted += 1;
                Ok(())
            }
            (Outcome::Failed, _) => {
                fail(Rule::Error, 0, 0, "I/O error although faults were within tolerance")
            }
            (Outcome::Torn(register), _) => {
                fail(Rule::Torn, *register, 0, "block mixes several writes or has unknown data")
            }
            (Outcome::Read(values), OpKind::Read { span }) => {
                if values.len() as u64 != span.count {
                    return fail(Rule::Log, span.first, 0, "read returned the wrong number of values");
                }
                let values = span.registers().zip(values.iter().copied());
                self.read_done(id, &op, values)
            }
            (Outcome::Partial(values), OpKind::Read { .. }) => {
                self.read_done(id, &op, values.iter().copied())
            }
            (Outcome::Done, OpKind::Flush) => {
                let state = self.volumes.entry(op.volume).or_default();
                if op.client >= state.newest_client {
                    state.flushed = state.flushed.max(op.invoked);
                    self.counts.flushes += 1;
                }
                Ok(())
            }
            (Outcome::Done, kind) if kind.writes().is_some() => self.write_done(id, &op),
            _ => fail(Rule::Log, 0, 0, "outcome does not match the kind of operation"),
        }
    }

    fn read_done(
        &mut self,
        id: OpId,
        op: &Op,
        values: impl Iterator<Item = (u64, Value)>,
    ) -> Result<(), Violation> {
        let state = self.volumes.entry(op.volume).or_default();
        for (register, value) in values {
            let r = state.registers.entry(register).or_default();
            self.counts.linearizable += 1;
            if let Err(detail) = r.read_returned(value, op.invoked, self.now) {
                let rule = if detail == BROKEN_FLUSH { Rule::Flush } else { Rule::Linearizable };
                return Err(Violation { rule, volume: op.volume, register, op: id, value, detail });
            }
        }
        Ok(())
    }

    fn write_done(&mut self, id: OpId, op: &Op) -> Result<(), Violation> {
        let Some((span, value)) = op.kind.writes() else { return Ok(()) };
        let state = self.volumes.entry(op.volume).or_default();
        state.pending_writes.remove(&op.invoked);
        if op.kind.fua() {
            state.fua.insert(op.invoked);
        }
        for register in span.registers() {
            let r = state.registers.entry(register).or_default();
            self.counts.linearizable += 1;
            if let Err(detail) = r.write_acknowledged(op.invoked, self.now) {
                return Err(Violation {
                    rule: Rule::Linearizable,
                    volume: op.volume,
                    register,
                    op: id,
                    value,
                    detail,
                });
            }
        }
        Ok(())
    }

    /// Treats a snapshot as a flush at the time of its request, unless a loss was permitted since then or is
    /// still unresolved.
    pub(crate) fn flushed_by_snapshot(&mut self, volume: VolumeNumber, invoked: Stamp) {
        let state = self.volume(volume);
        if state.loss_permitted_at < invoked && state.pending_loss.is_empty() {
            state.flushed = state.flushed.max(invoked);
        }
    }
    /// Returns whether the register may have lost writes and no client has attached since.
    pub(crate) fn has_pending_loss(&self, volume: VolumeNumber, register: u64) -> bool {
        self.volumes.get(&volume).is_some_and(|state| {
            state.pending_loss.iter().any(|s| (s.first..s.first + s.count).contains(&register))
        })
    }

    fn attached(&mut self, volume: VolumeNumber, client: u32) {
        let now = self.now;
        let state = self.volumes.entry(volume).or_default();
        if client < state.newest_client {
            return; // This attach finished after a newer one, so it has no effect.
        }
        if client > state.newest_client {
            let replaced: BTreeSet<Stamp> =
                state.pending_writes.iter().filter(|(_, c)| **c < client).map(|(s, _)| *s).collect();
            if !replaced.is_empty() {
                for r in state.registers.values_mut() {
                    r.set_deadlines(now, |invoked| replaced.contains(&invoked));
                }
                state.pending_writes.retain(|s, _| !replaced.contains(s));
            }
            state.newest_client = client;
            state.attached_at = now;
        }
        let mut lost = BTreeSet::new();
        for span in std::mem::take(&mut state.pending_loss) {
            lost.extend(state.registers.range(span.registers()).map(|(r, _)| *r));
        }
        if !lost.is_empty() {
            state.loss_resolved_at = now;
        }
        for r in lost {
            if let Some(register) = state.registers.get_mut(&r) {
                register.lose_unflushed(now, state.flushed, |invoked| state.fua.contains(&invoked));
                self.counts.flush += 1;
            }
        }
    }
}
