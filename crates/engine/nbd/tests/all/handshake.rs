//! Byte-exact tests of the handshake.
#![allow(
    clippy::cast_possible_truncation,
    clippy::unwrap_used,
    reason = "test values are small, and tests may panic"
)]

use crate::common;
use common::*;
use nbd::{Close, Server, Violation};

const MIB: u64 = 1 << 20;
/// `HAS_FLAGS`, `SEND_FLUSH`, `SEND_FUA`, `SEND_TRIM`, `SEND_WRITE_ZEROES`, `CAN_MULTI_CONN`, `SEND_CACHE`
/// and `SEND_FAST_ZERO`.
const FLAGS: u16 = 1 | 4 | 8 | 32 | 64 | 256 | 1024 | 2048;
const DF: u16 = 128;

/// Returns a server that is still in the handshake, with structured replies negotiated.
fn structured() -> Fixture {
    let mut fixture = Fixture::new(MIB);
    fixture.exchange(&option(8, &[]));
    fixture
}

/// Builds option `id`, which lists or selects the meta contexts of `export` that match `queries`.
fn contexts(id: u32, export: &str, queries: &[&str]) -> Vec<u8> {
    let data = Bytes::new().string(export).u32(queries.len() as u32);
    option(id, &queries.iter().fold(data, |b, q| b.string(q)).0)
}

fn infos(option: u32, size: u64, flags: u16) -> Vec<u8> {
    let export = Bytes::new().u16(0).u64(size).u16(flags).0;
    let sizes = Bytes::new().u16(3).u32(512).u32(4096).u32(32 << 20).0;
    [option_reply(option, 3, &export), option_reply(option, 3, &sizes)].concat()
}

#[test]
fn greeting_is_fixed_newstyle_without_zeroes() {
    let mut server = Server::new();
    let mut out = Vec::new();
    server.write_output(&mut out);
    assert_eq!(out, *b"NBDMAGICIHAVEOPT\0\x03");
}

#[test]
fn unknown_client_flag_closes() {
    let mut server = Server::new();
    server.receive(&[0, 0, 0, 7]);
    assert_eq!(server.finished(), Some(Close::Violation(Violation::ClientFlags(7))));
    assert!(!server.wants_input());
    assert_eq!(server.receive(b"more"), 0);
}

#[test]
fn export_name_reply_has_no_header() {
    let mut fixture = Fixture::new(MIB);
    assert_eq!(fixture.exchange(&option(1, b"vol")), Bytes::new().u64(MIB).u16(FLAGS).0);
    assert!(fixture.server.export().is_some());
}

#[test]
fn export_name_pads_with_124_zeroes_unless_waived() {
    let mut server = Server::new();
    let mut fixture = Fixture::new(MIB);
    server.receive(&1u32.to_be_bytes());
    std::mem::swap(&mut fixture.server, &mut server);
    let response = fixture.exchange(&option(1, b"vol"));
    let greeting = 18;
    assert_eq!(response[greeting..], Bytes::new().u64(MIB).u16(FLAGS).raw(&[0; 124]).0);
}

#[test]
fn export_name_of_an_unknown_export_closes() {
    let mut fixture = Fixture::new(MIB);
    assert_eq!(fixture.exchange(&option(1, b"other")), b"");
    assert_eq!(fixture.closed(), Some(Close::Refused));
}

#[test]
fn export_name_is_forbidden_after_extended_headers() {
    let mut fixture = Fixture::new(MIB);
    fixture.exchange(&option(11, &[]));
    assert_eq!(fixture.exchange(&option(1, b"vol")), b"");
    assert_eq!(fixture.closed(), Some(Close::Violation(Violation::ExportName)));
}

#[test]
fn abort_is_acknowledged_and_closes() {
    let mut fixture = Fixture::new(MIB);
    assert_eq!(fixture.exchange(&option(2, &[])), option_reply(2, 1, &[]));
    assert_eq!(fixture.closed(), Some(Close::Aborted));
}

