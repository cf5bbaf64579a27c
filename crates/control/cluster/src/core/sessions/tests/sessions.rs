//! Sessions and chunk membership: attach, detach, epochs, and the changes that a session or the planner may make.
//! See `docs/internals/consistency.md#membership`.
//!
//! Each test applies commands to a [`World`] and checks the exact response, also for duplicate and delayed
//! commands.

use crate::stored::{Assign, Detach, Place, PlaceItem, Propose, Release, ReplicasDeleted, UnflushedLost};
use crate::testing::*;
use proto::MemberState::{InSync, Leaving, Stale};
use proto::bugs::{Bug, Switches};
use proto::control::{ChangeCause, ChunkChange, MetaRefusal, MetaResponse, SessionKind};
use proto::limits::EPOCH_COUNTER_MAX;
use proto::{BranchId, ChunkIndex, ConfigNumber, Configuration, Epoch, Incarnation, NodeId};

#[test]
fn a_guest_holds_its_volume_until_it_is_dead() {
    let (mut world, _, branch) = World::with_volume(4, MIB);
    let guest = SessionKind::Guest;
    let attachment = world.attached(branch, 1, guest);
    assert_eq!((attachment.epoch, attachment.clean, attachment.down.clone()), (Epoch(2), true, vec![]));
    let held = |epoch, live| {
        let (node, name) = (NodeId(1), "node-1".into());
        MetaResponse::Refused(MetaRefusal::AttachedElsewhere {
            node,
            name,
            epoch: Epoch(epoch),
            live,
            in_use_ms_ago: None,
        })
    };
    assert_eq!(world.attach(branch, 2, guest), held(2, true));
    let again = world.attached(branch, 1, guest);
    assert_eq!((again.epoch, again.clean), (Epoch(3), false), "the same host attaches over itself");
    world.down(1);
    assert_eq!(world.attach(branch, 2, guest), held(3, false), "a peer still reaches the holder");
    let take_over = |how| attach_with(branch, 2, guest, how, None);
    let MetaResponse::Attached(b) = world.node(take_over(Takeover::Unreachable)) else { panic!() };
    assert_eq!((b.epoch, b.clean, b.down), (Epoch(4), false, vec![drive_of(1)]));
    world.up(1, 1);
    assert!(matches!(
        world.attach(branch, 1, guest),
        MetaResponse::Refused(MetaRefusal::AttachedElsewhere { live: true, .. })
    ));
    assert!(is_attached(&world.node(take_over(Takeover::Forced))), "force displaces a live holder");
    world.up(2, 9);
    assert_eq!(
        world.attached(branch, 1, guest).epoch,
        Epoch(6),
        "a newer process on the holder's host proves that the holder is dead"
    );
    let late = old_epoch(Epoch(6));
    assert_eq!(world.attach(branch, 2, guest), late, "an attach from a superseded process is refused");
}

#[test]
fn a_guest_resumes_only_if_no_other_guest_attached_in_between() {
    let (mut world, _, branch) = World::with_volume(4, MIB);
    let guest = SessionKind::Guest;
    let superseded =
        |epoch, n| MetaResponse::Refused(MetaRefusal::Superseded { epoch: Epoch(epoch), node: NodeId(n) });
    let detach_cleanly = |world: &mut World, epoch| {
        assert_eq!(world.detach(branch, Epoch(epoch)), MetaResponse::Ok);
    };
    assert_eq!(world.attached(branch, 1, guest).epoch, Epoch(2));
    assert!(is_attached(&world.resume(branch, 1, 2)), "no other session came in between");
    world.internal(Release { branch, epoch: Epoch(3) });
    assert_eq!(world.maintenance(branch, 3).epoch, Epoch(5));
    assert!(is_attached(&world.resume(branch, 1, 3)), "a maintenance session does not change the data");
    detach_cleanly(&mut world, 6);
    assert_eq!(world.attached(branch, 2, guest).epoch, Epoch(7));
    assert_eq!(world.resume(branch, 1, 6), superseded(7, 2), "while host 2 holds the volume");
    detach_cleanly(&mut world, 7);
    assert_eq!(world.resume(branch, 1, 6), superseded(7, 2), "after host 2 has detached");
    assert_eq!(world.epoch(branch), Epoch(7), "a refusal does not raise the epoch");
    assert_eq!(world.attached(branch, 1, guest).epoch, Epoch(8), "a new guest may attach");
    assert_eq!(world.resume(branch, 1, 6), superseded(7, 2), "the old guest on that host stays superseded");
    assert!(is_attached(&world.resume(branch, 1, 8)));
    detach_cleanly(&mut world, 9);
    assert_eq!(world.resume(branch, 2, 7), superseded(9, 1));
}

