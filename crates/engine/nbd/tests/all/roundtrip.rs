//! Runs the client against the server with arbitrary fragmentation and completion order, and compares the
//! results with a byte array. Also feeds invalid input to both sides.
#![allow(
    clippy::cast_possible_truncation,
    clippy::unwrap_used,
    reason = "test values are small, and tests may panic"
)]

use crate::common;
use common::Fixture;
use nbd::client::{Client, Command, Event, Extent, Goal, Options, Outcome};
use nbd::memory::{MemoryBackend, MemoryDisk};
use nbd::{Close, Errno, Mode, Op, RequestId, Server};
use proptest::prelude::*;
use std::collections::{BTreeMap, VecDeque};

const SIZE: u64 = 64 * 4096;
const SECTORS: u64 = SIZE / 512;

#[derive(Clone, Debug)]
enum Action {
    Read {
        sector: u64,
        count: u64,
        dont_fragment: bool,
    },
    Write {
        sector: u64,
        count: u64,
        fill: u8,
        fua: bool,
    },
    Zeroes {
        sector: u64,
        count: u64,
    },
    Trim {
        sector: u64,
        count: u64,
    },
    Status {
        sector: u64,
        count: u64,
        only_first: bool,
    },
    Flush,
    /// The backend completes the request at this position in its queue.
    Complete {
        which: prop::sample::Index,
    },
}

fn action() -> impl Strategy<Value = Action> {
    let range = || (0..SECTORS + 2, prop_oneof![Just(1u64), Just(8), 1..40u64, 1..SECTORS]);
    prop_oneof![
        3 => (range(), any::<bool>()).prop_map(|((sector, count), dont_fragment)| Action::Read { sector, count, dont_fragment }),
        4 => (range(), 1..255u8, any::<bool>())
            .prop_map(|((sector, count), fill, fua)| Action::Write { sector, count, fill, fua }),
        1 => range().prop_map(|(sector, count)| Action::Zeroes { sector, count }),
        1 => range().prop_map(|(sector, count)| Action::Trim { sector, count }),
        1 => (range(), any::<bool>()).prop_map(|((sector, count), only_first)| Action::Status { sector, count, only_first }),
        1 => Just(Action::Flush),
        4 => any::<prop::sample::Index>().prop_map(|which| Action::Complete { which }),
    ]
}

fn mode() -> impl Strategy<Value = Mode> {
    prop_oneof![Just(Mode::Simple), Just(Mode::Structured), Just(Mode::Extended)]
}

fn options(export: &str, goal: Goal, mode: Mode) -> Options {
    Options { export: export.into(), goal, mode, context: Some("base:allocation".into()) }
}

/// A connected client and server. Bytes move between them in pieces whose sizes cycle through `piece_sizes`.
struct Pair {
    client: Client,
    server: Server,
    backend: MemoryBackend,
    held: VecDeque<(RequestId, Op)>,
    to_server: Vec<u8>,
    to_client: Vec<u8>,
    piece_sizes: Vec<usize>,
    step: usize,
    mode: Mode,
    model: Vec<u8>,
    /// The cookies of valid requests, indexed by the server's request ID. Requests reach the backend in the
    /// order in which they were sent.
    admitted: Vec<u64>,
    /// The expected result of each request, by cookie.
    expected: BTreeMap<u64, Expected>,
}

#[derive(PartialEq, Debug)]
enum Expected {
    Pending,
    Exactly(Result<Outcome, Errno>),
    /// A block status, with the model's content of the range at the time of completion.
    Status {
        now: Vec<u8>,
    },
}

