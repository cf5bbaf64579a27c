//! Tests of the shard's TCP connections, with a fake node and a certificate authority of the test's own.
#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]

use crate::common::{CLUSTER, Guest};
use crate::shard::{TestShard, start_node};
use client::nbd_client::{Client, Error, Settings};
use event_loop::export::nbd::Limits;
use event_loop::to_shard::ToShard;
use grpc::pki::{Authority, Credential, Identity, Key, Subject};
use proto::access::{AccessList, Grant, UserAccess};
use proto::control::{NodeSummary, WatchUpdate};
use proto::{ClusterId, NodeId, VolumeId};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::LazyLock;
use std::time::{Duration, SystemTime};

static AUTHORITY: LazyLock<Authority> = LazyLock::new(|| Authority::create(ClusterId(CLUSTER)).unwrap());
/// All holders share one key, unless a test says otherwise.
static KEY: LazyLock<Key> = LazyLock::new(|| Key::generate().unwrap());

fn issue(subject: Subject, key: Key) -> Credential {
    let identity = Identity { cluster: ClusterId(CLUSTER), subject };
    let expires = SystemTime::now() + Duration::from_secs(3600);
    let certificate = AUTHORITY.issue(&identity, &key.public_key(), &[], expires).unwrap();
    Credential::new(key, certificate, vec![AUTHORITY.certificate.clone()]).unwrap()
}

pub fn node_credential(node: u32) -> Credential {
    issue(Subject::Node(NodeId(node)), KEY.clone())
}

fn node(id: u32, encrypt: bool) -> TestShard {
    start_node(node_credential(id), encrypt, Limits { unsafe_reconnect: true, ..Limits::default() })
}

/// Tells `shard` of the members, and of the user `u` with a grant for the name `mem` and the id `volume`.
fn set_access(shard: &TestShard, members: &[u32], volume: u64) {
    let key = node_credential(1).certificate().key_id();
    let grants = vec![Grant { volume: VolumeId(volume), name: "mem".into(), read_only: false }];
    let users = vec![UserAccess { name: "u".into(), key, grants }];
    let nodes = members.iter().map(|node| (NodeId(*node), key)).collect();
    let removed = [5, 6].into_iter().filter(|node| !members.contains(node)).map(NodeId).collect();
    shard.mail.send(ToShard::Watch(WatchUpdate::Access(AccessList { nodes, removed, users })));
}

/// Makes `from` dial node 5 at `address`, which leads to `to`. Nodes 5 and 6 are the members.
pub fn link(from: &TestShard, to: &TestShard, address: SocketAddr) {
    [from, to].into_iter().for_each(|shard| set_access(shard, &[5, 6], 1));
    let peer = NodeSummary { node: NodeId(5), name: "n5".into(), address: address.to_string(), up: true };
    from.mail.send(ToShard::Watch(WatchUpdate::Nodes(vec![peer])));
}

#[test]
fn link_carries_megabytes_and_is_encrypted_unless_both_ends_opt_out() {
    for (encrypt_a, encrypt_b) in [(true, true), (true, false), (false, true), (false, false)] {
        let a = node(6, encrypt_a);
        let b = node(5, encrypt_b);
        link(&a, &b, b.data);
        assert_eq!(b.next_event(), "accepted");
        let mut echoed = 0;
        while echoed < 8 << 20 {
            echoed += a.echoed.recv_timeout(Duration::from_secs(10)).expect("the peer echoes the data");
        }
        assert_eq!(echoed, 8 << 20);
        let unencrypted = usize::from(!encrypt_a && !encrypt_b);
        assert_eq!([&a, &b].map(|shard| shard.status().unencrypted_links), [unencrypted; 2]);
        b.stop();
        assert_eq!(a.next_event(), "link closed");
        // Nothing listens at this address.
        link(&a, &a, "127.0.0.1:1".parse().unwrap());
        assert_eq!(a.next_event(), "link closed");
        a.stop();
    }
}

