//! Live migration: which node may open a volume that a guest holds, and which guest may resume after a
//! handover.
//!
//! The tests apply commands directly to the replicated state, with `World`.
//!
//! See `docs/internals/consistency.md#live-migration`.

use crate::stored::{Clients, HandOver, Migrate, UnflushedLost, VolumeDelete, VolumeRename};
use crate::testing::assert_refusal;
use crate::testing::{MIB, Takeover, World, attach_with, is_attached};
use crate::{AdminRefusal, AdminResponse};
use errors::ErrorCode;
use proto::control::clients::{ClientReport, OpenView};
use proto::control::{MetaRefusal, MetaResponse, RemoteSession, SessionKind};
use proto::{BranchId, Epoch, NodeId, ProcessNumber, VolumeId};
use schema::v1;

const GUEST: SessionKind = SessionKind::Guest;

/// Returns a cluster with one volume, attached by a guest on node 1 at epoch 2.
fn attached_on_1() -> (World, VolumeId, BranchId) {
    let (mut world, volume, branch) = World::with_volume(3, MIB);
    assert_eq!(world.guest(branch, 1).epoch, Epoch(2));
    (world, volume, branch)
}

/// Permits a migration to node `to`, or revokes the permit if `to` is `None`.
fn permit(world: &mut World, volume: VolumeId, to: Option<u32>) -> Result<AdminResponse, AdminRefusal> {
    world.admin(Migrate { volume, to: to.map(NodeId), force: None })
}

/// Returns the result of `Migrate`, which says whether a permit has been issued.
fn permit_issued(reached: bool) -> Result<AdminResponse, AdminRefusal> {
    Ok(AdminResponse::of(&v1::ConditionResponse { reached }))
}

fn hand_over(world: &mut World, branch: BranchId, epoch: u32, to: u32) -> MetaResponse {
    world.node(HandOver { branch, epoch: Epoch(epoch), to: NodeId(to) })
}

fn is_held(response: &MetaResponse) -> bool {
    matches!(response, MetaResponse::Refused(MetaRefusal::AttachedElsewhere { .. }))
}

#[test]
fn a_permit_admits_one_node_once_and_leaves_the_holder_attached() {
    let (mut world, volume, branch) = attached_on_1();
    assert_eq!(permit(&mut world, volume, Some(2)), permit_issued(true));
    assert!(is_held(&world.attach(branch, 3, GUEST)), "the permit names another host");
    let geometry = world.state.branches()[&branch].geometry;
    let elsewhere = RemoteSession {
        volume,
        branch,
        name: "v".into(),
        geometry,
        node: NodeId(1),
        epoch: Epoch(2),
        keys: None,
    };
    assert_eq!(world.attach(branch, 2, GUEST), MetaResponse::RemoteSession(Box::new(elsewhere)));
    assert!(is_held(&world.attach(branch, 2, GUEST)), "second attempt");
    assert_eq!(world.epoch(branch), Epoch(2), "the session is the same");
}

#[test]
fn a_permit_ends_when_revoked_expired_or_the_session_changes() {
    let (mut world, volume, branch) = attached_on_1();
    permit(&mut world, volume, Some(2)).expect("in use elsewhere");
    assert_eq!(permit(&mut world, volume, None), permit_issued(false));
    assert_refusal(permit(&mut world, volume, None), ErrorCode::NO_MIGRATION, "Volume v ");
    assert!(is_held(&world.attach(branch, 2, GUEST)));
    permit(&mut world, volume, Some(2)).expect("in use elsewhere");
    world.at_ms += 10 * 60 * 1000 + 1;
    assert!(is_held(&world.attach(branch, 2, GUEST)), "after ten minutes");
    permit(&mut world, volume, Some(2)).expect("in use elsewhere");
    world.guest(branch, 1);
    assert!(is_held(&world.attach(branch, 2, GUEST)), "a newer session");
}

#[test]
fn no_permit_is_needed_for_the_holder_or_a_detached_volume() {
    let (mut world, volume, branch) = attached_on_1();
    assert_eq!(permit(&mut world, volume, Some(1)), permit_issued(false));
    assert!(matches!(permit(&mut world, volume, Some(9)), Err(AdminRefusal::NotFound { .. })));
    world.detach(branch, Epoch(2));
    assert_eq!(permit(&mut world, volume, Some(2)), permit_issued(false));
    assert_eq!(world.guest(branch, 2).epoch, Epoch(3), "a plain attach succeeds");
}

