//! metad is restored from a backup, or made anew from the drives: the histories that would lose what was acknowledged since.

use crate::common;

use common::{MIB, World, drive_of, states, to};
use meta::command::{PlaceItem, Plan, PruneItem, SnapshotItem};
use meta::{AdminAnswer, AdminRefusal, MetaState, Op};
use proto::control::{ChangeCause, HeldReplica, MetaAnswer, MetaRefusal, SessionKind, VolumeRef};
use proto::found::{FoundBranch, FoundList, FoundReplica};
use proto::{
    BranchId, ChunkIndex, ClusterId, DriveId, Epoch, Generation, MemberState, NodeId, OpenId, ProcessNumber,
    VolumeId,
};
use std::collections::{BTreeMap, BTreeSet};

use MemberState::{InSync, Stale};

/// 2030-01-01.
const LATER: u64 = 1_893_456_000_000;

/// What a drive's records say where everything was told: `truth` is the state of the metad that is lost.
fn found(truth: &MetaState, drive: DriveId) -> Vec<FoundBranch> {
    let each = |(id, row): (&BranchId, &meta::Branch)| {
        let replicas: Vec<FoundReplica> = truth
            .chunks(*id)?
            .iter()
            .filter_map(|(chunk, configuration)| {
                let incarnation = configuration.member(drive)?.place.incarnation;
                Some(FoundReplica { chunk, incarnation, configuration })
            })
            .collect();
        let views = truth.views(*id)?;
        let (holder, _) = row.guests[0].unwrap_or((NodeId(0), Epoch(0)));
        let snapshots = !views.kept.is_empty() || row.generation > Generation::FIRST;
        let list = FoundList {
            index: views.index,
            open: views.unsealed,
            head: views.head,
            kept: views.kept,
            named: views.named,
        };
        (!replicas.is_empty()).then(|| FoundBranch {
            branch: *id,
            name: truth.volumes().get(&row.volume).map_or_else(|| "gone".into(), |v| v.name.clone()),
            geometry: row.geometry,
            parent: row.parent.map(|l| (l.branch, l.generation)),
            epoch: row.epoch,
            holder,
            served: row.epoch,
            generation: row.generation,
            list: if snapshots { list } else { FoundList::default() },
            replicas,
        })
    };
    truth.branches().iter().filter_map(each).collect()
}

fn take(w: &mut World, state: MetaState) {
    w.rows = state.rows().map(|r| ((r.table, r.key), r.value)).collect();
    (w.index, w.at_ms) = (state.head().applied.0, LATER);
    w.state = state;
    w.compare();
}

fn tell_all(w: &mut World, n: u32, branches: Vec<FoundBranch>) -> MetaAnswer {
    tell_as(w, n, vec![OpenId(77)], branches)
}
fn tell_as(w: &mut World, n: u32, openings: Vec<OpenId>, branches: Vec<FoundBranch>) -> MetaAnswer {
    let (node, drive) = (NodeId(n), drive_of(n));
    let from = w.state.first_epoch();
    w.node(Op::Found { node, drive, from, openings, part: 0, parts: 1, branches })
}
fn tell(w: &mut World, truth: &MetaState, n: u32) {
    assert_eq!(tell_all(w, n, found(truth, drive_of(n))), MetaAnswer::Ok);
}

fn attach(w: &mut World, branch: BranchId, node: u32, after: Option<Epoch>) -> MetaAnswer {
    w.node(Op::Attach {
        volume: VolumeRef::Branch(branch),
        node: NodeId(node),
        process: ProcessNumber(1),
        kind: SessionKind::Guest,
        force: true,
        holder_unheard: true,
        after,
    })
}

fn snapshot(w: &mut World, volume: VolumeId, name: &str) {
    let branch = w.state.volumes()[&volume].branch;
    let items = vec![SnapshotItem { volume, branch, name: name.into(), id: 5 }];
    let order = Op::SnapshotCreate { items, labels: BTreeMap::new(), protect_until_ms: 0 };
    w.admin(order).expect("a snapshot is made");
}

fn names(w: &World, volume: VolumeId) -> Vec<String> {
    w.state.snapshots_of(volume).map(|(_, s)| s.name.clone()).collect()
}

/// A node that the state does not know, with its drive.
fn returns(w: &mut World, n: u32) {
    let (node, name, zone) = (NodeId(n), format!("node-{n}"), String::new());
    let (identity, process) = (u128::from(n), ProcessNumber(1));
    let back = Op::NodeReturn { node, name, zone, address: "a:1".into(), identity, process };
    assert_eq!(w.admin(back), Ok(AdminAnswer::NodeAdded { node, cluster: ClusterId(77) }));
    let add = Op::DriveAdd { node, drive: drive_of(n), capacity: 1 << 40, path: "p".into() };
    w.admin(add).expect("its drive comes with it");
}

/// Of the first snapshot of a volume of 48 MiB.
fn clone(w: &mut World, b: BranchId, on: [u32; 3]) -> BranchId {
    let plan = Plan { groups: vec![on.map(drive_of).to_vec()], chunks: vec![0; 3] };
    let clone = Op::CloneCreate {
        branch: b,
        generation: Generation(1),
        name: "c".into(),
        size: 48 * MIB,
        class: meta::Class::default(),
        plan,
    };
    w.admin(clone).expect("a clone is made");
    let c = w.state.volume_named("c").expect("it has its name").1.branch;
    made(w, c, on[0]);
    c
}

