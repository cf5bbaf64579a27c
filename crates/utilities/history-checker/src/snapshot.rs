//! Checks that a snapshot is a consistent cut.
//!
//! A snapshot must contain every write acknowledged before its request and no write invoked after its
//! completion. There must also be a single point in between at which its volumes had exactly its content.
//!
//! For each register, the snapshot is checked as a read that lasts from its request to its completion. Across
//! registers, each value bounds the point in time: it is not before the value's write was invoked, and not
//! after a later write to that register completed.

use crate::checker::Checker;
use crate::history::{OpId, SnapshotNumber, VolumeNumber};
use crate::register::{NEVER, Stamp, Value};
use crate::violation::{Rule, Violation};

/// A bound on the snapshot's point in time, with the register that sets it.
#[derive(Clone, Copy)]
struct Bound {
    at: Stamp,
    volume: VolumeNumber,
    register: u64,
    value: Value,
}

impl Checker {
    pub(crate) fn snapshot_created(
        &mut self,
        snapshot: SnapshotNumber,
        volumes: &[(VolumeNumber, Vec<(u64, Value)>)],
    ) -> Result<(), Violation> {
        let none = VolumeNumber(0);
        let Some(requested) = self.snapshots.remove(&snapshot) else {
            let detail = "snapshot was created without a request";
            let rule = Rule::Log;
            let op = OpId(snapshot.0);
            return Err(Violation { rule, volume: none, register: 0, op, value: 0, detail });
        };
        let bound = |at| Bound { at, volume: none, register: 0, value: 0 };
        let mut from = bound(requested);
        let mut to = bound(NEVER);
        for (volume, values) in volumes {
            // A power loss was resolved after the request. The session may have sealed the snapshot before
            // that loss, and the registers no longer have their history from before it.
            if self.volume(*volume).loss_resolved_at > requested {
                continue;
            }
            for (register, value) in values {
                if self.has_pending_loss(*volume, *register) {
                    continue;
                }
                self.counts.snapshot_values += 1;
                let now = self.now;
                let r = self.volume(*volume).registers.entry(*register).or_default();
                let violation = |detail| Violation {
                    rule: Rule::Snapshot,
                    volume: *volume,
                    register: *register,
                    op: OpId(snapshot.0),
                    value: *value,
                    detail,
                };
                r.read_returned(*value, requested, now).map_err(violation)?;
                let Some((since, until)) = r.bounds(*value) else { continue };
                let here = |at| Bound { at, volume: *volume, register: *register, value: *value };
                from = if since > from.at { here(since) } else { from };
                to = if until < to.at { here(until) } else { to };
                if from.at > to.at {
                    return Err(inconsistent_cut(snapshot, from));
                }
            }
            self.flushed_by_snapshot(*volume, requested);
        }
        Ok(())
    }
}

fn inconsistent_cut(snapshot: SnapshotNumber, b: Bound) -> Violation {
    let detail = "snapshot contains this write but lacks one that was acknowledged before it was invoked";
    let volume = b.volume;
    let register = b.register;
    let value = b.value;
    Violation { rule: Rule::Snapshot, volume, register, op: OpId(snapshot.0), value, detail }
}

#[cfg(test)]
mod tests {
    use crate::history::{Entry, History, OpId, OpKind, Outcome, SnapshotNumber, Span, VolumeNumber};
    use crate::{Checker, Rule};

    const S: SnapshotNumber = SnapshotNumber(1);
    fn v(n: u32) -> VolumeNumber {
        VolumeNumber(n)
    }
    fn write(op: u64, volume: u32, register: u64) -> Entry {
        let kind = OpKind::Write { span: Span { first: register, count: 1 }, value: op, fua: false };
        Entry::Invoke { op: OpId(op), volume: v(volume), client: 1, kind }
    }
    fn done(op: u64) -> Entry {
        Entry::Complete { op: OpId(op), outcome: Outcome::Done }
    }
    fn requested() -> Entry {
        Entry::SnapshotRequested { snapshot: S }
    }
    fn created(images: &[(u32, &[(u64, u64)])]) -> Entry {
        let volumes = images.iter().map(|(n, values)| (v(*n), values.to_vec())).collect();
        Entry::SnapshotCreated { snapshot: S, volumes }
    }
    fn check(entries: Vec<Entry>) -> Result<(), Rule> {
        Checker::check_history(&History(entries)).map(|c| assert!(c.snapshot_values > 0)).map_err(|e| e.rule)
    }

    #[test]
    fn earlier_acknowledged_writes_are_included() {
        let history = |value| vec![write(5, 1, 0), done(5), requested(), created(&[(1, &[(0, value)])])];
        assert_eq!(check(history(5)), Ok(()));
        assert_eq!(check(history(0)), Err(Rule::Snapshot));
    }

    #[test]
    fn concurrent_writes_are_optional() {
        let history = |value| vec![requested(), write(5, 1, 0), created(&[(1, &[(0, value)])]), done(5)];
        assert_eq!(check(history(5)), Ok(()));
        assert_eq!(check(history(0)), Ok(()));
        assert_eq!(check(history(7)), Err(Rule::Snapshot));
    }

