//! Byte-exact tests of commands and their replies in all three modes.
#![allow(
    clippy::cast_possible_truncation,
    clippy::unwrap_used,
    reason = "test values are small, and tests may panic"
)]

use crate::common;
use common::*;
use nbd::memory::MemoryDisk;
use nbd::{Close, Errno, Op, Query, Server, Violation};
use proto::limits::{EXPORT_CREDIT_BYTES, EXPORT_CREDIT_REQUESTS};
use proto::message::{BlockState, Run};
use proto::{Generation, Version};

const MIB: u64 = 1 << 20;
const BLOCK: u64 = 4096;
const EPERM: u32 = 1;
const EIO: u32 = 5;
const EINVAL: u32 = 22;
const ENOSPC: u32 = 28;
const EOVERFLOW: u32 = 75;

const READ: u16 = 0;
const WRITE: u16 = 1;
const DISC: u16 = 2;
const FLUSH: u16 = 3;
const TRIM: u16 = 4;
const CACHE: u16 = 5;
const ZEROES: u16 = 6;
const STATUS: u16 = 7;
const MARK_LOST: u16 = 0xb10c;

fn write(cookie: u64, offset: u64, data: &[u8]) -> Vec<u8> {
    [compact(0, WRITE, cookie, offset, data.len() as u32), data.to_vec()].concat()
}

/// Checks that `reply` is exactly one error reply, and returns its error value.
fn error_of(mode: u8, reply: &[u8], cookie: u64, offset: u64) -> u32 {
    let (head, code_at) = match mode {
        0 => (simple(0, cookie).0, 4),
        1 => (chunk(1, 0x8001, cookie, reply.len() as u32 - 20).0, 20),
        _ => (ext_chunk(1, 0x8001, cookie, offset, reply.len() as u64 - 32).0, 32),
    };
    let code = u32::from_be_bytes(reply[code_at..code_at + 4].try_into().unwrap());
    if mode == 0 {
        assert_eq!(reply, simple(code, cookie).0);
    } else {
        assert_eq!(reply[..head.len()], head);
        let text = &reply[code_at + 6..];
        assert_eq!(reply[code_at + 4..code_at + 6], (text.len() as u16).to_be_bytes());
    }
    code
}

#[test]
fn payload_can_arrive_partly_in_its_lent_buffer() {
    let mut fixture = Fixture::connected(MIB, 0);
    let data: Vec<u8> = (0..=250).cycle().take(20 << 10).collect();
    let request = write(9, 512, &data);
    assert_eq!(fixture.exchange(&request[..28 + 100]), []);
    assert!(fixture.server.lend_payload(data.len() - 99).is_none(), "fewer bytes are missing");
    for part in [100..5000, 6000..data.len()] {
        let (mut pages, missing) = fixture.server.lend_payload(1000).unwrap();
        assert_eq!(missing, 512 + part.start..512 + data.len());
        assert_eq!(fixture.server.partial_write_bytes(), 24 << 10);
        pages.bytes_mut()[missing][..part.len()].copy_from_slice(&data[part.clone()]);
        fixture.server.return_payload(pages, part.len());
        if part.end == 5000 {
            assert_eq!(fixture.exchange(&data[5000..6000]), []);
        }
    }
    assert_eq!(fixture.exchange(&[]), simple(0, 9).0);
    assert!(fixture.exchange(&compact(0, READ, 10, 512, 20 << 10)) == simple(0, 10).raw(&data).0);

    fixture.exchange(&request[..28]);
    let (pages, missing) = fixture.server.lend_payload(1).unwrap();
    fixture.server.drain();
    fixture.server.return_payload(pages, missing.len());
    assert!(fixture.server.poll().is_none() && fixture.closed() == Some(Close::Drained));
}

#[test]
fn simple_write_read_flush() {
    let mut fixture = Fixture::connected(MIB, 0);
    let data = [7; 4096];
    assert_eq!(fixture.exchange(&write(9, BLOCK, &data)), simple(0, 9).0);
    assert_eq!(fixture.exchange(&compact(0, FLUSH, 10, 0, 0)), simple(0, 10).0);
    let read = fixture.exchange(&compact(0, READ, 11, BLOCK - 512, 4096 + 1024));
    assert_eq!(read, simple(0, 11).raw(&[0; 512]).raw(&data).raw(&[0; 512]).0);
}

