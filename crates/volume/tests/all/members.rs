//! Who belongs to a volume, rule by rule: dropped, filled, promoted; how a session begins and how it ends.
#![allow(clippy::unwrap_used, reason = "tests")]

use crate::world;

use proto::control::MetaRequest;
use proto::control::SessionKind;
use proto::message::Request;
use proto::*;
use volume::*;
use world::guest::{answer, ask, data, read, run, sent, served, served_by, state, versions, write};
use world::metad::{Metad, configuration, place};
use world::*;

#[test]
fn a_silent_member_is_dropped_and_the_write_goes_on_only_when_metad_has_decided() {
    let mut w = served();
    write(&mut w, 0, 5, 1);
    w.calm(10);
    w.crash(NodeId(3), false);
    let t = write(&mut w, 0, 5, 2);
    for _ in 0..100 {
        w.now = w.now + Span::millis(5);
        for n in [1, 2] {
            while w.deliver_to_replica(0, NodeId(n)) {}
            while w.deliver_to_session(0, NodeId(n)) {}
        }
        w.wake();
    }
    assert_eq!(w.questions.len(), 1, "proposed once");
    assert_eq!(answer(&w, t), None);
    // a lost answer decides nothing
    let (h, token, request) = w.questions.pop_front().unwrap();
    w.event(h, Event::Meta { token, answer: control::MetaAnswer::Unavailable });
    assert_eq!(answer(&w, t), None);
    assert_eq!(w.hosts[0].session.required(0).len(), 3);
    assert_eq!(w.hosts[0].session.intersection(0).len(), 2);
    let decided = w.metad.apply(Epoch(1), &request);
    w.now = w.now + Span::secs(1);
    w.wake();
    let (h, token, again) = w.questions.pop_front().unwrap();
    assert_eq!(again, request, "the same command again");
    w.event(h, Event::Meta { token, answer: decided });
    assert_eq!(answer(&w, t), Some(Ok(vec![])));
    assert_eq!(state(&w, 0, 3), Some(MemberState::Stale));
    assert_eq!(w.hosts[0].session.status().degraded_chunks, 1);
    // Those who stay hear of it now: another write may never come, and metad may be lost.
    for n in [1, 2] {
        let told = |r: &&Request| matches!(r, Request::Configure { configuration } if configuration.in_sync_count() == 2);
        assert!(sent(&w, 0, n).iter().any(told), "n{n}");
    }
}

#[test]
fn a_session_that_is_cut_off_drops_nobody() {
    let mut w = served();
    write(&mut w, 0, 5, 1);
    w.calm(10);
    w.disconnect(0, NodeId(2));
    w.disconnect(0, NodeId(3));
    let t = write(&mut w, 0, 5, 2);
    run(&mut w, 0, &[1], 200);
    assert_eq!(w.metad.chunks[0].in_sync_count(), 3);
    assert_eq!(answer(&w, t), None);
    assert!(w.hosts[0].session.waits().any(|r| r == WaitReason::Evidence));
    // metad hears neither of two: one may go; then two of three are left to wait for min_in_sync
    w.call_down(vec![DriveId(30)]);
    run(&mut w, 0, &[1], 300);
    assert_eq!(w.metad.chunks[0].in_sync_count(), 2);
    assert_eq!(answer(&w, t), None, "min_in_sync");
    w.call_down(vec![]);
    w.calm(400);
    assert_eq!(answer(&w, t), Some(Ok(vec![])));
    assert_eq!(w.metad.chunks[0].in_sync_count(), 3);
}

#[test]
fn a_session_that_was_stopped_takes_its_own_silence_for_nobody_elses() {
    let mut w = served();
    write(&mut w, 0, 5, 1);
    w.calm(10);
    // two have answered, one has not, and all could have been gone for all it knows
    let t = write(&mut w, 0, 5, 2);
    run(&mut w, 0, &[1, 2], 10);
    w.now = w.now + Span::secs(3);
    w.wake();
    run(&mut w, 0, &[1, 2], 200);
    assert_eq!(state(&w, 0, 3), Some(MemberState::InSync), "a second after it went on");
    run(&mut w, 0, &[1, 2], 300);
    assert_eq!(state(&w, 0, 3), Some(MemberState::Stale), "no answer for two seconds");
    assert_eq!(answer(&w, t), Some(Ok(vec![])));
}

#[test]
fn links_that_break_together_are_all_known_before_anyone_is_dropped() {
    let mut w = served_by(Metad::new(vec![configuration(1, &[1, 2, 3], 100)]), 4);
    write(&mut w, 0, 5, 1);
    w.calm(10);
    w.disconnect(0, NodeId(3));
    run(&mut w, 0, &[1, 2], 55);
    assert!(w.questions.is_empty(), "the grace is not over");
    // it is over now, and in the same moment the session turns out to be cut off from everybody
    w.now = w.now + Span::millis(60);
    w.disconnect(0, NodeId(4));
    w.disconnect(0, NodeId(2));
    w.wake();
    let proposed =
        |q: &&(usize, u64, control::MetaRequest)| matches!(q.2, control::MetaRequest::Propose { .. });
    assert!(w.questions.iter().find(proposed).is_none(), "no witness is left: {:?}", w.questions);
    w.calm(100);
    assert_eq!(w.metad.chunks[0].in_sync_count(), 3);
}

