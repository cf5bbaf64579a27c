//! The rules of the session, one by one: what is sent, what is answered, and when.
#![allow(clippy::unwrap_used, reason = "tests")]

use crate::world;

use proto::control::{SessionKind, SessionState};
use proto::message::{BlockState, Request};
use proto::*;
use volume::*;
use world::guest::{answer, ask, data, read, run, sent, served, served_by, state, versions, write};
use world::judge::Kind;
use world::metad::{Metad, configuration};
use world::*;

#[test]
fn a_write_goes_to_all_under_one_version_and_is_answered_when_all_have_it() {
    let mut w = served();
    write(&mut w, 0, 8, 1);
    w.calm(5);
    let t = write(&mut w, 0, 5, 42);
    let v: Vec<_> = (1..=3).map(|n| versions(&w, 0, n)).collect();
    assert_eq!(v[0].len(), 1);
    assert!(v.iter().all(|x| *x == v[0]), "{v:?}");
    run(&mut w, 0, &[1, 2], 3);
    assert_eq!(answer(&w, t), None, "two of three");
    run(&mut w, 0, &[3], 2);
    assert_eq!(answer(&w, t), Some(Ok(vec![])));
    assert!(w.nodes.values().all(|n| n.drives[0].value(0, 5) == 42));
    assert_eq!(w.hosts[0].session.marks().committed, v[0][0]);
}

#[test]
fn the_first_write_under_a_configuration_carries_it_once() {
    let mut w = served();
    write(&mut w, 0, 1, 1);
    write(&mut w, 0, 2, 2);
    w.calm(10);
    for n in w.nodes.values() {
        assert_eq!(n.drives[0].told, [(0, ConfigNumber(1))]);
    }
}

#[test]
fn overlapping_writes_are_held_back_and_others_are_not() {
    let mut w = served();
    write(&mut w, 0, 0, 9);
    w.calm(5);
    write(&mut w, 0, 5, 1);
    let second = write(&mut w, 0, 5, 2);
    write(&mut w, 0, 6, 3);
    assert_eq!(versions(&w, 0, 2).len(), 2, "the second waits for the first");
    w.calm(10);
    assert_eq!(answer(&w, second), Some(Ok(vec![])));
    assert!(w.nodes.values().all(|n| n.drives[0].value(0, 5) == 2));
}

#[test]
fn a_read_waits_for_the_write_before_it_and_for_the_one_that_overtook_it() {
    let mut w = served();
    write(&mut w, 0, 5, 1);
    w.calm(10);
    // a write in flight: the read is not even sent
    let first = write(&mut w, 0, 5, 2);
    let r = read(&mut w, 0, 5);
    assert!(!sent(&w, 0, 1).iter().any(|r| matches!(r, Request::Read { .. })));
    w.calm(10);
    assert_eq!((answer(&w, first), answer(&w, r)), (Some(Ok(vec![])), Some(Ok(vec![2]))));
    // a write sent while the read is under way: the answer is held
    let r = read(&mut w, 0, 5);
    let over = write(&mut w, 0, 5, 3);
    run(&mut w, 0, &[1, 2], 3);
    assert_eq!((answer(&w, r), answer(&w, over)), (None, None));
    w.calm(5);
    assert_eq!(answer(&w, over), Some(Ok(vec![])));
    assert_eq!(answer(&w, r), Some(Ok(vec![2])), "the read came to the replica before the write");
}

#[test]
fn a_read_waits_for_the_lease_of_every_member() {
    let mut w = served();
    write(&mut w, 0, 5, 1);
    w.calm(10);
    w.hosts[0].leases.0.remove(&NodeId(3));
    let r = read(&mut w, 0, 5);
    for n in [1, 2] {
        while w.deliver_to_replica(0, NodeId(n)) {}
        while w.deliver_to_session(0, NodeId(n)) {}
    }
    w.now = w.now + Span::millis(400);
    w.wake();
    assert_eq!(answer(&w, r), None);
    w.now = w.now + Span::millis(400);
    w.wake();
    assert_eq!(w.hosts[0].session.waits().collect::<Vec<_>>(), [WaitReason::Lease]);
    w.grant(0, NodeId(3));
    assert_eq!(answer(&w, r), Some(Ok(vec![1])));
}