/// A new branch's records are made.
fn made(w: &mut World, branch: BranchId, node: u32) {
    w.own(Op::Appoint { branch, epoch: w.epoch(branch), node: Some(NodeId(node)) });
    let a = w.attached(branch, node, SessionKind::Maintenance);
    let (placement, epoch) = (a.placement.expect("a new one has one"), a.epoch);
    w.node(Op::Created { branch, epoch, placement, failed: vec![], replacements: vec![] });
    w.own(Op::Appoint { branch, epoch, node: None });
    assert_eq!(w.node(Op::Detach { branch, epoch, clean: true }), MetaAnswer::Ok);
}

#[test]
fn a_volume_is_frozen_until_all_of_its_drives_have_told() {
    let mut w = World::with_nodes(3);
    let (volume, b) = w.volume("v", 32 * MIB, &[1, 2, 3]);
    let truth = w.state.clone();
    take(&mut w, truth.clone().restored(LATER));
    for n in 1..=3 {
        assert!(w.state.is_frozen(b) && !w.state.is_healthy(b));
        assert_eq!(attach(&mut w, b, 1, None), MetaAnswer::Refused(MetaRefusal::Frozen));
        let refused = w.admin(Op::VolumeClass { volume, class: meta::Class::of_copies(2) });
        let Err(AdminRefusal::Frozen { waits, .. }) = refused else { panic!("changed: {refused:?}") };
        assert!(waits.contains(&drive_of(3).to_string()), "it says for what: {waits}");
        tell(&mut w, &truth, n);
    }
    assert!(!w.state.is_frozen(b));
    assert_eq!(states(&w.config(b, 1)), [InSync; 3]);
    assert!(matches!(attach(&mut w, b, 1, None), MetaAnswer::Attached(_)));
    // Said twice it changes nothing.
    let before = w.state.branches()[&b].clone();
    tell(&mut w, &truth, 2);
    assert_eq!(w.state.branches()[&b], before);
}

#[test]
fn what_was_being_made_is_still_to_be_made() {
    let mut w = World::with_nodes(3);
    let (volume, b) = w.volume("v", 32 * MIB, &[1, 2, 3]);
    let plan = Plan { groups: vec![[1, 2, 3].map(drive_of).to_vec()], chunks: vec![0; 2] };
    let grown = w.admin(Op::VolumeResize { volume, from: 32 * MIB, to: 64 * MIB, plan });
    assert_eq!(grown, Ok(AdminAnswer::Done));
    let create = w.create_op("young", 32 * MIB, &[1, 2, 3]);
    let Ok(AdminAnswer::VolumeCreated { volume }) = w.admin(create) else { panic!("not created") };
    let young = w.state.volumes()[&volume].branch;
    let truth = w.state.clone();
    take(&mut w, truth.clone().restored(LATER));
    for n in 1..=3 {
        let mut told = found(&truth, drive_of(n));
        told.retain(|f| f.branch == b);
        // Drives hear of the size when all of its chunks are made.
        told[0].geometry.size = 32 * MIB;
        // Of the first new chunk one drive has a record already.
        told[0].replicas.retain(|r| r.chunk.0 < 2 + u32::from(n == 1));
        assert!(w.state.is_frozen(b) && w.state.is_frozen(young));
        tell_all(&mut w, n, told);
    }
    assert!(!w.state.is_frozen(b) && !w.state.is_frozen(young));
    assert_eq!(states(&w.config(b, 1)), [InSync; 3]);
    assert_eq!(states(&w.config(b, 2)), [InSync, Stale, Stale], "who has it fills the others");
    assert_eq!(w.state.branches()[&b].geometry.size, 64 * MIB, "it stays as large as it was said to be");
    assert!(!w.state.is_healthy(young));
    for branch in [b, young] {
        made(&mut w, branch, 1);
        assert!(w.state.branches()[&branch].pending().is_none());
    }
    assert_eq!(states(&w.config(b, 3)), [InSync; 3]);
}

#[test]
fn what_was_being_made_is_not_made_anew_where_a_drive_is_given_up() {
    let mut w = World::with_nodes(4);
    let create = w.create_op("young", 16 * MIB, &[1, 2, 3]);
    let Ok(AdminAnswer::VolumeCreated { volume }) = w.admin(create) else { panic!("not created") };
    let young = w.state.volumes()[&volume].branch;
    let state = w.state.clone().restored(LATER);
    take(&mut w, state);
    for n in [1, 2, 4] {
        tell_all(&mut w, n, vec![]);
    }
    // It may have had the last replica of what was written since the backup.
    assert_eq!(w.admin(Op::DriveLost { drive: drive_of(3) }), Ok(AdminAnswer::Done));
    assert!(w.state.is_frozen(young));
}

