//! Tests of the exact messages that the target of a resync sends.

use super::pacer::FALLBACK_CYCLE;
use super::*;
use proto::message::BlockState;
use proto::{BlockRange, Incarnation, ProcessNumber, ReplicaLocation};

const SESSION: Source = Source(5);
const BRANCH: BranchId = BranchId(3);
const NOW: Time = Time(1_000_000_000);
const EXTENTS: u32 = 256;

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
        compare_all: false,
        size: 64 << 20,
    }
}

/// Returns all pending output, in order.
fn drain(resyncs: &mut Resyncs) -> Vec<Output> {
    std::iter::from_fn(|| resyncs.poll()).collect()
}

/// Delivers `ResyncFetch` for a target that claims to hold the views up to `claimed`.
fn compare(resyncs: &mut Resyncs, session: Source, number: u64, claimed: u32) {
    let scope = Scope { drive: location(2).drive, branch: BRANCH, chunk: ChunkIndex(2), ..Scope::default() };
    resyncs.compare(session, &scope, number, 77, Some((EXTENTS, Generation(claimed))));
}

fn started(attempt: ResyncAttempt) -> Resyncs {
    let mut resyncs = Resyncs::default();
    resyncs.begin(SESSION, BRANCH, attempt);
    assert!(drain(&mut resyncs).is_empty(), "nothing is requested before `ResyncFetch`");
    compare(&mut resyncs, SESSION, 7, 0);
    resyncs
}