#[test]
fn those_who_owe_an_answer_themselves_are_no_witnesses() {
    let mut w = served();
    write(&mut w, 0, 5, 1);
    w.calm(10);
    let t = write(&mut w, 0, 5, 2);
    run(&mut w, 0, &[1], 600);
    assert_eq!(w.metad.chunks[0].in_sync_count(), 3);
    assert!(w.hosts[0].session.waits().any(|r| r == WaitReason::Evidence));
    run(&mut w, 0, &[1, 2], 100);
    assert_eq!(state(&w, 0, 3), Some(MemberState::Stale));
    assert_eq!(answer(&w, t), Some(Ok(vec![])));
}

/// A path that loses long frames lets greetings through: each connection ends in silence, and the next one comes at once.
fn greets_only(w: &mut World, h: usize, times: usize) {
    for _ in 0..times {
        run(w, h, &[1, 2], 400);
        w.disconnect(h, NodeId(3));
        w.connect(h, NodeId(3));
    }
    run(w, h, &[1, 2], 20);
}

#[test]
fn a_member_that_greets_and_answers_nothing_else_is_dropped() {
    let mut w = served();
    write(&mut w, 0, 5, 1);
    w.calm(10);
    let t = write(&mut w, 0, 5, 2);
    greets_only(&mut w, 0, 1);
    assert_eq!(state(&w, 0, 3), Some(MemberState::Stale));
    assert_eq!(answer(&w, t), Some(Ok(vec![])));
    // One that opens waits a little longer: a fence may wait for an older lease.
    w.calm(400);
    assert_eq!(state(&w, 0, 3), Some(MemberState::InSync));
    w.kill_session(0);
    let h = w.attach(NodeId(1), SessionKind::Guest);
    (1..=3).for_each(|n| w.connect(h, NodeId(n)));
    greets_only(&mut w, h, 3);
    assert!(w.hosts[h].session.is_serving(), "{}", w.hosts[h].session.explain());
    assert_eq!(state(&w, 0, 3), Some(MemberState::Stale));
}

#[test]
fn a_drop_that_rests_on_what_metad_has_taken_back_is_withdrawn() {
    let mut w = served();
    write(&mut w, 0, 5, 1);
    w.calm(10);
    w.crash(NodeId(3), false);
    run(&mut w, 0, &[1, 2], 200);
    assert_eq!(state(&w, 0, 3), Some(MemberState::Stale));
    // The second one is silent too; metad has called it down, and calls it up before it hears of the proposal.
    w.call_down(vec![DriveId(20), DriveId(30)]);
    w.metad.down = vec![DriveId(30)];
    w.disconnect(0, NodeId(2));
    run(&mut w, 0, &[1], 400);
    assert!(w.hosts[0].session.waits().all(|r| r != WaitReason::Undecided));
    // So the third one can be filled, and vouch.
    w.call_down(vec![]);
    w.nodes.get_mut(&NodeId(3)).unwrap().up = true;
    run(&mut w, 0, &[1, 3], 600);
    assert_eq!((state(&w, 0, 2), state(&w, 0, 3)), (Some(MemberState::Stale), Some(MemberState::InSync)));
}

#[test]
fn with_too_few_replicas_writes_wait_and_reads_and_flushes_go_on() {
    let mut w = served();
    write(&mut w, 0, 5, 1);
    w.calm(10);
    w.call_down(vec![DriveId(20), DriveId(30)]);
    w.crash(NodeId(2), false);
    w.crash(NodeId(3), false);
    run(&mut w, 0, &[1], 400);
    assert_eq!(w.metad.chunks[0].in_sync_count(), 1);
    let (t, r) = (write(&mut w, 0, 5, 2), read(&mut w, 0, 5));
    let f = ask(&mut w, 0, GuestOp::Flush);
    run(&mut w, 0, &[1], 20);
    assert_eq!((answer(&w, t), answer(&w, r), answer(&w, f)), (None, Some(Ok(vec![1])), Some(Ok(vec![]))));
    assert!(w.hosts[0].session.status().waiting.is_some());
    w.call_down(vec![]);
    w.calm(400);
    assert_eq!(answer(&w, t), Some(Ok(vec![])));
    assert_eq!(w.metad.chunks[0].in_sync_count(), 3);
    w.same().unwrap();
}

/// Nobody may write over the first half and be answered, only for the next session to do the whole write again. Nor before it:
/// this may be the next session (seed 7354).
#[test]
fn a_write_over_two_chunks_waits_as_a_whole() {
    let mut w =
        served_by(Metad::new(vec![configuration(1, &[1, 2, 3], 100), configuration(1, &[1, 4, 5], 100)]), 5);
    w.call_down(vec![DriveId(40), DriveId(50)]);
    w.crash(NodeId(4), false);
    w.crash(NodeId(5), false);
    run(&mut w, 0, &[1, 2, 3], 400);
    assert_eq!(w.metad.chunks[1].in_sync_count(), 1);
    let both = GuestOp::Write { offset: 4095 * 4096, len: 8192, data: data(1, 2), fua: false };
    let both = ask(&mut w, 0, both);
    let (newer, beside) = (write(&mut w, 0, 4095, 2), write(&mut w, 0, 4094, 3));
    run(&mut w, 0, &[1, 2, 3], 20);
    let r = read(&mut w, 0, 4095);
    run(&mut w, 0, &[1, 2, 3], 20);
    assert_eq!(
        [both, newer, beside, r].map(|t| answer(&w, t)),
        [None, None, Some(Ok(vec![])), Some(Ok(vec![0]))]
    );
    w.call_down(vec![]);
    w.calm(400);
    assert_eq!(answer(&w, both), Some(Ok(vec![])));
    for (block, value) in [(4095, 2), (4096, 1)] {
        let r = read(&mut w, 0, block);
        w.calm(10);
        assert_eq!(answer(&w, r), Some(Ok(vec![value])), "{block}");
    }
}