/// Had anybody used what it grew by, the drives would know its size.
#[test]
fn a_growth_is_made_anew_though_a_drive_is_given_up() {
    let mut w = World::with_nodes(4);
    let (volume, b) = w.volume("v", 16 * MIB, &[1, 2, 3]);
    let before = w.state.clone();
    let plan = Plan { groups: vec![[2, 3, 4].map(drive_of).to_vec()], chunks: vec![0] };
    w.admin(Op::VolumeResize { volume, from: 16 * MIB, to: 32 * MIB, plan }).unwrap();
    let grown = w.state.clone();
    for (truth, thaws) in [(&before, true), (&grown, false)] {
        take(&mut w, grown.clone().restored(LATER));
        for n in 1..=3 {
            let mut told = found(truth, drive_of(n));
            told.iter_mut().for_each(|f| f.replicas.retain(|r| r.chunk.0 == 0));
            tell_all(&mut w, n, told);
        }
        assert!(w.state.is_frozen(b));
        w.admin(Op::DriveLost { drive: drive_of(4) }).unwrap();
        assert_eq!(w.state.is_frozen(b), !thaws);
    }
}

#[test]
fn a_drive_tells_in_parts_and_another_process_from_the_start() {
    let mut w = World::with_nodes(3);
    let (_, b) = w.volume("v", 64 * MIB, &[1, 2, 3]);
    let truth = w.state.clone();
    take(&mut w, truth.clone().restored(LATER));
    tell(&mut w, &truth, 1);
    tell(&mut w, &truth, 2);
    let all = proto::found::parts(found(&truth, drive_of(3)), 1);
    assert_eq!(all.len(), 5, "four, and an end");
    let part = |w: &mut World, opening: u64, i: usize| {
        let (node, drive, openings) = (NodeId(3), drive_of(3), vec![OpenId(opening)]);
        let parts = u32::try_from(all.len()).unwrap();
        let part = u32::try_from(i).unwrap();
        let from = w.state.first_epoch();
        let answer = w.node(Op::Found { node, drive, from, openings, part, parts, branches: all[i].clone() });
        assert_eq!(answer, MetaAnswer::Ok);
    };
    for i in [0, 1, 1, 2] {
        part(&mut w, 7, i);
    }
    for i in [3, 4, 0, 2] {
        part(&mut w, 8, i);
        assert!(w.state.is_frozen(b), "one part is missing");
    }
    part(&mut w, 8, 1);
    assert!(!w.state.is_frozen(b));
}

#[test]
fn the_drives_know_a_newer_configuration_than_the_backup() {
    let mut w = World::with_nodes(4);
    let (_, b) = w.volume("v", 16 * MIB, &[1, 2, 3]);
    let backup = w.state.clone();
    // The replica on 3 moves to 4.
    let a = w.attached(b, 1, SessionKind::Guest);
    let (branch, epoch, chunk) = (b, a.epoch, ChunkIndex(0));
    let from = w.config(b, 0).number;
    let replaces = Some(drive_of(3));
    let items = vec![PlaceItem { chunk, from, drive: drive_of(4), replaces }];
    assert!(w.own(Op::Place { branch, epoch, items }));
    let changes = vec![to(&w.config(b, 0), 0, ChangeCause::Promoted(1), drive_of(4), InSync)];
    w.node(Op::Propose { branch, epoch, changes });
    // What 3 was told last, before it was let go.
    let old = found(&w.state, drive_of(3));
    let left = old[0].replicas[0].incarnation;
    let items = vec![PruneItem { chunk, from: w.config(b, 0).number, drive: drive_of(3) }];
    assert!(w.own(Op::Prune { branch, epoch, items }));
    let truth = w.state.clone();
    take(&mut w, backup.restored(LATER));
    // Alone, 3 names 4: it is waited for, though no other says so.
    tell_all(&mut w, 3, old);
    tell(&mut w, &truth, 1);
    tell(&mut w, &truth, 2);
    assert!(w.state.is_frozen(b), "4 may have what 3 lacks");
    tell(&mut w, &truth, 4);
    let c = w.config(b, 0);
    let drives: Vec<DriveId> = c.members.iter().map(|m| m.place.drive).collect();
    assert_eq!(drives, [drive_of(1), drive_of(2), drive_of(4)]);
    assert!(c.number > truth.configuration(b, chunk).unwrap().number, "numbers only rise");
    assert_eq!(w.state.garbage(drive_of(3), 9), [], "what is left over is listed, not collected");
    let list = w.state.keep_list(b, drive_of(3)).unwrap();
    assert_eq!(list.behind, [(chunk, left)], "nor is it shown to readers");
}

#[test]
fn a_replica_that_missed_writes_since_the_backup_is_stale() {
    let mut w = World::with_nodes(3);
    let (_, b) = w.volume("v", 16 * MIB, &[1, 2, 3]);
    let backup = w.state.clone();
    let a = w.attached(b, 1, SessionKind::Guest);
    let old = found(&backup, drive_of(3));
    let changes = vec![to(&w.config(b, 0), 0, ChangeCause::Silent, drive_of(3), Stale)];
    w.node(Op::Propose { branch: b, epoch: a.epoch, changes });
    let truth = w.state.clone();
    // By their newest configuration.
    take(&mut w, backup.clone().restored(LATER));
    tell_all(&mut w, 3, old.clone());
    tell(&mut w, &truth, 1);
    tell(&mut w, &truth, 2);
    assert_eq!(states(&w.config(b, 0)), [InSync, InSync, Stale]);
    // A drive that was rolled back: the configuration calls it in-sync, and it has not seen the last session.
    let mut late = backup.clone();
    take(&mut w, std::mem::take(&mut late));
    w.index += 100;
    w.attached(b, 1, SessionKind::Guest);
    let truth = w.state.clone();
    take(&mut w, backup.clone().restored(LATER));
    tell_all(&mut w, 3, old.clone());
    tell(&mut w, &truth, 1);
    tell(&mut w, &truth, 2);
    assert_eq!(states(&w.config(b, 0)), [InSync, InSync, Stale]);
    // A session that has not served yet has not reached everybody: nobody lacks anything of it. Nor of a set that an earlier
    // restore has only numbered anew.
    take(&mut w, backup.restored(LATER));
    for n in [1, 2] {
        let mut told = found(&truth, drive_of(n));
        told[0].served = old[0].epoch;
        told[0].replicas[0].configuration.number.0 += u64::from(n - 1) * meta::recovery::NUMBERS;
        tell_all(&mut w, n, told);
    }
    tell_all(&mut w, 3, old);
    assert_eq!(states(&w.config(b, 0)), [InSync, InSync, InSync]);
}