/// Returns the tokens of the requests to the source and to the local store.
fn tokens(outs: &[Output]) -> (Vec<u64>, Vec<u64>) {
    let mut source = vec![];
    let mut target = vec![];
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

/// Answers the requests for one page, and returns the query that the source received.
fn answer(resyncs: &mut Resyncs, on_source: Reply, on_target: Vec<ViewEntry>) -> ManifestQuery {
    let Some(Output::Target(RequestFrame { token, request: Request::Manifest(query), .. })) = resyncs.poll()
    else {
        panic!("expected a query for the target")
    };
    resyncs.on_reply(NOW, token, Reply::Queued);
    resyncs.on_reply(NOW, token, page(on_target, query.extents.end));
    let Some(Output::Source { frame, .. }) = resyncs.poll() else {
        panic!("expected a query for the source")
    };
    let Request::Manifest(query) = frame.request else { panic!("{frame:?}") };
    resyncs.on_reply(NOW, frame.token, on_source);
    *query
}

fn page(entries: Vec<ViewEntry>, end: u32) -> Reply {
    Reply::Manifest { entries, end }
}

fn entry(extent: u32, hash: u64) -> ViewEntry {
    ViewEntry { extent, view: View::Head, blocks: u16::MAX, version: Version::new(Epoch(1), 1), hash }
}

fn at(generation: u32) -> View {
    View::At(Generation(generation))
}

/// Returns an attempt that writes generation 99.
fn with_views(views: &[u32]) -> ResyncAttempt {
    ResyncAttempt {
        generation: Generation(99),
        views: views.iter().copied().map(Generation).collect(),
        ..attempt(7)
    }
}

/// Finishes an attempt with equal pages, and returns the base and the end of each.
fn remaining_pages(resyncs: &mut Resyncs) -> Vec<(u32, u32)> {
    let mut pages = Vec::new();
    while resyncs.attempts().count() > 0 {
        let query = answer(resyncs, Reply::Done, vec![]);
        pages.push((query.base.0, query.extents.end));
    }
    pages
}

fn listed(on_source: Vec<ViewEntry>, on_target: Vec<ViewEntry>) -> Resyncs {
    let mut resyncs = started(attempt(7));
    answer(&mut resyncs, page(on_source, EXTENTS), on_target);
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
fn an_equal_chunk_takes_one_request_to_the_source() {
    let mut resyncs = started(attempt(7));
    let query = answer(&mut resyncs, Reply::Done, vec![entry(1, 5)]);
    assert_eq!(query.known, Some(differences::digest(&[entry(1, 5)])));
    assert_eq!(query.source_process, Some(ProcessNumber(11)));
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
    let newer = ViewEntry { version: Version::new(Epoch(1), 2), ..entry(2, 6) };
    let mut resyncs = listed(vec![entry(1, 5), newer], vec![entry(1, 5), entry(2, 6)]);
    let reads = drain(&mut resyncs);
    assert_eq!(reads.len(), 1, "{reads:?}");
}

#[test]
fn manifest_is_paged_and_a_stalled_cursor_fails_the_attempt() {
    let mut resyncs = started(attempt(7));
    answer(&mut resyncs, page(vec![entry(3, 1)], 10), vec![entry(3, 1), entry(12, 1)]);
    assert_eq!(answer(&mut resyncs, page(vec![], 10), vec![entry(12, 1)]).extents, 10..EXTENTS);
    assert_failed(&mut resyncs, Refusal::Invalid);
}

#[test]
fn a_bad_block_at_the_source_or_a_refusal_fails_the_attempt() {
    let bad = Run { count: 16, state: BlockState::Bad, version: Version::ZERO, generation: Generation(1) };
    let bad =
        Reply::ReadDone { runs: [bad].into(), checksums: vec![Checksum(1); 16], payload: Payload::empty() };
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
    compare(&mut resyncs, SESSION, 7, 0);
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
    // A larger fraction takes effect at once.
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
    compare(&mut resyncs, SESSION, 8, 0);
    answer(&mut resyncs, page(many(), EXTENTS), vec![]);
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
    compare(&mut resyncs, old, 7, 0);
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
fn an_extent_is_fetched_in_the_written_views_from_the_first_that_differs() {
    let mut resyncs = started(with_views(&[1, 2, 4, 5, 6]));
    let in_view = |view, hash| ViewEntry { view: at(view), ..entry(3, hash) };
    let on_source = vec![in_view(1, 1), in_view(2, 2), entry(3, 3)];
    answer(&mut resyncs, page(on_source, EXTENTS), vec![in_view(1, 1), in_view(5, 2), entry(3, 3)]);
    for (view, after, into) in [(at(2), 1, 2), (at(5), 4, 5), (View::Head, 6, 99)] {
        let reads = drain(&mut resyncs);
        let [Output::Source { frame, .. }] = &reads[..] else { panic!("{reads:?}") };
        assert!(matches!(frame.request, Request::Read { view: v, .. } if v == view));
        resyncs.on_reply(NOW, frame.token, data(1));
        let fetched = apply(&mut resyncs, NOW, 1);
        assert_eq!((fetched.generation, fetched.previous_view), (Generation(into), Generation(after)));
    }
    assert_eq!(
        session_replies(drain(&mut resyncs)),
        [Reply::ResyncFetched { number: 7, bytes_moved: 3 * 4096 }]
    );
    assert_eq!((resyncs.in_flight, resyncs.attempts().count()), (0, 0));
}

#[test]
fn only_the_changed_blocks_are_read_unless_the_target_has_its_own() {
    let changed = |hash| vec![ViewEntry { view: at(1), blocks: 0b1100, ..entry(1, hash) }];
    for (on_target, expected) in [(vec![], BlockRange::new(18, 2)), (changed(2), BlockRange::new(16, 16))] {
        let mut resyncs = started(with_views(&[1]));
        answer(&mut resyncs, page(changed(1), EXTENTS), on_target);
        let Some(Output::Source { frame, .. }) = resyncs.poll() else { panic!("expected a read") };
        assert!(matches!(frame.request, Request::Read { range, .. } if range == expected), "{frame:?}");
    }
}

#[test]
fn the_base_is_the_newest_claimed_view_unless_the_target_is_known_to_differ() {
    for (claimed, compare_all, base) in [(5, false, 5), (4, false, 2), (1, false, 0), (5, true, 0)] {
        let mut resyncs = Resyncs::default();
        resyncs.begin(SESSION, BRANCH, ResyncAttempt { compare_all, ..with_views(&[2, 5, 6]) });
        compare(&mut resyncs, SESSION, 7, claimed);
        assert_eq!(remaining_pages(&mut resyncs), [(base, EXTENTS)]);
    }
}

#[test]
fn another_version_in_the_base_makes_the_attempt_compare_everything() {
    let mut resyncs = Resyncs::default();
    resyncs.begin(SESSION, BRANCH, with_views(&[2, 5]));
    compare(&mut resyncs, SESSION, 7, 5);
    answer(&mut resyncs, page(vec![], 10), vec![]);
    let in_base = |seq| vec![ViewEntry { view: at(5), version: Version::new(Epoch(1), seq), ..entry(20, 0) }];
    answer(&mut resyncs, page(in_base(1), EXTENTS), in_base(2));
    let query = answer(&mut resyncs, Reply::Done, vec![]);
    assert_eq!((query.base, query.extents), (Generation(0), 0..EXTENTS));
}

#[test]
fn the_next_attempt_continues_only_under_the_same_epoch_configuration_and_mount() {
    let next = || with_views(&[2, 3]);
    for (next, is_remounted, pages) in [
        (next(), false, &[(2, 40), (0, EXTENTS)][..]),
        (next(), true, &[(0, EXTENTS)]),
        (ResyncAttempt { epoch: Epoch(5), ..next() }, false, &[(0, EXTENTS)]),
        (ResyncAttempt { configuration: ConfigNumber(10), ..next() }, false, &[(0, EXTENTS)]),
    ] {
        let mut resyncs = started(with_views(&[1, 2]));
        answer(&mut resyncs, page(vec![entry(40, 1)], 100), vec![]);
        drain(&mut resyncs);
        resyncs.end(SESSION, BRANCH, 7);
        if is_remounted {
            resyncs.forget_drive(location(2).drive);
        }
        resyncs.begin(SESSION, BRANCH, next);
        compare(&mut resyncs, SESSION, 7, 0);
        assert_eq!(remaining_pages(&mut resyncs), pages);
    }
}

#[test]
fn comparing_many_equal_pages_reports_progress() {
    let mut resyncs = started(attempt(7));
    let mut left = vec![];
    let mut end = 0;
    while let Some(output) = resyncs.poll() {
        let now = NOW + Span::millis(u64::from(10 * end));
        match output {
            Output::Target(frame) => {
                end += 1;
                resyncs.on_reply(now, frame.token, page(vec![], end));
            }
            Output::Source { frame, .. } => resyncs.on_reply(now, frame.token, Reply::Done),
            Output::Reply {
                frame: ReplyFrame { reply: Reply::ResyncProgress { bytes_left, .. }, .. },
                ..
            } => left.push(bytes_left),
            last => {
                assert_eq!(session_replies(vec![last]), [Reply::ResyncFetched { number: 7, bytes_moved: 0 }])
            }
        }
    }
    assert!(left.len() >= 10 && left.is_sorted_by(|a, b| a > b), "{left:?}");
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
