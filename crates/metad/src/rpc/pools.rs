//! The calls for pools and for moving volumes. `hosts.proto` documents them.

use crate::monitoring::Usage;
use crate::rpc::RpcResult;
use crate::rpc::convert::refused;
use crate::rpc::execute::ClusterRpc;
use api::v1;
use cluster::core::placement::pools::{PoolOp, PoolRefusal, PoolRequest, Registration};
use cluster::{AdminRequest, MetaState};
use proto::{DriveId, NodeId};
use std::str::FromStr;
use tonic::{Response, Status};
use web::monitor::capacity::{self, Totals};

/// Converts an enum of the API, which may be unspecified, to its stored form.
fn parse<E: TryFrom<i32> + ToString, T: FromStr<Err = PoolRefusal>>(
    number: i32,
) -> Result<Option<T>, Status> {
    let word = E::try_from(number).map_or("unknown".into(), |value| value.to_string());
    (number != 0).then(|| T::from_str(&word)).transpose().map_err(|refusal| refused(&refusal.into()))
}

fn non_empty(text: String) -> Option<String> {
    (!text.is_empty()).then_some(text)
}

fn change(op: PoolOp) -> AdminRequest {
    AdminRequest::Pools(PoolRequest::Change(op))
}

impl ClusterRpc {
    pub(super) async fn pools(&self) -> RpcResult<v1::Pools> {
        let views = self.ask(AdminRequest::Pools(PoolRequest::List)).await?;
        let nodes: Vec<v1::Node> = self.ask(AdminRequest::NodeList).await?;
        let drives: Vec<v1::Drive> = self.ask(AdminRequest::DriveList).await?;
        let usage = self.members.observer.space().usage(&self.driver).await?;
        let pools = describe(&usage, views, &nodes, &drives);
        Ok(Response::new(v1::Pools { pools }))
    }

    pub(super) async fn assign(&self, args: v1::AssignDrivesRequest) -> RpcResult<v1::DrainResponse> {
        let v1::AssignDrivesRequest { pool, drives, create, from, keep_data, request_id } = args;
        let from = non_empty(from);
        let drives = drives.into_iter().map(DriveId).collect();
        self.drain(&request_id, change(PoolOp::Assign { pool, create, from, drives, keep_data })).await
    }

    pub(super) async fn drop_pool(&self, args: v1::DeletePoolRequest) -> RpcResult<v1::Done> {
        self.perform(&args.request_id, change(PoolOp::Delete { pool: args.name })).await
    }

    pub(super) async fn set_media(&self, args: v1::SetDriveMediaRequest) -> RpcResult<v1::Done> {
        let op = PoolOp::SetMedia { drive: DriveId(args.drive), media: parse::<v1::Media, _>(args.media)? };
        self.perform(&args.request_id, change(op)).await
    }

    pub(super) async fn relocate(&self, args: v1::MoveVolumeRequest) -> RpcResult<v1::DrainResponse> {
        if args.all_zones && !args.zones.is_empty() {
            return Err(Status::invalid_argument("give either zones or all_zones"));
        }
        let space = self.members.observer.space();
        let name = args.name.clone();
        let used = self.driver.read(move |state| space.of_volume(state, state.volume_named(&name)?.0));
        let request = PoolRequest::Move {
            domain: parse::<v1::FailureDomain, _>(args.failure_domain)?,
            name: args.name,
            pool: non_empty(args.pool),

            zones: (args.all_zones || !args.zones.is_empty()).then(|| args.zones.into_iter().collect()),
            used: used.await?,
        };
        self.drain(&args.request_id, AdminRequest::Pools(request)).await
    }
}

/// Adds the capacity to each pool. `nodes` and `drives` are those of the whole cluster.
pub fn describe(
    usage: &Usage,
    views: Vec<v1::Pool>,
    nodes: &[v1::Node],
    drives: &[v1::Drive],
) -> Vec<v1::Pool> {
    let describe = |view: v1::Pool| {
        let own = Vec::from_iter(drives.iter().filter(|drive| view.drives.contains(&drive.id)).cloned());
        let provisioned = view.capacity.as_ref().map_or(0, |capacity| capacity.provisioned);
        let totals = Totals { provisioned, ..usage.totals(Some(&view.name)) };
        v1::Pool { capacity: Some(capacity::summarize(nodes, &own, totals)), ..view }
    };
    views.into_iter().map(describe).collect()
}

/// Returns the request that registers a drive. A media type or a pool name that is not valid must not keep the node
/// out of the cluster, and is ignored.
pub fn registration(node: NodeId, drive: &v1::RegisterDrive) -> AdminRequest {
    change(PoolOp::Register(Registration {
        node,
        drive: DriveId(drive.drive),
        capacity: drive.capacity,
        path: drive.path.clone(),
        pool: cluster::core::commands::validate::check_name(&drive.pool).is_ok().then(|| drive.pool.clone()),
        media: drive.media.parse().ok(),
    }))
}

/// Lists what the cluster has recorded about the node's drives.
pub fn drive_records(state: &MetaState, node: NodeId) -> Vec<v1::DriveRecord> {
    let own = state.drives().iter().filter(|(_, row)| row.node == node);
    let record =
        |(drive, _): (&DriveId, _)| v1::DriveRecord { drive: drive.0, pool: state.pool_of(*drive).into() };
    own.map(record).collect()
}