/// A target's record is made with the newest set, of which those who are in-sync may not have heard yet.
#[test]
fn a_stale_replica_may_have_been_told_more_than_the_others() {
    let mut w = World::with_nodes(3);
    let (_, b) = w.volume("v", 16 * MIB, &[1, 2, 3]);
    let a = w.attached(b, 1, SessionKind::Guest);
    let before = w.state.clone();
    let changes = vec![to(&w.config(b, 0), 0, ChangeCause::Silent, drive_of(3), Stale)];
    w.node(Op::Propose { branch: b, epoch: a.epoch, changes });
    let truth = w.state.clone();
    take(&mut w, before.clone().restored(LATER));
    tell(&mut w, &truth, 3);
    tell(&mut w, &before, 1);
    tell(&mut w, &before, 2);
    assert_eq!(states(&w.config(b, 0)), [InSync, InSync, Stale]);
}

/// A session that had been opened by the lost metads goes on, and writes to a replica that is being filled.
#[test]
fn somebody_stays_in_sync_whatever_was_told_when() {
    let mut w = World::with_nodes(3);
    let (_, b) = w.volume("v", 16 * MIB, &[1, 2, 3]);
    let a = w.attached(b, 1, SessionKind::Guest);
    let changes = vec![to(&w.config(b, 0), 0, ChangeCause::Silent, drive_of(3), Stale)];
    w.node(Op::Propose { branch: b, epoch: a.epoch, changes });
    let truth = w.state.clone();
    let later = |n: u32, epochs: u32, numbers: u64| {
        let mut told = found(&truth, drive_of(n));
        told[0].epoch = Epoch(a.epoch.0 + epochs);
        told[0].served = told[0].epoch;
        told[0].replicas[0].configuration.number.0 += numbers;
        told
    };
    for (told, expected) in [
        ([later(1, 0, 0), later(2, 0, 0), later(3, 1, 0)], [InSync, InSync, Stale]),
        ([later(1, 1, 0), later(2, 0, 1), later(3, 0, 0)], [InSync, Stale, Stale]),
    ] {
        take(&mut w, truth.clone().restored(LATER));
        for (n, told) in (1..).zip(told) {
            tell_all(&mut w, n, told);
        }
        assert_eq!(states(&w.config(b, 0)), expected);
    }
}

#[test]
fn a_set_that_was_let_go_waits_for_those_who_have_it_now() {
    let mut w = World::with_nodes(4);
    let (_, b) = w.volume("v", 16 * MIB, &[1, 2, 3]);
    let truth = w.state.clone();
    take(&mut w, truth.clone().restored(LATER));
    tell(&mut w, &truth, 1);
    tell(&mut w, &truth, 3);
    // It has nothing of it any more.
    tell_all(&mut w, 2, vec![]);
    tell_all(&mut w, 4, vec![]);
    assert!(w.state.is_frozen(b), "two of three are no proof: the third was erased for something newer");
    let gone = w.admin(Op::DriveLost { drive: DriveId(5) });
    assert!(matches!(gone, Err(AdminRefusal::NotFound { .. })), "{gone:?}");
}

#[test]
fn who_was_leaving_and_has_nothing_any_more_has_left() {
    let mut w = World::with_nodes(4);
    let (_, b) = w.volume("v", 16 * MIB, &[1, 2, 3]);
    let truth = w.state.clone();
    take(&mut w, truth.clone().restored(LATER));
    // The others knew that the third one was to leave, and not yet that it had: its replica was erased at once.
    for n in [1, 2] {
        let mut told = found(&truth, drive_of(n));
        for c in told.iter_mut().flat_map(|f| &mut f.replicas).map(|r| &mut r.configuration) {
            c.number = c.number.next();
            c.members[2].state = MemberState::Leaving;
        }
        tell_all(&mut w, n, told);
    }
    tell_all(&mut w, 3, vec![]);
    assert!(w.state.is_frozen(b), "it may have grown onto the fourth drive");
    tell_all(&mut w, 4, vec![]);
    assert!(!w.state.is_frozen(b));
    assert_eq!(states(&w.config(b, 0)), [InSync, InSync]);
}