#[test]
fn structured_read_sends_data_and_holes_as_chunks() {
    let mut fixture = Fixture::connected(MIB, 1);
    let data = [[1; 4096], [2; 4096]].concat();
    assert_eq!(fixture.exchange(&write(1, BLOCK, &data)), simple(0, 1).0);
    let expected = [
        chunk(0, 2, 2, 12).u64(0).u32(4096).0,
        chunk(0, 1, 2, 8 + 8192).u64(BLOCK).raw(&data).0,
        chunk(1, 2, 2, 12).u64(3 * BLOCK).u32(8192).0,
    ];
    assert_eq!(fixture.exchange(&compact(0, READ, 2, 0, 5 * 4096)), expected.concat());
    let hole = chunk(1, 2, 3, 12).u64(4 * BLOCK).u32(4096).0;
    assert_eq!(fixture.exchange(&compact(0, READ, 3, 4 * BLOCK, 4096)), hole);
}

#[test]
fn unfragmented_read_is_one_chunk() {
    let mut fixture = Fixture::connected(MIB, 1);
    fixture.exchange(&write(1, BLOCK, &[1; 4096]));
    let expected = chunk(1, 1, 2, 8 + 12288).u64(0).raw(&[0; 4096]).raw(&[1; 4096]).raw(&[0; 4096]).0;
    assert_eq!(fixture.exchange(&compact(4, READ, 2, 0, 12288)), expected);
    // A range of only zeroes is a single hole chunk.
    let hole = chunk(1, 2, 3, 12).u64(2 * BLOCK).u32(65536).0;
    assert_eq!(fixture.exchange(&compact(4, READ, 3, 2 * BLOCK, 65536)), hole);
}

#[test]
fn extended_requests_get_extended_replies() {
    let mut fixture = Fixture::connected(MIB, 2);
    let data = [5; 512];
    let request = [extended(32, WRITE, 1, 512, 512), data.to_vec()].concat();
    assert_eq!(fixture.exchange(&request), ext_chunk(1, 0, 1, 512, 0).0);
    let read = ext_chunk(1, 1, 2, 512, 8 + 512).u64(512).raw(&data).0;
    assert_eq!(fixture.exchange(&extended(0, READ, 2, 512, 512)), read);
    assert_eq!(fixture.exchange(&extended(0, FLUSH, 3, 0, 0)), ext_chunk(1, 0, 3, 0, 0).0);
    let status = ext_chunk(1, 6, 4, 0, 8 + 32).u32(1).u32(2).u64(4096).u64(0).u64(4096).u64(3).0;
    assert_eq!(fixture.exchange(&extended(0, STATUS, 4, 0, 8192)), status);
}

#[test]
fn block_status_gives_runs_of_base_allocation() {
    let mut fixture = Fixture::connected(MIB, 1);
    fixture.exchange(&write(1, BLOCK, &[1; 8192]));
    let all = chunk(1, 5, 2, 4 + 3 * 8).u32(1).u32(4096).u32(3).u32(8192).u32(0).u32(4096).u32(3).0;
    assert_eq!(fixture.exchange(&compact(0, STATUS, 2, 0, 4 * 4096)), all);
    let one = chunk(1, 5, 3, 4 + 8).u32(1).u32(3584).u32(3).0;
    assert_eq!(fixture.exchange(&compact(8, STATUS, 3, 512, 4 * 4096)), one);
    // The descriptor ends with the request, not at the block boundary.
    let clipped = chunk(1, 5, 4, 4 + 8).u32(1).u32(512).u32(0).0;
    assert_eq!(fixture.exchange(&compact(8, STATUS, 4, BLOCK + 512, 512)), clipped);
}

/// Takes the snapshot `mon`, and connects with `blockd:changed:mon` and `base:allocation` selected.
fn connect_with_changes(fixture: &mut Fixture) {
    fixture.exchange(&option(8, &[]));
    fixture.backend.disk.snapshot("mon");
    let meta = Bytes::new().string("vol").u32(2).string("blockd:changed:mon").string("base:allocation").0;
    fixture.exchange(&option(10, &meta));
    fixture.exchange(&option(7, &Bytes::new().string("vol").u16(0).0));
}

