//! Grows the volumes that have the property `grow_up_to` when they fill up.
//!
//! The nodes' reports count a volume together with its snapshots, so they only select the candidates. An exact
//! measurement of the volume's current contents decides.

use super::space::Space;
use crate::rpc::members::Members;
use cluster::MetaState;
use cluster::exports::projects::growth_ceiling;
use cluster::stored::Volume;
use proto::VolumeId;
use proto::limits::{VOLUME_SIZE_MAX, VOLUME_SIZE_STEP};
use schema::{rpc, v1};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

const INTERVAL: Duration = Duration::from_secs(5);
/// A volume grows once this percentage of it is in use.
const FULL_PERCENT: u64 = 80;
/// It then grows by a quarter, in whole mebibytes.
const STEP_BYTES: u64 = 1 << 20;
/// A volume that did not grow is measured again after this long, or earlier if it has gained a twentieth of its size.
const REMEASURE_INTERVAL: Duration = Duration::from_secs(600);

/// A volume that is below its ceiling. Amounts are in bytes.
struct Candidate {
    volume: VolumeId,
    name: String,
    size: u64,
    /// The uncompressed size of its data and its snapshots.
    used: u64,
    next_size: u64,
}

fn is_full(bytes: u64, size: u64) -> bool {
    bytes >= size / 100 * FULL_PERCENT
}

fn candidates(state: &MetaState, space: &Space) -> Vec<Candidate> {
    let candidate = |(volume, row): (&VolumeId, &Volume)| {
        let ceiling =
            growth_ceiling(state, *volume)?.min(VOLUME_SIZE_MAX) / VOLUME_SIZE_STEP * VOLUME_SIZE_STEP;
        let size = state.branches()[&row.branch].geometry.size;
        let used = space.of_volume(state, *volume)?.saturating_add(space.saved_in_volume(state, *volume));
        let next_size = (size + size / 4).next_multiple_of(STEP_BYTES).min(ceiling);
        (next_size > size && is_full(used, size)).then(|| Candidate {
            volume: *volume,
            name: row.name.clone(),
            size,
            used,
            next_size,
        })
    };
    state.volumes().iter().filter_map(candidate).collect()
}

/// Returns the uncompressed size of the volume's current contents in bytes.
async fn measure(members: &Members, name: &str) -> Option<u64> {
    let request_id = os::random_u128().ok()?.to_be_bytes().to_vec();
    let space = super::space::measure(members, name, request_id).await?;
    Some(proto::capacity::uncompressed(space.referenced, space.allocated, space.saved))
}

/// Examines the volumes periodically while this metad leads. Returns when the driver has stopped.
pub async fn run(members: Members) {
    // The time, size and usage at each candidate's last measurement.
    let mut measured: BTreeMap<VolumeId, (Instant, u64, u64)> = BTreeMap::new();
    loop {
        tokio::time::sleep(os::until_tick(INTERVAL)).await;
        let is_leader = members.leadership.check().is_ok();
        let space = members.observer.space();
        let read =
            members.driver.read(move |state| if is_leader { candidates(state, &space) } else { Vec::new() });
        let Ok(candidates) = read.await else { return };
        measured.retain(|_, (at, ..)| at.elapsed() < REMEASURE_INTERVAL);
        for Candidate { volume, name, size, used, next_size } in candidates {
            if measured
                .get(&volume)
                .is_some_and(|(_, then, before)| *then == size && used < before + size / 20)
            {
                continue;
            }
            measured.insert(volume, (Instant::now(), size, used));
            if measure(&members, &name).await.is_some_and(|bytes| is_full(bytes, size)) {
                let resize =
                    v1::ResizeVolumeRequest { name: name.clone(), size: next_size, ..Default::default() };
                if let Err(status) = members.call(rpc::ResizeVolume, resize).await {
                    tracing::warn!(
                        volume = name,
                        error = status.message(),
                        "cannot grow a volume that is nearly full"
                    );
                }
            }
        }
    }
}