#[test]
fn a_backup_made_before_a_volume_had_thawed_knows_no_more_of_it_than_the_one_before() {
    let mut w = World::with_nodes(4);
    let (_, b) = w.volume("v", 16 * MIB, &[1, 2, 3]);
    let old = w.state.clone();
    let mut truth = found(&old, drive_of(1));
    for c in truth.iter_mut().flat_map(|f| &mut f.replicas).map(|r| &mut r.configuration) {
        c.number = c.number.next();
        c.members[2].state = Stale;
    }
    // Restored twice, the second time from what the first ones had before anybody had told them anything.
    take(&mut w, old.clone().restored(LATER).restored(LATER));
    for n in 1..=3 {
        let mut told = found(&old, drive_of(n));
        told[0].replicas.iter_mut().zip(&truth[0].replicas).for_each(|(r, t)| {
            if n < 3 {
                r.configuration = t.configuration.clone();
            }
        });
        tell_all(&mut w, n, told);
    }
    tell_all(&mut w, 4, vec![]);
    assert!(!w.state.is_frozen(b));
    assert_eq!(states(&w.config(b, 0)), [InSync, InSync, Stale], "the third has missed writes since");
}

#[test]
fn a_drive_that_was_rolled_back_is_given_up_though_it_has_told() {
    let mut w = World::with_nodes(3);
    let (_, b) = w.volume("v", 16 * MIB, &[1, 2, 3]);
    let truth = w.state.clone();
    take(&mut w, truth.clone().restored(LATER));
    tell_all(&mut w, 3, vec![]);
    tell(&mut w, &truth, 1);
    tell(&mut w, &truth, 2);
    assert!(w.state.is_frozen(b));
    assert_eq!(w.admin(Op::DriveLost { drive: drive_of(3) }), Ok(AdminAnswer::Done));
    assert!(!w.state.is_frozen(b));
}

#[test]
fn a_drive_that_never_returns_is_given_up_by_name() {
    let mut w = World::with_nodes(3);
    let (_, b) = w.volume("v", 16 * MIB, &[1, 2, 3]);
    let truth = w.state.clone();
    take(&mut w, truth.clone().restored(LATER));
    tell(&mut w, &truth, 1);
    tell(&mut w, &truth, 2);
    assert!(w.state.is_frozen(b));
    assert_eq!(w.admin(Op::DriveLost { drive: drive_of(3) }), Ok(AdminAnswer::Done));
    assert!(!w.state.is_frozen(b));
    assert_eq!(states(&w.config(b, 0)), [InSync, InSync], "it is a member no more, and is replaced");
}

#[test]
fn an_epoch_given_since_the_backup_is_never_given_again() {
    let mut w = World::with_nodes(3);
    let (_, b) = w.volume("v", 16 * MIB, &[1, 2, 3]);
    let backup = w.state.clone();
    let MetaAnswer::Attached(first) = attach(&mut w, b, 1, None) else { panic!("attached") };
    let MetaAnswer::Attached(last) = attach(&mut w, b, 2, None) else { panic!("attached") };
    let truth = w.state.clone();
    let restored = |w: &mut World, from: &MetaState| {
        take(w, from.clone().restored(LATER));
        (1..=3).for_each(|n| tell(w, &truth, n));
    };
    restored(&mut w, &backup);
    // Who lost the volume in between does not go on over what the other has written; who had it last does.
    let refused = attach(&mut w, b, 1, Some(first.epoch));
    assert!(matches!(refused, MetaAnswer::Refused(MetaRefusal::Superseded { .. })), "{refused:?}");
    let MetaAnswer::Attached(next) = attach(&mut w, b, 2, Some(last.epoch)) else { panic!("goes on") };
    assert_eq!(next.epoch, Epoch((1 << 26) + 1), "above whatever was given, seen or not");
    assert!(!next.clean, "it reconciles");
    // The same backup once more: the lineage is used up.
    let again = w.state.clone();
    take(&mut w, backup.restored(LATER + 1000));
    (1..=3).for_each(|n| tell(&mut w, &again, n));
    assert_eq!(w.state.untold(), BTreeSet::from([drive_of(1)]), "it may obey the lost ones still");
    tell(&mut w, &again, 1);
    let MetaAnswer::Attached(third) = attach(&mut w, b, 2, None) else { panic!("attached") };
    assert_eq!(third.epoch, Epoch((2 << 26) + 1));
    assert!(w.state.head().last_incarnation > again.head().last_incarnation);
    assert!(w.state.list_index() > again.list_index(), "drives obey the newer word");
}

