//! Tests of dialling, timeouts and the choice of the newest connection.

use super::*;
use proto::bugs::Switches;
use proto::deframer::Deframer;
use proto::{ClusterId, ShardId};

const T0: Time = Time(1_000_000_000);

fn identity(node: u32) -> Identity {
    Identity { cluster: ClusterId(1), node: NodeId(node), process: ProcessNumber(5), shard: ShardId::ONLY }
}

fn node(n: u32) -> NodeSummary {
    NodeSummary { node: NodeId(n), name: String::new(), address: format!("a{n}"), up: true }
}

fn new_links() -> (Links, VecDeque<Effect>) {
    let mut links = Links::new(identity(1));

    links.set_nodes(T0, &[node(1), node(2)]);
    (links, VecDeque::new())
}

fn dialled(out: &mut VecDeque<Effect>) -> Option<LinkId> {
    match out.pop_front()? {
        Effect::Dial { link, to: NodeId(2), address, .. } if address == "a2" => Some(link),
        other => panic!("{other:?}"),
    }
}

fn agreed(process: u64, connection: u64) -> Negotiated {
    Negotiated {
        protocol: frame::PROTOCOL_VERSION,
        peer: NodeId(2),
        process: ProcessNumber(process),
        shard: ShardId::ONLY,
        connection: ConnectionNumber(connection),
        drives: vec![],
    }
}

#[test]
fn redial_backs_off_and_resets_after_a_working_connection() {
    let (mut links, mut out) = new_links();
    assert_eq!(*links.maintain(T0, &mut out), []);
    let mut link = dialled(&mut out).unwrap();
    assert_eq!(*links.maintain(T0, &mut out), []);
    assert!(out.is_empty(), "a peer is dialled once, and the node itself never");
    let mut now = T0;
    for wait in [100, 200, 400, 800, 1000, 1000] {
        assert_eq!(links.on_closed(now, link, &mut out), None);
        links.maintain(now + Span::millis(wait - 1), &mut out);
        assert!(out.is_empty());
        now = now + Span::millis(wait);
        assert_eq!(links.next_wake(), now);
        links.maintain(now, &mut out);
        link = dialled(&mut out).unwrap();
    }
    links.on_dialled(now, link, &mut out);
    links.on_hello_response(now, link, 0, agreed(3, 1)).unwrap();
    assert_eq!(links.reachable_peers(), [NodeId(2)]);
    let lost = links.on_closed(now, link, &mut out);
    assert_eq!(lost, Some(ClosedLink { peer: NodeId(2), dialled: true, source: None }));
    assert_eq!(links.next_wake(), now + FIRST_REDIAL);
}

#[test]
fn a_peer_that_has_restarted_is_redialled_without_backoff() {
    let (mut links, mut out) = new_links();
    links.maintain(T0, &mut out);
    links.on_closed(T0, dialled(&mut out).unwrap(), &mut out);
    assert!(links.next_wake() > T0);
    links.on_accepted(T0, LinkId(100), NodeId(2));
    links.on_hello(T0, LinkId(100), agreed(4, 1)).unwrap();
    links.maintain(T0, &mut out);
    assert!(dialled(&mut out).is_some());
}

#[test]
fn a_peer_of_the_next_release_is_served_in_frames_that_both_know() {
    let (mut links, mut out) = new_links();
    let link = LinkId(100);
    let newer = frame::PROTOCOL_VERSION + 1;
    let mut hello = identity(2).initiate(NodeId(1), ConnectionNumber(1));
    hello.protocol = newer;
    let mut bytes = Vec::new();
    frame::encode_hello(&mut bytes, &hello);
    links.on_accepted(T0, link, NodeId(2));
    assert!(matches!(links.decode(T0, link, &mut &bytes[..], false), Some(Incoming::Hello)));
    let source = crate::peer::Endpoints::RESYNC;
    assert_eq!(links.admit(T0, link, source, vec![], &mut out).protocol, frame::PROTOCOL_VERSION);
    bytes.clear();
    frame::encode_request(
        &mut bytes,
        &RequestFrame { token: 1, scope: Scope::default(), request: Request::Ping },
    );
    assert!(matches!(links.decode(T0, link, &mut &bytes[..], false), Some(Incoming::Request { .. })));

    // A release that has dropped all levels of this one is refused.
    hello.protocol_min = newer;
    hello.connection = ConnectionNumber(2);
    bytes.clear();
    frame::encode_hello(&mut bytes, &hello);
    links.on_accepted(T0, LinkId(101), NodeId(2));
    let incoming = links.decode(T0, LinkId(101), &mut &bytes[..], false);
    assert!(matches!(incoming, Some(Incoming::Refused { refusal: Refusal::WrongVersion, .. })));
}