#[test]
fn both_ends_refuse_another_node_and_a_replaced_key_even_without_encryption() {
    let replaced = |id| issue(Subject::Node(NodeId(id)), Key::generate().unwrap());
    for (dialler, acceptor) in [
        (node_credential(7), node_credential(5)),
        (replaced(6), node_credential(5)),
        (node_credential(6), node_credential(6)),
        (node_credential(6), replaced(5)),
        (node_credential(6), issue(Subject::Metad(5), KEY.clone())),
    ] {
        let [a, b] = [dialler, acceptor].map(|credential| start_node(credential, false, Limits::default()));
        link(&a, &b, b.data);
        assert_eq!(a.next_event(), "link closed");
        assert!(a.status().failed_handshakes + b.status().failed_handshakes > 0);
        assert!(a.echoed.try_recv().is_err() && b.status().link_bytes_in == 0);
        [a, b].into_iter().for_each(TestShard::stop);
    }
}

#[test]
fn established_link_is_closed_at_either_end_when_its_peer_is_removed() {
    for (informed, members) in [(0, [6]), (1, [5])] {
        let shards = [node(6, true), node(5, true)];
        link(&shards[0], &shards[1], shards[1].data);
        assert_eq!(shards[1].next_event(), "accepted");
        shards[0].echoed.recv_timeout(Duration::from_secs(10)).unwrap();
        set_access(&shards[informed], &members, 1);
        assert_eq!(shards.each_ref().map(TestShard::next_event), ["link closed"; 2]);
        shards.into_iter().for_each(TestShard::stop);
    }
}

#[test]
fn established_link_survives_a_restored_metad_that_does_not_know_its_peer() {
    let a = node(6, true);
    let b = node(5, true);
    link(&a, &b, b.data);
    assert_eq!(b.next_event(), "accepted");
    b.mail.send(ToShard::Watch(WatchUpdate::Access(AccessList::default())));
    assert_eq!(b.status().links, 1);
    [a, b].into_iter().for_each(TestShard::stop);
}

fn probe(from: &Credential, to: u32, address: SocketAddr) -> grpc::v1::LinkProbe {
    let tls = grpc::pki::Tls::new(from.clone()).unwrap();
    let runtime = blockd::control::thread::runtime().unwrap();
    let deadline = tokio::time::Instant::now() + Duration::from_secs(60);
    runtime.block_on(event_loop::net::probe::probe(&tls, NodeId(to), address, deadline))
}

#[test]
fn probes_are_served_only_for_members_and_never_reach_the_shard() {
    let shard = node(5, true);
    set_access(&shard, &[5, 6], 1);
    shard.status();
    let passed = probe(&node_credential(6), 5, shard.data);
    assert_eq!((&*passed.small_error, &*passed.large_error), ("", ""));
    assert!(passed.mtu >= 1280 && passed.round_trip_seconds.is_some(), "{passed:?}");
    let status = shard.status();
    assert_eq!((status.links, status.link_bytes_in, status.failed_handshakes), (0, 0, 0));

    let replaced = issue(Subject::Node(NodeId(6)), Key::generate().unwrap());
    for (from, to) in [(node_credential(7), 5), (replaced, 5), (node_credential(6), 4)] {
        let failed = probe(&from, to, shard.data);
        assert!(!failed.small_error.is_empty() && !failed.large_error.is_empty(), "{failed:?}");
    }
    shard.stop();
}

#[test]
fn probe_limits_its_packets_and_reports_a_peer_that_declines_it() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let tls = grpc::pki::Tls::new(node_credential(5)).unwrap();
    let peer = std::thread::spawn(move || {
        [(); 2].map(|()| {
            let mut socket = listener.accept().unwrap().0;
            grpc::pki::rustls::ServerConnection::new(tls.server()).unwrap().complete_io(&mut socket).unwrap();
            event_loop::sys::tcp_info(&socket).unwrap().segment_size
        })
    });
    let result = probe(&node_credential(6), 5, address);
    assert!(result.small_error.contains("declined") && result.large_error.contains("declined"), "{result:?}");
    assert!(result.accepted && !result.large_packets_lost, "the network is not at fault: {result:?}");
    let [small, large] = peer.join().unwrap();
    assert!(small <= 536 && large > 1000, "the peer sends segments of {small} and {large} bytes");
}