#[test]
fn sectors_are_merged_under_the_hold_back() {
    let mut w = served();
    write(&mut w, 0, 15, 7);
    write(&mut w, 0, 16, 8);
    w.calm(10);
    // from the last sector of block 15 to the first of block 17: three blocks, two extents
    let mut buf = PageBuf::zeroed(3);
    buf.bytes_mut().fill(0xee);
    let op = GuestOp::Write {
        offset: 16 * 4096 - 512,
        len: 512 + 4096 + 512,
        data: GuestData { payload: buf.freeze() },
        fua: false,
    };
    let t = ask(&mut w, 0, op);
    w.calm(20);
    assert_eq!(answer(&w, t), Some(Ok(vec![])));
    for n in w.nodes.values() {
        let d = &n.drives[0];
        let block = |b| d.now[&(0, b)].payload.clone().unwrap().bytes().to_vec();
        assert_eq!(d.value(0, 15), 7);
        assert_eq!((block(15)[4096 - 513], block(15)[4096 - 512]), (0, 0xee));
        assert!(block(16).iter().all(|&b| b == 0xee));
        assert_eq!((block(17)[511], block(17)[512]), (0xee, 0), "absent is zeroes");
    }
}

#[test]
fn zeroes_reach_to_the_sector_and_discards_to_the_block() {
    let mut w = served();
    for b in 3..8 {
        write(&mut w, 0, b, b);
    }
    w.calm(10);
    let len = 2 * 4096;
    let t = ask(&mut w, 0, GuestOp::Discard { offset: 3 * 4096 + 512, len, fua: false });
    w.calm(10);
    assert_eq!(answer(&w, t), Some(Ok(vec![])));
    let values = |w: &World| (3..8).map(|b| w.nodes[&NodeId(2)].drives[0].value(0, b)).collect::<Vec<_>>();
    assert_eq!(values(&w), [3, 0, 5, 6, 7]);
    let t = ask(&mut w, 0, GuestOp::WriteZeroes { offset: 5 * 4096 + 512, len, fua: false, no_hole: false });
    w.calm(10);
    assert_eq!(answer(&w, t), Some(Ok(vec![])));
    assert_eq!(values(&w), [3, 0, 5, 0, 0], "block 7 lost its first sector, where its value stands");
    let r = ask(&mut w, 0, GuestOp::Read { offset: 3 * 4096, len: 5 * 4096 });
    w.calm(10);
    assert_eq!(answer(&w, r), Some(Ok(vec![3, 0, 5, 0, 0])));
}

#[test]
fn zeroes_without_holes_take_their_space_to_the_sector() {
    let mut w = served();
    let mut buf = PageBuf::zeroed(1);
    buf.bytes_mut().fill(0xee);
    let old = GuestData { payload: buf.freeze() };
    ask(&mut w, 0, GuestOp::Write { offset: 20 * 4096, len: 4096, data: old, fua: false });
    w.calm(10);
    // From the middle of block 3 to the first sector of block 20: over an extent's end, mostly where nothing stands.
    let (offset, len) = (3 * 4096 + 2048, 17 * 4096 - 2048 + 512);
    let t = ask(&mut w, 0, GuestOp::WriteZeroes { offset, len, fua: false, no_hole: true });
    w.calm(20);
    assert_eq!(answer(&w, t), Some(Ok(vec![])));
    for n in w.nodes.values() {
        let d = &n.drives[0];
        for b in 3..21 {
            let data = d.now.get(&(0, b)).and_then(|b| b.payload.as_ref());
            assert!(data.is_some_and(|p| p.bytes()[..512].iter().all(|b| *b == 0)), "block {b} has a home");
        }
        assert!(!d.now.contains_key(&(0, 2)) && !d.now.contains_key(&(0, 21)));
        let kept = &d.now[&(0, 20)].payload.as_ref().unwrap().bytes()[512..];
        assert!(kept.iter().all(|b| *b == 0xee), "what lies behind is left alone");
    }
}

fn flushes(w: &World) -> usize {
    (1..=3).map(|n| sent(w, 0, n).iter().filter(|r| matches!(r, Request::Flush)).count()).sum()
}

#[test]
fn a_flush_reaches_every_drive_and_the_next_one_costs_nothing() {
    let mut w = served();
    write(&mut w, 0, 5, 1);
    w.calm(10);
    let f = ask(&mut w, 0, GuestOp::Flush);
    assert_eq!(flushes(&w), 3);
    run(&mut w, 0, &[1, 2], 5);
    assert_eq!(answer(&w, f), None);
    w.calm(5);
    assert_eq!(answer(&w, f), Some(Ok(vec![])));
    assert!(w.nodes.values().all(|n| n.drives[0].stable.contains_key(&(0, 5))));
    let f = ask(&mut w, 0, GuestOp::Flush);
    assert_eq!((flushes(&w), answer(&w, f)), (0, Some(Ok(vec![]))));
    let marks = w.hosts[0].session.marks();
    assert_eq!(marks.durable, marks.committed);
}