#[test]
fn idle_link_is_pinged_and_times_out_without_a_response() {
    let (mut links, mut out) = new_links();
    links.maintain(T0, &mut out);
    let link = dialled(&mut out).unwrap();
    links.on_dialled(T0, link, &mut out);
    let Some(Effect::Send { bytes, .. }) = out.pop_front() else { panic!("expected a Hello") };
    let Ok(Some(Message::Hello(hello))) = Deframer::new().next(&mut &bytes.into_vec()[..]) else {
        panic!("expected a Hello")
    };
    assert_eq!((hello.from, hello.to, hello.process), (NodeId(1), NodeId(2), ProcessNumber(5)));
    links.on_hello_response(T0, link, 0, agreed(3, 1)).unwrap();
    assert_eq!(*links.maintain(T0 + Span::millis(999), &mut out), []);
    assert!(!links.has_output());
    assert_eq!(*links.maintain(T0 + PING_INTERVAL, &mut out), []);
    assert!(links.has_output(), "a ping is queued");
    links.send_all(&mut out);
    assert!(matches!(out.pop_front(), Some(Effect::Send { .. })));
    assert_eq!(*links.maintain(T0 + PING_INTERVAL + Span::millis(1999), &mut out), []);
    assert_eq!(*links.maintain(T0 + PING_INTERVAL + RESPONSE_TIMEOUT, &mut out), [link]);
}

#[test]
fn a_missed_probe_is_reported_unless_the_network_was_just_slow() {
    for (round_trip_ms, expected) in [(1, Some(NodeId(2))), (300, None)] {
        let (mut links, mut out) = new_links();
        links.maintain(T0, &mut out);
        let link = dialled(&mut out).unwrap();
        links.on_hello_response(T0, link, 0, agreed(3, 1)).unwrap();
        let at = |ms: u64| T0 + Span::millis(ms);
        let flush = RequestFrame { token: 1, scope: Scope::default(), request: Request::Flush };
        links.request(at(0), NodeId(2), flush.clone().into());
        links.maintain(at(100), &mut out);
        assert_eq!(links.on_bytes_received(at(100 + round_trip_ms), link), None);
        links.request(at(500), NodeId(2), flush.into());
        links.maintain(at(600), &mut out);
        assert_eq!(links.take_vanished(at(1499)), None);
        assert_eq!(links.take_vanished(at(1500)), expected);
        assert_eq!(links.on_bytes_received(at(1600), link), Some(NodeId(2)));
    }
}

#[test]
fn unanswered_requests_do_not_postpone_the_ping() {
    let (mut links, mut out) = new_links();
    links.maintain(T0, &mut out);
    let link = dialled(&mut out).unwrap();
    links.on_hello_response(T0, link, 0, agreed(3, 1)).unwrap();
    for ms in [0, 900] {
        // A read, write or flush would start a probe, whose ping would hide the one under test.
        let request = Request::Credit { wanted: 0, probe: None };
        let frame = RequestFrame { token: ms, scope: Scope::default(), request };
        assert!(links.request(T0 + Span::millis(ms), NodeId(2), frame.into()));
    }
    links.send_all(&mut out);
    links.maintain(T0 + PING_INTERVAL, &mut out);
    assert!(links.has_output(), "a ping is queued");
}