#[test]
fn a_class_that_fails_writes_rather_than_wait_does_so() {
    let mut metad = Metad::new(vec![configuration(1, &[1, 2, 3], 100)]);
    metad.attached.wait_when_degraded = false;
    let mut w = served_by(metad, 3);
    w.call_down(vec![DriveId(20), DriveId(30)]);
    w.crash(NodeId(2), false);
    w.crash(NodeId(3), false);
    let early = write(&mut w, 0, 5, 2);
    run(&mut w, 0, &[1], 400);
    let late = write(&mut w, 0, 5, 3);
    run(&mut w, 0, &[1], 10);
    assert_eq!((answer(&w, early), answer(&w, late)), (Some(Err(GuestError::Io)), Some(Err(GuestError::Io))));
}

#[test]
fn a_drive_that_reports_its_failure_is_dropped_on_the_word_of_one() {
    let mut w = served();
    w.metad.chunks[0].members[2].state = MemberState::Stale;
    w.metad.chunks[0].number = ConfigNumber(2);
    w.event(0, Event::ChunksChanged { chunks: vec![ChunkIndex(0)] });
    w.nodes.get_mut(&NodeId(3)).unwrap().drives[0].refuse_writes = Some(Refusal::DriveFailed);
    w.nodes.get_mut(&NodeId(2)).unwrap().drives[0].refuse_writes = Some(Refusal::DriveFailed);
    run(&mut w, 0, &[1], 20);
    let t = write(&mut w, 0, 5, 2);
    run(&mut w, 0, &[1, 2], 100);
    assert_eq!(state(&w, 0, 2), Some(MemberState::Stale));
    assert_eq!(answer(&w, t), None, "min_in_sync");
}

#[test]
fn a_write_that_all_who_are_left_refused_is_answered_when_the_last_one_is_dropped() {
    let mut w = served();
    write(&mut w, 0, 5, 1);
    w.calm(10);
    for n in [1, 2] {
        w.nodes.get_mut(&NodeId(n)).unwrap().drives[0].refuse_writes = Some(Refusal::NoSpace);
    }
    let t = write(&mut w, 0, 5, 2);
    w.crash(NodeId(3), false);
    run(&mut w, 0, &[1, 2], 40);
    assert_eq!(answer(&w, t), None, "the third may have it");
    w.call_down(vec![DriveId(30)]);
    run(&mut w, 0, &[1, 2], 300);
    assert_eq!(state(&w, 0, 3), Some(MemberState::Stale));
    assert_eq!(answer(&w, t), Some(Err(GuestError::NoSpace)));
    for n in [1, 2] {
        w.nodes.get_mut(&NodeId(n)).unwrap().drives[0].refuse_writes = None;
    }
    let t = write(&mut w, 0, 5, 3);
    run(&mut w, 0, &[1, 2], 20);
    assert_eq!(answer(&w, t), Some(Ok(vec![])), "nothing is held back by it");
}

#[test]
fn what_waits_is_withdrawn_with_its_client_and_what_was_sent_is_not() {
    let mut w = served();
    write(&mut w, 0, 5, 1);
    w.calm(10);
    w.crash(NodeId(2), false);
    w.crash(NodeId(3), false);
    let sent = write(&mut w, 0, 5, 2);
    run(&mut w, 0, &[1], 20);
    w.call_down(vec![DriveId(20), DriveId(30)]);
    run(&mut w, 0, &[1], 400);
    assert_eq!(w.metad.chunks[0].in_sync_count(), 1);
    let waits = write(&mut w, 0, 5, 3);
    run(&mut w, 0, &[1], 20);
    assert_eq!((answer(&w, sent), answer(&w, waits)), (None, None), "min_in_sync");
    w.event(0, Event::Withdraw { tickets: [sent, waits].into() });
    assert_eq!((answer(&w, sent), answer(&w, waits)), (None, Some(Err(GuestError::Withdrawn))));
    w.call_down(vec![]);
    w.calm(400);
    assert_eq!(answer(&w, sent), Some(Ok(vec![])));
    let t = read(&mut w, 0, 5);
    w.calm(10);
    assert_eq!(answer(&w, t), Some(Ok(vec![2])), "the third was never written");
    assert!(w.hosts[0].session.waits().next().is_none());
}

#[test]
fn a_returning_member_is_resynced_and_promoted_in_three_steps() {
    let mut w = served();
    for b in 0..4 {
        write(&mut w, 0, b, b + 1);
    }
    w.calm(10);
    w.crash(NodeId(3), false);
    run(&mut w, 0, &[1, 2], 100);
    assert_eq!(state(&w, 0, 3), Some(MemberState::Stale));
    let t = write(&mut w, 0, 1, 99);
    run(&mut w, 0, &[1, 2], 5);
    assert_eq!(answer(&w, t), Some(Ok(vec![])));
    let v0 = w.hosts[0].session.submitted().next();
    w.nodes.get_mut(&NodeId(3)).unwrap().up = true;
    w.connect(0, NodeId(3));
    // it is sent writes only from v0 on, and not required before everything is pulled
    let begin = |w: &World| sent(w, 0, 3).iter().any(|r| matches!(r, Request::AttemptBegin { .. }));
    for _ in 0..50 {
        if begin(&w) {
            break;
        }
        w.now = w.now + Span::millis(10);
        w.wake();
    }
    assert!(begin(&w));
    while w.deliver_to_replica(0, NodeId(3)) {}
    while w.deliver_to_session(0, NodeId(3)) {}
    assert!(sent(&w, 0, 3).iter().any(|r| matches!(r, Request::AttemptList { .. })));
    write(&mut w, 0, 2, 77);
    assert_eq!(versions(&w, 0, 3), [v0]);
    assert_eq!(w.hosts[0].session.required(0).len(), 2);
    w.calm(60);
    assert_eq!(state(&w, 0, 3), Some(MemberState::InSync));
    w.same().unwrap();
    let moved = w.hosts[0].notices.iter().find_map(|n| match n {
        Notice::Promoted { bytes_moved, .. } => Some(*bytes_moved),
        _ => None,
    });
    assert_eq!(moved, Some(4096), "only what differs: block 1; block 2 was written meanwhile");
    assert!(w.nodes[&NodeId(3)].drives[0].stable.contains_key(&(0, 1)), "flushed before it was proposed");
}

