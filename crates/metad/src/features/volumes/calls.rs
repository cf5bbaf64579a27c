//! The calls for volumes that need the nodes' reports of their space, or that wait for commands.

use crate::rpc::execute::ClusterRpc;
use crate::rpc::routes::Routes;
use cluster::{Inputs, MetaState};
use proto::{BranchId, ChunkIndex, Configuration, MemberState, VolumeId};
use schema::{rpc, v1};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

/// Maximum time that one `WaitVolume` call blocks.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// Maximum number of chunks in one `ShowVolume` response.
const CHUNKS_MAX: u32 = 1 << 17;

pub fn register(routes: &mut Routes) {
    routes.unary(rpc::ListVolumes, list);
    routes.unary(rpc::ShowVolume, show);
    routes.unary(rpc::WaitVolume, wait);
    routes.unary(rpc::MoveVolume, relocate);
    routes.unary(rpc::ShowCapacity, ClusterRpc::capacity);
}

async fn list(metad: ClusterRpc, request: v1::ListVolumesRequest) -> Result<v1::Volumes, Status> {
    let mut volumes = metad.members.call(rpc::ListVolumes, request).await?.volumes;
    volumes.sort_by(|a, b| a.name.cmp(&b.name));
    let space = metad.members.observer.space();
    let measured = metad.driver.read(move |state| {
        for volume in &mut volumes {
            volume.used = space.of_volume(state, VolumeId(volume.id));
            volume.saved = space.saved_in_volume(state, VolumeId(volume.id));
        }
        v1::Volumes { volumes }
    });
    Ok(measured.await?)
}

/// The chunks are added here, so that the leader's loop does not have to encode them.
async fn show(metad: ClusterRpc, request: v1::ShowVolumeRequest) -> Result<v1::VolumeDetail, Status> {
    let first = request.first_chunk;
    let limit = request.chunk_limit.min(CHUNKS_MAX);
    let detail = metad.members.call(rpc::ShowVolume, request).await?;
    let volume = detail.volume.expect("the leader's handler sets the volume");
    let branch = BranchId(volume.branch);
    let end = first.saturating_add(limit).min(volume.chunks);
    let space = metad.members.observer.space();
    let completed = metad.driver.read(move |state| {
        let describe = |index| Some(chunk(state, index, &state.configuration(branch, index)?));
        let chunks = (first..end).map(ChunkIndex).filter_map(describe).collect();
        let used = space.of_volume(state, VolumeId(volume.id));
        let saved = space.saved_in_volume(state, VolumeId(volume.id));
        v1::VolumeDetail { volume: Some(v1::Volume { saved, ..volume }.with_used(used)), chunks }
    });
    Ok(completed.await?)
}

fn chunk(state: &MetaState, index: ChunkIndex, c: &Configuration) -> v1::Chunk {
    let replica = |m: &proto::Member| v1::Replica {
        node: m.location.node.0,
        drive: state.whole_drive(m.location.drive).0,
        incarnation: m.location.incarnation.0,
        state: match m.state {
            MemberState::InSync => v1::ReplicaState::InSync,
            MemberState::Stale => v1::ReplicaState::Stale,
            MemberState::Leaving => v1::ReplicaState::Leaving,
        }
        .into(),
        up: !state.drive_down(m.location.drive),
        node_name: state.node_name(m.location.node),
    };
    v1::Chunk {
        index: index.0,
        configuration_number: c.number.0,
        replicas: c.members.iter().map(replica).collect(),
    }
}

async fn wait(metad: ClusterRpc, request: v1::WaitVolumeRequest) -> Result<v1::ConditionResponse, Status> {
    let deadline = Instant::now() + Duration::from_millis(request.timeout_ms.into()).min(WAIT_MAX);
    loop {
        let applied = metad.leadership.applied();
        let response = metad.members.call(rpc::WaitVolume, request.clone()).await?;
        // Only commands change the states that can be awaited, so check again after the next applied
        // entry.
        if response.reached || timeout_at(deadline, metad.leadership.applied_after(applied)).await.is_err() {
            return Ok(response);
        }
    }
}

async fn relocate(metad: ClusterRpc, request: v1::MoveVolumeRequest) -> Result<v1::DrainResponse, Status> {
    metad.leadership.confirm().await?;
    let space = metad.members.observer.space();
    let name = request.name.clone();
    let measured = metad.driver.read(move |state| {
        let (volume, _) = state.volume_named(&name)?;
        Some((volume, space.of_volume(state, volume)?))
    });
    let inputs = Inputs { used: measured.await?.into_iter().collect(), ..Inputs::default() };
    metad.members.call_with(rpc::MoveVolume, request, inputs).await
}