impl Pair {
    fn new(mode: Mode, goal: Goal, piece_sizes: Vec<usize>) -> Pair {
        let mut pair = Pair {
            client: Client::new(options("vol", goal, mode)),
            server: Server::new(),
            backend: MemoryBackend { name: "vol".into(), read_only: false, disk: MemoryDisk::new(SIZE) },
            held: VecDeque::new(),
            to_server: Vec::new(),
            to_client: Vec::new(),
            piece_sizes,
            step: 0,
            mode: Mode::Simple,
            model: vec![0; SIZE as usize],
            admitted: Vec::new(),
            expected: BTreeMap::new(),
        };
        pair.pump();
        pair
    }
    fn next_piece_size(&mut self, most: usize) -> usize {
        self.step += 1;
        self.piece_sizes[self.step % self.piece_sizes.len()].min(most)
    }
    /// Moves bytes until neither side has anything left to send.
    fn pump(&mut self) {
        loop {
            self.client.write_output(&mut self.to_server);
            self.server.write_output(&mut self.to_client);
            let n = self.next_piece_size(self.to_client.len());
            let bytes: Vec<u8> = self.to_client.drain(..n).collect();
            self.client.receive(&bytes);
            let m = self.next_piece_size(self.to_server.len());
            let taken = self.server.receive(&self.to_server[..m]);
            self.to_server.drain(..taken);
            self.backend.serve(&mut self.server, Some(&mut self.held));
            self.client.write_output(&mut self.to_server);
            let blocked = self.to_server.is_empty() || !self.server.wants_input();
            if blocked && self.to_client.is_empty() && self.server.output_len() == 0 {
                return;
            }
        }
    }
    fn act(&mut self, action: &Action) {
        let structured = self.mode >= Mode::Structured;
        let data;
        let bytes = |sector: u64, count: u64| (sector * 512, count * 512);
        let fits = |sector: u64, count: u64| sector + count <= SECTORS;
        let (command, ok, error) = match *action {
            Action::Read { sector, count, dont_fragment } => {
                let (offset, len) = bytes(sector, count);
                let dont_fragment = dont_fragment && structured;
                (
                    Command::Read { offset, len: len as u32, dont_fragment },
                    fits(sector, count),
                    Errno::Invalid,
                )
            }
            Action::Write { sector, count, fill, fua } => {
                let (offset, len) = bytes(sector, count);
                data = vec![fill; len as usize];
                (Command::Write { offset, data: &data, fua }, fits(sector, count), Errno::NoSpace)
            }
            Action::Zeroes { sector, count } => {
                let (offset, len) = bytes(sector, count);
                let fast = count % 2 == 1;
                let command = Command::WriteZeroes { offset, len, fua: false, no_hole: !fast, fast };
                (command, fits(sector, count), Errno::NoSpace)
            }
            Action::Trim { sector, count } => {
                let (offset, len) = bytes(sector, count);
                (Command::Trim { offset, len, fua: true }, fits(sector, count), Errno::Invalid)
            }
            Action::Status { sector, count, only_first } => {
                let (offset, len) = bytes(sector, count);
                (
                    Command::Status { offset, len, only_first },
                    structured && fits(sector, count),
                    Errno::Invalid,
                )
            }
            Action::Flush => (Command::Flush, true, Errno::Io),
            Action::Complete { which } => {
                if !self.held.is_empty() {
                    self.complete(which.index(self.held.len()));
                }
                return;
            }
        };
        let cookie = self.client.submit(command);
        if ok {
            self.admitted.push(cookie);
            self.expected.insert(cookie, Expected::Pending);
        } else {
            self.expected.insert(cookie, Expected::Exactly(Err(error)));
        }
        self.pump();
        self.check_completions();
    }
    /// Completes one held request, and computes its expected result from the model.
    fn complete(&mut self, i: usize) {
        let (id, op) = self.held.remove(i).unwrap();
        let part = |offset: u64, len: u64| offset as usize..(offset + len) as usize;
        let expected = match &op {
            Op::Read { offset, len } => {
                Expected::Exactly(Ok(Outcome::Read(self.model[part(*offset, u64::from(*len))].to_vec())))
            }
            Op::Map { offset, len } => Expected::Status { now: self.model[part(*offset, *len)].to_vec() },
            Op::Write { offset, len, data, .. } => {
                let skip = (offset % 4096) as usize;
                self.model[part(*offset, u64::from(*len))]
                    .copy_from_slice(&data.bytes()[skip..skip + *len as usize]);
                Expected::Exactly(Ok(Outcome::Done))
            }
            Op::Discard { offset, len, .. } | Op::WriteZeroes { offset, len, .. } => {
                self.model[part(*offset, *len)].fill(0);
                Expected::Exactly(Ok(Outcome::Done))
            }
            Op::MarkLost { .. } => panic!("the client may not mark blocks as lost"),
            Op::Changes { .. } => panic!("no such context was selected"),
            Op::Flush => Expected::Exactly(Ok(Outcome::Done)),
        };
        let cookie = self.admitted[id.0 as usize];
        self.expected.insert(cookie, expected);
        self.backend.complete(&mut self.server, id, op);
        self.pump();
        self.check_completions();
    }
    /// Checks every completion against its expected result.
    fn check_completions(&mut self) {
        while let Some(event) = self.client.poll() {
            match event {
                Event::Ready(n) => {
                    assert_eq!(n.size, SIZE);
                    assert_eq!(n.context.is_some(), n.mode >= Mode::Structured);
                    self.mode = n.mode;
                }
                Event::Completed { cookie, result } => {
                    let expected = self.expected.remove(&cookie).expect("a completion for a request");
                    match expected {
                        Expected::Exactly(e) => assert_eq!(result, e),
                        Expected::Status { now } => {
                            let Ok(Outcome::Status(extents)) = result else { panic!("{result:?}") };
                            check_extents(&now, &extents);
                        }
                        Expected::Pending => panic!("completed before the backend executed it"),
                    }
                }
                other => panic!("{other:?}"),
            }
        }
    }
}

