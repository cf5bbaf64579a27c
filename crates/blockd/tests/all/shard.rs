//! Tests of the shard with a fake node, real sockets and a real ring, against well-behaved and misbehaving
//! clients.
#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]

use crate::common;
use crate::tls::node_credential;

use common::{FakeNode, Guest, SIZE};
use event_loop::counters::Kind;
use event_loop::export::nbd::Limits;
use event_loop::mailbox::{Mailbox, Sender};
use event_loop::net::{Handshaker, listener};
use event_loop::ring::Ring;
use event_loop::status::Status;
use event_loop::to_control::{ToControl, VolumeQuery};
use event_loop::to_shard::ToShard;
use event_loop::{Shard, StopOutcome};
use nbd::client::{Command, Event as ClientEvent, Goal, Outcome};
use proto::control::{MetaResponse, SnapshotInfo, VolumeSummary, WatchUpdate};
use proto::limits::EXPORT_CREDIT_REQUESTS;
use proto::{BranchId, Epoch, Geometry, Span, VolumeId};
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use std::io::{Read, Write};
use std::net::SocketAddr;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

pub struct TestShard {
    _dir: tempfile::TempDir,
    pub socket: PathBuf,
    pub data: SocketAddr,
    pub nbd: SocketAddr,
    pub mail: Sender<ToShard>,
    thread: JoinHandle<StopOutcome>,
    pub events: mpsc::Receiver<&'static str>,
    pub echoed: mpsc::Receiver<usize>,
    /// While set, the client records cannot be saved.
    state_dir_full: Arc<AtomicBool>,
}

fn start() -> TestShard {
    start_with(Limits::default())
}

fn start_with(limits: Limits) -> TestShard {
    start_node(node_credential(5), true, limits)
}

pub fn start_node(credential: grpc::pki::Credential, encrypt: bool, limits: Limits) -> TestShard {
    let bind = || listener::tcp("127.0.0.1:0".parse().unwrap(), None).unwrap();
    let (data_port, data) = bind();
    let (nbd_port, nbd) = bind();
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("nbd.sock");
    let path = socket.clone();
    let (ready, started) = mpsc::channel();
    let (event_tx, events) = mpsc::channel();
    let (echo, echoed) = mpsc::channel();
    let state_dir_full = Arc::new(AtomicBool::new(false));
    let full = state_dir_full.clone();
    let thread = std::thread::spawn(move || {
        let (mailbox, wake) = Mailbox::new().unwrap();
        let mail = mailbox.sender();
        let answers = mailbox.sender();
        let fake = FakeNode::new(echo, event_tx);
        // Stand in for the control thread and metad.
        let control = move |message| match message {
            ToControl::Volumes { query, .. } => {
                let response = volumes(&query);
                answers.send(ToShard::Volumes { query, response });
            }
            ToControl::SaveClients { .. } => {
                let result =
                    if full.load(Ordering::SeqCst) { Err("clients: no space".into()) } else { Ok(()) };
                answers.send(ToShard::ClientsSaved(result));
            }
            _ => {}
        };
        let tls = grpc::pki::Tls::new(credential).unwrap();
        let handshaker = Handshaker::start(tls, encrypt, data_port, mail.clone()).unwrap();
        handshaker.set_nbd_port(Some(nbd_port)).unwrap();
        let mut shard = Shard::new(fake, Ring::new().unwrap(), (mailbox, wake), handshaker, control);
        shard.configure_exports("n5", limits);
        shard.listen(listener::unix(&path, 0o660).unwrap().into());
        ready.send(mail).unwrap();
        shard.run().unwrap()
    });
    let mail = started.recv().unwrap();
    TestShard { _dir: dir, socket, data, nbd, mail, thread, events, echoed, state_dir_full }
}

