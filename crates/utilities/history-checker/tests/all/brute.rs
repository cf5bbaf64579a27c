//! Compares the register checker with a brute-force search over all orders, on small histories.

use history_checker::register::{NEVER, Register, Stamp, Value, ZERO};
use proptest::prelude::*;

#[derive(Clone, Copy, Debug)]
struct Op {
    write: bool,
    value: Value,
    invoked: Stamp,
    /// `NEVER` if the operation did not complete.
    completed: Stamp,
}

/// Returns whether some order of the remaining operations explains all reads. `done` is the bit set of
/// operations already ordered, and `now` is the register's value. Unfinished writes may be included or left
/// out.
fn explained(ops: &[Op], done: u32, now: Value) -> bool {
    let required = (0..ops.len()).filter(|i| done & (1 << i) == 0 && ops[*i].completed != NEVER);
    let Some(earliest_completion) = required.map(|i| ops[i].completed).min() else { return true };
    (0..ops.len()).any(|i| {
        let op = ops[i];
        let usable =
            done & (1 << i) == 0 && op.invoked < earliest_completion && (op.write || op.completed != NEVER);
        usable
            && (op.write || op.value == now)
            && explained(ops, done | 1 << i, if op.write { op.value } else { now })
    })
}

/// Returns the time of the first completion at which the online checker reports a conflict.
fn first_conflict(ops: &[Op]) -> Option<Stamp> {
    let mut events: Vec<(Stamp, usize, bool)> = vec![];
    for (i, op) in ops.iter().enumerate() {
        events.push((op.invoked, i, true));
        if op.completed != NEVER {
            events.push((op.completed, i, false));
        }
    }
    events.sort_unstable();
    let mut r = Register::default();
    for (t, i, is_invocation) in events {
        let op = ops[i];
        let verdict = match (is_invocation, op.write) {
            (true, true) => {
                r.write_invoked(op.value, op.invoked, NEVER);
                Ok(())
            }
            (true, false) => Ok(()),
            (false, true) => r.write_acknowledged(op.invoked, t),
            (false, false) => r.read_returned(op.value, op.invoked, t),
        };
        if verdict.is_err() {
            return Some(t);
        }
    }
    None
}

/// Returns the history as it was known at time `t`.
fn until(ops: &[Op], t: Stamp) -> Vec<Op> {
    let truncate = |op: &Op| Op { completed: if op.completed > t { NEVER } else { op.completed }, ..*op };
    ops.iter().filter(|op| op.invoked <= t).map(truncate).collect()
}

fn history() -> impl Strategy<Value = Vec<Op>> {
    let op = (0u8..10, 0u64..6, 0u64..30, 1u64..14, prop::bool::weighted(0.15));
    prop::collection::vec(op, 2..9).prop_map(|raw| {
        let mut n = 0;
        let mut ops = vec![];
        for (i, (kind, value, start, len, unfinished)) in raw.into_iter().enumerate() {
            let write = kind < 5;
            let zero = kind < 2;
            n += u64::from(write && !zero);
            let value = if !write {
                value
            } else if zero {
                ZERO
            } else {
                n
            };
            let invoked = (start * 32) + i as u64 + 1;
            let completed = if unfinished { NEVER } else { (start + len) * 32 + 16 + i as u64 };
            ops.push(Op { write, value, invoked, completed });
        }
        // Reads of values that are never written are trivially invalid, so avoid them.
        for op in ops.iter_mut().filter(|op| !op.write) {
            op.value = op.value.min(n);
        }
        ops
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 20000, failure_persistence: None, ..ProptestConfig::default() })]
    #[test]
    fn the_checker_agrees_with_brute_force(ops in history()) {
        match first_conflict(&ops) {
            None => prop_assert!(explained(&ops, 0, ZERO), "the checker missed a violation"),
            Some(t) => {
                prop_assert!(!explained(&until(&ops, t), 0, ZERO), "the checker reported a false violation at {}", t);
                prop_assert!(explained(&until(&ops, t - 1), 0, ZERO), "the checker reported the violation late");
            }
        }
    }
}

#[test]
fn the_generator_produces_valid_and_invalid_histories() {
    use proptest::strategy::ValueTree;
    use proptest::test_runner::TestRunner;
    let mut runner = TestRunner::deterministic();
    let mut good = 0;
    let mut bad = 0;
    for _ in 0..2000 {
        let ops = history().new_tree(&mut runner).unwrap().current();
        if explained(&ops, 0, ZERO) { good += 1 } else { bad += 1 }
    }
    assert!(good > 200 && bad > 200, "{good} good, {bad} bad");
}