/// Checks that the descriptors cover a non-empty prefix of the request, and that holes contain only zeroes.
fn check_extents(now: &[u8], extents: &[Extent]) {
    let mut at = 0;
    for e in extents {
        let range = at..at + e.len as usize;
        match e.flags {
            3 => assert!(now[range.clone()].iter().all(|&b| b == 0), "reported as a hole, but has data"),
            0 => {}
            other => panic!("flags {other}"),
        }
        at = range.end;
    }
    assert!(at > 0 && at <= now.len());
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    #[test]
    fn results_match_a_byte_array_model(
        mode in mode(),
        legacy in any::<bool>(),
        piece_sizes in prop::collection::vec(prop_oneof![1..40usize, 1..5000usize, Just(1 << 20)], 1..6),
        actions in prop::collection::vec(action(), 1..60),
    ) {
        let goal = if legacy { Goal::ExportName } else { Goal::Go };
        let mut pair = Pair::new(mode, goal, piece_sizes);
        pair.check_completions();
        prop_assert!(pair.server.export().is_some());
        let reached = if legacy { mode.min(Mode::Structured) } else { mode };
        prop_assert_eq!(pair.mode, reached);
        for a in &actions {
            pair.act(a);
        }
        while !pair.held.is_empty() {
            pair.complete(0);
        }
        prop_assert_eq!(pair.client.in_flight(), 0);
        prop_assert!(pair.expected.is_empty());
        pair.client.disconnect();
        pair.pump();
        prop_assert_eq!(pair.server.finished(), Some(Close::Disconnected));
    }

    /// Arbitrary input causes no panic or endless loop, and no out-of-bounds request reaches the backend.
    #[test]
    fn arbitrary_input_never_breaks_the_server(
        mode in prop_oneof![Just(None), (0..3u8).prop_map(Some)],
        inputs in prop::collection::vec(client_noise(), 1..30),
    ) {
        let mut fixture = Fixture::new(SIZE);
        if let Some(mode) = mode {
            fixture.connect(mode);
        }
        for bytes in &inputs {
            let mut rest = &bytes[..];
            while fixture.server.wants_input() && !rest.is_empty() {
                let n = fixture.server.receive(rest);
                prop_assert!(n > 0);
                rest = &rest[n..];
                // The server panics if a completion does not fit its request.
                fixture.backend.serve(&mut fixture.server, None);
                while fixture.server.poll_output().is_some() {}
            }
        }
    }

    /// Arbitrary input from the server causes no panic in the client.
    #[test]
    fn arbitrary_input_never_breaks_the_client(
        mode in mode(),
        connected in any::<bool>(),
        inputs in prop::collection::vec(server_noise(), 1..30),
    ) {
        let mut client = if connected {
            let mut pair = Pair::new(mode, Goal::Go, vec![1 << 20]);
            pair.client.submit(Command::Read { offset: 0, len: 8192, dont_fragment: false });
            pair.client.submit(Command::Flush);
            if mode >= Mode::Structured {
                pair.client.submit(Command::Status { offset: 0, len: 8192, only_first: false });
            }
            pair.client
        } else {
            Client::new(options("vol", Goal::Go, mode))
        };
        for bytes in &inputs {
            client.receive(bytes);
            while client.poll().is_some() {}
            client.write_output(&mut Vec::new());
        }
    }

    /// After one byte of a valid stream is changed, the server does not panic and its output is still well
    /// framed.
    #[test]
    fn one_corrupt_byte_leaves_replies_well_framed(
        mode in 0..3u8,
        at in any::<prop::sample::Index>(),
        value in any::<u8>(),
    ) {
        let mut stream = Vec::new();
        let request = |flags, command, cookie, offset, len: u32| if mode == 2 {
            let flags = flags | if command == 1 { 32 } else { 0 };
            common::extended(flags, command, cookie, offset, u64::from(len))
        } else {
            common::compact(flags, command, cookie, offset, len)
        };
        stream.extend(request(1, 1, 1, 512, 4096));
        stream.extend([0xaa; 4096]);
        stream.extend(request(0, 0, 2, 0, 16384));
        stream.extend(request(0, 6, 3, 0, 8192));
        stream.extend(request(0, 7, 4, 0, 16384));
        stream.extend(request(0, 3, 5, 0, 0));
        let at = at.index(stream.len());
        stream[at] = value;
        let mut fixture = Fixture::connected(SIZE, mode);
        let mut rest = &stream[..];
        while fixture.server.wants_input() && !rest.is_empty() {
            let n = fixture.server.receive(rest);
            rest = &rest[n..];
            fixture.backend.serve(&mut fixture.server, None);
        }
        let replies = fixture.output();
        prop_assert!(well_formed(&replies), "{:?}", replies);
    }
}

