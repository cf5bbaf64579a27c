//! Builds the requests that the sidecars and the kubelet would send.

use crate::harness::{Plugin, Worker};
use anyhow::{Context, Result};
use csi::v1::controller_client::ControllerClient;
use csi::v1::group_controller_client::GroupControllerClient;
use csi::v1::identity_client::IdentityClient;
use csi::v1::node_client::NodeClient;
use csi::v1::volume_capability::access_mode::Mode;
use csi::v1::volume_capability::{AccessMode, AccessType, BlockVolume, MountVolume};
use csi::v1::volume_content_source::{SnapshotSource, Type as Source, VolumeSource};
use csi::v1::*;
use std::collections::HashMap;
use std::fmt::Debug;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use tonic::Status;
use tonic::transport::Channel;

pub const MIB: i64 = 1 << 20;
/// The amount of data that [`Use::write`] writes.
const DATA_BYTES: usize = 256 << 10;

/// A request that knows its method.
pub trait Call: Clone + Debug + Send + Sync + 'static {
    type Response: PartialEq + Debug + Send + 'static;
    fn send(self, channel: Channel) -> impl Future<Output = Result<Self::Response, Status>> + Send + 'static;
}

macro_rules! calls {
    ($($client:ident.$method:ident($request:ty) -> $response:ty;)*) => {$(
        impl Call for $request {
            type Response = $response;
            async fn send(self, channel: Channel) -> Result<$response, Status> {
                Ok($client::new(channel).$method(self).await?.into_inner())
            }
        }
    )*};
}

calls! {
    IdentityClient.probe(ProbeRequest) -> ProbeResponse;
    ControllerClient.create_volume(CreateVolumeRequest) -> CreateVolumeResponse;
    ControllerClient.delete_volume(DeleteVolumeRequest) -> DeleteVolumeResponse;
    ControllerClient.controller_publish_volume(ControllerPublishVolumeRequest)
        -> ControllerPublishVolumeResponse;
    ControllerClient.controller_unpublish_volume(ControllerUnpublishVolumeRequest)
        -> ControllerUnpublishVolumeResponse;
    ControllerClient.validate_volume_capabilities(ValidateVolumeCapabilitiesRequest)
        -> ValidateVolumeCapabilitiesResponse;
    ControllerClient.list_volumes(ListVolumesRequest) -> ListVolumesResponse;
    ControllerClient.get_capacity(GetCapacityRequest) -> GetCapacityResponse;
    ControllerClient.create_snapshot(CreateSnapshotRequest) -> CreateSnapshotResponse;
    ControllerClient.delete_snapshot(DeleteSnapshotRequest) -> DeleteSnapshotResponse;
    ControllerClient.list_snapshots(ListSnapshotsRequest) -> ListSnapshotsResponse;
    ControllerClient.controller_expand_volume(ControllerExpandVolumeRequest)
        -> ControllerExpandVolumeResponse;
    ControllerClient.controller_modify_volume(ControllerModifyVolumeRequest)
        -> ControllerModifyVolumeResponse;
    GroupControllerClient.create_volume_group_snapshot(CreateVolumeGroupSnapshotRequest)
        -> CreateVolumeGroupSnapshotResponse;
    GroupControllerClient.delete_volume_group_snapshot(DeleteVolumeGroupSnapshotRequest)
        -> DeleteVolumeGroupSnapshotResponse;
    GroupControllerClient.get_volume_group_snapshot(GetVolumeGroupSnapshotRequest)
        -> GetVolumeGroupSnapshotResponse;
    NodeClient.node_stage_volume(NodeStageVolumeRequest) -> NodeStageVolumeResponse;
    NodeClient.node_unstage_volume(NodeUnstageVolumeRequest) -> NodeUnstageVolumeResponse;
    NodeClient.node_publish_volume(NodePublishVolumeRequest) -> NodePublishVolumeResponse;
    NodeClient.node_unpublish_volume(NodeUnpublishVolumeRequest) -> NodeUnpublishVolumeResponse;
    NodeClient.node_get_volume_stats(NodeGetVolumeStatsRequest) -> NodeGetVolumeStatsResponse;
    NodeClient.node_expand_volume(NodeExpandVolumeRequest) -> NodeExpandVolumeResponse;
    NodeClient.node_get_info(NodeGetInfoRequest) -> NodeGetInfoResponse;
}