#[test]
fn after_a_handover_the_source_resumes_only_if_the_volume_is_handed_back() {
    let (mut world, _, branch) = attached_on_1();
    let old = MetaResponse::Refused(MetaRefusal::OldEpoch { epoch: Epoch(2) });
    assert_eq!(hand_over(&mut world, branch, 1, 2), old);
    assert_eq!(hand_over(&mut world, branch, 2, 2), MetaResponse::Ok);
    assert_eq!(hand_over(&mut world, branch, 2, 2), MetaResponse::Ok, "a retry succeeds");
    let MetaResponse::Attached(b) = world.resume(branch, 2, 2) else {
        panic!("the handover target was refused")
    };
    assert_eq!((b.epoch, b.clean), (Epoch(3), true));
    world.detach(branch, Epoch(3));
    let superseded = MetaRefusal::Superseded { epoch: Epoch(3), node: NodeId(2) };
    assert_eq!(
        world.resume(branch, 1, 2),
        MetaResponse::Refused(superseded),
        "the volume was not handed back"
    );
    assert!(is_attached(&world.resume(branch, 2, 3)));
    assert_eq!(hand_over(&mut world, branch, 4, 1), MetaResponse::Ok);
    assert!(is_attached(&world.resume(branch, 1, 2)));
}

#[test]
fn a_handover_does_not_hide_writes_of_a_third_node() {
    let (mut world, _, branch) = World::with_volume(3, MIB);
    assert_eq!(world.guest(branch, 2).epoch, Epoch(2));
    world.detach(branch, Epoch(2));
    assert_eq!(world.guest(branch, 3).epoch, Epoch(3));
    world.detach(branch, Epoch(3));
    assert_eq!(world.guest(branch, 1).epoch, Epoch(4));
    assert_eq!(hand_over(&mut world, branch, 4, 2), MetaResponse::Ok);
    let superseded = MetaRefusal::Superseded { epoch: Epoch(4), node: NodeId(1) };
    assert_eq!(
        world.resume(branch, 2, 2),
        MetaResponse::Refused(superseded),
        "an export from before host 3 attached is refused"
    );
    assert!(is_attached(&world.resume(branch, 2, 4)), "the migrating guest resumes");
}

#[test]
fn a_handover_does_not_revive_a_superseded_guest() {
    let (mut world, _, branch) = attached_on_1();
    world.detach(branch, Epoch(2));
    // A second guest starts on node 2, writes, and migrates to node 1, where the first guest still has the
    // disk open.
    assert_eq!(world.guest(branch, 2).epoch, Epoch(3));
    assert_eq!(hand_over(&mut world, branch, 3, 1), MetaResponse::Ok);
    let superseded = MetaResponse::Refused(MetaRefusal::Superseded { epoch: Epoch(3), node: NodeId(2) });
    assert_eq!(world.resume(branch, 1, 2), superseded, "the first guest is refused");
    assert!(is_attached(&world.resume(branch, 1, 3)), "the migrating guest resumes");
    // The second guest can migrate back and forth.
    assert_eq!(hand_over(&mut world, branch, 4, 2), MetaResponse::Ok);
    assert!(is_attached(&world.resume(branch, 2, 3)));
    assert_eq!(hand_over(&mut world, branch, 5, 1), MetaResponse::Ok);
    assert_eq!(world.resume(branch, 1, 2), superseded, "the first guest is still refused");
    assert!(is_attached(&world.resume(branch, 1, 4)));
}

#[test]
fn a_forced_migration_displaces_the_holder_once() {
    let (mut world, volume, branch) = attached_on_1();
    let force = |world: &mut World, to: u32| {
        world.admin(Migrate { volume, to: Some(NodeId(to)), force: Some("n1 hangs".into()) })
    };
    assert_eq!(force(&mut world, 2), permit_issued(true));
    assert!(is_held(&world.attach(branch, 3, GUEST)));
    assert_eq!(world.guest(branch, 2).epoch, Epoch(3));
    let superseded = MetaRefusal::Superseded { epoch: Epoch(3), node: NodeId(2) };
    assert_eq!(world.resume(branch, 1, 2), MetaResponse::Refused(superseded));
    assert!(is_held(&world.attach(branch, 1, GUEST)));
    // Forcing a migration to the holder's own node fences all other nodes, and the holder resumes.
    assert_eq!(force(&mut world, 2), permit_issued(false));
    assert_eq!(world.epoch(branch), Epoch(4));
    assert!(is_attached(&world.resume(branch, 2, 3)));
}