fn volumes(query: &VolumeQuery) -> MetaResponse {
    let geometry = Geometry { size: SIZE, chunk_shift: 24 };
    let mut v = vec![
        VolumeSummary { volume: VolumeId(1), branch: BranchId(1), name: "mem".into(), geometry, ready: true },
        VolumeSummary {
            volume: VolumeId(2),
            branch: BranchId(2),
            name: "young".into(),
            geometry,
            ready: false,
        },
    ];
    if let VolumeQuery::Info(_, name) = query {
        if name == "mem@s" {
            let volume = VolumeId(1);
            let geometry = Geometry { size: SIZE / 2, ..geometry };
            return MetaResponse::Snapshot(Box::new(SnapshotInfo {
                id: 1,
                volume,
                geometry,
                levels: vec![],
                keys: None,
            }));
        }
        v.truncate(1);
    }
    MetaResponse::Volumes(v)
}

impl TestShard {
    pub fn stop(self) {
        self.mail.send(ToShard::Stop);
        assert_eq!(self.thread.join().unwrap(), StopOutcome::Clean);
    }
    pub fn status(&self) -> Status {
        let (tx, rx) = mpsc::channel();
        self.mail.send(ToShard::Status(Box::new(move |status| tx.send(status).unwrap())));
        rx.recv_timeout(Duration::from_secs(5)).unwrap()
    }
    /// Polls the status until `condition` holds.
    pub fn wait_until(&self, condition: impl Fn(&Status) -> bool) -> Status {
        let deadline = Instant::now() + Duration::from_secs(5);
        loop {
            let status = self.status();
            if condition(&status) {
                return status;
            }
            assert!(Instant::now() < deadline, "{status:?}");
            std::thread::sleep(Duration::from_millis(5));
        }
    }
    pub fn next_event(&self) -> &'static str {
        self.events.recv_timeout(Duration::from_secs(5)).expect("the fake host reports an event")
    }
}

#[test]
fn writes_of_all_sizes_read_back() {
    let shard = start();
    let mut guest = Guest::open(&shard.socket);
    for (offset, len) in [(0, 512), (4096 * 3 + 512, 70_000 / 512 * 512), (8 << 20, 40 << 20)] {
        let data: Vec<u8> = (0..len).map(|i| u8::try_from((i / 512 + i % 251) % 256).unwrap()).collect();
        guest.write(offset, &data);
        assert!(guest.read(offset, u32::try_from(len).unwrap()) == data, "{offset} {len}");
    }
    assert_eq!(guest.call(Command::Flush), Outcome::Done);
    assert!(
        matches!(guest.call(Command::Status { offset: 0, len: SIZE, only_first: false }), Outcome::Status(v) if !v.is_empty())
    );
    shard.stop();
}

#[test]
fn many_requests_in_flight_on_many_connections_of_one_export() {
    let shard = start();
    let threads: Vec<_> = (0..4_u64)
        .map(|index| {
            let path = shard.socket.clone();
            std::thread::spawn(move || {
                let mut guest = Guest::open(&path);
                for round in 0..20_u8 {
                    let data = vec![round + 1; 4096];
                    for i in 0..300 {
                        guest.client.submit(Command::Write {
                            offset: (index * 300 + i) * 4096,
                            data: &data,
                            fua: false,
                        });
                    }
                    for _ in 0..300 {
                        assert!(matches!(guest.next(), ClientEvent::Completed { result: Ok(_), .. }));
                    }
                }
                assert!(guest.read(index * 300 * 4096, 300 * 4096).iter().all(|b| *b == 20));
            })
        })
        .collect();
    for thread in threads {
        thread.join().unwrap();
    }
    let events: Vec<_> = (0..8).map(|_| shard.next_event()).collect();
    assert_eq!(
        events.iter().filter(|event| **event == "open").count(),
        4,
        "each connection has its own export: {events:?}"
    );
    assert_eq!(events.iter().filter(|event| **event == "close").count(), 4);
    shard.stop();
}

#[test]
fn disconnect_is_detected_while_input_is_paused() {
    let shard = start();
    let (mut guest, event) = Guest::connect(&shard.socket, "stuck", Goal::Go);
    assert!(matches!(event, ClientEvent::Ready(_)) && shard.next_event() == "open");
    // Exhaust the client's credit, so that the server stops reading and cannot see the end of the stream.
    for _ in 0..EXPORT_CREDIT_REQUESTS {
        guest.client.submit(Command::Flush);
    }
    guest.flush();
    shard.wait_until(|status| status.in_flight == EXPORT_CREDIT_REQUESTS);
    drop(guest);
    assert_eq!(shard.next_event(), "close");
    shard.wait_until(|status| status.clients == 0);
    shard.stop();
}

