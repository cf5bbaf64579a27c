//! Sends the requests of a measurement to the nodes, and collects their responses.

use crate::ids::Token;
use crate::lookup::find_volume;
use crate::service::Service;
use crate::space::{IDLE_TIMEOUT, Measurement};
use meta::MetaState;
use meta::refusal::AdminRefusal;
use proto::control::MetaResponse;
use proto::limits::EXTENT;
use proto::message::ViewUsage;
use proto::space::MeasureResult;
use proto::{BranchId, Generation, NodeId, RequestId, VolumeId};
use schema::v1;
use std::cmp::Ordering;
use std::collections::BTreeMap;

/// The maximum number of concurrent measurements. Further requests wait.
const CONCURRENT_MAX: usize = 8;
/// The most measurements that start a batch in one step. The others stay due.
const BATCHES_PER_STEP: usize = 8;

impl Service {
    /// Starts the measurement with this request ID, or returns its progress.
    pub(crate) fn measure_space(
        &mut self,
        state: &MetaState,
        name: &str,
        request: RequestId,
    ) -> Result<v1::VolumeSpace, AdminRefusal> {
        let volume = find_volume(state, name)?;
        let all = &mut self.spaces.all;
        if all.get(&request).is_none_or(|m| m.volume != volume || m.only.is_some()) {
            // Evict a measurement whose result was delivered. If that response was lost, the volume is
            // measured again.
            let over =
                all.values().filter(|m| m.result_delivered).min_by_key(|m| m.polled_at).map(|m| m.request);
            let requested =
                |all: &BTreeMap<RequestId, Measurement>| all.values().filter(|m| m.only.is_none()).count();
            if let (CONCURRENT_MAX.., Some(over)) = (requested(all), over) {
                all.remove(&over);
            }
            if requested(all) < CONCURRENT_MAX {
                all.insert(request, Measurement::new(state, request, volume, self.now));
            }
        }
        let m = all.get_mut(&request);
        Ok(view(
            state,
            volume,
            m.map(|m| {
                (m.polled_at, m.result_delivered) = (self.now, m.is_done());
                &*m
            }),
        ))
    }

    /// Handles a node's counts. They are ignored if the sender is not the node that it claims to be.
    pub(crate) fn measured(
        &mut self,
        token: Token,
        (from, claimed): (NodeId, NodeId),
        measured: &MeasureResult,
    ) {
        if let Some(m) = self.spaces.all.get_mut(&measured.id.request).filter(|_| from == claimed) {
            m.take(from, measured);
        }
        self.respond_to_node(token, MetaResponse::Ok);
    }

    pub(crate) fn maintain_spaces(&mut self, state: &MetaState) {
        let now = self.now;
        let live = |m: &Measurement| {
            let exists = match m.only {
                Some(_) => m.branches.iter().all(|usage| state.branches().contains_key(&usage.branch)),
                None => state.volumes().contains_key(&m.volume),
            };
            exists && m.polled_at + IDLE_TIMEOUT > now
        };
        self.spaces.all.retain(|_, m| live(m));
        let mut out = Vec::new();
        let mut batches = 0;
        for m in self.spaces.all.values_mut() {
            if m.pending.is_empty() && !m.is_done() {
                batches += 1;
                if batches > BATCHES_PER_STEP {
                    continue;
                }
            }
            m.step(state, now, &mut out);
        }
        for (node, update) in out {
            self.notify(node, update);
        }
    }
}

/// Returns the figures so far. Without a measurement, the view says that the request is waiting.
fn view(state: &MetaState, volume: VolumeId, measurement: Option<&Measurement>) -> v1::VolumeSpace {
    let row = &state.volumes()[&volume];
    let head = &state.branches()[&row.branch];
    let count = |b: BranchId| state.chunks(b).map_or(0, |usage| u64::from(usage.count()));
    let mut view = v1::VolumeSpace {
        name: row.name.clone(),
        size: head.geometry.size,
        finished: measurement.is_some_and(Measurement::is_done),
        waiting: measurement.is_none(),
        parent: head
            .parent_link()
            .map(|link| state.point_name(link.branch, link.generation))
            .unwrap_or_default(),
        ..v1::VolumeSpace::default()
    };
    let Some(measurement) = measurement else { return view };
    view.restarts = measurement.restarts;
    for (at, usage) in measurement.branches.iter().enumerate() {
        view.chunks += count(usage.branch);
        view.chunks_done += match at.cmp(&measurement.branch) {
            Ordering::Less => count(usage.branch),
            Ordering::Equal => u64::from(measurement.chunk),
            Ordering::Greater => 0,
        };
        view.chunks_missing += u64::from(usage.chunks_missing);
        view.replicas += usage.replicas;
        view.replicas_missing += usage.replicas_missing;
        view.referenced += bytes(usage.views.head.referenced);
        view.exclusive += bytes(usage.views.head.exclusive);
        view.allocated += bytes(usage.views.total);
        view.allocated_all += bytes(usage.taken);
        if state.points_of(usage.branch).next().is_some() {
            view.history += bytes(usage.views.unreferenced);
            view.history_all += bytes(usage.unseen);
        } else {
            view.reclaimable += bytes(usage.views.unreferenced);
            view.reclaimable_all += bytes(usage.unseen);
        }
        if view.finished {
            let one = |g| view_space(state, volume, (usage.branch, g), usage.views.view(g));
            view.snapshots.extend(usage.kept.iter().map(one));
        }
    }
    view
}

fn view_space(
    state: &MetaState,
    volume: VolumeId,
    key: (BranchId, Generation),
    usage: ViewUsage,
) -> v1::SnapshotSpace {
    let named = state.snapshots().get(&key).filter(|s| !s.hidden);
    let clones = state.clones_of(key);
    let of_volume = |b: &BranchId| state.branches().get(b).is_some_and(|b| b.volume == volume);
    let rollback_base = state.index().forks.get(&key).is_some_and(|forks| forks.iter().any(of_volume));
    let exclusive = bytes(usage.exclusive);
    v1::SnapshotSpace {
        name: named.map(|s| s.name.clone()).unwrap_or_default(),
        branch: key.0.0,
        generation: key.1.0,
        referenced: bytes(usage.referenced),
        exclusive,
        freed_by_delete: if named.is_some() && clones.is_empty() && !rollback_base { exclusive } else { 0 },
        clones,
        rollback_base,
    }
}

pub(super) fn bytes(extents: u64) -> u64 {
    extents.saturating_mul(EXTENT as u64)
}