#[test]
fn a_released_guest_cannot_resume_after_unflushed_writes_were_lost() {
    let (mut world, _, branch) = World::with_volume(4, MIB);
    assert_eq!(world.guest(branch, 4).epoch, Epoch(2));
    world.internal(Release { branch, epoch: Epoch(2) });
    assert_eq!(world.maintenance(branch, 1).epoch, Epoch(4));
    let lost = |epoch| UnflushedLost { branch, epoch: Epoch(epoch) };
    assert_eq!(world.node(lost(3)), old_epoch(Epoch(4)));
    assert_eq!([world.node(lost(4)), world.node(lost(4))], [MetaResponse::Ok, MetaResponse::Ok]);
    let superseded_by_loss = MetaRefusal::Superseded { epoch: Epoch(4), node: NodeId(0) };
    assert_eq!(world.resume(branch, 4, 2), MetaResponse::Refused(superseded_by_loss));
    assert_eq!(world.guest(branch, 4).epoch, Epoch(5), "a new guest may attach");
    assert_eq!(world.node(lost(4)), old_epoch(Epoch(5)), "delayed command");
    assert!(is_attached(&world.resume(branch, 4, 5)));
}

#[test]
fn a_guest_displaces_a_maintenance_session_and_not_the_reverse() {
    let (mut world, _, branch) = World::with_volume(3, MIB);
    let m = world.maintenance(branch, 2);
    let g = world.guest(branch, 3);
    assert_eq!((m.epoch, g.epoch, g.clean), (Epoch(2), Epoch(3), false));
    assert_eq!(world.state.branches()[&branch].assigned, None);
    assert!(world.internal(Assign { branch, epoch: Epoch(3), node: Some(NodeId(2)) }));
    let held = world.attach(branch, 2, SessionKind::Maintenance);
    assert!(matches!(held, MetaResponse::Refused(MetaRefusal::AttachedElsewhere { live: true, .. })));
    assert!(
        !world.internal(Assign { branch, epoch: Epoch(2), node: None }),
        "the planner saw an older epoch"
    );
}

#[test]
fn attach_is_refused_for_an_unknown_branch_or_node() {
    let (mut world, _, branch) = World::with_volume(3, MIB);
    let none = MetaResponse::Refused(MetaRefusal::NoSuchVolume);
    assert_eq!(world.attach(BranchId(99), 1, SessionKind::Guest), none);
    assert_eq!(world.attach(branch, 9, SessionKind::Guest), MetaResponse::Refused(MetaRefusal::UnknownNode));
    assert_eq!(Epoch(EPOCH_COUNTER_MAX).next(), None);
}

#[test]
fn a_detach_ends_its_own_session_only() {
    let (mut world, _, branch) = World::with_volume(3, MIB);
    let attachment = world.guest(branch, 1);
    let detach = |epoch, clean| Detach { branch, epoch, clean };
    let old = old_epoch(attachment.epoch);
    assert_eq!(world.node(detach(Epoch(1), true)), old);
    assert_eq!(world.node(detach(attachment.epoch, false)), MetaResponse::Ok);
    assert_eq!(world.node(detach(attachment.epoch, true)), MetaResponse::Ok, "duplicate");
    assert!(!world.guest(branch, 2).clean, "only the first detach counts");
    let removed = Detach { branch: BranchId(9), epoch: Epoch(1), clean: true };
    assert_eq!(world.node(removed), MetaResponse::Refused(MetaRefusal::NoSuchVolume));
}