/// With both `blockd:changed:` and `base:allocation` selected, the reply has one chunk for each.
#[test]
fn block_status_reports_changes_since_a_snapshot() {
    let mut fixture = Fixture::new(MIB);
    let data = proto::Payload::copy_of(&[1; 3 * 4096]);
    fixture.backend.disk.apply(Op::Write { offset: 0, len: 3 * 4096, data, fua: false });
    connect_with_changes(&mut fixture);
    fixture.exchange(&write(1, BLOCK, &[2; 4096]));
    fixture.exchange(&compact(0, TRIM, 2, 2 * BLOCK, 4096));
    let allocation = chunk(0, 5, 3, 4 + 2 * 8).u32(1).u32(8192).u32(0).u32(8192).u32(3).0;
    let changed = chunk(1, 5, 3, 4 + 3 * 8).u32(2).u32(4096).u32(0).u32(8192).u32(1).u32(4096).u32(0).0;
    assert_eq!(fixture.exchange(&compact(0, STATUS, 3, 0, 4 * 4096)), [allocation, changed].concat());
    let ones = [chunk(0, 5, 4, 12).u32(1).u32(4096).u32(0).0, chunk(1, 5, 4, 12).u32(2).u32(8192).u32(1).0];
    assert_eq!(fixture.exchange(&compact(8, STATUS, 4, BLOCK, 2 * 4096)), ones.concat());
}

/// If the second context fails after the first was sent, an error chunk ends the reply.
#[test]
fn a_status_may_fail_in_its_second_context() {
    let mut fixture = Fixture::new(MIB);
    connect_with_changes(&mut fixture);
    let mut held = std::collections::VecDeque::new();
    fixture.server.receive(&compact(0, STATUS, 3, 0, 4096));
    fixture.backend.serve(&mut fixture.server, Some(&mut held));
    let (id, op) = held.pop_front().unwrap();
    assert!(matches!(op, nbd::Op::Map { .. }));
    fixture.backend.complete(&mut fixture.server, id, op);
    fixture.backend.serve(&mut fixture.server, Some(&mut held));
    let (id, op) = held.pop_front().unwrap();
    assert!(matches!(op, nbd::Op::Changes { since: proto::Generation(1), .. }));
    fixture.server.fail(id, nbd::Errno::Io, "unavailable");
    let out = fixture.output();
    let first = chunk(0, 5, 3, 4 + 8).u32(1).u32(4096).u32(3).0;
    assert!(out.starts_with(&first));
    assert_eq!(error_of(1, &out[first.len()..], 3, 0), EIO);
    assert_eq!(fixture.server.in_flight(), 0);
}

#[test]
fn block_status_needs_a_context_and_a_length() {
    let mut fixture = Fixture::connected(MIB, 0);
    assert_eq!(error_of(0, &fixture.exchange(&compact(0, STATUS, 1, 0, 4096)), 1, 0), EINVAL);
    let mut fixture = Fixture::connected(MIB, 1);
    assert_eq!(error_of(1, &fixture.exchange(&compact(0, STATUS, 1, 0, 0)), 1, 0), EINVAL);
}

#[test]
fn trim_zeroes_and_cache_succeed_with_their_flags() {
    for mode in 0..3 {
        let mut fixture = Fixture::connected(MIB, mode);
        let zeroes = [0, 1, 2, 16, 17, 3].map(|flags| (flags, ZEROES));
        for (flags, command) in [(0, TRIM), (1, TRIM), (1, CACHE)].into_iter().chain(zeroes) {
            let (request, success) = if mode == 2 {
                (extended(flags, command, 4, BLOCK, BLOCK), ext_chunk(1, 0, 4, BLOCK, 0).0)
            } else {
                (compact(flags, command, 4, BLOCK, 4096), simple(0, 4).0)
            };
            assert_eq!(fixture.exchange(&request), success, "mode {mode} command {command} flags {flags}");
        }
    }
}