#[test]
fn a_member_that_metad_calls_down_is_filled_only_if_writes_wait_for_it() {
    let mut w = served();
    let down = |w: &mut World, drives: &[u64]| {
        let drives: Vec<DriveId> = drives.iter().map(|d| DriveId(*d)).collect();
        w.call_down(drives);
    };
    write(&mut w, 0, 5, 1);
    w.calm(10);
    down(&mut w, &[30]);
    w.crash(NodeId(3), false);
    run(&mut w, 0, &[1, 2], 100);
    assert_eq!(state(&w, 0, 3), Some(MemberState::Stale));
    // It is reached again, and held out: it falls too often.
    w.calm(200);
    assert_eq!(state(&w, 0, 3), Some(MemberState::Stale));
    down(&mut w, &[20, 30]);
    w.crash(NodeId(2), false);
    run(&mut w, 0, &[1, 3], 400);
    assert_eq!((state(&w, 0, 2), state(&w, 0, 3)), (Some(MemberState::Stale), Some(MemberState::InSync)));
    down(&mut w, &[]);
    w.calm(400);
    assert_eq!(w.metad.chunks[0].in_sync_count(), 3);
    w.same().unwrap();
}

#[test]
fn a_member_called_down_by_an_answer_older_than_the_news_is_asked_about_again() {
    let mut w = served();
    write(&mut w, 0, 5, 1);
    w.calm(10);
    w.call_down(vec![DriveId(30)]);
    w.crash(NodeId(3), false);
    run(&mut w, 0, &[1, 2], 100);
    assert_eq!(state(&w, 0, 3), Some(MemberState::Stale));
    // It is up again, and the session is not told: the news came before an answer that did not know it.
    w.metad.down.clear();
    w.calm(1400);
    assert_eq!(state(&w, 0, 3), Some(MemberState::InSync));
    w.same().unwrap();
}

#[test]
fn a_new_placement_is_asked_for_until_metad_has_answered() {
    let mut w = served_by(Metad::new(vec![configuration(1, &[1, 2, 3], 100)]), 4);
    w.calm(10);
    let c = &mut w.metad.chunks[0];
    c.number = ConfigNumber(2);
    c.members.push(Member { place: place(4, 400), state: MemberState::Stale });
    // told twice, shortly after one another; the first answer is lost
    w.event(0, Event::ChunksChanged { chunks: vec![ChunkIndex(0)] });
    w.metad_step(true);
    w.event(0, Event::ChunksChanged { chunks: vec![ChunkIndex(0)] });
    assert!(w.questions.is_empty(), "not at once");
    for _ in 0..10 {
        w.now = w.now + Span::millis(50);
        w.wake();
        w.metad_step(true);
    }
    w.calm(100);
    assert!(w.hosts[0].session.configuration(0).number >= ConfigNumber(2));
}

#[test]
fn a_new_placement_gets_its_record_first_and_a_leaving_member_goes() {
    let mut w = served_by(Metad::new(vec![configuration(1, &[1, 2, 3], 100)]), 4);
    write(&mut w, 0, 5, 6);
    w.calm(10);
    let c = &mut w.metad.chunks[0];
    c.members[2].state = MemberState::Leaving;
    c.members.push(Member { place: place(4, 200), state: MemberState::Stale });
    c.number = c.number.next();
    w.event(0, Event::ChunksChanged { chunks: vec![ChunkIndex(0)] });
    w.calm(100);
    assert_eq!((state(&w, 0, 3), state(&w, 0, 4)), (None, Some(MemberState::InSync)));
    assert_eq!(w.nodes[&NodeId(4)].drives[0].value(0, 5), 6);
    assert_eq!(w.metad.chunks[0].members.len(), 3);
}

#[test]
fn a_member_in_doubt_is_dropped_and_comes_back_without_it() {
    let mut w = served();
    write(&mut w, 0, 5, 6);
    w.calm(10);
    w.crash(NodeId(2), true);
    w.calm(3);
    assert!(w.hosts[0].session.doubts(DriveId(20)));
    w.calm(100);
    assert!(w.metad.chunks[0].number > ConfigNumber(2), "dropped and promoted");
    assert_eq!(w.metad.chunks[0].in_sync_count(), 3);
    assert!(!w.nodes[&NodeId(2)].drives[0].doubt && !w.hosts[0].session.doubts(DriveId(20)));
    w.same().unwrap();
}