    #[test]
    fn values_overwritten_before_the_request_are_excluded() {
        let entries = |value| {
            vec![
                write(5, 1, 0),
                done(5),
                write(6, 1, 0),
                done(6),
                requested(),
                created(&[(1, &[(0, value)])]),
            ]
        };
        assert_eq!(check(entries(6)), Ok(()));
        assert_eq!(check(entries(5)), Err(Rule::Snapshot));
    }

    /// Write 6 was acknowledged before write 7 was invoked, so a snapshot with 7 must have 6, even if they
    /// are in different registers or volumes.
    #[test]
    fn all_registers_share_one_point_in_time() {
        let history = |a, b, volume| {
            let image: Vec<(u32, &[(u64, u64)])> = vec![(1, a), (volume, b)];
            vec![
                write(5, 1, 0),
                done(5),
                requested(),
                write(6, 1, 0),
                done(6),
                write(7, volume, 1),
                done(7),
                created(&image),
            ]
        };
        for volume in [1, 2] {
            assert_eq!(check(history(&[(0, 6)], &[(1, 7)], volume)), Ok(()));
            assert_eq!(check(history(&[(0, 6)], &[(1, 0)], volume)), Ok(()));
            assert_eq!(check(history(&[(0, 5)], &[(1, 0)], volume)), Ok(()));
            assert_eq!(check(history(&[(0, 5)], &[(1, 7)], volume)), Err(Rule::Snapshot));
        }
    }

    #[test]
    fn a_snapshot_flushes() {
        let span = Span { first: 0, count: 1 };
        let read = |value| {
            let kind = OpKind::Read { span };
            let invoke = Entry::Invoke { op: OpId(9), volume: v(1), client: 2, kind };
            [invoke, Entry::Complete { op: OpId(9), outcome: Outcome::Read(vec![value]) }]
        };
        let history = |value, after_snapshot| {
            let mut h = vec![write(4, 1, 0), done(4), write(5, 1, 0), done(5), requested()];
            let loss = Entry::LossPermitted { volume: v(1), span };
            if after_snapshot {
                h.push(created(&[(1, &[(0, 5)])]))
            } else {
                h.push(loss.clone())
            }
            h.extend([loss, Entry::Attached { volume: v(1), client: 2 }]);
            h.extend(read(value));
            h
        };
        assert_eq!(check(history(5, true)), Ok(()));
        assert_eq!(check(history(4, true)), Err(Rule::Flush));
        // If power fails before the snapshot is created, the snapshot has flushed nothing.
        let lost = Checker::check_history(&History(history(4, false)));
        assert!(lost.is_ok(), "{lost:?}");
    }

    /// The first read may have seen the initial zeroes. The zeroing may therefore have taken effect after
    /// write 5, which explains the final zeroes.
    #[test]
    fn an_early_read_of_zero_does_not_order_the_zeroing() {
        let span = Span { first: 0, count: 1 };
        let read =
            |op, client| Entry::Invoke { op: OpId(op), volume: v(1), client, kind: OpKind::Read { span } };
        let zeroes = |op| Entry::Complete { op: OpId(op), outcome: Outcome::Read(vec![0]) };
        let history = vec![
            write(5, 1, 0),
            Entry::Invoke { op: OpId(6), volume: v(1), client: 1, kind: OpKind::Zero { span, fua: false } },
            read(7, 1),
            zeroes(7),
            requested(),
            done(5),
            created(&[(1, &[(0, 5)])]),
            done(6),
            Entry::LossPermitted { volume: v(1), span },
            Entry::Attached { volume: v(1), client: 2 },
            read(8, 2),
            zeroes(8),
        ];
        let result = Checker::check_history(&History(history));
        assert!(result.is_ok(), "{result:?}");
    }

    /// The session that sealed the snapshot may already have lost writes, and no client has attached since.
    #[test]
    fn a_snapshot_after_an_unresolved_loss_flushes_nothing() {
        let span = Span { first: 0, count: 1 };
        let loss = Entry::LossPermitted { volume: v(1), span };
        let read = Entry::Invoke { op: OpId(9), volume: v(1), client: 2, kind: OpKind::Read { span } };
        let history = vec![
            write(4, 1, 0),
            done(4),
            write(5, 1, 0),
            done(5),
            loss,
            requested(),
            created(&[(1, &[(0, 4)])]),
            Entry::Attached { volume: v(1), client: 2 },
            read,
            Entry::Complete { op: OpId(9), outcome: Outcome::Read(vec![4]) },
        ];
        let result = Checker::check_history(&History(history));
        assert!(result.is_ok(), "{result:?}");
    }

    #[test]
    fn registers_with_a_pending_loss_are_not_checked() {
        let span = Span { first: 0, count: 1 };
        let loss = Entry::LossPermitted { volume: v(1), span };
        let image = created(&[(1, &[(0, 0), (1, 0)])]);
        assert_eq!(check(vec![write(5, 1, 0), done(5), requested(), loss, image]), Ok(()));
    }
}