#[test]
fn list_names_the_exports() {
    let mut fixture = Fixture::new(MIB);
    let entry = Bytes::new().string("vol").raw(b"a disk in memory").0;
    assert_eq!(
        fixture.exchange(&option(3, &[])),
        [option_reply(3, 2, &entry), option_reply(3, 1, &[])].concat()
    );
    assert_eq!(fixture.exchange(&option(3, b"x")), error_reply(3, 3, "the option takes no data"));
}

#[test]
fn peek_starttls_and_unknown_options_are_unsupported_and_keep_sync() {
    let mut fixture = Fixture::new(MIB);
    for o in [4, 5, 12, 0, u32::MAX] {
        assert_eq!(fixture.exchange(&option(o, b"some data")), error_reply(o, 1, "option not supported"));
    }
    assert_eq!(fixture.exchange(&option(2, &[])), option_reply(2, 1, &[]));
}

#[test]
fn info_reports_size_flags_and_block_sizes_without_opening() {
    let mut fixture = Fixture::new(MIB);
    let data = Bytes::new().string("vol").u16(0).0;
    assert_eq!(fixture.exchange(&option(6, &data)), [infos(6, MIB, FLAGS), option_reply(6, 1, &[])].concat());
    assert!(fixture.server.export().is_none());
}

#[test]
fn info_gives_name_and_description_when_asked_and_ignores_unknown_kinds() {
    let mut fixture = Fixture::new(MIB);
    let data = Bytes::new().string("vol").u16(4).u16(2).u16(3).u16(77).u16(1).0;
    let expected = [
        infos(6, MIB, FLAGS),
        option_reply(6, 3, &Bytes::new().u16(1).raw(b"vol").0),
        option_reply(6, 3, &Bytes::new().u16(2).raw(b"a disk in memory").0),
        option_reply(6, 1, &[]),
    ];
    assert_eq!(fixture.exchange(&option(6, &data)), expected.concat());
}

#[test]
fn go_enters_the_transmission_phase() {
    let mut fixture = Fixture::new(MIB);
    fixture.backend.read_only = true;
    let data = Bytes::new().string("vol").u16(1).u16(3).0;
    assert_eq!(
        fixture.exchange(&option(7, &data)),
        [infos(7, MIB, FLAGS | 2), option_reply(7, 1, &[])].concat()
    );
    assert!(fixture.server.export().is_some());
}

#[test]
fn go_to_an_unknown_export_is_refused_with_text_and_may_be_tried_again() {
    let mut fixture = Fixture::new(MIB);
    let data = Bytes::new().string("other").u16(0).0;
    assert_eq!(fixture.exchange(&option(7, &data)), error_reply(7, 6, "no volume \"other\""));
    fixture.connect(1);
}

#[test]
fn malformed_info_is_invalid_and_keeps_sync() {
    let mut fixture = Fixture::new(MIB);
    let long = "x".repeat(4097);
    let bad: [Vec<u8>; 7] = [
        vec![],
        Bytes::new().u32(100).raw(b"vol").0,
        Bytes::new().string("vol").0,
        Bytes::new().string("vol").u16(2).u16(1).0,
        Bytes::new().string("vol").u16(0).raw(b"tail").0,
        Bytes::new().string("v\0l").u16(0).0,
        Bytes::new().string(&long).u16(0).0,
    ];
    for data in bad {
        let response = fixture.exchange(&option(7, &data));
        assert_eq!(
            response[..16],
            Bytes::new().u64(0x3_e889_0455_65a9).u32(7).u32((1 << 31) + 3).0,
            "{data:?}"
        );
    }
    assert_eq!(fixture.exchange(&option(7, &Bytes::new().u32(3).raw(&[0xff; 3]).u16(0).0))[8..16], {
        Bytes::new().u32(7).u32((1 << 31) + 3).0
    });
    fixture.connect(0);
}

#[test]
fn an_oversized_option_is_skipped_and_refused() {
    let mut fixture = Fixture::new(MIB);
    let response = fixture.exchange(&option(7, &vec![0; 1 << 20]));
    assert_eq!(response, error_reply(7, 9, "option too long"));
    fixture.connect(2);
}