#[test]
fn the_first_flush_of_a_session_reaches_the_drives_although_it_wrote_nothing() {
    let mut w = served();
    let f = ask(&mut w, 0, GuestOp::Flush);
    assert_eq!((flushes(&w), answer(&w, f)), (3, None));
    w.calm(5);
    assert_eq!(answer(&w, f), Some(Ok(vec![])));
}

#[test]
fn fua_is_answered_after_a_flush() {
    let mut w = served();
    let op = GuestOp::Write { offset: 0, len: 4096, data: data(4, 1), fua: true };
    let t = ask(&mut w, 0, op);
    w.calm(20);
    assert_eq!(answer(&w, t), Some(Ok(vec![])));
    assert!(w.nodes.values().all(|n| n.drives[0].stable.contains_key(&(0, 0))));
}

#[test]
fn a_volume_that_writes_through_answers_every_write_after_a_flush() {
    let mut metad = Metad::new(vec![configuration(1, &[1, 2, 3], 100)]);
    metad.write_through();
    let mut w = served_by(metad, 3);
    let t = write(&mut w, 0, 0, 1);
    w.calm(20);
    assert_eq!(answer(&w, t), Some(Ok(vec![])));
    assert!(w.nodes.values().all(|n| n.drives[0].stable.contains_key(&(0, 0))));
}

#[test]
fn a_new_connection_gets_the_same_versions_again() {
    let mut w = served();
    write(&mut w, 0, 8, 1);
    w.calm(5);
    let t = write(&mut w, 0, 5, 1);
    let before = versions(&w, 0, 3);
    assert_eq!(before.len(), 1);
    run(&mut w, 0, &[1, 2], 3);
    w.disconnect(0, NodeId(3));
    w.connect(0, NodeId(3));
    assert_eq!(versions(&w, 0, 3), before);
    assert!(versions(&w, 0, 1).is_empty(), "the others have acknowledged");
    w.calm(5);
    assert_eq!(answer(&w, t), Some(Ok(vec![])));
}

#[test]
fn without_space_the_guest_is_told_before_anything_is_sent() {
    let mut w = served();
    write(&mut w, 0, 5, 1);
    w.calm(10);
    w.nodes.get_mut(&NodeId(2)).unwrap().drives[0].full = true;
    // the next session has no stock of credits
    w.kill_session(0);
    let h = w.attach(NodeId(1), SessionKind::Guest);
    w.calm(40);
    let old = write(&mut w, h, 5, 2);
    w.calm(20);
    assert_eq!(answer(&w, old), Some(Ok(vec![])), "an allocated block");
    let far = write(&mut w, h, 4000, 1);
    w.calm(20);
    assert_eq!(answer(&w, far), Some(Err(GuestError::NoSpace)));
    assert!(w.nodes.values().all(|n| !n.drives[0].now.contains_key(&(0, 4000))));
    let t = ask(&mut w, h, GuestOp::Discard { offset: 5 * 4096, len: 4096, fua: false });
    w.calm(20);
    assert_eq!(answer(&w, t), Some(Ok(vec![])), "a discard needs no credit");
}

#[test]
fn a_write_that_all_refuse_for_space_is_an_error_and_one_refusal_makes_stale() {
    let mut w = served();
    for n in w.nodes.values_mut() {
        n.drives[0].refuse_writes = Some(Refusal::NoSpace);
    }
    let t = write(&mut w, 0, 5, 1);
    w.calm(20);
    assert_eq!(answer(&w, t), Some(Err(GuestError::NoSpace)));
    assert_eq!(w.metad.chunks[0].in_sync_count(), 3);
    for n in [1, 2] {
        w.nodes.get_mut(&NodeId(n)).unwrap().drives[0].refuse_writes = None;
    }
    let t = write(&mut w, 0, 5, 2);
    w.calm(60);
    assert_eq!(answer(&w, t), Some(Ok(vec![])));
    assert!(w.metad.chunks[0].number > ConfigNumber(1), "it was dropped");
}