#[test]
fn a_release_raises_the_epoch() {
    let (mut world, _, branch) = World::with_volume(3, MIB);
    let epoch = world.guest(branch, 1).epoch;
    assert!(!world.internal(Release { branch, epoch: Epoch(1) }));
    assert!(world.internal(Release { branch, epoch }));
    assert!(!world.internal(Release { branch, epoch }));
    let config = world.config(branch, 0);
    let change = to(&config, 0, ChangeCause::Disconnected, drive_of(2), Stale);
    assert_eq!(
        world.propose(branch, epoch, vec![change]),
        config,
        "the released session's proposal is refused"
    );
    assert_eq!(world.epoch(branch), Epoch(3));
    assert!(!world.guest(branch, 2).clean);
}

#[test]
fn a_proposal_needs_the_current_epoch_and_number_and_returns_the_current_state() {
    let (mut world, _, branch) = World::with_volume(3, 32 * MIB);
    let attachment = world.guest(branch, 1);
    let config = world.config(branch, 0);
    let drop3 = to(&config, 0, ChangeCause::Disconnected, drive_of(3), Stale);
    let op = |epoch, changes| Propose { branch, epoch, changes, baselines: vec![] };
    let settings = attachment.settings;
    let present = |epoch, chunks| {
        let down = vec![];
        let loss_accepted = false;
        MetaResponse::Configurations { epoch, chunks, down, loss_accepted, settings, unexamined: None }
    };
    let unchanged = present(attachment.epoch, vec![(ChunkIndex(0), config.clone())]);
    assert_eq!(world.node(op(Epoch(1), vec![drop3.clone()])), unchanged, "an old epoch");
    let mut future = drop3.clone();
    future.from = config.number.next();
    assert_eq!(world.node(op(attachment.epoch, vec![future])), unchanged, "a wrong configuration number");
    let missing = ChunkChange { chunk: ChunkIndex(7), ..drop3.clone() };
    assert_eq!(
        world.node(op(attachment.epoch, vec![missing])),
        present(attachment.epoch, vec![]),
        "no such chunk"
    );

    let n = world.propose(branch, attachment.epoch, vec![drop3.clone()]);
    assert_eq!((n.number, states(&n)), (config.number.next(), vec![InSync, InSync, Stale]));
    assert_eq!(
        world.propose(branch, attachment.epoch, vec![drop3.clone()]),
        n,
        "a duplicate changes nothing"
    );
    let same = change(&n, 0, ChangeCause::Withdrawn, |_, s| Some(s));
    let renumbered = world.propose(branch, attachment.epoch, vec![same]);
    assert_eq!(
        (renumbered.number, states(&renumbered)),
        (n.number.next(), states(&n)),
        "proposing the same members raises the number"
    );

    // Each chunk is decided separately: the change to chunk 0 is outdated, the change to chunk 1 is current.
    let c1 = world.config(branch, 1);
    let both = vec![drop3, to(&c1, 1, ChangeCause::Disconnected, drive_of(2), Stale)];
    let MetaResponse::Configurations { chunks, .. } = world.node(op(attachment.epoch, both)) else {
        panic!()
    };
    assert_eq!(chunks[0].1, renumbered);
    assert_eq!(states(&chunks[1].1), vec![InSync, Stale, InSync]);
    world.detach(branch, attachment.epoch);
    let late = to(&renumbered, 0, ChangeCause::Disconnected, drive_of(2), Stale);
    assert_eq!(
        world.propose(branch, attachment.epoch, vec![late]),
        renumbered,
        "a detached session cannot propose"
    );
}