pub fn range(mib: i64) -> Option<CapacityRange> {
    Some(CapacityRange { required_bytes: mib * MIB, limit_bytes: 0 })
}

pub fn create_snapshot(name: &str, volume: &str) -> CreateSnapshotRequest {
    CreateSnapshotRequest { name: name.into(), source_volume_id: volume.into(), ..Default::default() }
}

pub fn create_group(name: &str, volumes: &[&str]) -> CreateVolumeGroupSnapshotRequest {
    let source_volume_ids = volumes.iter().map(ToString::to_string).collect();
    CreateVolumeGroupSnapshotRequest { name: name.into(), source_volume_ids, ..Default::default() }
}

pub fn delete_group(group: &VolumeGroupSnapshot) -> DeleteVolumeGroupSnapshotRequest {
    let snapshot_ids = group.snapshots.iter().map(|snapshot| snapshot.snapshot_id.clone()).collect();
    DeleteVolumeGroupSnapshotRequest { group_snapshot_id: group.group_snapshot_id.clone(), snapshot_ids }
}

pub fn delete_snapshot(snapshot: &Snapshot) -> DeleteSnapshotRequest {
    DeleteSnapshotRequest { snapshot_id: snapshot.snapshot_id.clone() }
}

pub fn list_snapshots(controller: &Plugin) -> Result<Vec<Snapshot>> {
    let entries = controller.call(ListSnapshotsRequest::default())?.entries;
    Ok(entries.into_iter().filter_map(|entry| entry.snapshot).collect())
}

pub fn list_volumes(controller: &Plugin) -> Result<Vec<String>> {
    let entries = controller.call(ListVolumesRequest::default())?.entries;
    Ok(entries.into_iter().filter_map(|entry| Some(entry.volume?.volume_id)).collect())
}

/// A PersistentVolumeClaim. Its name is also the volume's id.
#[derive(Clone)]
pub struct Claim {
    pub name: String,
    /// `ext4`, `xfs` or `block`.
    pub kind: &'static str,
    pub mode: Mode,
}

impl Claim {
    pub fn new(name: &str, kind: &'static str) -> Claim {
        Claim { name: name.into(), kind, mode: Mode::SingleNodeMultiWriter }
    }

    pub fn with_mode(&self, mode: Mode) -> Claim {
        Claim { mode, ..self.clone() }
    }

    pub fn capability(&self) -> VolumeCapability {
        let access_type = match self.kind {
            "block" => AccessType::Block(BlockVolume {}),
            kind => {
                AccessType::Mount(MountVolume { fs_type: kind.into(), mount_flags: vec!["noatime".into()] })
            }
        };
        VolumeCapability {
            access_type: Some(access_type),
            access_mode: Some(AccessMode { mode: self.mode.into() }),
        }
    }

    pub fn create(&self, mib: i64) -> CreateVolumeRequest {
        let name = self.name.clone();
        let volume_capabilities = vec![self.capability()];
        CreateVolumeRequest { name, volume_capabilities, capacity_range: range(mib), ..Default::default() }
    }

    fn create_from(&self, source: Source, mib: i64) -> CreateVolumeRequest {
        let volume_content_source = Some(VolumeContentSource { r#type: Some(source) });
        CreateVolumeRequest { volume_content_source, ..self.create(mib) }
    }

    pub fn restore(&self, snapshot: &Snapshot, mib: i64) -> CreateVolumeRequest {
        self.create_from(Source::Snapshot(SnapshotSource { snapshot_id: snapshot.snapshot_id.clone() }), mib)
    }

    pub fn copy(&self, volume: &str) -> CreateVolumeRequest {
        self.create_from(Source::Volume(VolumeSource { volume_id: volume.into() }), 0)
    }

    pub fn expand(&self, mib: i64) -> ControllerExpandVolumeRequest {
        ControllerExpandVolumeRequest { volume_id: self.name.clone(), capacity_range: range(mib) }
    }

    pub fn delete(&self) -> DeleteVolumeRequest {
        DeleteVolumeRequest { volume_id: self.name.clone() }
    }

    pub fn on<'a>(&self, worker: &'a Worker) -> Result<Use<'a>> {
        let dir = worker.dir.join("volumes").join(&self.name);
        fs::create_dir_all(dir.join("staging"))?;
        let node_id = format!("blockd:{}", worker.name);
        let node = &worker.plugin;
        Ok(Use { claim: self.clone(), node_id, node, target: dir.join("pod"), dir, context: HashMap::new() })
    }
}