#[test]
fn a_volume_made_since_is_kept_and_can_be_adopted() {
    let mut w = World::with_nodes(3);
    let (_, v) = w.volume("v", 16 * MIB, &[1, 2, 3]);
    let backup = w.state.clone();
    let (_, b) = w.volume("new", 32 * MIB, &[1, 2, 3]);
    let truth = w.state.clone();
    take(&mut w, backup.restored(LATER));
    assert_eq!(attach(&mut w, b, 1, None), MetaAnswer::Refused(MetaRefusal::Frozen), "its guest waits");
    for n in 1..=3 {
        tell(&mut w, &truth, n);
        // A drive that is opened now is not told to erase it.
        let drive = drive_of(n);
        let held = |c: u32| HeldReplica {
            branch: b,
            chunk: ChunkIndex(c),
            incarnation: truth
                .configuration(b, ChunkIndex(c))
                .unwrap()
                .member(drive)
                .unwrap()
                .place
                .incarnation,
        };
        let opened = Op::DriveOpened {
            node: NodeId(n),
            drive,
            openings: vec![OpenId(77), OpenId(78)],
            capacity: 1 << 40,
            path: "p".into(),
            orphans: vec![held(0), held(1)],
            unknown: 2,
        };
        assert_eq!(w.node(opened), MetaAnswer::DriveConfirmed { drive });
        assert_eq!(w.state.garbage(drive, 9), []);
        assert!(w.state.untold().contains(&drive), "what it did between the two is not known");
        tell(&mut w, &truth, n);
        assert!(w.state.untold().contains(&drive), "that was the process before");
        tell_as(&mut w, n, vec![OpenId(77), OpenId(78)], found(&truth, drive));
    }
    assert!(!w.state.is_frozen(v) && w.state.volume_named("new").is_none());
    assert_eq!(attach(&mut w, b, 1, None), MetaAnswer::Refused(MetaRefusal::Frozen), "its guest still waits");
    let adopt = |name: Option<&str>| Op::Adopt { branch: b, name: name.map(str::to_owned) };
    assert!(matches!(w.admin(adopt(Some("v"))), Err(AdminRefusal::Exists { .. })));
    assert!(matches!(w.admin(adopt(None)), Ok(AdminAnswer::VolumeCreated { .. })));
    assert_eq!(w.state.volume_named("new").unwrap().1.branch, b);
    assert_eq!(w.state.branches()[&b].geometry.size, 32 * MIB);
    assert!(matches!(attach(&mut w, b, 1, None), MetaAnswer::Attached(_)));
    // New volumes are no others.
    (1..=3).for_each(|n| w.up(n, 1));
    let (_, next) = w.volume("next", 16 * MIB, &[1, 2, 3]);
    assert!(next > b);
    assert!(matches!(w.admin(adopt(None)), Err(AdminRefusal::NotFound { .. })), "once");
}

#[test]
fn what_is_wanted_no_more_is_erased_by_order_only() {
    let mut w = World::with_nodes(3);
    let backup = w.state.clone();
    let (_, b) = w.volume("new", 16 * MIB, &[1, 2, 3]);
    let truth = w.state.clone();
    take(&mut w, backup.restored(LATER));
    (1..=3).for_each(|n| tell(&mut w, &truth, n));
    assert_eq!(w.admin(Op::Discard { branch: b }), Ok(AdminAnswer::Done));
    assert_eq!(w.state.garbage(drive_of(2), 9).len(), 1);
    assert!(matches!(w.admin(Op::Adopt { branch: b, name: None }), Err(AdminRefusal::NotFound { .. })));
    assert_eq!(attach(&mut w, b, 1, None), MetaAnswer::Refused(MetaRefusal::NoSuchVolume));
}

/// It was deleted since the backup: its drives have let it go. Clones of it would be among what they tell.
#[test]
fn a_frozen_volume_is_erased_once_all_have_told() {
    let mut w = World::with_nodes(3);
    let (volume, b) = w.volume("v", 16 * MIB, &[1, 2, 3]);
    let state = w.state.clone().restored(LATER);
    take(&mut w, state);
    let delete = Op::VolumeDelete { volume, force: None, with_snapshots: true };
    for n in 1..=3 {
        let refused = w.admin(delete.clone());
        assert!(matches!(refused, Err(AdminRefusal::Frozen { .. })), "{refused:?}");
        tell_all(&mut w, n, vec![]);
    }
    assert!(w.state.is_frozen(b));
    assert_eq!(w.admin(delete), Ok(AdminAnswer::Done));
    assert!(!w.state.is_frozen(b) && w.state.branches().is_empty());
    // Loading it, as each start does, and what drives tell later find nothing odd.
    w.compare();
    assert_eq!(w.admin(Op::DriveLost { drive: drive_of(3) }), Ok(AdminAnswer::Done));
}

/// What was left of a volume's past is frozen too, and goes with it.
#[test]
fn what_a_frozen_volume_was_before_a_rollback_is_erased_with_it() {
    let mut w = World::with_nodes(3);
    let (v, b) = w.volume("v", 16 * MIB, &[1, 2, 3]);
    snapshot(&mut w, v, "s");
    let plan = Plan { groups: vec![vec![drive_of(1), drive_of(2), drive_of(3)]], chunks: vec![0] };
    w.admin(Op::Rollback { volume: v, seen: b, branch: b, generation: Generation(1), plan, safety: None })
        .unwrap();
    let now = w.state.volumes()[&v].branch;
    made(&mut w, now, 1);
    let state = w.state.clone().restored(LATER);
    take(&mut w, state);
    (1..=3).for_each(|n| drop(tell_all(&mut w, n, vec![])));
    assert!(w.state.is_frozen(b) && w.state.is_frozen(now));
    let delete = Op::VolumeDelete { volume: v, force: None, with_snapshots: true };
    assert_eq!(w.admin(delete), Ok(AdminAnswer::Done));
    assert!(w.state.branches().is_empty());
    w.compare();
}

