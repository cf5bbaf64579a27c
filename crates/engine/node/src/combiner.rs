//! Merges the reports of a node's shards, so that metad sees one node.
//!
//! A *shard* is one thread of a node, with its own drives and volumes, and metad is the cluster's metadata service. The
//! I/O layer submits every request of every shard to the process's one [`Combiner`], and does what the result says.
//!
//! Most requests to metad concern one session or one drive, and pass through unchanged. Heartbeats and space
//! measurements describe the whole node, so they are held until every shard has supplied its part. A shard that hangs
//! therefore stops the node's heartbeats, and metad treats the node as down.

use proto::control::MetaRequest;
use proto::space::{MeasureId, MeasureResult, UsageTotals};
use proto::{NodeId, limits::SHARDS_MAX};
use std::collections::VecDeque;

/// The most measurements that may wait for further parts. metad repeats one that is dropped.
const MEASUREMENTS_MAX: usize = 256;

/// The action that the I/O layer must take after [`Combiner::submit`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Combined {
    /// Send a request to metad.
    Send {
        /// The request.
        request: MetaRequest,
        /// The shards that get a copy of the response as [`Event::Meta`](crate::Event::Meta), each with its token.
        waiters: Vec<(u8, u64)>,
    },
    /// The request is held until the other shards have supplied their parts.
    Wait {
        /// The shards that get an [`Event::HeartbeatWanted`](crate::Event::HeartbeatWanted), each with its `after`.
        prompts: Vec<(u8, u64)>,
    },
}

/// Sits between the [`Effect::Meta`](crate::Effect::Meta) of all shards of a process and metad.
#[derive(Debug)]
pub struct Combiner {
    /// Each shard's part of the next heartbeat.
    heartbeats: Vec<Option<MetaRequest>>,
    /// The token of each shard's latest heartbeat, or 0.
    tokens: Vec<u64>,
    /// The incomplete measurements with each shard's part, oldest first.
    measurements: VecDeque<(MeasureId, Vec<Option<UsageTotals>>)>,
}

impl Combiner {
    /// Creates the combiner for a process with `count` shards.
    ///
    /// # Panics
    ///
    /// Panics unless `count` is between 1 and [`SHARDS_MAX`].
    pub fn new(count: u8) -> Combiner {
        assert!((1..=SHARDS_MAX).contains(&count), "a process cannot have {count} shards");
        let count = usize::from(count);
        Combiner { heartbeats: vec![None; count], tokens: vec![0; count], measurements: VecDeque::new() }
    }

    /// Takes a request of the shard with index `shard`. Each shard's requests must be submitted in their order.
    ///
    /// # Panics
    ///
    /// Panics if there is no such shard.
    pub fn submit(&mut self, shard: u8, token: u64, request: MetaRequest) -> Combined {
        match request {
            MetaRequest::Heartbeat { .. } => self.add_heartbeat(shard, token, request),
            MetaRequest::Measured { node, measured } => match self.add_measurement(shard, node, measured) {
                Some(request) => Combined::Send { request, waiters: vec![(shard, token)] },
                None => Combined::Wait { prompts: Vec::new() },
            },
            request => Combined::Send { request, waiters: vec![(shard, token)] },
        }
    }

    /// The first part of a heartbeat prompts the other shards, so that all parts are fresh and none waits long.
    fn add_heartbeat(&mut self, shard: u8, token: u64, part: MetaRequest) -> Combined {
        let is_first = self.heartbeats.iter().all(Option::is_none);
        self.heartbeats[usize::from(shard)] = Some(part);
        self.tokens[usize::from(shard)] = token;

        let tokens = (0..).zip(self.tokens.iter().copied());
        if self.heartbeats.iter().any(Option::is_none) {
            let prompts =
                if is_first { tokens.filter(|(other, _)| *other != shard).collect() } else { Vec::new() };
            return Combined::Wait { prompts };
        }

        let request = self.heartbeats.iter_mut().filter_map(Option::take).reduce(merge_heartbeats);
        Combined::Send { request: request.expect("there is at least one shard"), waiters: tokens.collect() }
    }