#[test]
fn pings_that_are_due_soon_are_coalesced() {
    let (mut links, mut out) = new_links();

    links.set_nodes(T0, &[2, 3, 4].map(node));
    links.maintain(T0, &mut out);
    let sent_at = [0, 250, 251].map(|ms| T0 + Span::millis(ms));
    let dials: Vec<LinkId> = out
        .drain(..)
        .filter_map(|e| if let Effect::Dial { link, .. } = e { Some(link) } else { None })
        .collect();
    for (n, (link, sent_at)) in (2..).zip(dials.iter().zip(sent_at)) {
        links.on_dialled(sent_at, *link, &mut out);
        links.on_hello_response(sent_at, *link, 0, Negotiated { peer: NodeId(n), ..agreed(3, 1) }).unwrap();
    }
    out.clear();
    assert_eq!(links.next_wake(), T0 + PING_INTERVAL);
    links.maintain(T0 + PING_INTERVAL, &mut out);
    links.send_all(&mut out);
    let pinged: Vec<LinkId> = out
        .drain(..)
        .map(|e| if let Effect::Send { link, .. } = e { link } else { panic!("{e:?}") })
        .collect();
    assert_eq!(pinged, dials[..2], "the link idle for less than 750 ms is not pinged");
    assert_eq!(links.next_wake(), sent_at[2] + PING_INTERVAL);
}

#[test]
fn stalled_handshake_times_out() {
    let (mut links, mut out) = new_links();
    links.maintain(T0, &mut out);
    let link = dialled(&mut out).unwrap();
    assert_eq!(*links.maintain(T0 + HANDSHAKE_TIMEOUT, &mut out), [link]);
    links.on_accepted(T0, LinkId(1 << 63), NodeId(2));
    assert!(links.maintain(T0 + HANDSHAKE_TIMEOUT, &mut out).contains(&LinkId(1 << 63)));
}

fn accept(links: &mut Links, id: u64, process: u64, connection: u64) -> Result<Option<LinkId>, Refusal> {
    let id = LinkId(id);
    links.on_accepted(T0, id, NodeId(2));
    links.on_hello(T0, id, agreed(process, connection))?;
    let older = links.superseded_by(id).pop();
    if let Some(older) = older {
        assert!(links.close(T0, older, &mut VecDeque::new()).is_some());
    }
    links.admit(T0, id, Source(id.0), vec![], &mut VecDeque::new());
    Ok(older)
}

#[test]
fn only_the_newest_connection_of_a_peer_is_accepted() {
    let (mut links, _) = new_links();
    assert_eq!(accept(&mut links, 100, 3, 10), Ok(None));
    assert_eq!(accept(&mut links, 101, 3, 11), Ok(Some(LinkId(100))));
    assert!(links.links.get(&LinkId(100)).is_none(), "the older link is removed");
    assert_eq!(accept(&mut links, 102, 3, 10), Err(Refusal::OldConnection));
    assert_eq!(accept(&mut links, 103, 2, 99), Err(Refusal::OldConnection), "an older process is refused");
    assert_eq!(
        accept(&mut links, 104, 4, 1),
        Ok(Some(LinkId(101))),
        "a newer process restarts the numbering"
    );
    assert_eq!(links.incoming_from(NodeId(2), BranchId(1)), Some(LinkId(104)));
}

#[test]
fn seeded_bug_keeps_old_connections() {
    let _switches = Switches::enable(Bug::OldConnection);
    let mut links = Links::new(identity(1));
    assert_eq!(accept(&mut links, 100, 3, 10), Ok(None));
    assert_eq!(accept(&mut links, 101, 3, 11), Ok(None));
    assert!(links.links.get(&LinkId(100)).is_some_and(Link::is_up));
}

#[test]
fn hello_must_come_from_the_authenticated_node() {
    let (mut links, _) = new_links();
    let mut hello = Vec::new();
    frame::encode_hello(&mut hello, &identity(2).initiate(NodeId(1), ConnectionNumber(1)));
    links.on_accepted(T0, LinkId(100), NodeId(3));
    let forged = links.decode(T0, LinkId(100), &mut &hello[..], false);
    assert!(matches!(forged, Some(Incoming::Refused { refusal: Refusal::WrongIdentity, .. })));
    // The forged `Hello` has not used up the connection number.
    links.on_accepted(T0, LinkId(101), NodeId(2));
    assert!(matches!(links.decode(T0, LinkId(101), &mut &hello[..], false), Some(Incoming::Hello)));
}

fn from_shard(index: u8, count: u8, process: u64) -> Negotiated {
    Negotiated { shard: ShardId { index, count }, ..agreed(process, 1) }
}

