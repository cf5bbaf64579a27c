//! The records of clients, holds, and the activity of volumes.

use crate::features::backups;
use crate::testing::fleet::Fleet;
use crate::testing::requests::{
    clone_request, delete_request, hold_request, marked_snapshot_request, rename_request, restore_request,
    retire_request, snapshot_request,
};
use crate::{MetaState, Request};
use errors::ErrorCode;
use proto::control::{MetaRefusal, VolumeRef};
use schema::backups::Record;
use schema::tiers::{ColdState, ColdVolume, ListedSnapshot};
use schema::{rpc, v1};

fn write(fleet: &mut Fleet, key: &str, expected: u64, value: Option<&str>) -> Result<(), ErrorCode> {
    let expected = [(key.into(), expected)].into();
    let mut commit = v1::CommitRecordsRequest { expected, ..Default::default() };
    match value {
        Some(value) => commit.put = [(key.into(), value.into())].into(),
        None => commit.delete = vec![key.into()],
    }
    fleet.code(Request::new(rpc::CommitRecords, commit))
}

fn hold(fleet: &mut Fleet, name: &str, ticket: Option<u64>) -> Result<(), ErrorCode> {
    let volume = proto::VolumeId(fleet.show(name).id);
    fleet.code(hold_request(volume, ticket))
}

#[test]
fn a_record_is_written_only_at_the_expected_version() {
    let mut fleet = Fleet::new(3);
    let other = schema::backups::DaemonStatus::key("n1");
    write(&mut fleet, &other, 0, Some(&schema::backups::DaemonStatus::default().encode())).unwrap();
    ["backup/age-reset/1", "backup/age-reset/2"]
        .into_iter()
        .for_each(|key| write(&mut fleet, key, 0, Some("1")).unwrap());
    let version = backups::record(&fleet.state, "backup/age-reset/1").unwrap().version;
    assert_eq!(write(&mut fleet, "backup/age-reset/1", 0, Some("2")), Err(ErrorCode::RECORD_CHANGED));
    write(&mut fleet, "backup/age-reset/1", version, Some("2")).unwrap();
    assert_eq!(write(&mut fleet, "backup/age-reset/1", version, None), Err(ErrorCode::RECORD_CHANGED));
    for key in ["backup/age-reset/a b", "unknown", "backup/policy/p"] {
        assert_eq!(write(&mut fleet, key, 0, Some("1")), Err(ErrorCode::INVALID_RECORD), "{key}");
    }
    assert_eq!(
        Vec::from_iter(backups::records(&fleet.state, "backup/age-reset/").map(|record| &*record.value)),
        ["2", "1"]
    );
    let version = backups::record(&fleet.state, &other).unwrap().version;
    write(&mut fleet, &other, version, None).unwrap();
    assert_eq!(backups::records(&fleet.state, "").count(), 2);
    assert!(MetaState::load(fleet.state.rows()).unwrap() == fleet.state);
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
    fleet.code(marked_snapshot_request("v", "s", v1::Marks::for_purpose(v1::Purpose::Recall))).unwrap();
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
        let record = ColdVolume {
            volume: name.into(),
            branch,
            repository: "r".into(),
            state: ColdState::Cold,
            bytes: 0,
            since_ms: 0,
            size: 0,
            snapshots,
        };
        let key = ColdVolume::key(&fleet.show(name).id.to_string());
        write(&mut fleet, &key, 0, Some(&record.encode())).unwrap();
        assert_eq!(fleet.code(retire_request(name)), expected, "{name}");
    }
}
