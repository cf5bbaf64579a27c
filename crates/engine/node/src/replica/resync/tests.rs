//! Tests of the exact messages that the target of a resync sends.

use super::pacer::FALLBACK_CYCLE;
use super::*;
use proto::{ConfigNumber, Epoch, Incarnation, ProcessNumber, ReplicaLocation};

const SESSION: Source = Source(5);
const BRANCH: BranchId = BranchId(3);
const NOW: Time = Time(1_000_000_000);

fn location(n: u32) -> ReplicaLocation {
    ReplicaLocation {
        node: NodeId(n),
        drive: DriveId(u64::from(n) + 100),
        incarnation: Incarnation(u64::from(n)),
    }
}
fn attempt(number: u64) -> ResyncAttempt {
    ResyncAttempt {
        number,
        epoch: Epoch(4),
        chunk: ChunkIndex(2),
        configuration: ConfigNumber(9),
        generation: Generation(1),
        views: proto::Generations::new(),
        include_head: true,
        source: location(1),
        source_process: ProcessNumber(11),
        target: location(2),
        target_process: ProcessNumber(12),
        accept_bad_blocks: false,
        size: 64 << 20,
    }
}
/// Returns all pending output, in order.
fn drain(resyncs: &mut Resyncs) -> Vec<Output> {
    std::iter::from_fn(|| resyncs.poll()).collect()
}
fn started(attempt: ResyncAttempt) -> Resyncs {
    let mut resyncs = Resyncs::default();
    resyncs.begin(SESSION, BRANCH, attempt);
    assert!(drain(&mut resyncs).is_empty(), "nothing is requested before `ResyncFetch`");
    resyncs.compare(SESSION, BRANCH, location(2).drive, 7, 77);
    resyncs
}
/// Returns the tokens of the requests to the source and to the local store.
fn tokens(outs: &[Output]) -> (Vec<u64>, Vec<u64>) {
    let (mut source, mut target) = (vec![], vec![]);
    for out in outs {
        match out {
            Output::Source { node, frame } => {
                assert_eq!(
                    (*node, frame.scope.drive, frame.scope.incarnation),
                    (NodeId(1), DriveId(101), Incarnation(1))
                );
                source.push(frame.token);
            }
            Output::Target(frame) => {
                assert_eq!((frame.scope.drive, frame.scope.incarnation), (DriveId(102), Incarnation(2)));
                target.push(frame.token);
            }
            other => panic!("{other:?}"),
        }
    }
    (source, target)
}
/// Returns the replies to the session, and panics on any other output.
fn session_replies(outs: Vec<Output>) -> Vec<Reply> {
    let reply = |out| match out {
        Output::Reply {
            source: SESSION,
            frame: ReplyFrame { token: 77, branch: BRANCH, drive: DriveId(102), reply },
        } => reply,
        other => panic!("{other:?}"),
    };
    outs.into_iter().map(reply).collect()
}

/// Asserts that the only output reports the attempt's failure to the session.
#[track_caller]
fn assert_failed(resyncs: &mut Resyncs, refusal: Refusal) {
    assert_eq!(session_replies(drain(resyncs)), [Reply::ResyncFailed { number: 7, refusal }]);
}

