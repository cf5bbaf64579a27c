//! Verifies a volume against the load generator's log.
//!
//! Every block that the log mentions is read back. The history checker's [`Register`] then decides whether the
//! block's history allows its contents. Log line numbers serve as logical time.
//!
//! For each block, only the writes that a read may still return are kept. Superseded writes are dropped while
//! the log is read, so memory use depends on the number of blocks, not on the number of writes.

use crate::log::{self, Line, LogError};
use crate::stamp::{BlockContent, Stamp};
use client::nbd_client::{Client, Error, Settings};
use client::uri::Uri;
use history_checker::register::NEVER;
use history_checker::{Register, ZERO};
use nbd::Errno;
use nbd::client::{Command, Outcome};
use proto::limits::BLOCK;
use serde::Serialize;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// The largest read, in blocks.
const READ_BLOCKS_MAX: u64 = 64;
/// The number of reads in flight.
const QUEUE_DEPTH: usize = 8;
/// The number of bad blocks that the report describes individually.
const FINDINGS_MAX: usize = 16;
/// The history checker identifies a write by one number. Its low bits are the sequence number, and the bits above are
/// the run's position in the log, starting at 1.
const SEQUENCE_BITS: u32 = 44;

/// The parameters of a check.
#[derive(Clone, Debug)]
pub struct CheckOptions {
    /// The export to read.
    pub uri: Uri,
    /// The log of the runs to verify.
    pub log: PathBuf,
    /// Require only the writes that were flushed or had FUA set. Use this after the entire cluster lost
    /// power.
    pub flushed_only: bool,
    /// The options of the NBD connection.
    pub settings: Settings,
}

/// A failure that prevented a check from producing a [`CheckReport`].
#[derive(Debug, thiserror::Error)]
pub enum CheckError {
    /// The log is unreadable or invalid.
    #[error("cannot read the log: {0}")]
    Log(#[from] LogError),
    /// The log contains no writes.
    #[error("the log contains no writes")]
    Empty,
    /// The NBD connection failed.
    #[error("cannot read from {uri}: {source}")]
    Client {
        /// The export's URI.
        uri: String,
        /// The connection error.
        source: Error,
    },
}

/// A block with unexpected contents, or a range that could not be read.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Finding {
    /// The byte offset in the volume.
    pub offset: u64,
    /// A description of the contents, or the read error.
    pub found: String,
    /// The reason why the contents are wrong.
    pub reason: String,
}

/// The result of a check.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct CheckReport {
    /// The number of runs in the log.
    pub runs: u64,
    /// The number of writes that were sent.
    pub writes: u64,
    /// The number of writes that were acknowledged.
    pub acknowledged: u64,
    /// The number of writes that were not acknowledged, and may or may not have been applied.
    pub unknown: u64,
    /// The number of completed flushes.
    pub flushes: u64,
    /// Whether only flushed writes were required.
    pub flushed_only: bool,
    /// The number of blocks that were read and verified.
    pub blocks: u64,
    /// The number of blocks that lack a required write or hold data from another offset.
    pub missing: u64,
    /// The number of blocks that fail their checksum.
    pub torn: u64,
    /// The number of blocks that could not be read.
    pub unreadable: u64,
    /// Details of the first problems.
    pub findings: Vec<Finding>,
}

impl CheckReport {
    /// Returns whether every block was readable and correct.
    #[must_use]
    pub fn ok(&self) -> bool {
        self.missing == 0 && self.torn == 0 && self.unreadable == 0
    }
}

impl std::fmt::Display for CheckReport {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let required = if self.flushed_only { "flushed" } else { "acknowledged" };
        let verdict = if self.ok() { "OK: no" } else { "FAILED: some" };
        writeln!(f, "{verdict} {required} data is missing or torn")?;
        let CheckReport { writes, runs, acknowledged, unknown, flushes, .. } = self;
        write!(f, "{writes} writes in {runs} runs ({acknowledged} acknowledged, {unknown} unknown), ")?;
        write!(f, "{flushes} flushes; {} blocks read back: ", self.blocks)?;
        write!(f, "{} missing, {} torn, {} unreadable", self.missing, self.torn, self.unreadable)?;
        for e in &self.findings {
            write!(f, "\n  At byte {}: found {}: {}", e.offset, e.found, e.reason)?;
        }
        Ok(())
    }
}

