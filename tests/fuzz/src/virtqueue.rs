//! The fuzz target for virtqueues: a guest that writes arbitrary bytes to its memory while the device works.

use crate::input::split_prefix;
use event_loop::virtio::driver::Driver;
use event_loop::virtio::{Disk, Memory, Next, Queue, Request};
use proto::limits::{BLOCK, SECTOR};
use replication::{GuestError, GuestOp, GuestReply, ReadPiece};

const MEMORY: u16 = 0x8000;
const SIZE: u64 = 1 << 20;

/// The input is a sequence of steps, each beginning with a byte that selects the action. Every operation that reaches
/// the volume must be valid for it.
pub fn run(data: &[u8]) {
    let ([options], mut data) = split_prefix(data);
    let mut disk = Disk { size: SIZE, read_only: options & 1 != 0, serial: "fuzz".into(), ..Disk::default() };
    disk.accepted_features = if options & 2 == 0 { disk.offered_features() } else { 0 };
    let driver = Driver(Memory::anonymous(MEMORY.into()));
    let memory = &driver.0;
    let mut queue = Queue::start(memory, &disk, Driver::LAYOUT, 0, None).unwrap();
    let mut in_flight: Vec<(Request, GuestReply)> = Vec::new();
    while let Some((&action, rest)) = data.split_first() {
        data = rest;
        let argument = action / 4;
        match action % 4 {
            0 => {
                let (address, rest) = split_prefix(data);
                let (bytes, rest) = rest.split_at(rest.len().min(argument.into()));
                let _ = memory.write((u16::from_le_bytes(address) % MEMORY).into(), bytes);
                data = rest;
            }
            1 => driver.submit(argument.into(), &[]),
            2 => match queue.take(memory, &disk) {
                Ok(Next::Operation(request, op)) => in_flight.push((request, check(&disk, &op))),
                Ok(Next::Empty | Next::Completed) => {}
                Err(_) => break,
            },
            _ if in_flight.is_empty() => {}
            _ => {
                let (request, reply) = in_flight.swap_remove(usize::from(argument) % in_flight.len());
                let _ = queue.complete(
                    memory,
                    request,
                    if argument == 63 { Err(GuestError::Io) } else { Ok(reply) },
                );
                queue.needs_interrupt(memory);
            }
        }
        assert_eq!(queue.in_flight(), in_flight.len());
    }
    for (request, reply) in in_flight {
        let _ = queue.complete(memory, request, Ok(reply));
    }
}

/// Checks what a session relies on, and returns the reply.
fn check(disk: &Disk, op: &GuestOp) -> GuestReply {
    assert!(!(disk.read_only && op.writes()), "{op:?}");
    let (offset, len) = match *op {
        GuestOp::Flush => return GuestReply::Done,
        GuestOp::Read { offset, len } => (offset, len.into()),
        GuestOp::Write { offset, len, ref data, .. } => {
            assert_eq!(
                data.payload.blocks() as u64,
                (offset % BLOCK as u64 + u64::from(len)).div_ceil(BLOCK as u64)
            );
            (offset, len.into())
        }
        GuestOp::Discard { offset, len, .. } | GuestOp::WriteZeroes { offset, len, .. } => (offset, len),
        _ => panic!("virtio has no such operation: {op:?}"),
    };
    assert!(len > 0 && offset + len <= SIZE && (offset | len).is_multiple_of(SECTOR as u64), "{op:?}");
    match *op {
        GuestOp::Read { len, .. } => GuestReply::Read([ReadPiece::Zero { bytes: len }].into()),
        _ => GuestReply::Done,
    }
}