#[test]
fn structured_replies_and_extended_headers_are_negotiated_once() {
    let mut fixture = Fixture::new(MIB);
    assert_eq!(fixture.exchange(&option(8, b"x")), error_reply(8, 3, "the option takes no data"));
    assert_eq!(fixture.exchange(&option(8, &[])), option_reply(8, 1, &[]));
    assert_eq!(fixture.exchange(&option(8, &[])), error_reply(8, 3, "already negotiated"));
    assert_eq!(fixture.exchange(&option(11, &[])), option_reply(11, 1, &[]));
    assert_eq!(fixture.exchange(&option(11, &[])), error_reply(11, 3, "already negotiated"));
    let taken = error_reply(8, 10, "extended headers are already negotiated");
    assert_eq!(fixture.exchange(&option(8, &[])), taken);
    let data = Bytes::new().string("vol").u16(0).0;
    assert_eq!(
        fixture.exchange(&option(6, &data)),
        [infos(6, MIB, FLAGS | DF), option_reply(6, 1, &[])].concat()
    );
}

#[test]
fn meta_contexts_need_structured_replies() {
    let mut fixture = Fixture::new(MIB);
    let data = Bytes::new().string("vol").u32(0).0;
    for o in [9, 10] {
        let expected = error_reply(o, 3, "structured replies were not negotiated");
        assert_eq!(fixture.exchange(&option(o, &data)), expected);
    }
}

#[test]
fn meta_contexts_are_listed_by_name_and_by_namespace() {
    let mut fixture = structured();
    let found = [option_reply(9, 4, &Bytes::new().u32(0).raw(b"base:allocation").0), option_reply(9, 1, &[])];
    let none = option_reply(9, 1, &[]);
    let list = |queries: &[&str]| contexts(9, "vol", queries);
    assert_eq!(fixture.exchange(&list(&[])), found.concat());
    assert_eq!(fixture.exchange(&list(&["base:"])), found.concat());
    assert_eq!(fixture.exchange(&list(&["x:y", "base:allocation"])), found.concat());
    assert_eq!(fixture.exchange(&list(&["x:y", "base:other"])), none);
    assert_eq!(fixture.exchange(&list(&["nonsense"])), error_reply(9, 3, "a query without a namespace"));
    assert_eq!(fixture.exchange(&contexts(9, "other", &[])), error_reply(9, 6, "no volume \"other\""));
}

#[test]
fn selecting_by_namespace_selects_nothing() {
    let mut fixture = structured();
    for query in ["base:", "x:y", "base:none"] {
        assert_eq!(fixture.exchange(&contexts(10, "vol", &[query])), option_reply(10, 1, &[]));
    }
}

#[test]
fn changed_contexts_exist_for_known_snapshots() {
    let context = |o, id: u32, name: &str| option_reply(o, 4, &Bytes::new().u32(id).raw(name.as_bytes()).0);
    let mut fixture = structured();
    fixture.backend.disk.snapshot("mon");
    fixture.backend.disk.snapshot("tue");
    let queries = ["blockd:changed:tue", "base:allocation", "blockd:changed:none", "blockd:changed:mon"];

    for (o, ids) in [(9, [0, 0, 0]), (10, [1, 2, 3])] {
        let found = [
            context(o, ids[0], "base:allocation"),
            context(o, ids[1], "blockd:changed:tue"),
            context(o, ids[2], "blockd:changed:mon"),
            option_reply(o, 1, &[]),
        ];
        assert_eq!(fixture.exchange(&contexts(o, "vol", &queries)), found.concat());
    }
    let unknown = contexts(10, "other", &["blockd:changed:mon"]);
    assert_eq!(fixture.exchange(&unknown), error_reply(10, 6, "no volume \"other\""));
    // Empty names, duplicates and snapshots beyond the fourth are not selected.
    let names: Vec<String> = (0..6).map(|i| format!("s{i}")).collect();
    names.iter().for_each(|n| fixture.backend.disk.snapshot(n));
    let queries: Vec<String> = names.iter().map(|n| format!("blockd:changed:{n}")).collect();
    let queries: Vec<&str> =
        ["blockd:changed:", "blockd:changed:s0"].into_iter().chain(queries.iter().map(|q| &q[..])).collect();
    let response = fixture.exchange(&contexts(10, "vol", &queries));
    let selected: Vec<Vec<u8>> =
        (0..4).map(|i| context(10, i + 1, &format!("blockd:changed:s{i}"))).collect();
    assert_eq!(response, [selected.concat(), option_reply(10, 1, &[])].concat());
}