/// A write to one block that a read may still return.
#[derive(Clone, Copy)]
struct Candidate {
    value: u64,
    /// The line number at which the write was sent.
    sent_at: u64,
    /// The line number at which the write was acknowledged, or `NEVER`.
    acknowledged_at: u64,
    fua: bool,
}

/// A write that has been sent and not acknowledged.
struct PendingWrite {
    value: u64,
    blocks: std::ops::Range<u64>,
}

/// The history of all blocks, built from the log.
#[derive(Default)]
struct History {
    flushed_only: bool,
    /// The IDs of the runs, in log order.
    runs: Vec<u64>,
    blocks: BTreeMap<u64, Vec<Candidate>>,
    /// The unacknowledged writes of the current connection, by sequence number.
    sent: BTreeMap<u64, PendingWrite>,
    /// The line number at which each incomplete flush was sent, by flush number.
    flushes: BTreeMap<u64, u64>,
    /// The line number at which the newest completed flush was sent. Writes acknowledged before it are
    /// durable.
    flushed: u64,
    last_line: u64,
    report: CheckReport,
}

impl History {
    fn record(&mut self, at: u64, line: Line) {
        self.last_line = at;
        match line {
            Line::Run { run, .. } => {
                self.drop_in_flight();
                self.runs.push(run);
                self.report.runs += 1;
            }
            Line::Sent { sequence, offset, len, fua } => {
                let value = ((self.runs.len() as u64) << SEQUENCE_BITS) | sequence;
                self.report.writes += 1;
                let blocks = offset / BLOCK as u64..(offset + len) / BLOCK as u64;
                for block in blocks.clone() {
                    let candidate = Candidate { value, sent_at: at, acknowledged_at: NEVER, fua };
                    self.blocks.entry(block).or_default().push(candidate);
                }
                self.sent.insert(sequence, PendingWrite { value, blocks });
            }
            Line::Acknowledged { sequence } => {
                if let Some(sent) = self.sent.remove(&sequence) {
                    self.report.acknowledged += 1;
                    self.acknowledged(&sent, at);
                }
            }
            Line::FlushSent { number } => {
                self.flushes.insert(number, at);
            }
            Line::FlushDone { number } => {
                if let Some(sent_at) = self.flushes.remove(&number) {
                    self.flushed = self.flushed.max(sent_at);
                    self.report.flushes += 1;
                }
            }
            Line::Disconnected | Line::End => self.drop_in_flight(),
            Line::Failed { .. } | Line::FlushFailed { .. } | Line::Connected => {}
        }
    }

    /// Drops the requests in flight, whose replies can no longer arrive. Their writes remain candidates
    /// forever.
    fn drop_in_flight(&mut self) {
        self.sent.clear();
        self.flushes.clear();
    }

    fn acknowledged(&mut self, sent: &PendingWrite, at: u64) {
        for block in sent.blocks.clone() {
            let list = self.blocks.get_mut(&block).expect("the block was recorded when the write was sent");
            if let Some(candidate) = list.iter_mut().find(|candidate| candidate.value == sent.value) {
                debug_assert!(candidate.sent_at <= at);
                candidate.acknowledged_at = at;
            }
            // Find the most recently sent write that must survive. It supersedes every write that was
            // acknowledged before it was sent.
            let flushed_only = self.flushed_only;
            let flushed = self.flushed;
            let must_survive = |candidate: &&Candidate| {
                candidate.acknowledged_at != NEVER
                    && (!flushed_only || candidate.acknowledged_at < flushed || candidate.fua)
            };
            let newest =
                list.iter().filter(must_survive).map(|candidate| candidate.sent_at).max().unwrap_or(0);
            list.retain(|candidate| candidate.acknowledged_at >= newest);
        }
    }