/// Returns the operations that the server passes to the backend for this input.
fn ops(fixture: &mut Fixture, bytes: &[u8]) -> Vec<Op> {
    assert_eq!(fixture.server.receive(bytes), bytes.len());
    let mut list = Vec::new();
    while let Some(query) = fixture.server.poll() {
        let Query::Request { id, op } = query else { panic!("{query:?}") };
        fixture.server.fail(id, Errno::Io, "");
        list.push(op);
    }
    fixture.server.write_output(&mut Vec::new());
    list
}

#[test]
fn flags_and_offsets_reach_the_backend() {
    let mut fixture = Fixture::connected(MIB, 0);
    let offset = BLOCK;
    let len = BLOCK;
    assert_eq!(
        ops(&mut fixture, &compact(1, TRIM, 1, offset, 4096)),
        [Op::Discard { offset, len, fua: true }]
    );
    let zeroes = Op::WriteZeroes { offset, len, fua: true, no_hole: true };
    assert_eq!(ops(&mut fixture, &compact(3, ZEROES, 1, offset, 4096)), [zeroes]);
    assert_eq!(ops(&mut fixture, &compact(1, READ, 1, offset, 4096)), [Op::Read { offset, len: 4096 }]);
    assert_eq!(ops(&mut fixture, &compact(1, FLUSH, 1, 0, 0)), [Op::Flush]);
    let got = ops(&mut fixture, &[compact(1, WRITE, 1, 4608, 4096), vec![9; 4096]].concat());
    let [Op::Write { offset: 4608, len: 4096, data, fua: true }] = &got[..] else { panic!("{got:?}") };
    // The payload spans two blocks, and the data starts at its offset within the first.
    assert_eq!(data.blocks(), 2);
    assert_eq!(data.bytes()[512..4608], [9; 4096]);
}

#[test]
fn marking_blocks_as_lost_needs_permission_and_whole_blocks() {
    let mut guest = Fixture::connected(MIB, 0);
    assert_eq!(error_of(0, &guest.exchange(&compact(0, MARK_LOST, 3, 0, 4096)), 3, 0), EPERM);

    let mut holder = Fixture::new(MIB);
    holder.server.set_may_mark_lost(true);
    holder.connect(0);
    for (offset, len) in [(512, 4096), (0, 512), (MIB, 4096)] {
        let reply = holder.exchange(&compact(0, MARK_LOST, 3, offset, len));
        assert_eq!(error_of(0, &reply, 3, offset), EINVAL, "{len} bytes at {offset}");
    }
    let mark = Op::MarkLost { offset: BLOCK, len: 2 * BLOCK, fua: true };
    assert_eq!(ops(&mut holder, &compact(1, MARK_LOST, 1, BLOCK, 8192)), [mark]);
}

#[test]
fn fast_zero_and_no_hole_are_mutually_exclusive() {
    for mode in 0..2 {
        let mut fixture = Fixture::connected(MIB, mode);
        let reply = fixture.exchange(&compact(2 | 16, ZEROES, 3, BLOCK, 4096));
        assert_eq!(error_of(mode, &reply, 3, BLOCK), 95, "ENOTSUP");
    }
    let mut fixture = Fixture::connected(MIB, 0);
    let offset = BLOCK;
    let len = BLOCK;
    let fua = false;
    for (flags, no_hole) in [(16, false), (2, true)] {
        let zeroes = Op::WriteZeroes { offset, len, fua, no_hole };
        assert_eq!(ops(&mut fixture, &compact(flags, ZEROES, 1, offset, 4096)), [zeroes]);
    }
}

#[test]
fn fua_is_accepted_on_every_command() {
    let mut fixture = Fixture::connected(MIB, 1);
    for command in [READ, FLUSH, TRIM, CACHE, ZEROES, STATUS] {
        let len = if command == FLUSH { 0 } else { 4096 };
        let reply = fixture.exchange(&compact(1, command, 8, 0, len));
        let ok = reply[..16] == simple(0, 8).0 || reply[4..8] == [0, 1, 0, 2] || reply[4..8] == [0, 1, 0, 5];
        assert!(ok, "command {command}: {reply:?}");
    }
}