/// Takes the only output, which must be an extent for the target drive, and reports it as applied.
fn apply(resyncs: &mut Resyncs, now: Time, blocks: u32) -> Box<store::event::FetchedExtent> {
    let mut outs = drain(resyncs);
    assert_eq!(outs.len(), 1, "{outs:?}");
    let Some(Output::Apply { drive: DriveId(102), fetched }) = outs.pop() else {
        panic!("expected an extent")
    };
    resyncs.on_applied(now, fetched.token, Ok(blocks));
    fetched
}
fn digests(resyncs: &mut Resyncs, source_hash: u64, target_hash: u64) {
    let (source, target) = tokens(&drain(resyncs));
    resyncs.on_reply(NOW, source[0], Reply::Digest { hash: source_hash, extents: 1 });
    resyncs.on_reply(NOW, target[0], Reply::Digest { hash: target_hash, extents: 1 });
}
fn entry(extent: u32, hash: u64) -> ManifestEntry {
    ManifestEntry { extent, version: Version::new(Epoch(1), 1), hash }
}
fn listed(on_source: Vec<ManifestEntry>, on_target: Vec<ManifestEntry>) -> Resyncs {
    let mut resyncs = started(attempt(7));
    digests(&mut resyncs, 1, 2);
    let (source, target) = tokens(&drain(&mut resyncs));
    resyncs.on_reply(NOW, source[0], Reply::Manifest { entries: on_source, next: None });
    resyncs.on_reply(NOW, target[0], Reply::Manifest { entries: on_target, next: None });
    resyncs
}
fn data(seq: u64) -> Reply {
    let payload = Payload::copy_of(&[8; 4096]);
    let version = Version::new(Epoch(2), seq);
    let run = |count, state, version| Run { count, state, version, generation: Generation(1) };
    Reply::ReadDone {
        runs: [run(1, BlockState::Data, version), run(15, BlockState::Absent, Version::ZERO)].into(),
        checksums: [Checksum::of(proto::ClusterId(1), payload.block(0))].into(),
        payload,
    }
}

#[test]
fn equal_digests_skip_the_manifests() {
    let mut resyncs = started(attempt(7));
    digests(&mut resyncs, 5, 5);
    assert_eq!(session_replies(drain(&mut resyncs)), [Reply::ResyncFetched { number: 7, bytes_moved: 0 }]);
    assert_eq!(resyncs.attempts().count(), 0);
}

#[test]
fn differing_extents_are_fetched_before_completion_is_reported() {
    let mut resyncs =
        listed(vec![entry(1, 5), entry(2, 6), entry(4, 7)], vec![entry(1, 5), entry(2, 0), entry(9, 1)]);
    let reads = drain(&mut resyncs);
    let range = |output: &Output| {
        let Output::Source { frame, .. } = output else { panic!("{output:?}") };
        let Request::Read { range, source_process, .. } = frame.request else { panic!("{frame:?}") };
        assert_eq!(source_process, Some(ProcessNumber(11)));
        range.first / 16
    };
    assert_eq!(
        reads.iter().map(range).collect::<Vec<_>>(),
        [2, 4, 9],
        "extents that only the target has are fetched too"
    );
    let mut last_output = vec![];
    for (i, token) in tokens(&reads).0.into_iter().enumerate() {
        resyncs.on_reply(NOW, token, data(i as u64));
        let fetched = apply(&mut resyncs, NOW, 1);
        assert_eq!((fetched.attempt, fetched.source, fetched.version.seq), (7, SESSION, i as u64));
        assert_eq!((fetched.generation, fetched.runs.len()), (Generation(1), 2));

        last_output = drain(&mut resyncs);
    }
    assert_eq!(session_replies(last_output), [Reply::ResyncFetched { number: 7, bytes_moved: 3 * 4096 }]);
    assert_eq!(resyncs.in_flight, 0);
}

/// Hashes are built from 32-bit checksums and can collide. The versions then still differ.
#[test]
fn extent_with_another_version_is_fetched_despite_an_equal_hash() {
    let newer = ManifestEntry { version: Version::new(Epoch(1), 2), ..entry(2, 6) };
    let mut resyncs = listed(vec![entry(1, 5), newer], vec![entry(1, 5), entry(2, 6)]);
    let reads = drain(&mut resyncs);
    assert_eq!(reads.len(), 1, "{reads:?}");
}

#[test]
fn manifest_is_paged_and_a_stalled_cursor_fails_the_attempt() {
    let mut resyncs = started(attempt(7));
    digests(&mut resyncs, 1, 2);
    let (source, _) = tokens(&drain(&mut resyncs));
    resyncs.on_reply(NOW, source[0], Reply::Manifest { entries: vec![entry(3, 1)], next: Some(10) });
    let outs = drain(&mut resyncs);
    let [Output::Source { frame, .. }] = &outs[..] else { panic!("{outs:?}") };
    assert!(matches!(frame.request, Request::Manifest { first_extent: 10, .. }), "{frame:?}");
    resyncs.on_reply(NOW, frame.token, Reply::Manifest { entries: vec![entry(12, 1)], next: Some(12) });
    assert_failed(&mut resyncs, Refusal::Invalid);
}