/// Returns whether `bytes` is a sequence of complete replies. Only reads have data after a simple reply.
fn well_formed(mut bytes: &[u8]) -> bool {
    let word = |b: &[u8], at: usize| u32::from_be_bytes(b[at..at + 4].try_into().unwrap());
    while bytes.len() >= 16 {
        let skip = match word(bytes, 0) {
            0x6744_6698 => {
                // The length of a mutated read is unknown, so search for the next reply's magic number.
                let next = bytes[16..].windows(4).position(|w| w == 0x6744_6698u32.to_be_bytes());
                16 + next.unwrap_or(bytes.len() - 16)
            }
            0x668e_33ef => 20 + word(bytes, 16) as usize,
            0x6e8a_278c => 32 + word(bytes, 28) as usize,
            _ => return false,
        };
        if skip > bytes.len() {
            return false;
        }
        bytes = &bytes[skip..];
    }
    bytes.is_empty()
}

/// Generates random bytes and plausible client messages.
fn client_noise() -> impl Strategy<Value = Vec<u8>> {
    let number = || prop_oneof![0..12u64, Just(512), Just(4096), Just(SIZE), any::<u64>()];
    let small = || prop_oneof![0..14u32, Just(4096), Just(65536), any::<u32>()];
    prop_oneof![
        prop::collection::vec(any::<u8>(), 0..64),
        (0..13u32, prop::collection::vec(any::<u8>(), 0..64)).prop_map(|(o, d)| common::option(o, &d)),
        (6..11u32, small(), small()).prop_map(|(o, n, count)| {
            common::option(o, &common::Bytes::new().u32(n).raw(b"vol").u32(count).raw(b"\0\0\0\x05base:").0)
        }),
        (0..13u32, small()).prop_map(|(o, len)| {
            common::Bytes::new().u64(0x4948_4156_454f_5054).u32(o).u32(len).raw(b"data").0
        }),
        (0..64u16, 0..9u16, number(), number(), small())
            .prop_map(|(f, c, cookie, offset, len)| common::compact(f, c, cookie, offset, len)),
        (0..64u16, 0..9u16, number(), number(), number())
            .prop_map(|(f, c, cookie, offset, len)| common::extended(f, c, cookie, offset, len)),
    ]
}

/// Generates random bytes and plausible server messages.
fn server_noise() -> impl Strategy<Value = Vec<u8>> {
    let number = || prop_oneof![0..12u64, Just(4096), any::<u64>()];
    let small = || prop_oneof![0..14u32, Just(4096), any::<u32>()];
    let data = || prop::collection::vec(any::<u8>(), 0..64);
    prop_oneof![
        data(),
        Just(b"NBDMAGICIHAVEOPT\0\x03".to_vec()),
        (prop_oneof![Just(11u32), Just(8), Just(10), Just(7)], 0..5u32, data())
            .prop_map(|(o, kind, d)| common::option_reply(o, kind, &d)),
        (prop_oneof![Just(11u32), Just(8), Just(7)], 0..12u32)
            .prop_map(|(o, e)| common::error_reply(o, e, "no")),
        (small(), 0..5u64).prop_map(|(error, cookie)| common::simple(error, cookie).0),
        (0..2u16, prop_oneof![0..7u16, 0x8001..0x8004u16], 1..4u64, small(), number(), data())
            .prop_map(|(f, k, c, len, off, d)| common::chunk(f, k, c, len).u64(off).raw(&d).0),
        (0..2u16, prop_oneof![0..7u16, 0x8001..0x8004u16], 1..4u64, number(), number(), data())
            .prop_map(|(f, k, c, len, off, d)| common::ext_chunk(f, k, c, 0, len).u64(off).raw(&d).0),
    ]
}

