//! A host of an orchestrator loses its volumes automatically only if nothing shows that it is running.

use crate::testing::fleet::{Fleet, Purpose, user};
use crate::{Caller, Identity};
use errors::ErrorCode;
use proto::control::{MetaRefusal, MetaRequest, MetaResponse, SessionKind, SessionState, VolumeRef};
use proto::{NodeId, ProcessNumber, RequestId, Span};
use schema::roles::Role;
use schema::{rpc, v1};

/// Publishes `v` to a host, which claims it with `device` as its mapping and its ticket.
fn publish_and_claim(fleet: &mut Fleet, host: &str, device: u64, migratable: bool) {
    let publish =
        v1::PublishVolumeRequest { name: "v".into(), host: host.into(), migratable, ..Default::default() };
    fleet.call(rpc::PublishVolume, publish).expect("the host may use the volume");
    let claim = v1::ClaimVolumeRequest {
        name: "v".into(),
        host: host.into(),
        mapping: device,
        ticket: device,
        ..Default::default()
    };
    fleet.call(rpc::ClaimVolume, claim).expect("the volume is published to the host");
}

fn published() -> Fleet {
    let mut fleet = Fleet::new(3);
    fleet.ready("v", 16);
    publish_and_claim(&mut fleet, "a", 1, false);
    fleet
}

fn open(fleet: &mut Fleet, node: u32, ticket: u64) -> crate::Token {
    let attach = MetaRequest::Attach {
        keys: None,
        shard: None,
        request: RequestId(u128::MAX - u128::from(fleet.state.applied().0)),
        volume: VolumeRef::Name(format!("v:{ticket}")),
        node: NodeId(node),
        process: ProcessNumber(fleet.node_mut(node).process),
        kind: SessionKind::Guest,
        force: false,
        resume_epoch: None,
    };
    fleet.send(NodeId(node), Purpose::Attach, attach)
}

fn is_fenced_after(fleet: &mut Fleet, secs: u64) -> bool {
    fleet.run(Span::secs(secs));
    let fence = v1::FenceHostRequest { name: "v".into(), host: "a".into(), ..Default::default() };
    let result = fleet.call(rpc::FenceHost, fence);
    let is_fenced = fleet.show("v").publication.is_none();
    assert_eq!(result.err().map(|refusal| refusal.code()), (!is_fenced).then_some(ErrorCode::HOST_ALIVE));
    is_fenced
}

#[test]
fn one_leader_must_miss_the_reports_for_a_whole_period() {
    let mut fleet = published();
    for _ in 0..3 {
        fleet.call(rpc::ReportHost, v1::ReportHostRequest { host: "a".into() }).expect("the name is valid");
        assert!(!is_fenced_after(&mut fleet, 25));
    }
    fleet.restart_metads();
    assert!(!is_fenced_after(&mut fleet, 25));
    fleet.call(rpc::ReportHost, v1::ReportHostRequest { host: "b".into() }).expect("the name is valid");
    assert!(is_fenced_after(&mut fleet, 10));
}

#[test]
fn a_report_counts_for_its_caller_through_any_metad() {
    let token = |name: &str, metad: &str| {
        let mut caller = Caller { identity: Identity::Token(name.into()), ..user(Role::Operator, None) };
        caller.entry.caller = format!("token/{name}@{metad}");
        Some(caller)
    };
    let mut fleet = published();
    fleet.run(Span::secs(35));
    fleet.caller = token("own", "m1");
    fleet.call(rpc::ReportHost, v1::ReportHostRequest { host: "a".into() }).expect("the name is valid");
    fleet.caller = token("own", "m2");
    assert!(!is_fenced_after(&mut fleet, 1));
    fleet.caller = token("other", "m1");
    assert!(is_fenced_after(&mut fleet, 1), "another orchestrator may have a host with the same name");
}

#[test]
fn host_without_reports_keeps_its_volume_while_it_has_a_session() {
    let mut fleet = published();
    open(&mut fleet, 1, 1);
    assert!(!is_fenced_after(&mut fleet, 60));
    fleet.kill(1);
    assert!(!is_fenced_after(&mut fleet, 20), "the host may be moving to another host");
    assert!(is_fenced_after(&mut fleet, 15));
}

#[test]
fn target_of_a_migration_reads_only_through_a_serving_session() {
    let mut fleet = Fleet::new(3);
    let branch = fleet.ready("v", 16);
    for (host, device) in [("a", 1), ("b", 2)] {
        publish_and_claim(&mut fleet, host, device, true);
    }
    open(&mut fleet, 1, 1);
    fleet.run(Span::secs(1));
    let mut response_in = |state| {
        fleet.node_mut(1).sessions.get_mut(&branch).expect("the writer is attached").state = state;
        fleet.run(Span::secs(2));
        let token = open(&mut fleet, 2, 2);
        fleet.responses[&token].clone()
    };
    assert_eq!(response_in(SessionState::Opening), MetaResponse::Refused(MetaRefusal::NotReady));
    assert!(matches!(response_in(SessionState::Serving), MetaResponse::RemoteSession(_)));
}