/// A pod's use of a claim on one host.
#[derive(Clone)]
pub struct Use<'a> {
    pub claim: Claim,
    pub node_id: String,
    node: &'a Plugin,
    dir: PathBuf,
    pub target: PathBuf,
    /// The publish context.
    pub context: HashMap<String, String>,
}

fn text(path: &Path) -> String {
    path.display().to_string()
}

impl<'a> Use<'a> {
    pub fn second_pod(&self) -> Use<'a> {
        Use { target: self.dir.join("second-pod"), ..self.clone() }
    }

    fn id(&self) -> String {
        self.claim.name.clone()
    }

    pub fn attach(&self) -> ControllerPublishVolumeRequest {
        let node_id = self.node_id.clone();
        let volume_capability = Some(self.claim.capability());
        ControllerPublishVolumeRequest { volume_id: self.id(), node_id, volume_capability, readonly: false }
    }

    pub fn stage(&self) -> NodeStageVolumeRequest {
        NodeStageVolumeRequest {
            volume_id: self.id(),
            publish_context: self.context.clone(),
            staging_target_path: text(&self.dir.join("staging")),
            volume_capability: Some(self.claim.capability()),
            volume_context: HashMap::new(),
        }
    }

    pub fn publish(&self, readonly: bool) -> NodePublishVolumeRequest {
        let NodeStageVolumeRequest {
            volume_id,
            publish_context,
            staging_target_path,
            volume_capability,
            volume_context,
        } = self.stage();
        let target_path = text(&self.target);
        NodePublishVolumeRequest {
            volume_id,
            publish_context,
            staging_target_path,
            target_path,
            volume_capability,
            readonly,
            volume_context,
        }
    }

    pub fn statistics(&self) -> NodeGetVolumeStatsRequest {
        NodeGetVolumeStatsRequest { volume_id: self.id(), volume_path: text(&self.target) }
    }

    pub fn expand(&self, mib: i64) -> NodeExpandVolumeRequest {
        let volume_path = text(&self.target);
        let volume_capability = Some(self.claim.capability());
        NodeExpandVolumeRequest {
            volume_id: self.id(),
            volume_path,
            capacity_range: range(mib),
            volume_capability,
        }
    }

    pub fn unpublish(&self) -> NodeUnpublishVolumeRequest {
        NodeUnpublishVolumeRequest { volume_id: self.id(), target_path: text(&self.target) }
    }

    pub fn unstage(&self) -> NodeUnstageVolumeRequest {
        NodeUnstageVolumeRequest {
            volume_id: self.id(),
            staging_target_path: self.stage().staging_target_path,
        }
    }

    pub fn detach(&self) -> ControllerUnpublishVolumeRequest {
        ControllerUnpublishVolumeRequest { volume_id: self.id(), node_id: self.node_id.clone() }
    }

    /// Makes the calls that precede the start of a pod.
    pub fn start(mut self, controller: &Plugin) -> Result<Use<'a>> {
        self.context = controller.call(self.attach())?.publish_context;
        self.node.call(self.stage())?;
        self.node.call(self.publish(false))?;
        Ok(self)
    }

    /// Makes the calls that follow the end of a pod.
    pub fn stop(&self, controller: &Plugin) -> Result<()> {
        self.node.call(self.unpublish())?;
        self.node.call(self.unstage())?;
        controller.call(self.detach()).map(drop)
    }

    /// Returns the size of the file system or the device in MiB.
    pub fn size(&self) -> Result<i64> {
        Ok(self.node.call(self.statistics())?.usage.first().context("no usage")?.total / MIB)
    }

    fn data_path(&self) -> PathBuf {
        if self.claim.kind == "block" { self.target.clone() } else { self.target.join("data") }
    }

    /// Fills the pod's data with `byte`, and flushes it.
    pub fn write(&self, byte: u8) -> Result<()> {
        let file = File::options().write(true).create(true).truncate(false).open(self.data_path())?;
        file.write_all_at(&vec![byte; DATA_BYTES], 0)?;
        Ok(file.sync_all()?)
    }

    /// Returns the byte with which the pod's data is filled.
    pub fn read(&self) -> Result<u8> {
        let mut data = vec![0; DATA_BYTES];
        File::open(self.data_path())?.read_exact_at(&mut data, 0)?;
        data.iter().all(|byte| *byte == data[0]).then_some(data[0]).context("the data is not uniform")
    }
}
