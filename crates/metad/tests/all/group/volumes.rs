//! Creates volumes without a blockd, for the tests of privileges that depend on an existing volume.

use super::access::node_request;
use super::*;
use proto::control::{DriveStatus, MetaRequest};
use proto::{DriveId, MountId, NodeId, ProcessNumber};

const NODE: NodeId = NodeId(1);
const DRIVE: DriveId = DriveId(1);
const CAPACITY: u64 = 1 << 40;
const PATH: &str = "/dev/test";

fn heartbeat() -> MetaRequest {
    let drive = DriveStatus {
        drive: DRIVE,
        failed: false,
        serving: true,
        capacity: CAPACITY,
        used: 0,
        saved: 0,
        expanding: 0,
        grown_by: 0,
        history: Default::default(),
        free_replica_slots: 10_000,
        path: PATH.into(),
        in_doubt: Vec::new(),
        uncompared: Vec::new(),
        bad_blocks: Vec::new(),
        damage: Default::default(),
        scrub_percent: 0,
        health: Default::default(),
        largest: Vec::new(),
    };
    MetaRequest::Heartbeat {
        node: NODE,
        process: ProcessNumber(1),
        drives: vec![drive],
        reachable: Vec::new(),
        sessions: Vec::new(),
        stalls: Vec::new(),
        state_dir: None,
        rebuild_cost: None,
        flush_latencies: Vec::new(),
    }
}

/// Gives the cluster's first node a drive, and creates volumes with one copy on it. The node then falls silent.
pub async fn create_volumes(metad: &TestMetad, first_node: &Tls, names: &[&str]) {
    let send = async |request: MetaRequest| {
        let request = v1::NodeRequest { wall_ms: os::wall_ms(), ..node_request(&request) };
        NodeServiceClient::new(metad.channel(first_node)).call(request).await.unwrap();
    };
    let drive =
        v1::AddDriveToNodeRequest { node: NODE.0, drive: DRIVE.0, capacity: CAPACITY, path: PATH.into() };
    metad.local().add_drive(drive).await.unwrap();
    let mounted = MetaRequest::DriveMounted {
        node: NODE,
        drive: DRIVE,
        mounts: vec![MountId(1)],
        capacity: CAPACITY,
        replicas: Vec::new(),
        path: PATH.into(),
    };
    send(mounted).await;
    for &name in names {
        let request =
            v1::CreateVolumeRequest { name: name.into(), size: 1 << 30, copies: 1, ..Default::default() };
        wait_until("the host to be up and take the volume", async || {
            send(heartbeat()).await;
            let result = metad.local().create_volume(request.clone()).await;
            result.inspect_err(|status| println!("{name}: {}", status.message())).is_ok()
        })
        .await;
    }
}

/// Gives the user a writable grant. A provisioner finds only such volumes.
pub async fn grant(metad: &TestMetad, volume: &str, user: &str) {
    let request = v1::GrantVolumeRequest { name: volume.into(), user: user.into(), ..Default::default() };
    metad.local().grant_volume(request).await.unwrap();
}