#[test]
fn of_two_full_drives_at_once_neither_is_dropped() {
    let mut w = served();
    for n in [20, 30] {
        w.drive(DriveId(n)).refuse_writes = Some(Refusal::NoSpace);
    }
    let t = write(&mut w, 0, 5, 1);
    w.calm(800);
    assert_eq!((answer(&w, t), w.metad.chunks[0].in_sync_count()), (None, 3));
    assert!(w.hosts[0].session.waits().any(|r| r == WaitReason::Space));
    w.drive(DriveId(20)).refuse_writes = None;
    w.calm(60);
    assert_eq!((answer(&w, t), state(&w, 0, 2)), (Some(Ok(vec![])), Some(MemberState::InSync)));
    w.calm(10);
    assert!(w.hosts[0].session.waits().next().is_none());
}

#[test]
fn a_refusal_counts_no_more_once_the_write_is_sent_again() {
    let mut w = served();
    write(&mut w, 0, 8, 1);
    w.calm(10);
    let all = |w: &mut World, refuse| {
        for n in w.nodes.values_mut() {
            n.drives[0].refuse_writes = refuse;
        }
    };
    all(&mut w, Some(Refusal::NoSpace));
    let t = write(&mut w, 0, 5, 1);
    while w.deliver_to_replica(0, NodeId(3)) {}
    while w.deliver_to_session(0, NodeId(3)) {}
    w.disconnect(0, NodeId(3));
    w.connect(0, NodeId(3));
    w.drive(DriveId(30)).refuse_writes = None;
    while w.deliver_to_replica(0, NodeId(3)) {}
    // it is written there now, and the others refuse it before the session hears of that
    for n in [1, 2] {
        while w.deliver_to_replica(0, NodeId(n)) {}
        while w.deliver_to_session(0, NodeId(n)) {}
    }
    assert_eq!(answer(&w, t), None, "no error where in-sync replicas differ");
    all(&mut w, None);
    w.calm(600);
    assert_eq!(answer(&w, t), Some(Ok(vec![])));
    w.same().unwrap();
}

#[test]
fn a_bad_block_is_read_elsewhere_and_repaired() {
    let mut w = served();
    write(&mut w, 0, 5, 9);
    w.calm(10);
    w.nodes.get_mut(&NodeId(1)).unwrap().drives[0].now.get_mut(&(0, 5)).unwrap().bad = true;
    let r = ask(&mut w, 0, GuestOp::Read { offset: 4 * 4096, len: 3 * 4096 });
    w.calm(20);
    assert_eq!(answer(&w, r), Some(Ok(vec![0, 9, 0])));
    assert!(!w.nodes[&NodeId(1)].drives[0].now[&(0, 5)].bad);
    assert!(w.hosts[0].notices.contains(&Notice::Repaired {
        chunk: ChunkIndex(0),
        block: 5,
        drive: DriveId(10)
    }));
    // bad everywhere: an error for this block only
    for n in w.nodes.values_mut() {
        n.drives[0].now.get_mut(&(0, 5)).unwrap().bad = true;
    }
    let (bad, good) = (read(&mut w, 0, 5), read(&mut w, 0, 6));
    w.calm(20);
    assert_eq!((answer(&w, bad), answer(&w, good)), (Some(Err(GuestError::Io)), Some(Ok(vec![0]))));
}

#[test]
fn no_guest_waits_for_a_repair_and_a_newer_write_stays() {
    let mut w = served();
    write(&mut w, 0, 5, 9);
    w.calm(10);
    let bad = &mut w.drive(DriveId(10)).now;
    bad.get_mut(&(0, 5)).unwrap().bad = true;
    read(&mut w, 0, 5);
    // it has answered, and named the block; the good copy is on its way
    while w.deliver_to_replica(0, NodeId(1)) {}
    while w.deliver_to_session(0, NodeId(1)) {}
    let asked = |w: &World| [2, 3].iter().any(|n| !w.hosts[0].links[&NodeId(*n)].to_replica.is_empty());
    assert!(asked(&w), "another replica is asked");
    for n in [2, 3] {
        while w.deliver_to_replica(0, NodeId(n)) {}
    }
    let newer = write(&mut w, 0, 5, 10);
    let sent = |w: &World, n: u32| {
        let frames = &w.hosts[0].links[&NodeId(n)].to_replica;
        frames.iter().any(|f| matches!(f.request, proto::message::Request::Write { .. }))
    };
    assert!(sent(&w, 1), "it is not held back");
    w.calm(40);
    assert_eq!(answer(&w, newer), Some(Ok(vec![])));
    let r = read(&mut w, 0, 5);
    w.calm(20);
    assert_eq!(answer(&w, r), Some(Ok(vec![10])));
    w.same().unwrap();
}