#[test]
fn requests_beyond_the_end_get_the_specified_errors() {
    for mode in 0..2 {
        let mut fixture = Fixture::connected(MIB, mode);
        let cases = [(READ, EINVAL), (TRIM, EINVAL), (CACHE, EINVAL), (ZEROES, ENOSPC), (STATUS, EINVAL)];
        for (command, error) in cases {
            for (offset, len) in [(MIB, 512), (MIB - 512, 1024), (u64::MAX - 511, 512)] {
                let reply = fixture.exchange(&compact(0, command, 3, offset, len));
                assert_eq!(error_of(mode, &reply, 3, offset), error, "command {command} at {offset}");
            }
        }
        assert_eq!(error_of(mode, &fixture.exchange(&write(3, MIB - 512, &[1; 1024])), 3, 0), ENOSPC);
        assert_eq!(fixture.exchange(&compact(0, FLUSH, 4, 0, 0)), simple(0, 4).0, "framing is preserved");
    }
}

#[test]
fn unaligned_requests_and_unknown_flags_are_invalid() {
    let mut fixture = Fixture::connected(MIB, 1);
    for command in [READ, TRIM, CACHE, ZEROES, STATUS] {
        for (flags, offset, len) in [(0, 1, 512), (0, 512, 511), (1 << 9, 0, 512), (32, 0, 512)] {
            let reply = fixture.exchange(&compact(flags, command, 3, offset, len));
            assert_eq!(error_of(1, &reply, 3, offset), EINVAL, "command {command} flags {flags} at {offset}");
        }
    }
    assert_eq!(error_of(1, &fixture.exchange(&write(3, 100, &[1; 512])), 3, 100), EINVAL);
    for (command, flags) in
        [(READ, 2), (FLUSH, 4), (TRIM, 2), (TRIM, 8), (CACHE, 16), (ZEROES, 4), (STATUS, 4)]
    {
        let reply = fixture.exchange(&compact(flags, command, 3, 0, 512));
        assert_eq!(error_of(1, &reply, 3, 0), EINVAL, "command {command} flags {flags}");
    }
    assert_eq!(fixture.exchange(&compact(0, FLUSH, 4, 0, 0)), simple(0, 4).0, "framing is preserved");
}

#[test]
fn df_needs_structured_replies() {
    let mut fixture = Fixture::connected(MIB, 0);
    assert_eq!(error_of(0, &fixture.exchange(&compact(4, READ, 1, 0, 512)), 1, 0), EINVAL);
}

#[test]
fn unknown_commands_are_invalid() {
    let mut fixture = Fixture::connected(MIB, 0);
    for command in [8, 9, 100, u16::MAX] {
        assert_eq!(error_of(0, &fixture.exchange(&compact(0, command, 3, 0, 512)), 3, 0), EINVAL);
    }
}

#[test]
fn read_only_exports_refuse_changes() {
    let mut fixture = Fixture::new(MIB);
    fixture.backend.read_only = true;
    fixture.connect(1);
    assert_eq!(error_of(1, &fixture.exchange(&write(1, 0, &[1; 512])), 1, 0), EPERM);
    assert_eq!(error_of(1, &fixture.exchange(&compact(0, TRIM, 2, 0, 512)), 2, 0), EPERM);
    assert_eq!(error_of(1, &fixture.exchange(&compact(0, ZEROES, 3, 0, 512)), 3, 0), EPERM);
    assert_eq!(fixture.exchange(&compact(0, FLUSH, 4, 0, 0)), simple(0, 4).0);
}

#[test]
fn too_large_reads_and_writes_fail_and_keep_sync() {
    let size = 8 << 30;
    let len = (64 << 20) + 512;
    for (mode, error) in [(0, EINVAL), (1, EOVERFLOW)] {
        let mut fixture = Fixture::connected(size, mode);
        assert_eq!(error_of(mode, &fixture.exchange(&compact(0, READ, 1, 0, len)), 1, 0), error);
        let mut response = fixture.exchange(&compact(0, WRITE, 2, 0, len));
        let junk = vec![0x25; 1 << 20];
        for _ in 0..64 {
            response.extend(fixture.exchange(&junk));
        }
        response.extend(fixture.exchange(&junk[..512]));
        assert_eq!(error_of(mode, &response, 2, 0), EINVAL);
        assert_eq!(fixture.exchange(&compact(0, FLUSH, 4, 0, 0)), simple(0, 4).0, "framing is preserved");
    }
    // Requests without data may cover the whole export.
    let mut fixture = Fixture::connected(size, 2);
    assert_eq!(fixture.exchange(&extended(0, ZEROES, 1, 0, size)), ext_chunk(1, 0, 1, 0, 0).0);
    assert_eq!(fixture.exchange(&extended(0, TRIM, 1, 0, size)), ext_chunk(1, 0, 1, 0, 0).0);
    assert_eq!(error_of(2, &fixture.exchange(&extended(4, READ, 1, 0, size)), 1, 0), EOVERFLOW);
}

