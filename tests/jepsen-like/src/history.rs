//! The shared record of a run: the checker's entries with timestamps, anomalies, counters and liveness data.

use crate::verdict::Finding;
use anyhow::{Context, Result};
use history_checker::{Entry, OpId, OpKind, Outcome, VolumeNumber};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, BufWriter, Write};
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Requests may still be slow for this long after the last fault.
const RECOVERY_GRACE: Duration = Duration::from_secs(15);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Line {
    /// Microseconds since the start of the run.
    pub us: u64,
    #[serde(flatten)]
    pub entry: Entry,
}

/// The record to which all guests append concurrently.
///
/// The checker relies on the order of the entries. A request must therefore be recorded before it is sent,
/// and a result after it is received.
pub struct History {
    start: Instant,
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    lines: Vec<Line>,
    ops: u64,
    /// Anomalies that the workloads and the nemesis detected themselves.
    findings: Vec<Finding>,
    /// Activity counters, by label.
    counters: BTreeMap<&'static str, u64>,
    /// For each volume, the newest client that has received a successful result.
    served: BTreeMap<VolumeNumber, u32>,
    /// For each workload, the issue time of its newest successful request.
    alive: BTreeMap<&'static str, Instant>,
    /// For each workload, the seconds of the run in which a request succeeded.
    busy: BTreeMap<&'static str, BTreeSet<u64>>,
    /// Until this time, requests may fail for lack of space.
    full: Option<Instant>,
    /// The time at which the last fault ended.
    faults_ended: Option<Instant>,
}

impl History {
    pub fn new(start: Instant) -> History {
        History { start, inner: Mutex::default() }
    }

    fn locked(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn note(&self, inner: &mut Inner, entry: Entry) {
        inner.lines.push(Line { us: micros(self.start), entry });
    }

    pub fn entry(&self, entry: Entry) {
        self.note(&mut self.locked(), entry);
    }

    /// Records a new request. `kind` receives the operation's ID, which is the value that a write stores.
    pub fn issue(
        &self,
        volume: VolumeNumber,
        client: u32,
        kind: impl FnOnce(u64) -> OpKind,
    ) -> (OpId, OpKind) {
        let mut inner = self.locked();
        inner.ops += 1;
        let op = OpId(inner.ops);
        let kind = kind(op.0);
        self.note(&mut inner, Entry::Invoke { op, volume, client, kind: kind.clone() });
        (op, kind)
    }

    pub fn record_result(&self, op: OpId, outcome: Outcome) {
        self.entry(Entry::Complete { op, outcome });
    }

    /// Records that a client has received a successful result.
    pub fn serves(&self, volume: VolumeNumber, client: u32) {
        let mut inner = self.locked();
        let served = inner.served.entry(volume).or_default();
        if client > *served {
            *served = client;
            self.note(&mut inner, Entry::Attached { volume, client });
        }
    }

    /// Records the success of a request that a workload issued at the given time.
    pub fn alive(&self, workload: &'static str, issued: Instant) {
        let mut inner = self.locked();
        let last = inner.alive.entry(workload).or_insert(issued);
        *last = issued.max(*last);
        inner.busy.entry(workload).or_default().insert(self.start.elapsed().as_secs());
    }

    /// Returns the percentage of the elapsed seconds in which the workload had a successful request.
    pub fn served_percent(&self, workload: &str) -> u64 {
        let busy = self.locked().busy.get(workload).map_or(0, BTreeSet::len) as u64;
        busy * 100 / (self.start.elapsed().as_secs() + 1)
    }

    pub fn alive_since(&self, workload: &str, moment: Instant) -> bool {
        self.locked().alive.get(workload).is_some_and(|at| *at >= moment)
    }

    pub fn mark_faults_ended(&self) {
        self.locked().faults_ended = Some(Instant::now());
    }

    /// Returns whether a request was issued so long after the last fault that it must not time out.
    pub fn must_complete(&self, issued: Instant) -> bool {
        self.locked().faults_ended.is_some_and(|faults_ended| issued > faults_ended + RECOVERY_GRACE)
    }

    pub fn may_be_full_until(&self, moment: Instant) {
        self.locked().full = Some(moment);
    }

    pub fn may_be_full(&self) -> bool {
        self.locked().full.is_some_and(|until| Instant::now() < until)
    }

    /// Appends a placeholder entry and returns its index, for `fill` to complete later.
    pub fn reserve(&self, entry: Entry) -> usize {
        let mut inner = self.locked();
        self.note(&mut inner, entry);
        inner.lines.len() - 1
    }

    pub fn fill(&self, index: usize, entry: Entry) {
        self.locked().lines[index].entry = entry;
    }

    /// Records an anomaly, which makes the run invalid.
    pub fn anomaly(&self, description: String) {
        eprintln!("ANOMALY: {description}");
        self.locked().findings.push(Finding { us: micros(self.start), description });
    }

    pub fn findings(&self) -> Vec<Finding> {
        self.locked().findings.clone()
    }

    pub fn count(&self, description: &'static str, count: u64) {
        *self.locked().counters.entry(description).or_default() += count;
    }

    pub fn counters(&self) -> BTreeMap<&'static str, u64> {
        self.locked().counters.clone()
    }