#[test]
fn verify_names_what_differs() {
    let mut w = served();
    for b in 0..64 {
        write(&mut w, 0, b, b);
    }
    w.calm(40);
    let verify = |w: &mut World| {
        let t = ask(w, 0, GuestOp::Verify { offset: 0, len: 16 << 20 });
        w.calm(60);
        w.judge.verified.get(&t).cloned().expect("verified")
    };
    assert_eq!(verify(&mut w), (vec![], 16 << 20));
    let d = &mut w.nodes.get_mut(&NodeId(3)).unwrap().drives[0];
    d.now.get_mut(&(0, 20)).unwrap().payload = Some(data(1234, 1).payload);
    assert_eq!(verify(&mut w), (vec![65536], 16 << 20));
}

#[test]
fn block_status_comes_in_runs() {
    let mut w = served();
    write(&mut w, 0, 2, 1);
    w.calm(10);
    let ticket = w.judge.begin(Kind::Other, 0, 0, Epoch(1));
    let op = GuestOp::Map { offset: 0, len: 4 * 4096 };
    w.event(0, Event::Guest(GuestRequest { ticket, op }));
    w.calm(10);
    let runs = w.judge.maps.get(&ticket).expect("answered");
    let states: Vec<_> = runs.iter().map(|r| (r.count, r.state)).collect();
    let (a, d) = (BlockState::Absent, BlockState::Data);
    assert_eq!(states, [(1, a), (1, a), (1, d), (1, a)]);
}

#[test]
fn an_idle_session_wants_no_waking() {
    let mut w = served();
    write(&mut w, 0, 5, 1);
    ask(&mut w, 0, GuestOp::Flush);
    w.calm(500);
    assert_eq!(w.hosts[0].session.next_wake(), Time::FAR);
    assert_eq!(w.hosts[0].session.status().state, SessionState::Serving);
    let marks = w.hosts[0].session.marks();
    assert!(w.nodes.values().all(|n| n.drives[0].marks == marks), "marks were told");
}

#[test]
fn an_emptied_drive_is_refused_and_never_read_as_zeroes() {
    let mut w = served();
    write(&mut w, 0, 5, 1);
    w.calm(10);
    w.kill_session(0);
    let d = &mut w.nodes.get_mut(&NodeId(1)).unwrap().drives[0];
    *d = world::replica::Drive::new(DriveId(10));
    let h = w.attach(NodeId(1), SessionKind::Guest);
    let r = read(&mut w, h, 5);
    w.calm(200);
    assert_eq!(answer(&w, r), Some(Ok(vec![1])));
    assert_eq!(
        w.metad.chunks[0].in_sync_count(),
        3,
        "stale first, then its record is made and it is resynced"
    );
    w.same().unwrap();
}

/// The one that had it is dropped, and all who are left have refused it: but one of them has been asked again.
#[test]
fn a_write_that_is_on_its_way_again_is_not_refused_to_the_guest() {
    let mut w = served();
    for n in [10, 20] {
        w.drive(DriveId(n)).refuse_writes = Some(Refusal::NoSpace);
    }
    let t = write(&mut w, 0, 5, 1);
    w.calm(10);
    w.drive(DriveId(20)).refuse_writes = None;
    w.crash(NodeId(3), false);
    run(&mut w, 0, &[1], 200);
    assert_eq!((state(&w, 0, 3), answer(&w, t)), (Some(MemberState::Stale), None));
    assert_eq!(versions(&w, 0, 2).len(), 1, "one sending at a time");
    w.drive(DriveId(10)).refuse_writes = None;
    w.calm(600);
    assert_eq!(answer(&w, t), Some(Ok(vec![])));
    w.same().unwrap();
}

#[test]
fn a_write_that_waits_for_space_ends_when_another_replica_is_filled() {
    // Whichever is taken for the source first.
    for full in [1, 2] {
        let mut w = served();
        w.crash(NodeId(3), false);
        run(&mut w, 0, &[1, 2], 100);
        w.drive(DriveId(full * 10)).refuse_writes = Some(Refusal::NoSpace);
        let t = write(&mut w, 0, 5, 1);
        run(&mut w, 0, &[1, 2], 100);
        assert_eq!((state(&w, 0, 3), answer(&w, t)), (Some(MemberState::Stale), None));
        w.calm(600);
        assert_eq!((answer(&w, t), w.drive(DriveId(30)).value(0, 5)), (Some(Ok(vec![])), 1));
        w.same().unwrap();
    }
}