#[test]
fn unread_write_of_a_dead_client_does_not_undo_its_successors() {
    let shard = start();
    let mut old = Guest::open(&shard.socket);
    old.write(0, &[9; 512]);
    let mut new = Guest::open(&shard.socket);
    let barrier = Arc::new(std::sync::Barrier::new(2));
    let pause = barrier.clone();
    shard.mail.send(ToShard::Status(Box::new(move |_| {
        pause.wait();
        pause.wait();
    })));
    barrier.wait();
    // The shard is paused. It will need two receives for the old write, but only one for the new write.
    old.client.submit(Command::Write { offset: 0, data: &[1; 8192], fua: false });
    old.flush();
    old.socket.shutdown(std::net::Shutdown::Both).unwrap();
    new.client.submit(Command::Write { offset: 0, data: &[2; 512], fua: false });
    new.flush();
    barrier.wait();
    assert!(matches!(new.next(), ClientEvent::Completed { result: Ok(_), .. }));
    shard.wait_until(|status| status.clients == 1);
    assert_eq!(new.read(0, 512), [2; 512]);
    shard.stop();
}

#[test]
fn kernel_device_supersedes_its_old_connection_by_using_the_next() {
    let shard = start();
    let [mut old, mut new] = ["old", "new"].map(|suffix| {
        let name = format!("blockd-mapping-{:016x}-{suffix}", std::process::id());
        let socket =
            rustix::net::socket_with(AddressFamily::UNIX, SocketType::STREAM, SocketFlags::CLOEXEC, None)
                .unwrap();
        rustix::net::bind(&socket, &SocketAddrUnix::new_abstract_name(name.as_bytes()).unwrap()).unwrap();
        rustix::net::connect(&socket, &SocketAddrUnix::new(&shard.socket).unwrap()).unwrap();
        Guest::over(socket.into(), "mem", Goal::Go).0
    });
    // A standby connection has no effect until it is used.
    old.write(0, &[1; 512]);
    new.write(0, &[2; 512]);
    old.client.submit(Command::Write { offset: 0, data: &[3; 512], fua: false });
    assert!(matches!(old.next(), ClientEvent::Completed { result: Err(nbd::Errno::Shutdown), .. }));
    assert_eq!(new.read(0, 512), [2; 512]);
    shard.stop();
}

#[test]
fn list_and_info_open_nothing_and_refusals_give_a_reason() {
    let shard = start();
    let (_g, event) = Guest::connect(&shard.socket, "", Goal::List);
    assert!(matches!(event, ClientEvent::Listed(l) if l.len() == 1 && l[0].name == "mem"));
    let (_g, event) = Guest::connect(&shard.socket, "mem", Goal::Info);
    assert!(matches!(event, ClientEvent::Info(i) if i.size == SIZE));
    assert!(shard.events.try_recv().is_err(), "nothing was opened");
    let (_g, event) = Guest::connect(&shard.socket, "held", Goal::Go);
    let ClientEvent::Refused { message, .. } = event else { panic!("{event:?}") };
    assert!(
        message.starts_with("cannot open volume \"held\" on host n5: it is attached on host n7. "),
        "{message}"
    );
    assert!(
        message.contains("Disconnect its clients there, or run `blockctl volume migrate VOLUME --to HOST`")
            && !message.contains("--force")
    );
    let (_g, event) = Guest::connect(&shard.socket, "none", Goal::Go);
    let ClientEvent::Refused { message, .. } = event else { panic!("{event:?}") };
    assert!(message.contains("cannot open volume \"none\" on host n5: there is no such volume"), "{message}");
    shard.stop();
}