#[test]
fn a_bad_block_at_the_source_or_a_refusal_fails_the_attempt() {
    let bad = Run { count: 16, state: BlockState::Bad, version: Version::ZERO, generation: Generation(1) };
    let bad = Reply::ReadDone {
        runs: [bad].into(),
        checksums: vec![Checksum(1); 16].into(),
        payload: Payload::empty(),
    };
    let refused = Reply::Refused { refusal: Refusal::InDoubt, version: Version::ZERO };
    for (reply, refusal) in [(bad, Refusal::BadBlock), (refused, Refusal::InDoubt)] {
        let mut resyncs = listed(vec![entry(1, 5), entry(2, 5)], vec![]);
        let (source, _) = tokens(&drain(&mut resyncs));
        resyncs.on_reply(NOW, source[0], reply);
        assert_failed(&mut resyncs, refusal);
        resyncs.on_reply(NOW, source[1], data(1));
        assert!(drain(&mut resyncs).is_empty(), "further replies are ignored");
        assert_eq!(resyncs.in_flight, 0);
    }
}

#[test]
fn an_attempt_ends_with_its_connection_and_fails_with_its_source() {
    let mut resyncs = listed(vec![entry(1, 5)], vec![]);
    resyncs.on_connection_closed(SESSION);
    let (source, _) = tokens(&drain(&mut resyncs));
    resyncs.on_reply(NOW, source[0], data(1));
    assert!(drain(&mut resyncs).is_empty());

    let mut resyncs = listed(vec![entry(1, 5)], vec![]);
    drain(&mut resyncs);
    resyncs.on_source_lost(NodeId(3));
    assert!(drain(&mut resyncs).is_empty());
    resyncs.on_source_lost(NodeId(1));
    assert_failed(&mut resyncs, Refusal::OldConnection);
}

#[test]
fn comparing_an_unknown_attempt_fails() {
    let mut resyncs = started(attempt(7));
    drain(&mut resyncs);
    resyncs.end(SESSION, BRANCH, 7);
    resyncs.compare(SESSION, BRANCH, location(2).drive, 7, 77);
    assert_failed(&mut resyncs, Refusal::ResyncAborted);
}

#[test]
fn a_running_resync_pauses_and_resumes_with_the_schedule() {
    let mut resyncs = listed((0..100).map(|e| entry(e, 1)).collect(), vec![]);
    let (window, _) = tokens(&drain(&mut resyncs));
    assert_eq!((window.len(), resyncs.next_wake()), (WINDOW, Time::NEVER));
    let schedule = RebuildSchedule { cycle: Span::millis(100), share_percent: 30, elapsed: Span(0) };
    resyncs.set_schedule(NOW, schedule);
    // Each completion starts another read, until the pause begins.
    resyncs.on_reply(NOW + Span::millis(29), window[0], data(1));
    let Some(Output::Apply { fetched, .. }) = resyncs.poll() else { panic!("expected an extent") };
    resyncs.on_applied(NOW + Span::millis(29), fetched.token, Ok(16));
    assert_eq!(drain(&mut resyncs).len(), 1);
    let paused = NOW + Span::millis(30);
    for &token in &window[1..] {
        resyncs.on_reply(paused, token, data(1));
        apply(&mut resyncs, paused, 16);
    }
    assert_eq!((drain(&mut resyncs).len(), resyncs.next_wake()), (0, NOW + schedule.cycle));
    // A larger share takes effect at once.
    resyncs
        .set_schedule(paused, RebuildSchedule { share_percent: 60, elapsed: Span::millis(30), ..schedule });
    resyncs.advance(paused);
    assert_eq!(drain(&mut resyncs).len(), WINDOW - 1);
}