/// All of the drive's replicas are resynced but one that is not needed any more; and that one is let go.
#[test]
fn doubt_ends_with_the_last_replica_that_nobody_resynced() {
    let chunks = vec![configuration(1, &[1, 2, 3], 100), configuration(1, &[1, 2, 3, 4], 200)];
    let mut w = served_by(Metad::new(chunks), 4);
    write(&mut w, 0, 5, 6);
    w.calm(10);
    w.crash(NodeId(2), true);
    w.calm(100);
    assert_eq!(w.metad.chunks.iter().map(Configuration::in_sync_count).collect::<Vec<_>>(), [3, 3]);
    assert!(w.hosts[0].session.doubts(DriveId(20)), "one of its replicas has not been resynced");
    let c = &mut w.metad.chunks[1];
    c.members.retain(|m| m.place.node != NodeId(2));
    c.number = c.number.next();
    w.event(0, Event::ChunksChanged { chunks: vec![ChunkIndex(1)] });
    w.calm(20);
    assert!(!w.nodes[&NodeId(2)].drives[0].doubt && !w.hosts[0].session.doubts(DriveId(20)));
}

#[test]
fn when_everything_connected_is_in_doubt_the_session_ends_and_the_next_one_keeps_what_was_flushed() {
    let mut w = World::new(3, 4, Metad::new(vec![configuration(1, &[1, 2, 3], 100)]));
    w.attach(NodeId(4), SessionKind::Guest);
    w.calm(20);
    for b in 0..8 {
        write(&mut w, 0, b, 10 + b);
    }
    w.calm(10);
    ask(&mut w, 0, GuestOp::Flush);
    w.calm(10);
    for b in 0..8 {
        write(&mut w, 0, b, 20 + b);
    }
    w.calm(10);
    for n in 1..=3 {
        w.crash(NodeId(n), true);
    }
    let t = read(&mut w, 0, 5);
    w.calm(400);
    assert_eq!(w.hosts[0].closed, Some(CloseReason::GivenUp));
    assert_eq!(answer(&w, t), Some(Err(GuestError::Gone)));
    let h = w.attach(NodeId(4), SessionKind::Guest);
    // it opens only when every member has answered
    run(&mut w, h, &[1, 2], 400);
    assert!(!w.hosts[h].session.is_serving());
    assert!(w.hosts[h].session.waits().any(|r| r == WaitReason::Doubt));
    assert!(w.metad.lost.is_empty());
    w.calm(100);
    assert!(w.hosts[h].session.is_serving());
    assert_eq!(w.metad.lost, [w.hosts[h].epoch], "before the doubt ended Raft knew of it");
    w.same().unwrap();
    for b in 0..8u32 {
        let v = w.nodes[&NodeId(1)].drives[0].value(0, b);
        assert!(v == 10 + u64::from(b) || v == 20 + u64::from(b), "block {b}: {v}");
    }
    assert!(w.nodes.values().all(|n| !n.drives[0].doubt));
}

/// Two of three have kept their power, and are to go on without the third; then they lose theirs, at any moment of that.
#[test]
fn who_was_outvoted_is_needed_again_when_the_others_lose_power_too() {
    for rounds in 0..40 {
        let mut w = World::new(3, 4, Metad::new(vec![configuration(1, &[1, 2, 3], 100)]));
        w.attach(NodeId(4), SessionKind::Guest);
        w.calm(20);
        write(&mut w, 0, 5, 6);
        w.calm(10);
        w.kill_session(0);
        w.crash(NodeId(2), true);
        w.nodes.get_mut(&NodeId(2)).unwrap().up = true;
        let h = w.attach(NodeId(4), SessionKind::Guest);
        // Nobody hears of a proposal.
        w.held = |r| matches!(r, MetaRequest::Propose { .. });
        run(&mut w, h, &[1, 2, 3], rounds);
        w.questions.retain(|q| !matches!(q.2, MetaRequest::Propose { .. }));
        w.crash(NodeId(1), true);
        w.crash(NodeId(3), true);
        w.held = |_| false;
        w.calm(1000);
        assert!(w.hosts[h].session.is_serving(), "{rounds}: {}", w.hosts[h].session.explain());
        assert_eq!(w.metad.chunks[0].in_sync_count(), 3, "{rounds}");
        w.same().unwrap();
    }
}

#[test]
fn what_an_operator_gives_up_is_not_waited_for() {
    // The session that waits hears of it, or the next one begins with it.
    for waits in [true, false] {
        let mut w = served();
        write(&mut w, 0, 5, 1);
        w.calm(10);
        ask(&mut w, 0, GuestOp::Flush);
        w.calm(10);
        for n in 1..=3 {
            w.crash(NodeId(n), true);
        }
        w.kill_session(0);
        // The third never comes back.
        for n in 1..=2 {
            w.nodes.get_mut(&NodeId(n)).unwrap().up = true;
        }
        w.call_down(vec![DriveId(30)]);
        let mut h = w.attach(NodeId(1), SessionKind::Guest);
        run(&mut w, h, &[1, 2], 600);
        assert!(!w.hosts[h].session.is_serving());
        w.metad.accept_loss();
        if !waits {
            w.kill_session(h);
            h = w.attach(NodeId(1), SessionKind::Guest);
        }
        run(&mut w, h, &[1, 2], 600);
        assert!(w.hosts[h].session.is_serving());
        assert_eq!(w.nodes[&NodeId(1)].drives[0].value(0, 5), 1, "what was flushed is there");
        assert_eq!(w.metad.lost, [w.hosts[h].epoch]);
    }
}