/// Returns whether a server in the transmission phase serves a block status request.
fn has_status(fixture: &mut Fixture) -> bool {
    let response = fixture.exchange(&compact(0, 7, 1, 0, 4096));
    response[..20] == chunk(1, 5, 1, 12).0
}

#[test]
fn a_selection_applies_to_its_export_until_replaced() {
    let select = |name: &str, query: &str| option(10, &Bytes::new().string(name).u32(1).string(query).0);
    let go = option(7, &Bytes::new().string("vol").u16(0).0);
    let mut fixture = Fixture::connected(MIB, 1);
    assert!(has_status(&mut fixture));
    let too_long = option(10, &vec![0; 1 << 20]);
    let selections = [select("other", "base:allocation"), select("vol", "nonsense"), select("vol", "x:y")];
    for failing in selections.into_iter().chain([too_long, option(10, &[])]) {
        let mut fixture = structured();
        fixture.exchange(&select("vol", "base:allocation"));
        fixture.exchange(&failing);
        fixture.exchange(&go);
        assert!(!has_status(&mut fixture));
    }
}

#[test]
fn bad_option_magic_closes() {
    let mut fixture = Fixture::new(MIB);
    assert_eq!(fixture.exchange(&[0; 16]), b"");
    assert_eq!(fixture.closed(), Some(Close::Violation(Violation::OptionMagic)));
}

#[test]
fn a_draining_server_refuses_options() {
    let mut fixture = Fixture::new(MIB);
    fixture.server.drain();
    let go = option(7, &Bytes::new().string("vol").u16(0).0);
    assert_eq!(fixture.exchange(&go), error_reply(7, 7, "the server is shutting down"));
    assert_eq!(fixture.exchange(&option(2, &[])), option_reply(2, 1, &[]));
}

#[test]
fn no_input_is_read_while_a_query_is_pending() {
    let mut server = Server::new();
    server.receive(&3u32.to_be_bytes());
    let both = [option(3, &[]), option(2, &[])].concat();
    assert_eq!(server.receive(&both), 16);
    assert!(!server.wants_input());
    server.respond_list(Ok(vec![]));
    assert!(server.wants_input());
    assert_eq!(server.receive(&both[16..]), 16);
    assert_eq!(server.finished(), Some(Close::Aborted));
}

#[test]
fn unsent_option_replies_apply_backpressure() {
    let mut server = Server::new();
    server.receive(&3u32.to_be_bytes());
    let pipeline = option(77, &[]).repeat(100_000);
    let taken = server.receive(&pipeline);
    assert!(taken < pipeline.len() && !server.wants_input());
    assert!(server.output_len() < 128 << 10);
    while server.poll_output().is_some() {}
    assert!(server.wants_input());
    assert_eq!(server.receive(&pipeline[taken..taken + 16]), 16);
}

/// The backend cannot look up a volume while metad elects a leader.
#[test]
fn selecting_the_allocation_context_needs_no_lookup() {
    let mut fixture = structured();
    fixture.server.receive(&contexts(10, "vol", &["base:allocation"]));
    assert!(fixture.server.poll().is_none());
    let selected = option_reply(10, 4, &Bytes::new().u32(1).raw(b"base:allocation").0);
    assert_eq!(fixture.output(), [selected, option_reply(10, 1, &[])].concat());
}