#[test]
fn a_snapshot_is_read_only_to_its_clients() {
    let shard = start();
    // NBD_OPT_INFO reports the size that metad returns.
    let (_g, event) = Guest::connect(&shard.socket, "mem@s", Goal::Info);
    let ClientEvent::Info(i) = event else { panic!("{event:?}") };
    assert!(i.size == SIZE / 2 && i.flags & nbd::wire::tflag::READ_ONLY != 0);
    assert!(shard.events.try_recv().is_err(), "nothing was opened");
    // NBD_OPT_GO opens the snapshot.
    let (mut guest, event) = Guest::connect(&shard.socket, "mem@s", Goal::Go);
    let ClientEvent::Ready(n) = event else { panic!("{event:?}") };
    assert!(n.flags & nbd::wire::tflag::READ_ONLY != 0);
    assert_eq!(guest.read(0, 4096), vec![0; 4096]);
    guest.client.submit(Command::Write { offset: 0, data: &[1; 512], fua: false });
    let ClientEvent::Completed { result, .. } = guest.next() else { panic!("expected a completion") };
    assert_eq!(result.unwrap_err(), nbd::Errno::Perm);
    let (_g, event) = Guest::connect(&shard.socket, "mem@t", Goal::Go);
    let ClientEvent::Refused { message, .. } = event else { panic!("{event:?}") };
    assert!(message.contains("there is no such snapshot"), "{message}");
    shard.stop();
}

#[test]
fn misbehaving_clients_do_not_affect_others() {
    let shard = start();
    let mut good = Guest::open(&shard.socket);
    let mut garbage = UnixStream::connect(&shard.socket).unwrap();
    garbage.write_all(&[0x55; 5000]).unwrap();
    let _silent = UnixStream::connect(&shard.socket).unwrap();
    // One client disconnects in the middle of a request, and another never reads its replies.
    let mut half = Guest::open(&shard.socket);
    half.client.submit(Command::Write { offset: 0, data: &[1; 8192], fua: false });
    let mut out = Vec::new();
    half.client.write_output(&mut out);
    half.socket.write_all(&out[..5000]).unwrap();
    drop(half);
    let mut non_reader = Guest::open(&shard.socket);
    for _ in 0..64 {
        non_reader.client.submit(Command::Read { offset: 0, len: 8 << 20, dont_fragment: false });
    }
    non_reader.flush();
    for i in 0..50 {
        good.write(i * 4096, &[9; 4096]);
        assert_eq!(good.read(i * 4096, 4096), [9; 4096]);
    }
    drop(non_reader);
    good.write(0, &[8; 4096]);
    shard.stop();
}

#[test]
fn broken_export_fails_requests_until_its_client_closes_the_volume() {
    let shard = start();
    let mut a = Guest::open(&shard.socket);
    let mut b = Guest::open(&shard.socket);
    a.write(0, &[1; 4096]);
    assert_eq!([shard.next_event(), shard.next_event()], ["open"; 2]);
    assert!(shard.status().fenced_volumes.is_empty());
    shard.mail.send(ToShard::Watch(WatchUpdate::Fenced { branch: BranchId(1), epoch: Epoch(2) }));
    assert_eq!([shard.next_event(), shard.next_event()], ["broken"; 2]);
    assert_eq!(Vec::from_iter(shard.status().fenced_volumes), ["mem"]);
    for guest in [&mut a, &mut b] {
        guest.client.submit(Command::Flush);
        assert!(matches!(guest.next(), ClientEvent::Completed { result: Err(nbd::Errno::Io), .. }));
    }
    drop((a, b));
    assert_eq!([shard.next_event(), shard.next_event()], ["close"; 2]);
    let mut reconnected = Guest::open(&shard.socket);
    reconnected.client.submit(Command::Flush);
    assert!(matches!(reconnected.next(), ClientEvent::Completed { result: Err(nbd::Errno::Io), .. }));
    assert_eq!(Vec::from_iter(shard.status().fenced_volumes), ["mem"]);
    reconnected.client.disconnect();
    reconnected.flush();
    drop(reconnected);
    assert_eq!([shard.next_event(), shard.next_event()], ["broken", "close"]);
    assert!(shard.status().fenced_volumes.is_empty());
    assert_eq!(Guest::open(&shard.socket).call(Command::Flush), Outcome::Done);
    shard.stop();
}