#[test]
fn only_permitted_member_transitions_are_applied() {
    let promoted = ChangeCause::Promoted(1);
    // Each row is (from, to, cause, allowed) for a fourth member. The other three stay in-sync.
    let table = [
        (InSync, Some(InSync), ChangeCause::Withdrawn, true),
        (InSync, Some(Stale), ChangeCause::Disconnected, true),
        (InSync, Some(Leaving), ChangeCause::Removed, false),
        (InSync, None, ChangeCause::Removed, false),
        (Stale, Some(InSync), promoted, true),
        (Stale, Some(InSync), ChangeCause::Withdrawn, false),
        (Stale, Some(Stale), ChangeCause::Withdrawn, true),
        (Stale, Some(Leaving), promoted, false),
        (Stale, None, ChangeCause::Removed, true),
        (Leaving, Some(InSync), promoted, false),
        (Leaving, Some(Stale), ChangeCause::Disconnected, true),
        (Leaving, Some(Leaving), ChangeCause::Withdrawn, true),
        (Leaving, None, ChangeCause::Removed, true),
    ];
    for (from, new, cause, allowed) in table {
        let (mut world, _, branch) = World::with_volume(4, MIB);
        let epoch = world.guest(branch, 1).epoch;
        let extra = drive_of(4);
        // Bring the fourth member into the state `from`.
        assert!(world.place(branch, 0, 4, None));
        let config = world.config(branch, 0);
        assert_eq!(states(&config), vec![InSync, InSync, InSync, Stale]);
        if from != Stale {
            let config = world.propose(branch, epoch, vec![to(&config, 0, promoted, extra, InSync)]);
            assert_eq!(config.in_sync_count(), 4);
        }
        if from == Leaving {
            world.add_node(5);
            assert!(world.place(branch, 0, 5, Some(extra)));
        }
        let config = world.config(branch, 0);
        let proposal = change(&config, 0, cause, |d, s| if d == extra { new } else { Some(s) });
        let after = world.propose(branch, epoch, vec![proposal]);
        assert_eq!(after.number != config.number, allowed, "{from:?} to {new:?}");
        if allowed {
            assert_eq!(after.member(extra).map(|m| m.state), new);
        }
    }
}

#[test]
fn a_session_cannot_empty_the_in_sync_set_or_add_members() {
    let (mut world, _, branch) = World::with_volume(4, MIB);
    let epoch = world.guest(branch, 1).epoch;
    let config = world.config(branch, 0);
    let all_stale = change(&config, 0, ChangeCause::Reported, |_, _| Some(Stale));
    assert_eq!(world.propose(branch, epoch, vec![all_stale]), config);
    let mut rejected = change(&config, 0, ChangeCause::Promoted(1), |_, s| Some(s));
    rejected.members[2].location.incarnation = Incarnation(999);
    assert_eq!(world.propose(branch, epoch, vec![rejected]), config, "another incarnation is another copy");
    let mut twice = change(&config, 0, ChangeCause::Withdrawn, |_, s| Some(s));
    twice.members.push(twice.members[0]);
    assert_eq!(world.propose(branch, epoch, vec![twice]), config);
    let fewer = change(&config, 0, ChangeCause::Removed, |d, s| (d != drive_of(3)).then_some(s));
    assert_eq!(world.propose(branch, epoch, vec![fewer]), config, "an in-sync member cannot be removed");
}

#[test]
fn only_if_down_is_checked_when_the_command_is_applied() {
    let (mut world, _, branch) = World::with_volume(3, MIB);
    let epoch = world.guest(branch, 1).epoch;
    let config = world.config(branch, 0);
    let drop_both = |config: &Configuration| {
        let mut d = change(config, 0, ChangeCause::Disconnected, |d, s| {
            Some(if d == drive_of(1) { s } else { Stale })
        });
        d.only_if_down = vec![drive_of(2), drive_of(3)];
        d
    };
    world.down(2);
    assert_eq!(world.propose(branch, epoch, vec![drop_both(&config)]), config, "drive 3 is still up");
    world.down(3);
    let n = world.propose(branch, epoch, vec![drop_both(&config)]);
    assert_eq!(states(&n), vec![InSync, Stale, Stale]);
}

