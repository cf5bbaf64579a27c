//! Tests each rule of the checker with a short hand-written history.

use history_checker::history::Span;
use history_checker::{Checker, Entry, History, OpId, OpKind, Outcome, Rule, VolumeNumber};

const V: VolumeNumber = VolumeNumber(1);

#[derive(Default)]
struct Log(Vec<Entry>, u64);
impl Log {
    fn invoke(&mut self, client: u32, kind: OpKind) -> OpId {
        self.1 += 1;
        self.0.push(Entry::Invoke { op: OpId(self.1), volume: V, client, kind });
        OpId(self.1)
    }
    fn complete(&mut self, op: OpId, outcome: Outcome) {
        self.0.push(Entry::Complete { op, outcome });
    }
    fn write(&mut self, client: u32, value: u64, fua: bool) {
        let op = self.invoke(client, OpKind::Write { span: Span { first: 7, count: 1 }, value, fua });
        self.complete(op, Outcome::Done);
    }
    fn read(&mut self, client: u32, value: u64) {
        let op = self.invoke(client, OpKind::Read { span: Span { first: 7, count: 1 } });
        self.complete(op, Outcome::Read(vec![value]));
    }
    fn flush(&mut self) {
        let op = self.invoke(1, OpKind::Flush);
        self.complete(op, Outcome::Done);
    }
    fn attach(&mut self, client: u32) {
        self.0.push(Entry::Attached { volume: V, client });
    }
    fn loss(&mut self) {
        self.0.push(Entry::LossPermitted { volume: V, span: Span { first: 0, count: 100 } });
    }
    fn violation(self) -> Option<Rule> {
        Checker::check_history(&History(self.0)).err().map(|v| v.rule)
    }
}
fn attached_log() -> Log {
    let mut log = Log::default();
    log.attach(1);
    log
}

#[test]
fn a_lost_acknowledged_write_is_found() {
    let mut log = attached_log();
    log.write(1, 5, false);
    log.attach(2);
    log.read(2, 0);
    assert_eq!(log.violation(), Some(Rule::Linearizable));
}

#[test]
fn an_unfinished_write_cannot_take_effect_after_a_new_attach() {
    for (first, second, bad) in [(5, 5, false), (0, 0, false), (5, 0, true), (0, 5, true)] {
        let mut log = attached_log();
        log.invoke(1, OpKind::Write { span: Span { first: 7, count: 1 }, value: 5, fua: false });
        log.attach(2);
        log.read(2, first);
        log.read(2, second);
        assert_eq!(log.violation().is_some(), bad, "{first} {second}");
    }
}

#[test]
fn a_write_from_a_replaced_client_never_takes_effect() {
    let mut log = attached_log();
    log.attach(2);
    let op = log.invoke(1, OpKind::Write { span: Span { first: 7, count: 1 }, value: 5, fua: false });
    log.read(2, 5);
    log.complete(op, Outcome::Unknown);
    assert_eq!(log.violation(), Some(Rule::Linearizable));
}

#[test]
fn power_loss_discards_only_unflushed_writes() {
    for (found, bad) in [(1, true), (2, false), (3, false), (4, false), (9, true)] {
        let mut log = attached_log();
        log.write(1, 1, false);
        log.write(1, 2, false);
        log.flush();
        log.write(1, 3, false);
        log.write(1, 4, false);
        log.loss();
        log.attach(2);
        log.read(2, found);
        assert_eq!(log.violation().is_some(), bad, "{found}");
    }
}

#[test]
fn a_loss_that_was_ruled_out_excuses_nothing_at_the_next_attach() {
    let mut log = attached_log();
    log.write(1, 5, false);
    log.loss();
    log.0.push(Entry::LossRuledOut { volume: V });
    log.attach(2);
    log.read(2, 0);
    assert_eq!(log.violation(), Some(Rule::Linearizable));
}

#[test]
fn a_lost_write_cannot_reappear() {
    let mut log = attached_log();
    log.write(1, 1, false);
    log.write(1, 2, false);
    log.loss();
    log.attach(2);
    log.read(2, 1);
    log.read(2, 2);
    assert_eq!(log.violation(), Some(Rule::Flush));
}

#[test]
fn a_fua_write_survives_power_loss() {
    for (found, bad) in [(0, true), (1, true), (2, false), (3, false)] {
        let mut log = attached_log();
        log.write(1, 1, false);
        log.write(1, 2, true);
        log.write(1, 3, false);
        log.loss();
        log.attach(2);
        log.read(2, found);
        assert_eq!(log.violation().is_some(), bad, "{found}");
    }
}