/// Drives 1 to 3 have the first chunk and know the size; those of the second were not there when the backup was made, and
/// come last.
#[test]
fn a_volume_that_grew_onto_unknown_drives_waits_for_them() {
    let mut w = World::with_nodes(6);
    let three = World::with_nodes(3);
    let (volume, b) = w.volume("v", 16 * MIB, &[1, 2, 3]);
    let plan = Plan { groups: vec![[4, 5, 6].map(drive_of).to_vec()], chunks: vec![0] };
    let mut backup = three;
    assert_eq!(backup.volume("v", 16 * MIB, &[1, 2, 3]), (volume, b));
    w.admin(Op::VolumeResize { volume, from: 16 * MIB, to: 32 * MIB, plan }).unwrap();
    made(&mut w, b, 4);
    let truth = w.state.clone();
    assert_eq!(truth.branches()[&b].geometry.size, 32 * MIB);
    for from_drives in [false, true] {
        let state = match from_drives {
            false => backup.state.clone().restored(LATER),
            true => MetaState::from_drives(ClusterId(77), "c", "t", LATER),
        };
        take(&mut w, state);
        for n in 1..=6 {
            if from_drives || n > 3 {
                returns(&mut w, n);
            }
            let there = w.state.branches().contains_key(&b) && !w.state.is_frozen(b);
            assert!(!there, "it would be cut: {n} {from_drives}");
            tell(&mut w, &truth, n);
        }
        let volume = w.state.volume_named("v").expect("it is back").1;
        assert_eq!((volume.branch, w.state.is_frozen(b)), (b, false));
        assert_eq!(w.state.branches()[&b].geometry.size, 32 * MIB);
        assert_eq!(states(&w.config(b, 1)), [InSync; 3]);
    }
}

/// The last session's size is newer than the backup's: it was made smaller, or grew within its last chunk.
#[test]
fn a_size_that_changed_without_new_chunks_is_known_from_the_next_session() {
    let mut w = World::with_nodes(3);
    let (_, b) = w.volume("v", 16 * MIB, &[1, 2, 3]);
    let backup = w.state.clone();
    w.attached(b, 1, SessionKind::Guest);
    let truth = w.state.clone();
    for size in [8 * MIB, 12 * MIB] {
        take(&mut w, backup.clone().restored(LATER));
        for n in 1..=3 {
            let mut told = found(&truth, drive_of(n));
            told[0].geometry.size = size;
            tell_all(&mut w, n, told);
        }
        assert_eq!(w.state.branches()[&b].geometry.size, size);
    }
}

/// What was lost with a drive was a copy of each of its chunks: the volume has as many as before.
#[test]
fn an_adopted_volume_keeps_its_number_of_copies() {
    let mut w = World::with_nodes(3);
    let backup = w.state.clone();
    let (_, b) = w.volume("new", 32 * MIB, &[1, 2, 3]);
    let truth = w.state.clone();
    take(&mut w, backup.restored(LATER));
    (1..=2).for_each(|n| tell(&mut w, &truth, n));
    assert_eq!(w.admin(Op::DriveLost { drive: drive_of(3) }), Ok(AdminAnswer::Done));
    w.admin(Op::Adopt { branch: b, name: None }).expect("two of three are enough");
    assert_eq!((w.state.branches()[&b].class.copies, states(&w.config(b, 0))), (3, vec![InSync, InSync]));
}

#[test]
fn snapshots_made_since_stay_and_deleted_ones_are_gone() {
    let mut w = World::with_nodes(3);
    let (v, b) = w.volume("v", 16 * MIB, &[1, 2, 3]);
    snapshot(&mut w, v, "old");
    snapshot(&mut w, v, "deleted");
    let backup = w.state.clone();
    w.admin(Op::SnapshotDelete { branch: b, generation: Generation(2), name: "deleted".into() }).unwrap();
    snapshot(&mut w, v, "new");
    let truth = w.state.clone();
    take(&mut w, backup.restored(LATER));
    assert_eq!(w.state.owed().count(), 0, "drives are told nothing while it is frozen");
    (1..=3).for_each(|n| tell(&mut w, &truth, n));
    assert_eq!(names(&w, v), ["old", &format!("found-{b}-g3")]);
    let list = w.state.keep_list(b, drive_of(1)).unwrap();
    assert_eq!(list.kept.iter().collect::<Vec<_>>(), [Generation(1), Generation(3)]);
    assert!(list.index > truth.list_index() && list.head > truth.branches()[&b].generation);
    assert_eq!(w.state.owed().count(), 3);
}

#[test]
fn a_volume_that_went_back_since_is_what_it_is_now() {
    let mut w = World::with_nodes(3);
    let (v, b) = w.volume("v", 16 * MIB, &[1, 2, 3]);
    snapshot(&mut w, v, "s");
    let backup = w.state.clone();
    let plan = Plan { groups: vec![vec![drive_of(1), drive_of(2), drive_of(3)]], chunks: vec![0] };
    let (volume, seen, generation) = (v, b, Generation(1));
    w.admin(Op::Rollback { volume, seen, branch: b, generation, plan, safety: None }).unwrap();
    let now = w.state.volumes()[&v].branch;
    made(&mut w, now, 1);
    let truth = w.state.clone();
    take(&mut w, backup.restored(LATER));
    (1..=3).for_each(|n| tell(&mut w, &truth, n));
    assert!(w.state.is_frozen(b), "what its head had is freed");
    let refused = w.admin(Op::Adopt { branch: now, name: Some("other".into()) });
    assert!(matches!(refused, Err(AdminRefusal::Frozen { .. })), "{refused:?}");
    assert_eq!(w.admin(Op::Adopt { branch: now, name: None }), Ok(AdminAnswer::VolumeCreated { volume: v }));
    assert_eq!(w.state.volumes()[&v].branch, now);
    assert!(!w.state.is_frozen(b) && w.state.kept(b).contains(Generation(1)));
    assert!(matches!(attach(&mut w, now, 1, None), MetaAnswer::Attached(a) if a.parents.len() == 1));
}

