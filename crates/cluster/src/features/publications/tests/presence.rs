//! A host of an orchestrator loses its volumes automatically only if nothing shows that it is running.

use crate::AdminRequest;
use crate::features::publications::Action;
use crate::testing::fleet::{Fleet, Purpose};
use errors::ErrorCode;
use proto::control::{MetaRefusal, MetaRequest, MetaResponse, SessionKind, SessionState, VolumeRef};
use proto::{NodeId, ProcessNumber, RequestId, Span};

fn published() -> Fleet {
    let mut fleet = Fleet::new(3);
    fleet.ready("v", 16);
    for action in [
        Action::Publish { host: "a".into(), read_only: false },
        Action::Claim { host: "a".into(), mapping: 1, ticket: 1, resume: false },
    ] {
        fleet.admin(AdminRequest::Provision { name: "v".into(), action }).expect("the volume is free");
    }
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
    let result = fleet.admin(AdminRequest::HostFence { name: "v".into(), host: "a".into() });
    let is_fenced = fleet.show("v").publication.is_none();
    assert_eq!(result.err().map(|refusal| refusal.code()), (!is_fenced).then_some(ErrorCode::HOST_ALIVE));
    is_fenced
}

#[test]
fn one_leader_must_miss_the_reports_for_a_whole_period() {
    let mut fleet = published();
    for _ in 0..3 {
        fleet.admin(AdminRequest::HostReport { host: "a".into() }).expect("the name is valid");
        assert!(!is_fenced_after(&mut fleet, 25));
    }
    fleet.restart_metads();
    assert!(!is_fenced_after(&mut fleet, 25));
    fleet.admin(AdminRequest::HostReport { host: "b".into() }).expect("the name is valid");
    assert!(is_fenced_after(&mut fleet, 10));
}

#[test]
fn host_without_reports_keeps_its_volume_while_it_has_a_session() {
    let mut fleet = published();
    open(&mut fleet, 1, 1);
    assert!(!is_fenced_after(&mut fleet, 60));
    fleet.kill(1);
    assert!(!is_fenced_after(&mut fleet, 20), "the host may be moving to another node");
    assert!(is_fenced_after(&mut fleet, 15));
}

#[test]
fn target_of_a_migration_reads_only_through_a_serving_session() {
    let mut fleet = Fleet::new(3);
    let branch = fleet.ready("v", 16);
    for (host, device) in [("a", 1), ("b", 2)] {
        for action in [
            Action::PublishMigratable { host: host.into() },
            Action::Claim { host: host.into(), mapping: device, ticket: device, resume: false },
        ] {
            fleet.admin(AdminRequest::Provision { name: "v".into(), action }).expect("two hosts may join");
        }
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