#[test]
fn during_a_handover_the_volume_is_reserved_for_the_target() {
    let (mut world, volume, branch) = attached_on_1();
    // As in a real cluster, the wall clock is far ahead of the uptime.
    world.at_ms += 1_000_000;
    world.stopped_ms = 1_000_000;
    assert_eq!(hand_over(&mut world, branch, 2, 2), MetaResponse::Ok);
    assert!(is_held(&world.attach(branch, 3, GUEST)), "the volume is reserved for host 2");
    let delete = VolumeDelete { volume, force: None, with_snapshots: false };
    assert!(matches!(world.admin(delete), Err(AdminRefusal::Attached { node: NodeId(2), .. })));
    let rename = VolumeRename { volume, from: "v".into(), to: "w".into() };
    assert!(matches!(world.admin(rename), Err(AdminRefusal::InUse { node: NodeId(2), .. })));
    assert!(is_attached(&world.resume(branch, 2, 2)));
    // The reservation expires if the target never attaches.
    assert_eq!(hand_over(&mut world, branch, 3, 1), MetaResponse::Ok);
    world.at_ms += 10_001;
    assert_eq!(world.guest(branch, 3).epoch, Epoch(4));
}

/// Returns a cluster in which node 2 has opened the volume beside epoch 2, and node 1 has resumed in epoch 3.
fn followed_by_2() -> (World, VolumeId, BranchId) {
    let (mut world, volume, branch) = attached_on_1();
    permit(&mut world, volume, Some(2)).expect("in use elsewhere");
    assert!(matches!(world.attach(branch, 2, GUEST), MetaResponse::RemoteSession(_)));
    assert!(is_attached(&world.resume(branch, 1, 2)));
    (world, volume, branch)
}

/// Returns the report of a node whose client knows epoch 2.
fn client_on(node: u32, branch: BranchId) -> Clients {
    let views = [OpenView::Volume(branch, Epoch(2))].into();
    Clients { node: NodeId(node), report: ClientReport { sequence: (ProcessNumber(1), 1), views } }
}

fn is_superseded(response: &MetaResponse) -> bool {
    matches!(response, MetaResponse::Refused(MetaRefusal::Superseded { .. }))
}

#[test]
fn a_target_follows_the_source_until_writes_are_lost() {
    let (mut world, _, branch) = followed_by_2();
    assert!(matches!(world.resume(branch, 2, 2), MetaResponse::RemoteSession(at) if at.epoch == Epoch(3)));
    assert!(is_superseded(&world.resume(branch, 2, 1)), "an older guest on the target");
    assert_eq!(world.node(UnflushedLost { branch, epoch: Epoch(3) }), MetaResponse::Ok);
    assert!(is_superseded(&world.resume(branch, 2, 2)));
}

#[test]
fn a_target_that_crashes_during_its_first_write_resumes_from_its_old_epoch() {
    let (mut world, _, branch) = followed_by_2();
    assert!(is_attached(&world.node(attach_with(branch, 2, GUEST, Takeover::Forced, Some(Epoch(2))))));
    assert!(is_superseded(&world.resume(branch, 1, 3)));
    assert!(matches!(world.resume(branch, 2, 2), MetaResponse::Attached(new) if !new.is_provisional));
}

#[test]
fn an_inherited_session_is_provisional_while_the_source_expects_its_guest() {
    for is_expected in [false, true] {
        let (mut world, _, branch) = followed_by_2();
        if is_expected {
            assert!(world.internal(client_on(1, branch)));
        }
        assert_eq!(hand_over(&mut world, branch, 3, 2), MetaResponse::Ok);
        let inherited = world.resume(branch, 2, 2);
        assert!(matches!(inherited, MetaResponse::Attached(new) if new.is_provisional == is_expected));
        assert_eq!(is_attached(&world.resume(branch, 1, 2)), is_expected);
    }
}

#[test]
fn a_migration_from_a_provisional_session_supersedes_the_first_source() {
    let (mut world, volume, branch) = followed_by_2();
    world.detach(branch, Epoch(3));
    assert!(is_attached(&world.resume(branch, 2, 2)));
    permit(&mut world, volume, Some(3)).expect("in use elsewhere");
    assert!(matches!(world.attach(branch, 3, GUEST), MetaResponse::RemoteSession(_)));
    assert!(is_superseded(&world.resume(branch, 1, 3)));
    assert!(matches!(world.resume(branch, 2, 4), MetaResponse::Attached(new) if !new.is_provisional));
}

#[test]
fn a_target_without_a_session_keeps_the_volume_in_use() {
    let (mut world, _, branch) = followed_by_2();
    assert!(world.internal(client_on(2, branch)));
    world.detach(branch, Epoch(3));
    assert!(is_held(&world.attach(branch, 3, GUEST)));
    assert!(is_held(&world.attach(branch, 1, GUEST)), "a new client on the source");
    assert!(is_attached(&world.resume(branch, 1, 3)));
}