#[test]
fn payload_flags_of_extended_requests_are_obeyed() {
    let mut fixture = Fixture::connected(MIB, 2);
    // A write has a payload with or without the flag, which QEMU does not set.
    for flags in [0, 32] {
        let request = [extended(flags, WRITE, 1, 0, 512), vec![1; 512]].concat();
        assert_eq!(fixture.exchange(&request), ext_chunk(1, 0, 1, 0, 0).0);
    }
    // Any other command with the flag is rejected, and its payload is skipped.
    for command in [READ, FLUSH, TRIM, CACHE, ZEROES, STATUS, 77] {
        let request = [extended(32, command, 2, 0, 512), vec![1; 512]].concat();
        assert_eq!(error_of(2, &fixture.exchange(&request), 2, 0), EINVAL, "command {command}");
    }
    assert_eq!(
        fixture.exchange(&extended(0, FLUSH, 3, 0, 0)),
        ext_chunk(1, 0, 3, 0, 0).0,
        "framing is preserved"
    );
    // An absurdly large payload closes the connection instead of being buffered or skipped.
    assert_eq!(fixture.exchange(&extended(32, WRITE, 4, 0, 1 << 40)), b"");
    assert_eq!(fixture.closed(), Some(Close::Violation(Violation::PayloadLength(1 << 40))));
}

#[test]
fn zero_length_requests_succeed() {
    let mut fixture = Fixture::connected(MIB, 1);
    assert_eq!(fixture.exchange(&compact(0, READ, 1, 0, 0)), chunk(1, 0, 1, 0).0);
    for command in [WRITE, TRIM, CACHE, ZEROES] {
        assert_eq!(fixture.exchange(&compact(0, command, 2, MIB, 0)), simple(0, 2).0);
    }
}

#[test]
fn bad_magic_closes_after_in_flight_requests() {
    let mut fixture = Fixture::connected(MIB, 0);
    let id = fixture.start(&compact(0, READ, 1, 0, 512));
    fixture.server.receive(&extended(0, READ, 1, 0, 512));
    assert_eq!(fixture.closed(), None);
    fixture.server.fail(id, Errno::Io, "unavailable");
    assert_eq!(fixture.closed(), Some(Close::Violation(Violation::RequestMagic)));
    assert_eq!(fixture.output(), simple(EIO, 1).0);
}

#[test]
fn disconnect_waits_for_in_flight_requests() {
    let mut fixture = Fixture::connected(MIB, 0);
    let id = fixture.start(&write(1, 0, &[1; 512]));
    let disc = compact(0, DISC, 2, 0, 0);
    assert_eq!(
        fixture.server.receive(&[disc, vec![0; 100]].concat()),
        28,
        "nothing is read after the disconnect"
    );
    assert_eq!(fixture.closed(), None);
    fixture.server.done(id);
    assert_eq!(fixture.closed(), Some(Close::Disconnected));
    assert_eq!(fixture.output(), simple(0, 1).0);
}

#[test]
fn a_draining_server_completes_in_flight_requests_and_closes() {
    let mut fixture = Fixture::connected(MIB, 0);
    let id = fixture.start(&write(1, 0, &[1; 512]));
    let half = write(2, 0, &[1; 512]);
    fixture.server.receive(&half[..100]);
    fixture.server.drain();
    assert_eq!(fixture.server.receive(&half[100..]), 0, "no more input is consumed");
    assert_eq!(fixture.closed(), None);
    fixture.server.done(id);
    assert_eq!(fixture.closed(), Some(Close::Drained));
    assert_eq!(fixture.output(), simple(0, 1).0, "the partial write gets no reply, not even an error");
}