#[test]
fn a_drive_that_dropped_what_others_know_to_be_flushed_is_filled_anew() {
    let mut w = served();
    write(&mut w, 0, 5, 1);
    w.calm(10);
    ask(&mut w, 0, GuestOp::Flush);
    w.calm(10);
    write(&mut w, 0, 90, 2);
    w.calm(10);
    ask(&mut w, 0, GuestOp::Flush);
    w.calm(10);
    w.kill_session(0);
    // The power fails everywhere, and what this drive had flushed has rotted: it has dropped the entry.
    for n in 1..=3 {
        w.crash(NodeId(n), true);
    }
    let d = &mut w.nodes.get_mut(&NodeId(3)).unwrap().drives[0];
    let lost = d.now.remove(&(0, 5)).unwrap().version;
    d.stable.remove(&(0, 5));
    d.lost = Some(lost);
    assert!(w.nodes[&NodeId(2)].drives[0].marks.durable >= lost);
    let h = w.attach(NodeId(2), SessionKind::Guest);
    w.calm(400);
    assert!(w.hosts[h].session.is_serving());
    assert_eq!((state(&w, 0, 3), w.nodes[&NodeId(3)].drives[0].value(0, 5)), (Some(MemberState::InSync), 1));
    w.same().unwrap();
}

#[test]
fn a_member_comes_back_when_those_beside_it_have_flushed_what_it_lacks() {
    let mut w = served();
    write(&mut w, 0, 5, 1);
    w.calm(10);
    ask(&mut w, 0, GuestOp::Flush);
    w.calm(10);
    w.crash(NodeId(3), false);
    w.nodes.get_mut(&NodeId(3)).unwrap().drives[0].now.clear();
    run(&mut w, 0, &[1, 2], 100);
    // Zero now, and nothing says so on the third but that it has nothing.
    ask(&mut w, 0, GuestOp::Discard { offset: 5 * 4096, len: 4096, fua: false });
    w.calm(400);
    assert_eq!(state(&w, 0, 3), Some(MemberState::InSync));
    for n in 1..=2 {
        let d = &w.nodes[&NodeId(n)].drives[0];
        assert!(d.stable[&(0, 5)].zero, "a loss of power brings nothing back on node {n}");
    }
}

/// Only with the word of the one that comes back can the silent one be dropped.
#[test]
fn a_member_that_is_silent_and_cannot_be_dropped_holds_up_no_promotion() {
    let mut w = served();
    write(&mut w, 0, 5, 1);
    w.calm(10);
    w.call_down(vec![DriveId(30)]);
    w.crash(NodeId(3), false);
    run(&mut w, 0, &[1, 2], 100);
    assert_eq!(state(&w, 0, 3), Some(MemberState::Stale));
    write(&mut w, 0, 6, 2);
    run(&mut w, 0, &[1, 2], 5);
    w.call_down(vec![]);
    w.nodes.get_mut(&NodeId(3)).unwrap().up = true;
    w.disconnect(0, NodeId(2));
    // It waits for the silent one too.
    let waits = write(&mut w, 0, 8, 9);
    run(&mut w, 0, &[1, 3], 1200);
    assert_eq!((state(&w, 0, 2), state(&w, 0, 3)), (Some(MemberState::Stale), Some(MemberState::InSync)));
    let t = write(&mut w, 0, 7, 3);
    run(&mut w, 0, &[1, 3], 20);
    assert_eq!([answer(&w, waits), answer(&w, t)], [Some(Ok(vec![])), Some(Ok(vec![]))]);
}

#[test]
fn who_had_the_volume_open_does_not_go_on_over_a_loss() {
    let mut w = World::new(3, 4, Metad::new(vec![configuration(1, &[1, 2, 3], 100)]));
    w.attach(NodeId(4), SessionKind::Guest);
    w.calm(20);
    write(&mut w, 0, 5, 1);
    w.calm(10);
    // The guest's node hears nothing of the power failure: its session is fenced, and another one of its own follows.
    w.cut = Some(NodeId(4));
    for n in 1..=3 {
        w.disconnect(0, NodeId(n));
        w.crash(NodeId(n), true);
    }
    w.kill_session(0);
    w.cut = None;
    let h = w.attach(NodeId(4), SessionKind::Guest);
    w.hosts[h].session.continues();
    w.calm(400);
    assert_eq!(w.hosts[h].closed, Some(CloseReason::Doubt));
    assert!(w.metad.lost.is_empty() && w.nodes.values().any(|n| n.drives.iter().any(|d| d.doubt)));
    // Whoever starts may have what is left.
    let h = w.attach(NodeId(4), SessionKind::Guest);
    w.calm(400);
    assert!(w.hosts[h].session.is_serving());
    assert_eq!(w.metad.lost, [w.hosts[h].epoch]);
}

#[test]
fn a_fenced_session_gives_up_everything() {
    let mut w = served();
    let t = write(&mut w, 0, 5, 1);
    w.attach(NodeId(2), SessionKind::Guest);
    w.calm(100);
    assert_eq!(w.hosts[0].closed, Some(CloseReason::Fenced));
    assert!(answer(&w, t).is_some());
    let late = write(&mut w, 0, 5, 2);
    assert_eq!(answer(&w, late), Some(Err(GuestError::Gone)));
    assert!(w.hosts[1].session.is_serving());
}

#[test]
fn what_one_replica_alone_has_is_everywhere_before_the_next_session_serves() {
    let mut w = served();
    write(&mut w, 0, 5, 1);
    w.calm(10);
    write(&mut w, 0, 5, 2);
    while w.deliver_to_replica(0, NodeId(3)) {}
    w.kill_session(0);
    let h = w.attach(NodeId(2), SessionKind::Guest);
    let early = read(&mut w, h, 5);
    run(&mut w, h, &[1, 2], 20);
    assert_eq!(answer(&w, early), None, "not all have answered their fence");
    w.calm(40);
    assert_eq!(answer(&w, early), Some(Ok(vec![2])));
    w.same().unwrap();
    assert!(w.nodes.values().all(|n| n.drives[0].stable.contains_key(&(0, 5))), "flushed before it serves");
}