#[test]
fn info_and_list_goals_return_results() {
    let query = |goal, export: &str| {
        let mut pair = Pair::new(Mode::Extended, goal, vec![7]);
        if export != "vol" {
            pair.client = Client::new(options(export, goal, Mode::Extended));
            pair.server = Server::new();
            pair.pump();
        }
        let event = pair.client.poll().expect("the handshake produces an event");
        pair.client.disconnect();
        pair.pump();
        assert_eq!(pair.server.finished(), Some(Close::Aborted));
        event
    };
    let Event::Info(n) = query(Goal::Info, "vol") else { panic!() };
    assert_eq!((n.size, n.mode, n.blocks), (SIZE, Mode::Extended, Some(nbd::BLOCK_SIZES)));
    assert_eq!(n.description.as_deref(), Some("a disk in memory"));
    let Event::Listed(list) = query(Goal::List, "vol") else { panic!() };
    assert_eq!((list.len(), &list[0].name[..]), (1, "vol"));
    assert_eq!(query(Goal::ListContexts, "vol"), Event::Contexts(vec!["base:allocation".into()]));
    let Event::Refused { code, message } = query(Goal::Info, "nope") else { panic!() };
    assert_eq!((code, &message[..]), (nbd::wire::rep::ERR_UNKNOWN, "no volume \"nope\""));
}

#[test]
fn the_client_falls_back_to_simple_replies() {
    let mut client = Client::new(options("v", Goal::Go, Mode::Extended));
    let mut sent = Vec::new();
    client.receive(b"NBDMAGICIHAVEOPT\0\x03");
    client.receive(&common::error_reply(11, 1, "no"));
    client.receive(&common::error_reply(8, 1, "no"));
    let export = common::Bytes::new().u16(0).u64(4096).u16(1).0;
    client.receive(&[common::option_reply(7, 3, &export), common::option_reply(7, 1, &[])].concat());
    let Some(Event::Ready(n)) = client.poll() else { panic!() };
    assert_eq!((n.mode, n.size, n.context), (Mode::Simple, 4096, None));
    client.write_output(&mut sent);
    let go = common::option(7, &common::Bytes::new().string("v").u16(2).u16(3).u16(2).0);
    let expected = [vec![0, 0, 0, 3], common::option(11, &[]), common::option(8, &[]), go].concat();
    assert_eq!(sent, expected);
}

#[test]
fn an_incomplete_read_reply_is_detected() {
    let mut pair = Pair::new(Mode::Structured, Goal::Go, vec![1 << 20]);
    pair.client.poll();
    let cookie = pair.client.submit(Command::Read { offset: 4096, len: 8192, dont_fragment: false });
    pair.client.receive(&common::chunk(1, 2, cookie, 12).u64(4096).u32(4096).0);
    assert_eq!(
        pair.client.poll(),
        Some(Event::ProtocolError(nbd::client::ProtocolError::Incomplete(cookie)))
    );
}

#[test]
fn overlapping_and_out_of_range_chunks_are_detected() {
    for (at, len) in [(4096, 4096), (0, 4096), (8192, 8192)] {
        let mut pair = Pair::new(Mode::Structured, Goal::Go, vec![1 << 20]);
        pair.client.poll();
        let cookie = pair.client.submit(Command::Read { offset: 4096, len: 8192, dont_fragment: false });
        pair.client.receive(&common::chunk(0, 2, cookie, 12).u64(4096).u32(4096).0);
        assert_eq!(pair.client.poll(), None);
        pair.client.receive(&common::chunk(0, 2, cookie, 12).u64(at).u32(len).0);
        assert!(matches!(pair.client.poll(), Some(Event::ProtocolError(_))), "{at}");
    }
}