#[test]
fn client_is_admitted_only_once_its_record_is_durable() {
    let shard = start();
    shard.state_dir_full.store(true, Ordering::SeqCst);
    let (_, event) = Guest::connect(&shard.socket, "mem", Goal::Go);
    assert!(format!("{event:?}").contains("cannot record the client in clients: no space"), "{event:?}");
    assert_eq!([shard.next_event(), shard.next_event()], ["open", "close"]);
    shard.state_dir_full.store(false, Ordering::SeqCst);
    let mut guest = Guest::open(&shard.socket);
    shard.state_dir_full.store(true, Ordering::SeqCst);
    assert_eq!(guest.call(Command::Flush), Outcome::Done);
    drop(guest);
    assert_eq!(Guest::open(&shard.socket).call(Command::Flush), Outcome::Done, "a recorded client resumes");
    shard.stop();
}

#[test]
fn idle_shard_with_clients_does_not_wake_up() {
    let shard = start();
    let _guests: Vec<Guest> = (0..10).map(|_| Guest::open(&shard.socket)).collect();
    let enter_count = |shard: &TestShard| {
        let (tx, rx) = mpsc::channel();
        shard.mail.send(ToShard::Status(Box::new(move |status| tx.send(status.enter_calls).unwrap())));
        rx.recv().unwrap()
    };
    let before = enter_count(&shard);
    let started = Instant::now();
    std::thread::sleep(Duration::from_millis(300));
    assert!(enter_count(&shard) - before <= 2, "{:?}", started.elapsed());
    shard.stop();
}

/// Returns true if the server closes the connection within five seconds.
fn is_closed(mut socket: &UnixStream) -> bool {
    socket.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
    let mut rest = Vec::new();
    match socket.read_to_end(&mut rest) {
        Ok(_) => true,
        Err(e) => e.kind() == std::io::ErrorKind::ConnectionReset,
    }
}

#[test]
fn connection_limit_rejects_only_new_clients() {
    let shard = start_with(Limits { connections: 2, ..Limits::default() });
    let mut a = Guest::open(&shard.socket);
    let b = Guest::open(&shard.socket);
    let third = UnixStream::connect(&shard.socket).unwrap();
    assert!(is_closed(&third));
    a.write(0, &[1; 4096]);
    let status = shard.status();
    assert_eq!((status.clients, status.rejected), (2, 1));
    drop(b);
    shard.wait_until(|status| status.clients == 1);
    Guest::open(&shard.socket).write(4096, &[2; 4096]);
    shard.stop();
}

#[test]
fn idle_connection_makes_way_for_a_guest() {
    let shard = start_with(Limits { connections: 1, ..Limits::default() });
    let idle = UnixStream::connect(&shard.socket).unwrap();
    Guest::open(&shard.socket).write(0, &[1; 4096]);
    assert!(is_closed(&idle));
    shard.stop();
}

#[test]
fn stalled_writers_are_dropped_at_the_memory_limit() {
    let shard = start_with(Limits { partial_write_bytes: 40 << 20, ..Limits::default() });
    let mut good = Guest::open(&shard.socket);
    // Each client starts a large write and sends only its beginning.
    let stuck: Vec<Guest> = (0..3)
        .map(|_| {
            let mut guest = Guest::open(&shard.socket);
            guest.client.submit(Command::Write { offset: 0, data: &vec![1; 16 << 20], fua: false });
            let mut out = Vec::new();
            guest.client.write_output(&mut out);
            guest.socket.write_all(&out[..5000]).unwrap();
            // Start the clients one after another.
            shard.wait_until(|status| status.rejected > 0 || status.in_flight == 0);
            guest
        })
        .collect();
    shard.wait_until(|status| status.rejected == 1 && status.clients == 3);
    assert!(is_closed(&stuck[0].socket), "the client that stalled first is dropped");
    good.write(0, &vec![2; 16 << 20]);
    assert_eq!(good.read(0, 4096), [2; 4096]);
    shard.stop();
}

#[test]
fn burst_of_lookups_is_spread_over_iterations() {
    let shard = start();
    let mut guest = Guest::open(&shard.socket);
    let before = shard.status().enter_calls;
    for _ in 0..100 {
        guest.client.submit(Command::Status { offset: 0, len: SIZE, only_first: false });
    }
    for _ in 0..100 {
        assert!(matches!(guest.next(), ClientEvent::Completed { result: Ok(_), .. }));
    }
    assert!(shard.status().enter_calls - before >= 50, "at most two lookups start per iteration");
    shard.stop();
}