#[test]
fn a_replacement_is_placed_filled_and_the_old_one_removed() {
    let (mut world, _, branch) = World::with_volume(4, MIB);
    let item = |config: &Configuration, n, replaces| PlaceItem {
        chunk: ChunkIndex(0),
        from: config.number,
        drive: drive_of(n),
        replaces,
    };
    let config = world.config(branch, 0);
    let place = |world: &mut World, epoch, i| world.internal(Place { branch, epoch, items: vec![i] });
    assert!(!place(&mut world, Epoch(1), item(&config, 4, None)), "without a session nothing changes");
    let attachment = world.guest(branch, 1);
    assert!(!place(&mut world, Epoch(1), item(&config, 4, None)), "an old epoch");
    let mut old = item(&config, 4, None);
    old.from = ConfigNumber(0);
    assert!(!place(&mut world, attachment.epoch, old), "an old number");
    assert!(!place(&mut world, attachment.epoch, item(&config, 3, None)), "the drive already has a copy");
    assert!(place(&mut world, attachment.epoch, item(&config, 4, Some(drive_of(3)))));
    let config = world.config(branch, 0);
    assert_eq!(states(&config), vec![InSync, InSync, Leaving, Stale]);
    assert_eq!(config.in_sync_count(), 3, "a leaving member still counts as in-sync");

    assert!(!world.prune(branch, 0, 3), "too few others are in-sync");
    let config = world.set_member(branch, 0, 4, InSync);
    let removed = config.members[2].location;
    assert!(world.prune(branch, 0, 3));
    assert_eq!(world.states(branch, 0), vec![InSync; 3]);
    assert!(world.state.is_healthy(branch));
    let garbage = world.state.garbage(drive_of(3), 10);
    assert_eq!(garbage, vec![replica(branch, 0, removed.incarnation.0)]);
    assert!(!world.prune(branch, 0, 1), "a required copy is not pruned");
    assert!(world.internal(ReplicasDeleted { drive: drive_of(3), replicas: garbage.clone() }));
    assert!(!world.internal(ReplicasDeleted { drive: drive_of(3), replicas: garbage }), "duplicate");
    assert!(world.state.garbage(drive_of(3), 10).is_empty());
}

#[test]
fn a_stale_member_can_be_pruned_while_another_is_in_sync() {
    let (mut world, _, branch) = World::with_volume(4, MIB);
    world.guest(branch, 1);
    world.set_member(branch, 0, 3, Stale);
    let config = world.set_member(branch, 0, 2, Stale);
    assert_eq!(states(&config), vec![InSync, Stale, Stale]);
    assert!(!world.prune(branch, 0, 1), "the only in-sync member is not pruned");
    assert!(world.prune(branch, 0, 3));
    assert_eq!(world.states(branch, 0), vec![InSync, Stale]);
    assert!(world.prune(branch, 0, 2));
    assert!(!world.prune(branch, 0, 1), "the last member is not pruned");
}

/// Checks that the bugs seeded for the simulator really disable the rules that they are named after.
#[test]
fn seeded_bugs_disable_their_rule() {
    for (old_configuration, old_epoch) in [(true, false), (false, true)] {
        let (mut world, _, branch) = World::with_volume(3, MIB);
        let attachment = world.guest(branch, 1);
        let config = world.config(branch, 0);
        let drop3 = to(&config, 0, ChangeCause::Disconnected, drive_of(3), Stale);
        let epoch = if old_epoch { Epoch(1) } else { attachment.epoch };
        if old_configuration {
            let same = change(&config, 0, ChangeCause::Withdrawn, |_, s| Some(s));
            world.propose(branch, attachment.epoch, vec![same]);
        }
        let before = world.config(branch, 0);
        assert_eq!(world.propose(branch, epoch, vec![drop3.clone()]), before, "the rule holds");
        let _switches =
            Switches::enable(if old_epoch { Bug::ApplyOldEpoch } else { Bug::ApplyOldConfiguration });
        let after = world.propose(branch, epoch, vec![drop3]);
        assert_eq!(states(&after), vec![InSync, InSync, Stale], "the seeded bug lets the change through");
    }
}