#[test]
fn everything_comes_back_from_the_drives_alone() {
    let mut w = World::with_nodes(3);
    let (v, b) = w.volume("v", 48 * MIB, &[1, 2, 3]);
    snapshot(&mut w, v, "s");
    let c = clone(&mut w, b, [1, 2, 3]);
    let truth = w.state.clone();
    take(&mut w, MetaState::from_drives(ClusterId(77), "c", "t", LATER));
    (1..=3).for_each(|n| returns(&mut w, n));
    (1..=3).for_each(|n| tell(&mut w, &truth, n));
    assert_eq!(w.state.volume_named("v").unwrap().1.branch, b);
    assert_eq!(w.state.volume_named("c").unwrap().1.branch, c);
    assert_eq!(w.state.branches()[&b].geometry, truth.branches()[&b].geometry);
    let volume = w.state.volume_named("v").unwrap().0;
    assert_eq!(names(&w, volume), [format!("found-{b}-g1")]);
    let MetaAnswer::Attached(a) = attach(&mut w, c, 1, None) else { panic!("attached") };
    assert_eq!(a.parents.iter().map(|l| (l.branch, l.generation)).collect::<Vec<_>>(), [(b, Generation(1))]);
    assert_eq!((a.copies, a.min_in_sync), (3, 2));
}

#[test]
fn snapshots_and_clones_of_a_volume_that_was_made_smaller_are_not_cut() {
    let mut w = World::with_nodes(3);
    let (v, b) = w.volume("v", 48 * MIB, &[1, 2, 3]);
    snapshot(&mut w, v, "s");
    let c = clone(&mut w, b, [1, 2, 3]);
    let truth = w.state.clone();
    take(&mut w, MetaState::from_drives(ClusterId(77), "c", "t", LATER));
    for n in 1..=3 {
        returns(&mut w, n);
        let mut told = found(&truth, drive_of(n));
        told[0].geometry.size = 16 * MIB;
        tell_all(&mut w, n, told);
    }
    let row = &w.state.branches()[&b];
    let sizes: Vec<u64> = w.state.snapshots_of(row.volume).map(|(_, s)| s.size).collect();
    assert_eq!((row.geometry.size, sizes), (16 * MIB, vec![48 * MIB]));
    assert_eq!(w.state.branches()[&c].parent, truth.branches()[&c].parent);
    assert_eq!((states(&w.config(b, 2)), w.state.left_over().len()), (vec![InSync; 3], 0));
}

#[test]
fn a_clone_whose_nodes_come_first_waits_for_its_parent() {
    let mut w = World::with_nodes(6);
    let (v, b) = w.volume("v", 48 * MIB, &[1, 2, 3]);
    snapshot(&mut w, v, "s");
    let c = clone(&mut w, b, [4, 5, 6]);
    let truth = w.state.clone();
    for (nodes, tied) in [(1..=6, true), (4..=6, false)] {
        take(&mut w, MetaState::from_drives(ClusterId(77), "c", "t", LATER));
        for n in nodes.rev() {
            assert!(w.state.volume_named("c").is_none(), "what it inherits would read as zeroes");
            returns(&mut w, n);
            tell(&mut w, &truth, n);
        }
        if !tied {
            w.admin(Op::Adopt { branch: c, name: None }).expect("an operator knows that it was flattened");
        }
        assert_eq!(w.state.branches()[&c].tied, tied);
    }
}

#[test]
fn no_snapshot_is_deleted_before_its_clones_are_told_of() {
    let mut w = World::with_nodes(3);
    let (v, b) = w.volume("v", 48 * MIB, &[1, 2, 3]);
    snapshot(&mut w, v, "s");
    let backup = w.state.clone();
    clone(&mut w, b, [1, 2, 3]);
    let truth = w.state.clone();
    take(&mut w, backup.restored(LATER));
    let delete = Op::SnapshotDelete { branch: b, generation: Generation(1), name: "s".into() };
    assert!(matches!(w.admin(delete.clone()), Err(AdminRefusal::Frozen { .. })));
    (1..=3).for_each(|n| tell(&mut w, &truth, n));
    assert!(matches!(w.admin(delete), Err(AdminRefusal::HasClones { .. })));
}

#[test]
fn the_trash_erases_nothing_by_itself_that_is_frozen() {
    let mut w = World::with_nodes(3);
    let (volume, _) = w.volume("v", 16 * MIB, &[1, 2, 3]);
    w.admin(Op::VolumeTrash { volume, force: None, with_snapshots: false, despite_clones: false }).unwrap();
    let state = w.state.clone().restored(LATER);
    take(&mut w, state);
    (1..=3).for_each(|n| drop(tell_all(&mut w, n, vec![])));
    w.at_ms = w.state.trash()[&volume].until_ms + 1;
    assert!(matches!(w.admin(Op::VolumePurge { volume, early: false }), Err(AdminRefusal::Changed { .. })));
    assert_eq!(w.admin(Op::VolumePurge { volume, early: true }), Ok(AdminAnswer::Done));
}