    /// Returns the history checker's number for a block's contents, or `None` if no write can have produced them.
    fn value(&self, found: BlockContent) -> Option<u64> {
        match found {
            // The history checker treats anything that the volume held before the log began as the initial value.
            BlockContent::Zeroes | BlockContent::Foreign => Some(ZERO),
            BlockContent::Stamped(stamp) => Some(match self.runs.iter().position(|&r| r == stamp.run) {
                Some(i) => ((i as u64 + 1) << SEQUENCE_BITS) | stamp.sequence,
                None => ZERO,
            }),
            BlockContent::Misplaced(_) | BlockContent::Torn => None,
        }
    }

    /// Replays the block's candidates into a register, and checks that a read afterwards may return `value`.
    fn check_value(&self, block: u64, value: u64) -> Result<(), &'static str> {
        let mut register = Register::default();
        let mut events: Vec<(u64, bool, &Candidate)> = Vec::new();
        let candidates = &self.blocks[&block];
        for candidate in candidates {
            events.push((candidate.sent_at, false, candidate));
            if candidate.acknowledged_at != NEVER {
                events.push((candidate.acknowledged_at, true, candidate));
            }
        }
        events.sort_by_key(|(at, ..)| *at);
        for (at, is_acknowledgement, candidate) in events {
            if is_acknowledgement {
                register.write_acknowledged(candidate.sent_at, at)?
            } else {
                register.write_invoked(candidate.value, at, NEVER)
            }
        }
        let now = self.last_line;
        if self.flushed_only {
            let fua =
                |sent_at| candidates.iter().any(|candidate| candidate.sent_at == sent_at && candidate.fua);
            register.lose_unflushed(now + 1, self.flushed, fua);
        }
        register.read_returned(value, now + 2, now + 3)
    }

    fn check_block(&mut self, block: u64, bytes: &[u8]) {
        let offset = block * BLOCK as u64;
        let found = Stamp::read(bytes, offset);
        self.report.blocks += 1;
        let verdict = match self.value(found) {
            Some(value) => self.check_value(block, value),
            None => Err("no write stored this data here"),
        };
        let Err(reason) = verdict else { return };
        if found == BlockContent::Torn {
            self.report.torn += 1;
        } else {
            self.report.missing += 1;
        }
        self.add_finding(offset, format!("{found:?}"), self.explain(block, reason));
    }

    fn explain(&self, block: u64, reason: &str) -> String {
        let newest = self.blocks[&block]
            .iter()
            .filter(|candidate| candidate.acknowledged_at != NEVER)
            .max_by_key(|candidate| candidate.sent_at);
        let Some(&Candidate { value, sent_at, acknowledged_at, .. }) = newest else {
            return reason.to_owned();
        };
        let run = value >> SEQUENCE_BITS;
        let sequence = value & ((1 << SEQUENCE_BITS) - 1);
        format!(
            "{reason}; newest acknowledged write: {sequence} of run {run} (lines {sent_at}, {acknowledged_at})"
        )
    }

    fn add_finding(&mut self, offset: u64, found: String, reason: String) {
        if self.report.findings.len() < FINDINGS_MAX {
            self.report.findings.push(Finding { offset, found, reason });
        }
    }

    fn unreadable(&mut self, first: u64, count: u64, errno: Errno) {
        let blocks = self.blocks.range(first..first + count).count() as u64;
        self.report.unreadable += blocks;
        let reason = "the read failed".to_owned();
        self.add_finding(first * BLOCK as u64, errno.to_string(), reason);
    }
}