#[test]
fn an_abandoned_request_closes_the_connection_without_a_reply() {
    let mut fixture = Fixture::connected(MIB, 0);
    fixture.server.receive(&[write(1, 0, &[1; 512]), write(2, 4096, &[1; 512])].concat());
    let ids: Vec<_> = std::iter::from_fn(|| fixture.server.poll())
        .filter_map(|a| if let Query::Request { id, .. } = a { Some(id) } else { None })
        .collect();
    fixture.server.abandon(ids[0]);
    assert_eq!(fixture.closed(), None);
    fixture.server.done(ids[1]);
    assert_eq!(fixture.closed(), Some(Close::Drained));
    assert_eq!(fixture.output(), simple(0, 2).0);
}

#[test]
fn a_grown_export_accepts_writes_immediately() {
    let mut fixture = Fixture::connected(MIB, 0);
    assert_eq!(error_of(0, &fixture.exchange(&write(1, MIB, &[1; 512])), 1, 0), ENOSPC);
    fixture.backend.disk = MemoryDisk::new(2 * MIB);
    fixture.server.resized(2 * MIB);
    assert_eq!(fixture.exchange(&write(1, MIB, &[1; 512])), simple(0, 1).0);
}

#[test]
fn in_flight_requests_are_limited() {
    let mut fixture = Fixture::connected(MIB, 0);
    let pipeline = compact(0, READ, 1, 0, 512).repeat(2 * EXPORT_CREDIT_REQUESTS);
    assert_eq!(fixture.server.receive(&pipeline), 28 * EXPORT_CREDIT_REQUESTS);
    assert!(!fixture.server.wants_input());
    let Some(Query::Request { id, .. }) = fixture.server.poll() else { panic!() };
    fixture.server.fail(id, Errno::Io, "");
    assert!(fixture.server.wants_input());
    assert_eq!(fixture.server.receive(&pipeline), 28, "one more request reaches the limit again");
}

#[test]
fn in_flight_bytes_are_limited_including_unsent_replies() {
    let mut fixture = Fixture::connected(1 << 30, 0);
    let big = 16 << 20;
    let pipeline = compact(0, READ, 1, 0, big).repeat(4);
    assert_eq!(fixture.server.receive(&pipeline), 2 * 28);
    fixture.backend.disk = MemoryDisk::new(1 << 30);
    fixture.backend.serve(&mut fixture.server, None);
    assert_eq!(fixture.server.in_flight(), 0);
    assert!(fixture.server.output_len() > EXPORT_CREDIT_BYTES);
    assert!(!fixture.server.wants_input(), "unsent replies block new requests");
    while fixture.server.poll_output().is_some() {}
    assert!(fixture.server.wants_input());
    // Once a write has started, its payload is read completely even beyond the limit.
    let mut server = std::mem::take(&mut fixture.server);
    assert_eq!(server.output_len(), 0);
    assert_eq!(server.receive(&compact(0, WRITE, 1, 0, 40 << 20)), 28);
    let part = vec![0; 20 << 20];
    assert_eq!(server.receive(&part), part.len());
    assert!(server.wants_input());
    assert_eq!(server.receive(&part), part.len());
    assert!(!server.wants_input());
}

#[test]
#[should_panic(expected = "exactly once")]
fn completing_twice_is_a_bug() {
    let mut fixture = Fixture::connected(MIB, 0);
    let id = fixture.start(&compact(0, FLUSH, 1, 0, 0));
    fixture.server.done(id);
    fixture.server.done(id);
}

#[test]
#[should_panic(expected = "was completed with")]
fn a_short_read_is_a_bug() {
    let mut fixture = Fixture::connected(MIB, 0);
    let id = fixture.start(&compact(0, READ, 1, 0, 1024));
    fixture.server.read_done(id, [nbd::ReadPiece::Zero { bytes: 512 }]);
}

#[test]
fn a_server_begins_with_its_greeting() {
    assert_eq!(Server::default().output_len(), 18);
}

fn run(count: u32, state: BlockState) -> Run {
    Run { count, state, version: Version::ZERO, generation: Generation(1) }
}

