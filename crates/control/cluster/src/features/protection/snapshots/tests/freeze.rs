//! Freezing a host's file systems for snapshots. The tests play the host.

use crate::testing::fleet::Fleet;
use crate::testing::message_of;
use crate::testing::plans::snapshot_plan;
use crate::testing::requests::{clone_request, snapshot_request};
use crate::{Request, Token};
use proto::Span;
use schema::rpc;
use schema::v1::AwaitFreezeRequest;
use schema::v1::FreezeState::{self, Failed, Freezing, Frozen, Thawed, Unspecified};

const MOMENT: Span = Span::millis(300);

/// Sends a report, and returns the order. Without the volume's id, the leader responds at once.
fn report(fleet: &mut Fleet, round: u64, state: FreezeState) -> u64 {
    let request = AwaitFreezeRequest {
        name: "v".into(),
        volume_id: 0,
        mapping: 7,
        round,
        state: state.into(),
        is_agent: false,
    };
    fleet.call(rpc::AwaitFreeze, request).expect("the volume exists").round
}

/// Submits a request for a mounted volume, and returns the round that the leader orders.
fn begin(request: Request) -> (Fleet, Token, u64) {
    let (mut fleet, _) = Fleet::with_guest(3, 40);
    assert_eq!(report(&mut fleet, 0, Unspecified), 0);
    let token = fleet.begin(900, request);
    fleet.run(MOMENT);
    assert!(fleet.state.snapshots().is_empty(), "the snapshot waits for the freeze");
    let round = report(&mut fleet, 0, Unspecified);
    assert_ne!(round, 0);
    (fleet, token, round)
}

#[test]
fn only_a_freeze_that_outlasts_the_seal_marks_the_snapshot() {
    // The reports before and after the seal.
    let cases: [(&[FreezeState], &[FreezeState], bool); 8] = [
        (&[Freezing, Frozen, Frozen], &[Frozen, Thawed], true),
        (&[], &[], false),
        (&[Freezing], &[], false),
        (&[Failed], &[Frozen, Thawed], false),
        (&[Freezing, Frozen], &[], false),
        (&[Freezing, Frozen], &[Failed], false),
        (&[Freezing, Frozen, Thawed], &[Thawed], false),
        // The host has restarted, and has thawed in between.
        (&[Freezing, Frozen, Freezing, Frozen], &[Thawed], false),
    ];
    for (before, after, is_quiesced) in cases {
        let (mut fleet, token, round) = begin(snapshot_request("v", "a"));
        for reports in [before, after] {
            for state in reports {
                report(&mut fleet, round, *state);
            }
            fleet.run(MOMENT);
        }
        let taken = message_of(rpc::CreateSnapshots, fleet.response(token, 10)).snapshots;
        assert_eq!(taken[0].marks().quiesced, is_quiesced, "{before:?}, {after:?}");
        assert_eq!(report(&mut fleet, 0, Unspecified), 0);
    }
}

#[test]
fn the_agent_of_a_vm_gets_the_order_instead_of_its_device() {
    let (mut fleet, _) = Fleet::with_guest(3, 40);
    let agent = AwaitFreezeRequest { name: "v".into(), mapping: 1, is_agent: true, ..Default::default() };
    fleet.call(rpc::AwaitFreeze, agent.clone()).unwrap();
    fleet.run(MOMENT);
    report(&mut fleet, 0, Unspecified);
    fleet.begin(900, snapshot_request("v", "a"));
    fleet.run(MOMENT);
    assert_eq!(report(&mut fleet, 0, Unspecified), 0);
    assert_ne!(fleet.call(rpc::AwaitFreeze, agent).unwrap().round, 0);
}

#[test]
fn an_aborted_seal_or_a_new_leader_withdraws_the_order() {
    let events: [fn(&mut Fleet); 2] = [|fleet| fleet.run(Span::secs(6)), Fleet::change_leader];
    for event in events {
        let (mut fleet, _, round) = begin(clone_request(None, "copy"));
        fleet.seals_stalled = true;
        report(&mut fleet, round, Frozen);
        fleet.run(MOMENT);
        assert_eq!(report(&mut fleet, round, Frozen), round);
        event(&mut fleet);
        assert_eq!(report(&mut fleet, round, Frozen), 0);
    }
}

#[test]
fn a_policy_freezes_but_a_dry_run_does_not() {
    let (mut fleet, _) = Fleet::with_guest(3, 40);
    report(&mut fleet, 0, Unspecified);
    fleet.dry_run(1, snapshot_request("v", "a")).unwrap();
    assert_eq!(report(&mut fleet, 0, Unspecified), 0);

    fleet.set_plan(snapshot_plan("p", "guest:v", "*/30 * * * *", 2));
    let mut orders = (0..3700).map(|_| {
        fleet.run(Span::secs(1));
        report(&mut fleet, 0, Unspecified)
    });
    let round = orders.find(|round| *round != 0).unwrap();
    assert!(fleet.state.snapshots().is_empty());
    report(&mut fleet, round, Frozen);
    fleet.run(Span::secs(1));
    report(&mut fleet, round, Thawed);
    assert!(
        fleet.state.snapshots().values().next().unwrap().marks.as_ref().is_some_and(|marks| marks.quiesced)
    );
}