#[test]
fn attempts_take_turns_in_a_full_window() {
    let many = || (0..100).map(|e| entry(e, 1)).collect();
    let mut resyncs = listed(many(), vec![]);
    let (window, _) = tokens(&drain(&mut resyncs));
    resyncs.begin(SESSION, BRANCH, ResyncAttempt { chunk: ChunkIndex(3), ..attempt(8) });
    resyncs.compare(SESSION, BRANCH, location(2).drive, 8, 78);
    digests(&mut resyncs, 1, 2);
    let (source, target) = tokens(&drain(&mut resyncs));
    resyncs.on_reply(NOW, source[0], Reply::Manifest { entries: many(), next: None });
    resyncs.on_reply(NOW, target[0], Reply::Manifest { entries: vec![], next: None });
    let mut chunks = Vec::new();
    for &token in &window[..4] {
        resyncs.on_reply(NOW, token, data(1));
        apply(&mut resyncs, NOW, 16);
        let Some(Output::Source { frame, .. }) = resyncs.poll() else { panic!("expected a read") };
        chunks.push(frame.scope.chunk.0);
    }
    assert_eq!(chunks, [3, 2, 3, 2]);
}

#[test]
fn new_session_on_the_same_connection_discards_older_requests() {
    let mut resyncs = listed(vec![entry(1, 5)], vec![]);
    let (requests, _) = tokens(&drain(&mut resyncs));
    let next = ResyncAttempt { epoch: Epoch(5), chunk: ChunkIndex(3), ..attempt(7) };
    resyncs.begin(SESSION, BRANCH, next);
    resyncs.on_reply(NOW, requests[0], data(1));
    assert!(drain(&mut resyncs).is_empty(), "an extent of another chunk is not applied to this one");
    assert_eq!(resyncs.in_flight, 0, "the older attempt's reads no longer count");
}

#[test]
fn late_attempt_of_an_older_session_does_not_abort_the_current_one() {
    let mut resyncs = listed(vec![entry(1, 5)], vec![]);
    let (requests, _) = tokens(&drain(&mut resyncs));
    let old = Source(4);
    resyncs.begin(old, BRANCH, ResyncAttempt { epoch: Epoch(3), ..attempt(7) });
    resyncs.compare(old, BRANCH, location(2).drive, 7, 78);
    let refused = Reply::ResyncFailed { number: 7, refusal: Refusal::ResyncAborted };
    let outs = drain(&mut resyncs);
    assert!(
        matches!(&outs[..], [Output::Reply { source, frame }] if *source == old && frame.reply == refused)
    );
    resyncs.on_reply(NOW, requests[0], data(1));
    let fetched = apply(&mut resyncs, NOW, 1);
    assert_eq!((fetched.attempt, fetched.epoch), (7, Epoch(4)));

    assert_eq!(session_replies(drain(&mut resyncs)), [Reply::ResyncFetched { number: 7, bytes_moved: 4096 }]);
}