/// Returns the links to a peer with three shards, of which only the first has responded.
fn dial_three_shards() -> (Links, VecDeque<Effect>, [LinkId; 3]) {
    let (mut links, mut out) = new_links();
    links.maintain(T0, &mut out);
    let first = dialled(&mut out).unwrap();
    assert!(matches!(links.on_hello_response(T0, first, 0, from_shard(0, 3, 7)), Ok(Incoming::Connecting)));
    assert!(links.next_wake() <= T0, "the other shards are dialled at once");
    links.maintain(T0, &mut out);
    let ids = [first, dialled(&mut out).unwrap(), dialled(&mut out).unwrap()];
    (links, out, ids)
}

#[test]
fn the_links_to_a_node_come_up_and_close_together() {
    let (mut links, mut out, ids) = dial_three_shards();
    let ping = RequestFrame { token: 0, scope: Scope::default(), request: Request::Ping };
    links.on_hello_response(T0, ids[2], 2, from_shard(2, 3, 7)).unwrap();
    assert!(!links.request(T0, NodeId(2), ping.clone().into()));
    assert!(matches!(
        links.on_hello_response(T0, ids[1], 1, from_shard(1, 3, 7)),
        Ok(Incoming::Connected(_))
    ));
    assert!(links.request(T0, NodeId(2), ping.into()));
    assert_eq!(
        links.on_closed(T0, ids[1], &mut out),
        Some(ClosedLink { peer: NodeId(2), dialled: true, source: None })
    );
    assert!(matches!(out.make_contiguous(), [Effect::CloseLink { .. }, Effect::CloseLink { .. }]));
    assert!(links.all().is_empty());
}

#[test]
fn a_response_from_another_shard_or_process_does_not_join_the_bundle() {
    let (mut links, _, ids) = dial_three_shards();
    let mut respond = |agreed| links.on_hello_response(T0, ids[1], 1, agreed).err();
    assert_eq!(respond(from_shard(2, 3, 7)), Some(Refusal::WrongNode));
    assert_eq!(respond(from_shard(1, 3, 8)), Some(Refusal::OldConnection));
    assert_eq!(respond(from_shard(1, 2, 7)), Some(Refusal::OldConnection));
}

#[test]
fn a_new_process_supersedes_the_links_of_all_shards() {
    let (mut links, mut out) = new_links();
    for (id, agreed) in [(LinkId(100), from_shard(0, 2, 7)), (LinkId(101), from_shard(1, 2, 7))] {
        links.on_accepted(T0, id, NodeId(2));
        links.on_hello(T0, id, agreed).unwrap();
        assert_eq!(links.superseded_by(id), []);
        links.admit(T0, id, Source(id.0), vec![], &mut out);
    }
    assert_eq!(
        [1, 2].map(|b| links.incoming_from(NodeId(2), BranchId(b))),
        [101, 100].map(|id| Some(LinkId(id)))
    );
    links.on_accepted(T0, LinkId(102), NodeId(2));
    links.on_hello(T0, LinkId(102), from_shard(2, 3, 8)).unwrap();
    assert_eq!(links.superseded_by(LinkId(102)), [LinkId(100), LinkId(101)]);
}

#[test]
fn releasing_spare_buffers_keeps_only_those_with_unsent_output() {
    let (mut links, mut out) = new_links();
    links.maintain(T0, &mut out);
    let id = dialled(&mut out).unwrap();
    let capacity = |links: &mut Links| links.links.get_mut(&id).unwrap().output_buffer().capacity();
    links.recycle(Vec::with_capacity(1 << 20));
    links.recycle(Vec::with_capacity(1 << 20));
    links.on_dialled(T0, id, &mut out);
    links.send_all(&mut out);
    assert_eq!((capacity(&mut links), links.spare_bytes), (1 << 20, 1 << 20));

    links.release_spare_buffers();
    assert_eq!((capacity(&mut links), links.spare_bytes, links.spare.len()), (0, 0, 0));

    links.links.get_mut(&id).unwrap().output_buffer().extend(b"unsent");
    links.release_spare_buffers();
    assert_eq!(links.links.get_mut(&id).unwrap().output_buffer(), b"unsent");
}
