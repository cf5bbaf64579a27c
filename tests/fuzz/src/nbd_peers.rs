//! Both ends of an NBD connection, told anything by the other.

use crate::head;
use nbd::Server;
use nbd::client::{Client, Command, Event, Goal, Wish};
use nbd::memory::{MemoryDisk, MemoryOwner};
use nbd::wire::Mode;

const SIZE: u64 = 1 << 20;

/// A server takes all that it is sent, or ends; and what it answers does not grow without bound.
pub fn server(data: &[u8]) {
    let ([piece], data) = head(data);
    let mut server = Server::new();
    let mut owner = MemoryOwner { name: "v".into(), read_only: piece % 8 == 7, disk: MemoryDisk::new(SIZE) };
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
            assert!(taken > 0 || server.wants_input(), "a server waits for nothing");
        }
    }
}

/// A client ends in an event whatever a server says, also in the middle of requests.
pub fn client(data: &[u8]) {
    let ([goal, mode, piece], data) = head(data);
    let goals = [Goal::Go, Goal::ExportName, Goal::Info, Goal::List, Goal::ListContexts];
    let modes = [Mode::Simple, Mode::Structured, Mode::Extended];
    let mut client = Client::new(Wish {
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
                    client.submit(Command::Read { offset: 0, len: 8192, whole: false });
                    client.submit(Command::Flush);
                    client.submit(Command::Status { offset: 0, len: SIZE, one: false });
                }
                Event::Broken(_) => {
                    client.receive(piece);
                    assert_eq!(client.poll(), None, "a broken client says nothing more");
                    return;
                }
                _ => {}
            }
        }
        out.clear();
        client.write_output(&mut out);
    }
}