#[test]
fn a_second_power_loss_permits_no_older_values() {
    for (found, bad) in [(1, true), (2, false), (3, false)] {
        let mut log = attached_log();
        log.write(1, 1, false);
        log.write(1, 2, false);
        log.flush();
        log.write(1, 3, false);
        log.loss();
        log.attach(2);
        log.loss();
        log.attach(3);
        log.read(3, found);
        assert_eq!(log.violation().is_some(), bad, "{found}");
    }
}

#[test]
fn errors_are_violations_unless_permitted() {
    for permitted in [false, true] {
        let mut log = attached_log();
        let op = log.invoke(1, OpKind::Read { span: Span { first: 7, count: 1 } });
        if permitted {
            log.0.push(Entry::ErrorsPermitted { volume: V, permitted: true });
        }
        log.complete(op, Outcome::Failed);
        assert_eq!(log.violation(), (!permitted).then_some(Rule::Error));
    }
}

#[test]
fn torn_blocks_are_found() {
    let mut log = attached_log();
    let op = log.invoke(1, OpKind::Read { span: Span { first: 7, count: 1 } });
    log.complete(op, Outcome::Torn(7));
    assert_eq!(log.violation(), Some(Rule::Torn));
}

#[test]
fn block_status_is_checked_like_a_read() {
    for (status, bad) in [(vec![(7, 5)], false), (vec![(7, 0)], true), (vec![], false), (vec![(6, 0)], false)]
    {
        let mut log = attached_log();
        log.write(1, 5, false);
        let op = log.invoke(1, OpKind::Read { span: Span { first: 6, count: 2 } });
        log.complete(op, Outcome::Partial(status.clone()));
        assert_eq!(log.violation().is_some(), bad, "{status:?}");
    }
}

/// Returns the log of a clone whose register 7 inherits `value`, or an unknown value.
fn clone(value: Option<u64>) -> Log {
    let mut log = Log::default();
    log.inherit(value);
    log.attach(1);
    log
}
impl Log {
    fn inherit(&mut self, value: Option<u64>) {
        self.0.push(Entry::InitialValues { volume: V, values: vec![(7, value)] });
    }
}

#[test]
fn a_clone_starts_with_its_parents_values() {
    for (inherited, found, bad) in [(5, 5, false), (5, 0, true), (5, 6, true), (0, 0, false), (0, 5, true)] {
        let mut log = clone(Some(inherited));
        log.read(1, found);
        log.write(1, 9, false);
        log.read(1, 9);
        assert_eq!(log.violation().is_some(), bad, "{inherited} {found}");
    }
    let mut log = clone(Some(5));
    log.write(1, 9, false);
    log.read(1, 5);
    assert_eq!(log.violation(), Some(Rule::Linearizable));
}

#[test]
fn the_first_read_fixes_an_unknown_initial_value() {
    for (first, second, bad) in [(5, 5, false), (0, 0, false), (5, 0, true), (0, 5, true), (5, 6, true)] {
        let mut log = clone(None);
        log.read(1, first);
        log.read(1, second);
        assert_eq!(log.violation().is_some(), bad, "{first} {second}");
    }
}

#[test]
fn a_late_initial_value_must_match_earlier_reads() {
    for (found, inherited, bad) in [(5, 5, false), (0, 0, false), (5, 0, true), (0, 5, true), (5, 6, true)] {
        for late in [false, true] {
            let mut log = clone(None);
            let (first, second) = if late { (true, false) } else { (false, true) };
            if first {
                log.read(1, found);
            }
            log.inherit(Some(inherited));
            if second {
                log.read(1, found);
            }
            log.write(1, 9, false);
            log.inherit(Some(inherited));
            log.read(1, 9);
            assert_eq!(log.violation().is_some(), bad, "{found} {inherited} {late}");
        }
    }
}

#[test]
fn an_initial_value_may_return_until_a_newer_one_is_flushed() {
    for inherited in [Some(5), None] {
        for (flushed, found, bad) in [(false, 5, false), (false, 9, false), (true, 5, true), (true, 9, false)]
        {
            let mut log = clone(inherited);
            log.write(1, 9, flushed);
            log.loss();
            log.attach(2);
            log.read(2, found);
            assert_eq!(log.violation().is_some(), bad, "{inherited:?} {flushed} {found}");
        }
    }
}
