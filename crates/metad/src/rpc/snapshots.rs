//! Converts snapshot and clone requests between protobuf and `cluster`'s types.

use super::convert::{parse_id, request_id, stored_labels};
use super::random_id;
use crate::rpc::catalog::class;
use api::v1;
use cluster::AdminRequest;
use cluster::core::calls::admin::{SnapshotName, SnapshotSpec};
use proto::NodeId;
use tonic::Status;

pub fn name(name: Option<v1::SnapshotName>) -> Result<SnapshotName, Status> {
    let n = name.ok_or_else(|| Status::invalid_argument("a volume name and a snapshot name are required"))?;
    Ok(SnapshotName { volume: n.volume, snapshot: n.snapshot })
}

pub fn create(request: v1::CreateSnapshotsRequest) -> Result<AdminRequest, Status> {
    if !request.ids.is_empty() && request.ids.len() != request.names.len() {
        return Err(Status::invalid_argument("give either one id per snapshot or no ids"));
    }
    let mut given = request.ids.into_iter();
    let mut item = |n| {
        let id = match given.next() {
            Some(bytes) => u128::from_be_bytes(parse_id("a snapshot id", &bytes)?),
            None => random_id()?,
        };
        Ok(SnapshotSpec { name: name(Some(n))?, id })
    };
    let items = request.names.into_iter().map(&mut item).collect::<Result<_, Status>>()?;
    Ok(AdminRequest::SnapshotCreate {
        items,
        labels: stored_labels(request.labels, request.marks.as_ref())?,
        protect_until_ms: request.protect_until_ms,
    })
}

/// Returns the id for the snapshot that a clone or rollback takes implicitly. It equals the request id if
/// there is one, so that a retry finds the same snapshot.
pub fn implicit_snapshot_id(request: &[u8]) -> Result<u128, Status> {
    request_id(request)?.map_or_else(random_id, |id| Ok(id.0))
}

pub fn clone(request: v1::CloneVolumeRequest) -> Result<AdminRequest, Status> {
    let settings = v1::CreateVolumeRequest {
        copies: request.copies,
        min_in_sync: request.min_in_sync,
        write_through: request.write_through,
        fail_when_degraded: request.fail_when_degraded,
        config: request.config,
        ..v1::CreateVolumeRequest::default()
    };
    let class = Some(class(&settings)?).filter(|_| request.copies != 0);
    Ok(AdminRequest::VolumeClone {
        id: implicit_snapshot_id(&request.request_id)?,
        config: super::catalog::config_of_new(&settings)?,
        source: request.source,
        snapshot: (!request.snapshot.is_empty()).then_some(request.snapshot),
        name: request.name,
        size: (request.size != 0).then_some(request.size),
        class,
        prefer: (request.near != 0).then_some(NodeId(request.near)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_imported_snapshot_keeps_its_id_and_a_wrong_one_is_refused() {
        let create_with = |ids: Vec<Vec<u8>>| {
            let name = v1::SnapshotName { volume: "v".into(), snapshot: "s".into() };
            create(v1::CreateSnapshotsRequest { names: vec![name], ids, ..Default::default() })
        };
        let id = |request| match request {
            Ok(AdminRequest::SnapshotCreate { items, .. }) => items[0].id,
            other => panic!("{other:?}"),
        };
        assert_eq!(id(create_with(vec![7u128.to_be_bytes().to_vec()])), 7);
        assert_ne!(id(create_with(vec![])), id(create_with(vec![])));
        assert!(create_with(vec![vec![1; 15]]).is_err());
        assert!(create_with(vec![vec![1; 16]; 2]).is_err());
    }
}