/// On one replica alone, and bad there: nobody will ever read it, and it has not happened.
#[test]
fn a_write_that_nobody_has_whole_leaves_what_was_there_before() {
    for before in [None, Some(7)] {
        let mut w = served();
        write(&mut w, 0, if before.is_some() { 5 } else { 40 }, 7);
        w.calm(10);
        write(&mut w, 0, 5, 2);
        while w.deliver_to_replica(0, NodeId(3)) {}
        w.kill_session(0);
        let there = w.drive(DriveId(30)).now.get_mut(&(0, 5)).unwrap();
        (there.bad, there.payload) = (true, None);
        let h = w.attach(NodeId(2), SessionKind::Guest);
        w.calm(60);
        let read = read(&mut w, h, 5);
        w.calm(10);
        assert_eq!(answer(&w, read), Some(Ok(vec![before.unwrap_or(0)])));
        assert!(!w.drive(DriveId(30)).now[&(0, 5)].bad);
        w.same().unwrap();
    }
}

#[test]
fn a_clean_close_leaves_nothing_to_reconcile() {
    let mut w = served();
    let t = write(&mut w, 0, 5, 1);
    w.event(0, Event::Close);
    let late = write(&mut w, 0, 6, 1);
    w.calm(20);
    assert_eq!((answer(&w, t), answer(&w, late)), (Some(Ok(vec![])), Some(Err(GuestError::Gone))));
    assert_eq!(w.hosts[0].closed, Some(CloseReason::Clean));
    assert!(w.metad.detached_clean);
    assert!(w.nodes.values().all(|n| n.drives[0].stable.contains_key(&(0, 5))));
    let h = w.attach(NodeId(2), SessionKind::Guest);
    w.calm(20);
    assert!(w.hosts[h].session.is_serving());
    assert!(!w.hosts[h].notices.iter().any(|n| matches!(n, Notice::Reconciled { .. })));
}

#[test]
fn a_close_that_cannot_end_is_given_up() {
    let mut w = served();
    let t = write(&mut w, 0, 5, 1);
    w.event(0, Event::Close);
    for _ in 0..100 {
        w.now = w.now + Span::millis(100);
        w.wake();
    }
    assert_eq!(w.hosts[0].closed, Some(CloseReason::GivenUp));
    assert_eq!(answer(&w, t), Some(Err(GuestError::Gone)));
}

#[test]
fn a_volume_is_created_by_a_maintenance_session_that_then_closes() {
    let mut metad = Metad::new((0..3).map(|_| configuration(0, &[1, 2, 3], 100)).collect());
    metad.attached.placement = Some(1);
    let mut w = World::new(1, 3, metad);
    let h = w.attach(NodeId(1), SessionKind::Maintenance);
    w.connect(h, NodeId(1));
    let creates: Vec<usize> = sent(&w, h, 1)
        .iter()
        .filter_map(|r| match r {
            Request::Create { chunks, .. } => Some(chunks.len()),
            _ => None,
        })
        .collect();
    assert_eq!(creates, [3], "one message for all chunks of a drive");
    w.calm(600);
    assert_eq!(w.hosts[h].closed, Some(CloseReason::Clean));
    assert!(w.metad.chunks.iter().all(|c| c.number == ConfigNumber(1)));
    assert!(w.nodes.values().all(|n| n.drives[0].records.len() == 3));
    assert!(w.metad.failed_at_creation.is_empty());
}

#[test]
fn a_session_that_is_closed_while_it_makes_a_volume_leaves_a_clean_one() {
    let begun = || {
        let mut metad = Metad::new(vec![configuration(0, &[1, 2, 3], 100)]);
        metad.attached.placement = Some(1);
        let mut w = World::new(1, 3, metad);
        w.clean = true;
        let h = w.attach(NodeId(1), SessionKind::Maintenance);
        w.event(h, Event::Close);
        (w, h)
    };
    let (mut w, h) = begun();
    w.calm(30);
    assert_eq!((w.hosts[h].closed, w.metad.detached_clean), (Some(CloseReason::Clean), true));
    // Nobody is there: it does not wait for ever.
    let (mut w, h) = begun();
    let until = w.now + Span::millis(1500);
    while w.now < until {
        w.now = w.now + Span::millis(100);
        w.wake();
    }
    assert_eq!(w.hosts[h].closed, Some(CloseReason::GivenUp));
}

#[test]
fn a_drive_that_fails_at_creation_is_named() {
    let mut metad = Metad::new(vec![configuration(0, &[1, 2, 3], 100)]);
    metad.attached.placement = Some(1);
    let mut w = World::new(1, 3, metad);
    let h = w.attach(NodeId(1), SessionKind::Maintenance);
    run(&mut w, h, &[1, 2], 500);
    assert_eq!(w.metad.failed_at_creation, [DriveId(30)]);
}

