//! The rows that the daemons write, holds, and the activity of volumes.

use crate::MetaState;
use crate::features::protection::backups;
use crate::stored::BackupChange;
use crate::testing::World;
use crate::testing::fleet::Fleet;
use crate::testing::requests::{
    clone_request, commit_request, delete_request, hold_request, marked_snapshot_request, rename_request,
    restore_request, retire_request, row_request, snapshot_request,
};
use errors::ErrorCode;
use protection_rules::backups::state::SharedRow;
use proto::control::{MetaRefusal, VolumeRef};
use schema::rows::{AgeReset, ColdState, ColdVolume, ListedSnapshot, ListedSnapshots};
use schema::{Any, v1};

/// Writes or deletes an `AgeReset`, if it has this version.
fn write(fleet: &mut Fleet, name: &str, version: u64, since_ms: Option<u64>) -> Result<(), ErrorCode> {
    let expected = vec![v1::ExpectedRow { row: Some(AgeReset::row_id(name)), version }];
    let mut commit = v1::BackupCommit { expected, ..Default::default() };
    match since_ms {
        Some(since_ms) => commit.put.push(AgeReset { since_ms }.to_row(name)),
        None => commit.delete.push(AgeReset::row_id(name)),
    }
    fleet.code(commit_request(commit))
}

fn written(fleet: &Fleet) -> Vec<u64> {
    fleet.state.backups().values::<AgeReset>().map(|row| row.since_ms).collect()
}

fn hold(fleet: &mut Fleet, name: &str, ticket: Option<u64>) -> Result<(), ErrorCode> {
    let volume = proto::VolumeId(fleet.show(name).id);
    fleet.code(hold_request(volume, ticket))
}

#[test]
fn a_row_is_written_only_at_the_expected_version() {
    let mut fleet = Fleet::new(3);
    for name in ["1", "2"] {
        write(&mut fleet, name, 0, Some(1)).unwrap();
    }
    let version = fleet.state.backups().version::<AgeReset>("1");
    assert_eq!(write(&mut fleet, "1", 0, Some(2)), Err(ErrorCode::RECORD_CHANGED));
    write(&mut fleet, "1", version, Some(2)).unwrap();
    assert_eq!(write(&mut fleet, "1", version, None), Err(ErrorCode::RECORD_CHANGED));
    assert_eq!(written(&fleet), [2, 1]);

    let version = fleet.state.backups().version::<AgeReset>("2");
    write(&mut fleet, "2", version, None).unwrap();
    assert_eq!(written(&fleet), [2]);
    assert!(MetaState::load(fleet.state.rows()).unwrap() == fleet.state);
}

/// A row that was stored although it cannot be read would keep every metad from starting.
#[test]
fn a_commit_with_an_invalid_row_writes_nothing() {
    let mut fleet = Fleet::new(3);
    let valid = AgeReset { since_ms: 1 }.to_row("1");
    let with_bytes = |bytes: &'static [u8]| {
        let mut row = valid.clone();
        row.value.as_mut().unwrap().value = bytes.into();
        row
    };
    for (fault, row, code) in [
        ("a bad name", v1::BackupRow { name: "a b".into(), ..valid.clone() }, ErrorCode::INVALID_RECORD),
        (
            "no table",
            v1::BackupRow { value: Some(Any::of(&v1::Done {})), ..valid.clone() },
            ErrorCode::INVALID_RECORD,
        ),
        ("a truncated value", with_bytes(&[8]), ErrorCode::INVALID_RECORD),
        ("a missing field", with_bytes(&[]), ErrorCode::MALFORMED_REQUEST),
        ("an unknown field", with_bytes(&[8, 1, 120, 1]), ErrorCode::MALFORMED_REQUEST),
    ] {
        let put = vec![AgeReset { since_ms: 2 }.to_row("2"), row];
        assert_eq!(
            fleet.code(commit_request(v1::BackupCommit { put, ..Default::default() })),
            Err(code),
            "{fault}"
        );
        assert!(written(&fleet).is_empty(), "{fault}");
    }
}