#[test]
fn a_request_for_one_extent_examines_little_more_than_that_extent() {
    for data_bytes in [BLOCK, 256 << 10, 3 * MIB, 256 * MIB] {
        let mut fixture = Fixture::connected(1 << 40, 2);
        fixture.server.receive(&extended(8, STATUS, 1, 0, 1 << 40));
        let mut examined = 0;
        while let Some(Query::Request { id, op: Op::Map { offset: 0, len } }) = fixture.server.poll() {
            examined += len;
            let blocks = |bytes: u64| u32::try_from(bytes / BLOCK).unwrap();
            let data = data_bytes.min(len);
            let runs = [run(blocks(data), BlockState::Data), run(blocks(len - data), BlockState::Absent)];
            fixture.server.status_done(id, &runs);
        }
        assert!(examined <= (18 * data_bytes).max(256 << 10), "{examined} bytes for {data_bytes}");
        assert_eq!(fixture.output(), ext_chunk(1, 6, 1, 0, 24).u32(1).u32(1).u64(data_bytes).u64(0).0);
    }
}

#[test]
fn block_status_range_and_reply_are_bounded() {
    let size = 1 << 40;
    let mut fixture = Fixture::connected(size, 2);
    fixture.server.receive(&extended(0, STATUS, 1, 0, size));
    let Some(Query::Request { id, op: Op::Map { offset: 0, len } }) = fixture.server.poll() else { panic!() };
    assert_eq!(len, 256 << 20, "the range is capped");
    // The worst case: every block differs from its neighbours.
    let runs: Vec<Run> = (0..len / BLOCK)
        .map(|i| run(1, if i % 2 == 0 { BlockState::Data } else { BlockState::Zero }))
        .collect();
    fixture.server.status_done(id, &runs);
    let reply = fixture.output();
    let extents: u32 = 1 << 16;
    let head = ext_chunk(1, 6, 1, 0, 8 + 16 * u64::from(extents)).u32(1).u32(extents).0;
    assert_eq!(reply[..40], head);
    assert_eq!(reply.len(), 40 + 16 * extents as usize);
}

#[test]
fn a_map_may_be_shorter_or_longer_than_the_request() {
    let mut fixture = Fixture::connected(MIB, 1);
    let response = |fixture: &mut Fixture, flags, offset, len, runs: &[Run]| {
        let id = fixture.start(&compact(flags, STATUS, 1, offset, len));
        fixture.server.status_done(id, runs);
        fixture.output()
    };
    // Adjacent runs with equal flags are merged. Absent and zero blocks are holes, and bad blocks are data.
    let runs = [run(1, BlockState::Absent), run(2, BlockState::Zero), run(1, BlockState::Bad)];
    let merged = chunk(1, 5, 1, 4 + 16).u32(1).u32(3 * 4096).u32(3).u32(4096).u32(0).0;
    assert_eq!(response(&mut fixture, 0, 0, 16 * 4096, &runs), merged);
    // A map that is longer than the request is truncated.
    let truncated = chunk(1, 5, 1, 4 + 8).u32(1).u32(512).u32(3).0;
    assert_eq!(response(&mut fixture, 0, 512, 512, &runs), truncated);
    // An empty map is the backend's fault, and the client gets an I/O error.
    assert_eq!(error_of(1, &response(&mut fixture, 0, 0, 512, &[]), 1, 0), EIO);
}

/// Before a client is made to reconnect, its started requests complete, including a half-received write.
#[test]
fn a_paused_server_finishes_started_requests_only() {
    let mut fixture = Fixture::connected(MIB, 0);
    let request = write(9, BLOCK, &[7; 4096]);
    let (half, rest) = request.split_at(1000);
    assert_eq!(fixture.server.receive(half), half.len());
    fixture.server.pause(true);
    assert!(!fixture.server.is_idle(), "a request is half received");
    assert_eq!(fixture.server.receive(rest), rest.len());
    assert!(!fixture.server.wants_input() && !fixture.server.is_idle(), "the write has not completed");
    let next = compact(0, FLUSH, 10, 0, 0);
    assert_eq!(fixture.server.receive(&next), 0, "no new request is started");
    fixture.backend.serve(&mut fixture.server, None);
    assert_eq!(fixture.output(), simple(0, 9).0);
    assert!(fixture.server.is_idle() && fixture.server.finished().is_none());
    fixture.server.pause(false);
    assert_eq!(fixture.exchange(&next), simple(0, 10).0);
}
