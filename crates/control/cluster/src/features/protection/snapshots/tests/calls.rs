//! The arguments of the calls about snapshots.

use crate::Request;
use crate::testing::fleet::Fleet;
use crate::testing::message_of;
use crate::testing::requests::{snapshot_message, snapshot_name};
use errors::ErrorCode;
use schema::{rpc, v1};

#[test]
fn an_imported_snapshot_keeps_its_id_and_a_wrong_one_is_refused() {
    let (mut fleet, _) = Fleet::with_volume(3, 16);
    let mut create = |name: &str, ids: Vec<Vec<u8>>| {
        let request = v1::CreateSnapshotsRequest { ids, ..snapshot_message("v", name) };
        let result = fleet.call(rpc::CreateSnapshots, request).map_err(|refusal| refusal.code());
        result.map(|taken| taken.snapshots[0].id.clone())
    };
    let imported = 7_u128.to_be_bytes().to_vec();
    assert_eq!(create("a", vec![imported.clone()]), Ok(imported));
    assert_ne!(create("b", vec![]).unwrap(), create("c", vec![]).unwrap());
    assert_eq!(create("d", vec![vec![1; 15]]), Err(ErrorCode::MALFORMED_REQUEST));
    assert_eq!(create("d", vec![vec![1; 16]; 2]), Err(ErrorCode::MALFORMED_REQUEST));
}

#[test]
fn the_snapshots_of_a_group_have_distinct_ids() {
    let (mut fleet, _) = Fleet::with_volume(3, 16);
    fleet.ready("w", 16);
    let names = vec![snapshot_name("v", "s"), snapshot_name("w", "s")];
    let request =
        Request::new(rpc::CreateSnapshots, v1::CreateSnapshotsRequest { names, ..Default::default() });
    let taken = message_of(rpc::CreateSnapshots, fleet.admin_delayed(request)).snapshots;
    assert_ne!(taken[0].id, taken[1].id);
}

#[test]
fn a_change_with_an_id_spares_another_snapshot_that_has_taken_the_name() {
    let changes = |id: &[u8]| {
        let name = Some(snapshot_name("v", "s"));
        let mark = v1::LabelSnapshotRequest {
            name: name.clone(),
            expected_id: id.to_vec(),
            marks: Some(v1::Marks::equal_to("nas", "b")),
            ..Default::default()
        };
        let delete = v1::DeleteSnapshotRequest { name, expected_id: id.to_vec(), ..Default::default() };
        [Request::new(rpc::LabelSnapshot, mark), Request::new(rpc::DeleteSnapshot, delete)]
    };
    let (mut fleet, _) = Fleet::with_volume(3, 16);
    let first = fleet.call(rpc::CreateSnapshots, snapshot_message("v", "s")).unwrap().snapshots.remove(0);
    for request in changes(&first.id) {
        fleet.code(request).unwrap();
    }
    fleet.call(rpc::CreateSnapshots, snapshot_message("v", "s")).unwrap();
    for request in changes(&first.id) {
        assert_eq!(fleet.code(request), Err(ErrorCode::VOLUME_CHANGED));
    }
}

#[test]
fn a_mark_with_a_position_spares_another_snapshot_that_has_taken_the_name_and_the_id() {
    let (mut fleet, _) = Fleet::with_volume(3, 16);
    let create = || v1::CreateSnapshotsRequest { ids: vec![vec![7; 16]], ..snapshot_message("v", "s") };
    let first = fleet.call(rpc::CreateSnapshots, create()).unwrap().snapshots.remove(0);
    let mark = v1::LabelSnapshotRequest {
        name: first.name.clone(),
        expected_id: first.id,
        expected_branch: first.branch,
        expected_generation: first.generation,
        marks: Some(v1::Marks::equal_to("nas", "b")),
        ..Default::default()
    };
    fleet.call(rpc::LabelSnapshot, mark.clone()).unwrap();

    let delete = v1::DeleteSnapshotRequest { name: first.name, ..Default::default() };
    fleet.call(rpc::DeleteSnapshot, delete).unwrap();
    fleet.call(rpc::CreateSnapshots, create()).unwrap();
    assert_eq!(fleet.code(Request::new(rpc::LabelSnapshot, mark)), Err(ErrorCode::VOLUME_CHANGED));
}