#[test]
fn stalled_lookups_do_not_block_their_volume() {
    let shard = start();
    let (mut stuck, event) = Guest::connect(&shard.socket, "stuck", Goal::Go);
    assert!(matches!(event, ClientEvent::Ready(_)) && shard.next_event() == "open");
    for _ in 0..2 {
        stuck.client.submit(Command::Status { offset: 0, len: SIZE, only_first: false });
    }
    stuck.flush();
    shard.wait_until(|status| status.in_flight == 2);
    let mut guest = Guest::open(&shard.socket);
    for _ in 0..3 {
        guest.client.submit(Command::Status { offset: 0, len: SIZE, only_first: false });
        assert!(matches!(guest.next(), ClientEvent::Completed { result: Ok(_), .. }));
    }
    drop(stuck);
    shard.stop();
}

#[test]
fn descriptors_are_reserved_for_peers() {
    let limits = Limits { descriptors: 1000, reserved_descriptors: 999, ..Limits::default() };
    let shard = start_with(limits);
    assert!(
        is_closed(&UnixStream::connect(&shard.socket).unwrap()),
        "every descriptor is in the reserved range"
    );
    // Peers are still accepted.
    let peer = start_node(node_credential(6), true, Limits::default());
    crate::tls::link(&peer, &shard, shard.data);
    assert_eq!(shard.next_event(), "accepted");
    peer.stop();
    assert_eq!(shard.status().rejected, 1);
    shard.stop();
}

#[test]
fn handshake_timeout_drops_only_clients_without_an_export() {
    let shard = start_with(Limits { handshake: Span::millis(200), ..Limits::default() });
    let mut good = Guest::open(&shard.socket);
    let silent = UnixStream::connect(&shard.socket).unwrap();
    // This client keeps sending options but never selects an export.
    let mut lister = UnixStream::connect(&shard.socket).unwrap();
    lister.write_all(&3_u32.to_be_bytes()).unwrap();
    let started = Instant::now();
    let mut talking = true;
    while talking && started.elapsed() < Duration::from_secs(5) {
        let list = [&b"IHAVEOPT"[..], &3_u32.to_be_bytes(), &0_u32.to_be_bytes()].concat();
        talking = lister.write_all(&list).is_ok();
        std::thread::sleep(Duration::from_millis(10));
    }
    assert!(!talking && started.elapsed() >= Duration::from_millis(150), "{:?}", started.elapsed());
    assert!(is_closed(&silent));
    std::thread::sleep(Duration::from_millis(250));
    good.write(0, &[1; 4096]);
    let status = shard.status();
    assert_eq!((status.clients, status.rejected), (1, 2));
    shard.stop();
}

#[test]
fn requests_are_counted_by_kind_and_by_the_name_of_their_volume() {
    let shard = start();
    let mut guest = Guest::open(&shard.socket);
    for i in 0..5 {
        guest.write(i * 4096, &[1; 4096]);
    }
    guest.read(0, 4096);
    guest.call(Command::Flush);
    let status = shard.status();
    let count = |kind: Kind| status.completed[kind as usize].count();
    assert_eq!([Kind::Read, Kind::Write, Kind::Flush, Kind::Zero].map(count), [1, 5, 1, 0]);

    // A client with a ticket adds to the same volume, and a name that does not open leaves nothing.
    drop(guest);
    Guest::connect(&shard.socket, "missing", Goal::Go);
    let (mut guest, _) = Guest::connect(&shard.socket, "mem:ticket", Goal::Go);
    guest.read(0, 8192);
    let status = shard.status();
    assert_eq!(Vec::from_iter(status.exports.iter().map(|export| &export.volume)), ["mem"]);
    let [series] = &status.volumes[..] else { panic!("{:?}", status.volumes) };
    let totals = Vec::from_iter(series.io.by_kind().map(|(_, totals)| (totals.count(), totals.bytes)));
    assert_eq!((&*series.volume, &totals[..]), ("mem", &[(2, 3 * 4096), (5, 5 * 4096), (1, 0)][..]));
    shard.stop();
}