#[test]
fn modified_byte_closes_the_link_before_it_is_delivered() {
    const MODIFIED: u64 = 100_000;
    let a = node(6, true);
    let b = node(5, true);
    let relay = TcpListener::bind("127.0.0.1:0").unwrap();
    link(&a, &b, relay.local_addr().unwrap());
    let from_a = relay.accept().unwrap().0;
    let to_b = TcpStream::connect(b.data).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| std::io::copy(&mut &to_b, &mut &from_a));
        std::io::copy(&mut (&from_a).take(MODIFIED), &mut &to_b).unwrap();
        let mut rest = [0; 64 << 10];
        (&from_a).read_exact(&mut rest).unwrap();
        rest[0] ^= 1;
        let _ = (&to_b).write_all(&rest);
        assert_eq!([b.next_event(), b.next_event()], ["accepted", "link closed"]);
    });
    assert!(b.status().link_bytes_out < MODIFIED, "the fake host echoes all that it gets");
    assert_eq!(b.status().peers[&NodeId(6)].corrupt, 1);
    [a, b].into_iter().for_each(TestShard::stop);
}

/// Opens the volume `mem` over TCP.
fn open_as(shard: &TestShard, subject: Subject) -> Result<Client, Error> {
    let dir = tempfile::tempdir().unwrap();
    let credential = issue(subject, KEY.clone());
    let contents = [credential.key().pem(), credential.certificate().pem(), AUTHORITY.certificate.pem()];
    for (name, text) in ["client-key.pem", "client-cert.pem", "ca-cert.pem"].into_iter().zip(contents) {
        std::fs::write(dir.path().join(name), text).unwrap();
    }
    let uri = format!("nbds://{}/mem?tls-certificates={}", shard.nbd, dir.path().display());
    Client::connect(&uri.parse().unwrap(), Settings::default())
}

#[test]
fn remote_clients_need_a_users_certificate_and_have_their_own_slots() {
    let limits = Limits { connections: 1, tcp_connections: 1, unsafe_reconnect: true, ..Limits::default() };
    let shard = start_node(node_credential(5), false, limits);
    let user = || Subject::User("u".into());
    set_access(&shard, &[5, 6], 1);
    assert!(open_as(&shard, Subject::Node(NodeId(6))).is_err());
    assert!(open_as(&shard, Subject::User("deleted".into())).is_err());
    let mut remote = open_as(&shard, user()).unwrap();
    let data: Vec<u8> = (0..=250).cycle().take(20 << 20).collect();
    remote.write(0, &data).unwrap();
    assert!(remote.read(0, data.len()).unwrap() == data);
    assert!(open_as(&shard, user()).is_err());
    assert_eq!(Guest::open(&shard.socket).read(0, 512), data[..512]);
    shard.stop();
}

#[test]
fn outdated_grant_does_not_open_a_new_volume_of_the_same_name() {
    let shard = node(5, true);
    set_access(&shard, &[5], 99);
    let refused = open_as(&shard, Subject::User("u".into())).err().unwrap().to_string();
    assert!(refused.contains("is not granted to user u"), "{refused}");
    assert_eq!([shard.next_event(), shard.next_event()], ["open", "close"]);
    shard.stop();
}

#[test]
fn late_write_over_tcp_does_not_undo_the_write_of_a_successor() {
    let shard = node(5, true);
    set_access(&shard, &[5], 1);
    let open = || open_as(&shard, Subject::User("u".into())).unwrap();
    let mut silent = open();
    let mut old = open();
    let mut new = open();
    new.read(0, 4096).unwrap();
    old.write(0, &[1; 4096]).expect("a reader overtakes no writer");
    new.write(0, &[3; 4096]).unwrap();
    for late in [&mut silent, &mut old] {
        assert_eq!(late.read(0, 4096).unwrap(), [3; 4096]);
        assert!(matches!(late.write(0, &[2; 4096]), Err(Error::Closed | Error::Io(_))));
    }
    assert_eq!(new.read(0, 4096).unwrap(), [3; 4096]);
    open().write(0, &[4; 4096]).expect("a client that is alive can reconnect");
    shard.stop();
}
