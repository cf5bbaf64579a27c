//! Exchanges the pools and the media types of drives with a node that registers.

use cluster::stored::DriveAdd;
use cluster::{MetaState, Op};
use grpc::v1;
use proto::{DriveId, NodeId};
use schema::placement::parse_media;

/// Returns the command that registers a drive. A media type or a pool name that is not valid must not keep the node
/// out of the cluster, and is ignored.
pub fn registration(node: NodeId, drive: &v1::RegisterDrive) -> Op {
    Op::from(DriveAdd {
        node,
        drive: DriveId(drive.drive),
        capacity: drive.capacity,
        path: drive.path.clone(),
        pool: cluster::core::commands::validate::check_name(&drive.pool).is_ok().then(|| drive.pool.clone()),
        media: parse_media(&drive.media).ok().map(i32::from),
    })
}

/// Lists what the cluster has recorded about the node's drives.
pub fn drive_records(state: &MetaState, node: NodeId) -> Vec<v1::DriveRecord> {
    let own = state.drives().iter().filter(|(_, row)| row.node == node);
    let record =
        |(drive, _): (&DriveId, _)| v1::DriveRecord { drive: drive.0, pool: state.pool_of(*drive).into() };
    own.map(record).collect()
}