    /// Returns the merged result if this was its last part. A repeated part replaces the earlier one.
    fn add_measurement(&mut self, shard: u8, node: NodeId, part: MeasureResult) -> Option<MetaRequest> {
        let MeasureResult { id, totals } = part;
        let known = self.measurements.iter().position(|(other, _)| *other == id);
        let mut parts = match known.and_then(|at| self.measurements.remove(at)) {
            Some((_, parts)) => parts,
            None => vec![None; self.tokens.len()],
        };
        parts[usize::from(shard)] = Some(totals);

        if parts.iter().any(Option::is_none) {
            if self.measurements.len() == MEASUREMENTS_MAX {
                self.measurements.pop_front();
            }
            self.measurements.push_back((id, parts));
            return None;
        }
        let totals = parts.into_iter().flatten().reduce(merge_totals)?;
        Some(MetaRequest::Measured { node, measured: MeasureResult { id, totals } })
    }
}

fn merge_heartbeats(mut merged: MetaRequest, part: MetaRequest) -> MetaRequest {
    let (
        MetaRequest::Heartbeat { drives, reachable, sessions, stalls, rebuild_cost, flush_latencies, .. },
        MetaRequest::Heartbeat {
            drives: more_drives,
            reachable: peers,
            sessions: more_sessions,
            stalls: more_stalls,
            rebuild_cost: cost,
            flush_latencies: more_latencies,
            ..
        },
    ) = (&mut merged, part)
    else {
        unreachable!("only heartbeats are held as parts")
    };

    drives.extend(more_drives);
    sessions.extend(more_sessions);
    stalls.extend(more_stalls);
    *rebuild_cost = cost.max(*rebuild_cost);
    flush_latencies.extend(more_latencies);
    reachable.extend(peers);
    reachable.sort_unstable();
    reachable.dedup();
    merged
}

fn merge_totals(mut merged: UsageTotals, part: UsageTotals) -> UsageTotals {
    merged.views.add(&part.views);
    merged.savings.add(&part.savings);
    merged.chunks += part.chunks;
    merged.allocated += part.allocated;
    merged.unreferenced += part.unreferenced;
    merged.replicas += part.replicas;
    merged
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::{CommitIndex, ProcessNumber, RequestId};

    fn heartbeat(reachable: &[u32]) -> MetaRequest {
        MetaRequest::Heartbeat {
            node: NodeId(1),
            process: ProcessNumber(1),
            drives: Vec::new(),
            reachable: reachable.iter().copied().map(NodeId).collect(),
            sessions: Vec::new(),
            stalls: Vec::new(),
            state_dir: None,
            rebuild_cost: None,
            flush_latencies: Vec::new(),
        }
    }

    fn measured(part: u32, allocated: u64) -> MetaRequest {
        let id = MeasureId { request: RequestId(1), started_at: CommitIndex::default(), part };
        let totals = UsageTotals { allocated, ..UsageTotals::default() };
        MetaRequest::Measured { node: NodeId(1), measured: MeasureResult { id, totals } }
    }

    #[test]
    fn a_heartbeat_waits_for_a_fresh_part_from_every_shard() {
        let mut combiner = Combiner::new(3);
        let wait = |prompts: &[(u8, u64)]| Combined::Wait { prompts: prompts.to_vec() };
        assert_eq!(combiner.submit(1, 10, heartbeat(&[9])), wait(&[(0, 0), (2, 0)]));
        assert_eq!(combiner.submit(1, 11, heartbeat(&[3])), wait(&[]));
        assert_eq!(combiner.submit(0, 20, heartbeat(&[2, 3])), wait(&[]));
        let waiters = vec![(0, 20), (1, 11), (2, 30)];
        assert_eq!(
            combiner.submit(2, 30, heartbeat(&[4])),
            Combined::Send { request: heartbeat(&[2, 3, 4]), waiters }
        );
        assert_eq!(combiner.submit(0, 21, heartbeat(&[])), wait(&[(1, 11), (2, 30)]));
    }

    #[test]
    fn a_measurement_counts_each_shard_once() {
        let mut combiner = Combiner::new(2);
        for (shard, request) in [(0, measured(1, 5)), (0, measured(1, 7)), (1, measured(2, 100))] {
            assert_eq!(combiner.submit(shard, 1, request), Combined::Wait { prompts: Vec::new() });
        }
        let merged = Combined::Send { request: measured(1, 10), waiters: vec![(1, 2)] };
        assert_eq!(combiner.submit(1, 2, measured(1, 3)), merged);
    }
}
