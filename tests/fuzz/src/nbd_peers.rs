//! Fuzz targets for the NBD server and client, each of which receives arbitrary bytes from its peer.

use crate::input::split_prefix;
use nbd::Server;
use nbd::client::{Client, Command, Event, Goal, Options};
use nbd::memory::{MemoryBackend, MemoryDisk};
use nbd::wire::Mode;

const SIZE: u64 = 1 << 20;

/// The server must keep consuming its input until it closes the connection.
pub fn server(data: &[u8]) {
    let ([piece], data) = split_prefix(data);
    let mut server = Server::new();
    let mut owner =
        MemoryBackend { name: "v".into(), read_only: piece % 8 == 7, disk: MemoryDisk::new(SIZE) };
    owner.disk.snapshot("s");
    let mut out = Vec::new();
    for piece in data.chunks(usize::from(piece) + 1) {
        let mut rest = piece;
        while !rest.is_empty() {
            let taken = server.receive(rest);
            rest = &rest[taken..];
            owner.serve(&mut server, None);
            out.clear();
            server.write_output(&mut out);
            if server.finished().is_some() {
                return;
            }
            assert!(taken > 0 || server.wants_input(), "the server neither consumed input nor wants more");
        }
    }
}

/// The client must survive any server output, even with requests in flight, and be silent after a protocol
/// error.
pub fn client(data: &[u8]) {
    let ([goal, mode, piece], data) = split_prefix(data);
    let goals = [Goal::Go, Goal::ExportName, Goal::Info, Goal::List, Goal::ListContexts];
    let modes = [Mode::Simple, Mode::Structured, Mode::Extended];
    let mut client = Client::new(Options {
        export: "v".into(),
        goal: goals[usize::from(goal) % goals.len()],
        mode: modes[usize::from(mode) % modes.len()],
        context: (mode >= 128).then(|| "base:allocation".into()),
    });
    let mut out = Vec::new();
    for piece in data.chunks(usize::from(piece) + 1) {
        client.receive(piece);
        while let Some(event) = client.poll() {
            match event {
                Event::Ready(_) => {
                    client.submit(Command::Read { offset: 0, len: 8192, dont_fragment: false });
                    client.submit(Command::Flush);
                    client.submit(Command::Status { offset: 0, len: SIZE, only_first: false });
                }
                Event::ProtocolError(_) => {
                    client.receive(piece);
                    assert_eq!(client.poll(), None, "the client emitted an event after a protocol error");
                    return;
                }
                _ => {}
            }
        }
        out.clear();
        client.write_output(&mut out);
    }
}