/// Verifies a volume against a log. Nothing may write to the volume meanwhile.
///
/// # Errors
///
/// Fails if the log is unusable or the connection fails. Bad blocks are counted in the report instead.
pub fn check(options: &CheckOptions) -> Result<CheckReport, CheckError> {
    let mut history = History { flushed_only: options.flushed_only, ..History::default() };
    log::read(&options.log, |at, line| history.record(at, line))?;
    if history.blocks.is_empty() {
        return Err(CheckError::Empty);
    }
    let failed = |source| CheckError::Client { uri: options.uri.to_string(), source };
    let mut client = Client::connect(&options.uri, options.settings).map_err(failed)?;
    read_back(&mut history, &mut client, options.settings.request_timeout).map_err(failed)?;
    client.disconnect();
    let mut report = history.report;
    report.flushed_only = options.flushed_only;
    report.unknown = report.writes - report.acknowledged;
    Ok(report)
}

/// Groups the written blocks into reads, each as its first block and its number of blocks.
fn ranges(history: &History) -> Vec<(u64, u64)> {
    let mut list: Vec<(u64, u64)> = Vec::new();
    for &block in history.blocks.keys() {
        match list.last_mut() {
            Some((first, count)) if *first + *count == block && *count < READ_BLOCKS_MAX => *count += 1,
            _ => list.push((block, 1)),
        }
    }
    list
}