#[test]
fn records_that_no_drive_takes_are_offered_once_a_second() {
    let mut metad = Metad::new(vec![configuration(0, &[1, 2, 3], 100)]);
    (metad.attached.placement, metad.creates_nothing) = (Some(1), true);
    let mut w = World::new(1, 3, metad);
    w.attach(NodeId(1), SessionKind::Maintenance);
    let until = w.now + Span::millis(3500);
    while w.now < until {
        w.calm(1);
    }
    assert_eq!(w.metad.creations_asked, 4);
    w.metad.creates_nothing = false;
    w.calm(400);
    assert!(w.metad.chunks.iter().all(|c| c.number == ConfigNumber(1)));
}

#[test]
fn a_maintenance_session_heals_and_closes() {
    let mut metad = Metad::new(vec![configuration(1, &[1, 2, 3], 100)]);
    metad.chunks[0].members[2].state = MemberState::Stale;
    let mut w = World::new(1, 3, metad);
    let h = w.attach(NodeId(1), SessionKind::Maintenance);
    w.calm(600);
    assert_eq!(w.metad.chunks[0].in_sync_count(), 3);
    assert_eq!(w.hosts[h].closed, Some(CloseReason::Clean));
}

#[test]
fn a_replica_far_slower_than_the_others_goes_and_comes_back_later() {
    let mut w = served();
    write(&mut w, 0, 5, 1);
    w.calm(10);
    let start = w.now;
    let (mut value, mut next) = (1, None);
    // One write after the other. Node 3 answers each after 140 ms: seven a second.
    let mut since = start;
    while state(&w, 0, 3) == Some(MemberState::InSync) {
        assert!(w.now.since(start) < Span::secs(5), "it is still waited for");
        if next.is_none_or(|t| answer(&w, t).is_some()) {
            value += 1;
            (next, since) = (Some(write(&mut w, 0, 5, value)), w.now);
        }
        let late = w.now.since(since) >= Span::millis(140);
        run(&mut w, 0, if late { &[1, 2, 3] } else { &[1, 2] }, 1);
    }
    // Alone it is as fast as any: so nothing says that it is well.
    let dropped = w.now;
    while state(&w, 0, 3) != Some(MemberState::InSync) {
        assert!(w.now.since(dropped) < Span::secs(40), "it never comes back");
        run(&mut w, 0, &[1, 2, 3], 1);
    }
    assert!(w.now.since(dropped) >= Span::secs(30), "{:?}", w.now.since(dropped));
}

/// 5.3, the rules that random walks hardly meet. The target takes one step at a time, and at each of them the others run ahead
/// with a write and a flush of the guest.
#[test]
fn a_target_has_the_epoch_before_a_write_and_has_flushed_what_the_others_have() {
    let (mut begun, mut required) = (0, 0);
    for steps in 0..80 {
        let mut w = served();
        w.crash(NodeId(3), false);
        write(&mut w, 0, 1, 7);
        run(&mut w, 0, &[1, 2], 100);
        w.nodes.get_mut(&NodeId(3)).unwrap().up = true;
        w.connect(0, NodeId(3));
        run(&mut w, 0, &[1, 2, 3], steps);
        let begins = sent(&w, 0, 3).iter().any(|r| matches!(r, Request::AttemptBegin { .. }));
        begun += u32::from(begins);
        write(&mut w, 0, 2, 8);
        assert!(!begins || versions(&w, 0, 3).is_empty(), "{steps}: a write before the epoch is stored");
        // It acknowledges, and ends no flush.
        for _ in 0..5 {
            while w.deliver_to_replica(0, NodeId(3)) {}
            while w.deliver_to_session(0, NodeId(3)) {}
            run(&mut w, 0, &[1, 2], 1);
        }
        let stale = |w: &World| state(w, 0, 3) == Some(MemberState::Stale);
        let is_required = w.hosts[0].session.required(0).len() == 3;
        required += u32::from(is_required && stale(&w));
        let flush = ask(&mut w, 0, GuestOp::Flush);
        run(&mut w, 0, &[1, 2], 40);
        assert_eq!(answer(&w, flush).is_none(), is_required, "{steps}: a flush waits for who is required");
        let flushed = w.drive(DriveId(30)).stable.contains_key(&(0, 1));
        assert!(stale(&w) || flushed, "{steps}: promoted before it had flushed what it pulled");
    }
    assert!(begun > 0 && required > 0, "the steps that matter were not met: {begun}, {required}");
}

/// The others lose power before the full member is dropped, at whatever step: then it is the only one not in doubt.
#[test]
fn a_member_that_was_full_is_needed_again_when_all_others_lose_power() {
    for (opening, steps) in [true, false].into_iter().flat_map(|o| (0..40).map(move |s| (o, s))) {
        let mut w = served();
        write(&mut w, 0, 5, 1);
        w.calm(10);
        w.drive(DriveId(10)).refuse_writes = Some(Refusal::NoSpace);
        write(&mut w, 0, 5, 2);
        let mut h = 0;
        if opening {
            while w.deliver_to_replica(0, NodeId(3)) {}
            w.kill_session(0);
            h = w.attach(NodeId(1), SessionKind::Guest);
        } else {
            for n in [3, 2, 1] {
                while w.deliver_to_replica(0, NodeId(n)) {}
                while w.deliver_to_session(0, NodeId(n)) {}
            }
        }
        w.calm(steps);
        (2..=3).for_each(|n| w.crash(NodeId(n), true));
        w.drive(DriveId(10)).refuse_writes = None;
        w.calm(400);
        if w.hosts[h].closed.is_some() {
            h = w.attach(NodeId(1), SessionKind::Guest);
            w.calm(400);
        }
        let t = write(&mut w, h, 5, 3);
        w.calm(400);
        assert_eq!(answer(&w, t), Some(Ok(vec![])), "opening {opening}, {steps} steps");
    }
}