#[test]
fn a_held_volume_is_open_only_to_its_holder_even_after_the_trash() {
    let mut fleet = Fleet::new(3);
    let branch = fleet.ready("v", 8);
    let used = fleet.ready("used", 8);
    fleet.guest(1, used);
    assert_eq!(hold(&mut fleet, "used", Some(1)), Err(ErrorCode::VOLUME_ATTACHED));
    let volume = proto::VolumeId(fleet.show("used").id);
    assert_eq!(backups::activity(&fleet.state, volume).unwrap().attaches_ms.len(), 1);

    hold(&mut fleet, "v", Some(0xab)).unwrap();
    fleet.code(delete_request("v", false, false)).unwrap();
    fleet.code(restore_request("v", None)).unwrap();
    assert_eq!(fleet.try_guest(1, branch), Some(MetaRefusal::Held { reason: "cold".into() }));
    let resolve = |name: &str| fleet.state.resolve(&VolumeRef::Name(name.into()));
    assert_eq!((resolve("v:ab"), resolve("v:ac")), (Some(branch), None));
    assert_eq!(fleet.code(clone_request(None, "clone")), Err(ErrorCode::VOLUME_HELD));
    assert_eq!(fleet.code(rename_request("v", "w")), Err(ErrorCode::VOLUME_HELD));
    assert_eq!(fleet.code(snapshot_request("v", "s")), Err(ErrorCode::VOLUME_HELD));
    fleet
        .code(marked_snapshot_request("v", "s", v1::Marks { recalled: true, ..Default::default() }))
        .unwrap();
    assert!(MetaState::load(fleet.state.rows()).unwrap() == fleet.state);

    hold(&mut fleet, "v", None).unwrap();
    fleet.guest(1, branch);
}

#[test]
fn a_cold_volume_is_retired_only_if_it_is_known_to_have_no_snapshots() {
    let mut fleet = Fleet::new(3);
    for (name, snapshots, expected) in [
        ("listed", Some(vec![ListedSnapshot::default()]), Err(ErrorCode::VOLUME_HELD)),
        ("unknown", None, Err(ErrorCode::VOLUME_HELD)),
        ("plain", Some(Vec::new()), Ok(())),
    ] {
        let branch = fleet.ready(name, 8).0;
        hold(&mut fleet, name, Some(1)).unwrap();
        let cold = ColdVolume {
            volume: name.into(),
            branch,
            repository: "r".into(),
            state: ColdState::Cold.into(),
            bytes: 0,
            since_ms: 0,
            size: 0,
            snapshots: snapshots.map(|all| ListedSnapshots { all }),
        };
        let key = fleet.show(name).id.to_string();
        fleet.code(row_request(&key, &cold)).unwrap();
        assert_eq!(fleet.code(retire_request(name)), expected, "{name}");
    }
}

fn change_of(row: v1::BackupRow) -> BackupChange {
    let commit = v1::BackupCommit { put: vec![row], ..Default::default() };
    BackupChange { commit, ..Default::default() }
}

#[test]
fn a_restore_makes_a_volume_in_transit_cold_and_fences_its_daemon() {
    for (before, after) in [
        (ColdState::Freeing, ColdState::Cold),
        (ColdState::Recalling, ColdState::Cold),
        (ColdState::Recalled, ColdState::Recalled),
        (ColdState::Conflict, ColdState::Conflict),
    ] {
        let mut world = World::with_nodes(1);
        let cold = ColdVolume { state: before.into(), ..Default::default() };
        world.admin(change_of(cold.to_row("1"))).unwrap();
        let version = world.state.backups().version::<ColdVolume>("1");

        world.install(world.state.clone().restored(world.at_ms));
        let row = world.state.backups().get::<ColdVolume>("1").unwrap();
        assert_eq!(row.value.state(), after);
        assert_eq!(row.version > version, before != after);
        assert!(world.state.is_paused());
    }
}