    pub fn take(&self) -> Vec<Line> {
        std::mem::take(&mut self.locked().lines)
    }
}

pub fn micros(start: Instant) -> u64 {
    u64::try_from(start.elapsed().as_micros()).unwrap_or(u64::MAX)
}

pub fn write<T: Serialize>(path: &Path, lines: &[T]) -> Result<()> {
    let mut file = BufWriter::new(std::fs::File::create(path).with_context(|| path.display().to_string())?);
    for line in lines {
        serde_json::to_writer(&mut file, line)?;
        file.write_all(b"\n")?;
    }
    Ok(file.flush()?)
}

pub fn read(path: &Path) -> Result<Vec<Line>> {
    let file = std::fs::File::open(path).with_context(|| path.display().to_string())?;
    let parse = |(i, line): (usize, std::io::Result<String>)| {
        serde_json::from_str(&line?).with_context(|| format!("{}, line {}", path.display(), i + 1))
    };
    BufReader::new(file).lines().enumerate().map(parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use history_checker::SnapshotNumber;
    use history_checker::history::Span;

    #[test]
    fn history_file_round_trips() {
        let history = History::new(Instant::now());
        let volume = VolumeNumber(1);
        let span = Span { first: 3, count: 2 };
        let (op, _) = history.issue(volume, 4, |value| OpKind::Write { span, value, fua: true });
        assert_eq!(op, OpId(1));
        history.record_result(op, Outcome::Done);
        let (op, _) = history.issue(volume, 4, |_| OpKind::Read { span });
        history.record_result(op, Outcome::Read(vec![1, 1]));
        let (op, _) = history.issue(volume, 4, |_| OpKind::Flush);
        history.record_result(op, Outcome::Unknown);
        history.serves(volume, 4);
        history.serves(volume, 4);
        history.serves(volume, 3);
        history.entry(Entry::SnapshotCreated {
            snapshot: SnapshotNumber(9),
            volumes: vec![(volume, vec![(3, 1)])],
        });
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("h");
        let lines = history.take();
        write(&path, &lines).unwrap();
        assert_eq!(read(&path).unwrap(), lines);
        assert_eq!(std::fs::read_to_string(&path).unwrap().lines().count(), 8);
    }

    #[test]
    fn liveness_uses_the_issue_time() {
        let history = History::new(Instant::now());
        let before = Instant::now();
        let healed = before + std::time::Duration::from_secs(1);
        history.alive("bank", before);
        assert!(!history.alive_since("bank", healed) && !history.alive_since("log", before));
        history.alive("bank", healed);
        history.alive("bank", before);
        assert!(history.alive_since("bank", healed));
    }
}
