//! The advice about lost data, and who sees it.

use crate::Request;
use crate::stored::DamageSet;
use crate::testing::fleet::{Fleet, user};
use crate::testing::message_of;
use crate::testing::requests::{
    clone_message, clone_request, delete_request, delete_snapshot_request, purge_request, snapshot_request,
    snapshot_request_for,
};
use proto::control::damage::BadRun;
use proto::{BlockRange, BranchId, ChunkIndex, Generation};
use schema::roles::Role;
use schema::rows::Owner;
use schema::{rpc, v1};

/// Loses a block in all snapshots of a volume, and with `is_current` in its current contents too.
fn lose(fleet: &mut Fleet, name: &str, is_current: bool) {
    let branch = BranchId(fleet.show(name).branch);
    let until = if is_current { BadRun::CURRENT } else { Generation(100) };
    let run = BadRun { chunk: ChunkIndex(0), blocks: BlockRange::new(0, 1), from: Generation(0), until };
    fleet.apply(DamageSet { branch, runs: vec![run], regions: Vec::new() });
}

fn snapshot_advice(fleet: &mut Fleet, name: &str) -> String {
    lose(fleet, name, false);
    fleet.show(name).lost_data.unwrap().advice
}

#[test]
fn deletion_is_advised_neither_for_a_parent_nor_for_a_safety_snapshot() {
    let mut fleet = Fleet::new(3);
    fleet.ready("v", 16);
    fleet.code(snapshot_request_for("v", "undone", v1::SnapshotPurpose::Safety)).unwrap();
    fleet.code(snapshot_request("v", "bad")).unwrap();
    fleet.code(clone_request(Some("bad"), "c")).unwrap();
    fleet.settle(20);
    fleet.code(delete_request("c", false, false)).unwrap();
    let advice = snapshot_advice(&mut fleet, "v");
    assert!(advice.contains("c (in the trash)") && !advice.contains("delete"), "{advice}");

    fleet.code(purge_request("c")).unwrap();
    assert!(snapshot_advice(&mut fleet, "v").ends_with("blockctl snapshot delete v@bad"));
    fleet.code(delete_snapshot_request("v", "bad")).unwrap();
    let advice = snapshot_advice(&mut fleet, "v");
    assert!(advice.contains("v@undone may be the only copy") && !advice.contains("delete"), "{advice}");
}

#[test]
fn a_member_sees_the_losses_of_its_project_and_no_foreign_name() {
    let mut fleet = Fleet::new(3);
    for project in ["lab", "zebra"] {
        fleet.define(Owner::Project, project, "").unwrap();
    }
    fleet.ready("lab/db", 16);
    fleet.code(snapshot_request("lab/db", "s")).unwrap();
    fleet.code(Request::new(rpc::CloneVolume, clone_message("lab/db", Some("s"), "zebra/c"))).unwrap();
    fleet.settle(20);
    for (is_current, code) in [(true, "VOLUME_DAMAGED"), (false, "SNAPSHOT_DAMAGED")] {
        fleet.caller = None;
        lose(&mut fleet, "zebra/c", true);
        lose(&mut fleet, "lab/db", is_current);
        fleet.caller = Some(user(Role::Admin, Some("lab")));
        let checks = fleet.status().checks;
        assert!(checks.len() == 1 && checks[0].code == code, "{checks:?}");
        assert!(!format!("{checks:?}").contains("zebra"), "{checks:?}");
    }
}

#[test]
fn the_timeline_does_not_refer_to_itself() {
    let mut fleet = Fleet::new(3);
    fleet.ready("v", 16);
    lose(&mut fleet, "v", true);
    assert!(fleet.show("v").lost_data.unwrap().advice.ends_with("blockctl timeline v"));
    let request = v1::ShowTimelineRequest { name: "v".into() };
    let response = fleet.admin(Request::new(rpc::ShowTimeline, request));
    let text = message_of(rpc::ShowTimeline, response).findings.join("\n");
    assert!(text.contains("rewrite or discard") && !text.contains("blockctl timeline"), "{text}");
}