fn read_back(history: &mut History, client: &mut Client, timeout: Duration) -> Result<(), Error> {
    let mut reads = ranges(history).into_iter();
    let mut in_flight: BTreeMap<u64, (u64, u64)> = BTreeMap::new();
    loop {
        while in_flight.len() < QUEUE_DEPTH {
            let Some((first, count)) = reads.next() else { break };
            let bytes = BLOCK as u64;
            let len = u32::try_from(count * bytes).expect("a read has at most READ_BLOCKS_MAX blocks");
            let cookie = client.submit(Command::Read { offset: first * bytes, len, dont_fragment: false });
            in_flight.insert(cookie, (first, count));
        }
        if in_flight.is_empty() {
            return Ok(());
        }
        client.send()?;
        let (cookie, result) = client.next_completion(Instant::now() + timeout)?.ok_or(Error::Timeout)?;
        let (first, count) =
            in_flight.remove(&cookie).expect("the NBD client only completes submitted requests");
        match result {
            Ok(Outcome::Read(data)) => {
                for (block, bytes) in (first..).zip(data.as_chunks::<BLOCK>().0) {
                    history.check_block(block, bytes);
                }
            }
            Ok(other) => unreachable!("a read returns data: {other:?}"),
            Err(errno) => history.unreadable(first, count, errno),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use history_checker::history::Span;
    use history_checker::{Checker, Entry, OpId, OpKind, VolumeNumber};
    use proptest::prelude::*;

    const BLOCKS: u64 = 3;
    const VOLUME: VolumeNumber = VolumeNumber(0);

    #[derive(Clone, Debug)]
    enum Step {
        Send { first: u64, count: u64, fua: bool },
        Acknowledge(prop::sample::Index),
        Flush,
        FlushDone(prop::sample::Index),
        Lost,
        NewRun,
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            6 => (0..BLOCKS, 1..=BLOCKS, 0..8u8).prop_map(|(first, count, fua)| Step::Send {
                first,
                count: count.min(BLOCKS - first),
                fua: fua == 0,
            }),
            5 => any::<prop::sample::Index>().prop_map(Step::Acknowledge),
            2 => Just(Step::Flush),
            2 => any::<prop::sample::Index>().prop_map(Step::FlushDone),
            1 => Just(Step::Lost),
            1 => Just(Step::NewRun),
        ]
    }

    /// The same steps in two forms: as log lines, and as a history for the unpruned history checker.
    struct Scenario {
        lines: Vec<Line>,
        history: Vec<Entry>,
        values: Vec<u64>,
    }

    fn build_scenario(steps: &[Step]) -> Scenario {
        let mut scenario = Scenario { lines: vec![], history: vec![], values: vec![ZERO] };
        let mut run = 1;
        let mut sequence = 0;
        let mut sent: Vec<u64> = vec![];
        let mut flushes: Vec<u64> = vec![];
        scenario.lines.push(Line::Run { unix_ns: 0, run, size: BLOCKS * 4096 });
        for s in steps {
            let op = |run: u64, sequence| OpId((run << SEQUENCE_BITS) | sequence);
            let done = |op| Entry::Complete { op, outcome: history_checker::Outcome::Done };
            let ask = |op, kind| Entry::Invoke { op, volume: VOLUME, client: 1, kind };
            match s {
                Step::Send { first, count, fua } => {
                    sequence += 1;
                    let offset = first * 4096;
                    let len = count * 4096;
                    scenario.lines.push(Line::Sent { sequence, offset, len, fua: *fua });
                    let op = op(run, sequence);
                    let span = Span { first: *first, count: *count };
                    scenario.history.push(ask(op, OpKind::Write { span, value: op.0, fua: *fua }));
                    scenario.values.push(op.0);
                    sent.push(sequence);
                }
                Step::Acknowledge(which) if !sent.is_empty() => {
                    let sequence = sent.remove(which.index(sent.len()));
                    scenario.lines.push(Line::Acknowledged { sequence });
                    scenario.history.push(done(op(run, sequence)));
                }
                Step::Flush => {
                    sequence += 1;
                    scenario.lines.push(Line::FlushSent { number: sequence });
                    scenario.history.push(ask(op(run, sequence), OpKind::Flush));
                    flushes.push(sequence);
                }
                Step::FlushDone(which) if !flushes.is_empty() => {
                    let number = flushes.remove(which.index(flushes.len()));
                    scenario.lines.push(Line::FlushDone { number });
                    scenario.history.push(done(op(run, number)));
                }
                Step::Lost | Step::NewRun => {
                    sent = vec![];
                    flushes = vec![];
                    scenario.lines.push(Line::Disconnected);
                    if matches!(s, Step::NewRun) {
                        run += 1;
                        sequence = 0;
                        scenario.lines.push(Line::Run { unix_ns: 0, run, size: BLOCKS * 4096 });
                    }
                }
                _ => {}
            }
        }
        scenario
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 200, ..ProptestConfig::default() })]

        /// Dropping superseded writes must not change any verdict.
        #[test]
        fn pruning_does_not_change_verdicts(
            steps in prop::collection::vec(step(), 1..40),
            flushed_only in any::<bool>(),
        ) {
            let scenario = build_scenario(&steps);
            let mut history = History { flushed_only, ..History::default() };
            for (at, line) in (1..).zip(&scenario.lines) {
                history.record(at, *line);
            }
            let span = |first, count| Span { first, count };
            for block in history.blocks.keys().copied() {
                for &value in &scenario.values {
                    let mut checker = unpruned_checker(&scenario, flushed_only);
                    let op = OpId(u64::MAX);
                    let kind = OpKind::Read { span: span(block, 1) };
                    let ask = Entry::Invoke { op, volume: VOLUME, client: 2, kind };
                    checker.record(ask).expect("a request alone is never a violation");
                    let outcome = history_checker::Outcome::Read(vec![value]);
                    let expected = checker.record(Entry::Complete { op, outcome }).is_ok();
                    let got = history.check_value(block, value).is_ok();
                    prop_assert_eq!(got, expected, "block {}, value {:#x}: {:?}", block, value, steps);
                }
            }
        }
    }

    /// Returns a checker that has seen the entire history. It cannot be cloned, so each read needs a new one.
    fn unpruned_checker(scenario: &Scenario, flushed_only: bool) -> Checker {
        let mut checker = Checker::default();
        let all = Span { first: 0, count: BLOCKS };
        let end = [
            Entry::LossPermitted { volume: VOLUME, span: all },
            Entry::Attached { volume: VOLUME, client: 2 },
        ];
        for e in scenario.history.iter().chain(if flushed_only { &end[..] } else { &[] }) {
            checker.record(e.clone()).expect("writes alone are never a violation");
        }
        checker
    }
}