#[test]
fn views_are_synchronized_one_at_a_time_oldest_first() {
    let views: proto::Generations = [Generation(2), Generation(5)].into_iter().collect();
    let mut resyncs =
        started(ResyncAttempt { generation: Generation(7), views: views.clone(), ..attempt(7) });
    let requests = drain(&mut resyncs);
    assert!(requests.iter().all(|output| matches!(output,
        Output::Source { frame, .. } | Output::Target(frame)
            if matches!(&frame.request, Request::Digest { views: v, include_head: true, .. } if *v == views))));
    let (source, target) = tokens(&requests);
    resyncs.on_reply(NOW, source[0], Reply::Digest { hash: 1, extents: 1 });
    resyncs.on_reply(NOW, target[0], Reply::Digest { hash: 2, extents: 1 });
    let mut last_output = vec![];
    let at = |g| View::At(Generation(g));
    for (view, after, into) in [(at(2), 0, 2), (at(5), 2, 5), (View::Head, 5, 7)] {
        let lists = drain(&mut resyncs);
        let is_manifest_request = |output: &Output| match output {
            Output::Source { frame, .. } | Output::Target(frame) => {
                matches!(frame.request, Request::Manifest { view: v, after: a, first_extent: 0, .. } if (v, a) == (view, Generation(after)))
            }
            _ => false,
        };
        assert!(lists.len() == 2 && lists.iter().all(is_manifest_request), "{lists:?}");
        let (source, target) = tokens(&lists);
        resyncs.on_reply(NOW, target[0], Reply::Manifest { entries: vec![], next: None });
        assert!(drain(&mut resyncs).is_empty(), "one manifest is not enough");
        resyncs.on_reply(NOW, source[0], Reply::Manifest { entries: vec![entry(3, 9)], next: None });
        let reads = drain(&mut resyncs);
        let [Output::Source { frame, .. }] = &reads[..] else { panic!("{reads:?}") };
        assert!(matches!(frame.request, Request::Read { view: v, .. } if v == view));
        resyncs.on_reply(NOW, frame.token, data(1));
        let fetched = apply(&mut resyncs, NOW, 1);
        assert_eq!((fetched.generation, fetched.previous_view), (Generation(into), Generation(after)));

        if view == View::Head {
            last_output = drain(&mut resyncs);
        }
    }
    assert_eq!(session_replies(last_output), [Reply::ResyncFetched { number: 7, bytes_moved: 3 * 4096 }]);
    assert_eq!((resyncs.in_flight, resyncs.attempts().count()), (0, 0));
}

#[test]
fn attempt_without_views_fetches_nothing() {
    let mut resyncs = started(ResyncAttempt { include_head: false, ..attempt(7) });
    digests(&mut resyncs, 1, 2);
    assert_eq!(session_replies(drain(&mut resyncs)), [Reply::ResyncFetched { number: 7, bytes_moved: 0 }]);
}

#[test]
fn comparing_many_views_reports_progress() {
    let views = (1..=50).map(Generation).collect();
    let mut resyncs = started(ResyncAttempt { views, generation: Generation(51), ..attempt(7) });
    digests(&mut resyncs, 1, 2);
    let mut left = vec![];
    for step in 0..51 {
        let now = NOW + Span::millis(50 * step);
        for output in drain(&mut resyncs) {
            match output {
                Output::Source { frame, .. } | Output::Target(frame) => {
                    let manifest = Reply::Manifest { entries: vec![entry(1, 5)], next: None };
                    resyncs.on_reply(now, frame.token, manifest);
                }
                Output::Reply { frame, .. } => {
                    if let Reply::ResyncProgress { bytes_left, .. } = frame.reply {
                        left.push(bytes_left);
                    }
                }
                other => panic!("{other:?}"),
            }
        }
    }
    assert!(left.len() >= 10 && left.is_sorted_by(|a, b| a > b), "{left:?}");
    assert_eq!(session_replies(drain(&mut resyncs)), [Reply::ResyncFetched { number: 7, bytes_moved: 0 }]);
}

#[test]
fn without_a_schedule_guest_io_on_the_source_pauses_the_resync() {
    let mut resyncs = listed((0..100).map(|e| entry(e, 1)).collect(), vec![]);
    let (window, _) = tokens(&drain(&mut resyncs));
    assert_eq!(window.len(), WINDOW);
    let completed = NOW + Span::millis(150);
    for t in window {
        resyncs.on_reply(NOW, t, Reply::Busy);
        resyncs.on_reply(completed, t, data(1));
        apply(&mut resyncs, completed, 16);
    }
    assert!(
        !resyncs.serves_guests(NOW),
        "Busy must not propagate, or two nodes would throttle each other forever"
    );
    let resumed = NOW + FALLBACK_CYCLE;
    assert_eq!((drain(&mut resyncs).len(), resyncs.next_wake()), (0, resumed));
    resyncs.advance(resumed);
    assert_eq!(drain(&mut resyncs).len(), WINDOW);
}
