//! Runs the load generator, its check, the benchmark and the NBD client against an in-memory server that
//! injects faults.

use crate::{CheckOptions, CheckReport, Options};
use client::memory_server::{Faults, Shared, spawn};
use client::nbd_client::{Client, Error, Settings};
use client::uri::Uri;
use nbd::Mode;
use nbd::memory::{MemoryBackend, MemoryDisk};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const SIZE: u64 = 8 << 20;

struct Fixture {
    dir: tempfile::TempDir,
    shared: Shared,
    uri: Uri,
}

impl Fixture {
    fn new() -> Fixture {
        let dir = tempfile::tempdir().unwrap();
        let owner = MemoryBackend { name: "vol".into(), read_only: false, disk: MemoryDisk::new(SIZE) };
        let shared = Shared::new(owner);
        let socket = dir.path().join("nbd.sock");
        spawn(&socket, shared.clone()).unwrap();
        Fixture { uri: Uri::unix(socket, "vol"), dir, shared }
    }
    fn log(&self) -> PathBuf {
        self.dir.path().join("load.log")
    }
    fn options(&self, ms: u64) -> Options {
        let mut options = Options::new(self.uri.clone(), self.log());
        options.run_for = Duration::from_millis(ms);
        options.flush_every = Duration::from_millis(20);
        options.seed = Some(1);
        options
    }
    fn check(&self, flushed_only: bool) -> CheckReport {
        let settings = Settings::default();
        crate::check(&CheckOptions { uri: self.uri.clone(), log: self.log(), flushed_only, settings })
            .unwrap()
    }
    fn client(&self) -> Client {
        Client::connect(&self.uri, Settings::default()).unwrap()
    }
    fn set_fault(&self, fault: impl Fn(&Faults) -> &AtomicBool, on: bool) {
        fault(&self.shared.faults).store(on, Ordering::Relaxed);
    }
}

#[test]
fn a_correct_disk_passes_after_several_runs() {
    let fixture = Fixture::new();
    let mut runs = 0;
    let mut flushes = 0;
    // A busy machine needs more runs.
    while runs < 2 || flushes <= 2 * runs || fixture.check(false).blocks <= 1000 {
        assert!(runs < 100, "the runs write or flush too little");
        let report = crate::run(&fixture.options(200)).unwrap();
        assert!(report.ok(), "{report:?}");
        runs += 1;
        flushes += report.flushes;
        assert!(report.p50_us <= report.p99_us && report.p99_us <= report.max_us);
        assert!(report.longest_gap_us > 0 && report.unknown == 0);
    }
    for flushed_only in [false, true] {
        let report = fixture.check(flushed_only);
        assert!(report.ok(), "{report:?}");
        assert_eq!((report.runs, report.unknown), (runs, 0));
        assert!(report.blocks > 1000 && report.acknowledged == report.writes);
    }
}

#[test]
fn lost_writes_are_detected() {
    let fixture = Fixture::new();
    crate::run(&fixture.options(100)).unwrap();
    fixture.set_fault(|f| &f.lose_writes, true);
    crate::run(&fixture.options(20)).unwrap();
    fixture.set_fault(|f| &f.lose_writes, false);
    let report = fixture.check(false);
    assert!(!report.ok() && report.missing > 0 && report.torn == 0, "{report:?}");
    assert!(!report.findings.is_empty());
    // The run ended with a flush, so the writes are also missing if only flushed writes count.
    assert!(!fixture.check(true).ok());
}

#[test]
fn torn_writes_are_detected() {
    let fixture = Fixture::new();
    crate::run(&fixture.options(100)).unwrap();
    fixture.set_fault(|f| &f.tear_writes, true);
    crate::run(&fixture.options(20)).unwrap();
    let report = fixture.check(false);
    assert!(report.torn > 0, "{report:?}");
}

#[test]
fn zeroed_outdated_and_misplaced_blocks_are_detected() {
    let fixture = Fixture::new();
    let mut options = fixture.options(300);
    options.span = Some(64 * 4096);
    crate::run(&options).unwrap();
    assert!(fixture.check(false).ok());
    let mut client = fixture.client();
    let before = client.read(5 * 4096, 4096).unwrap();
    client.write(5 * 4096, &[0; 4096]).unwrap();
    let report = fixture.check(false);
    assert_eq!((report.missing, report.torn), (1, 0), "{report:?}");
    assert_eq!(report.findings[0].offset, 5 * 4096);
    // Replace a block with its contents from an older run.
    client.write(5 * 4096, &before).unwrap();
    options.seed = Some(2);
    crate::run(&options).unwrap();
    assert!(fixture.check(false).ok());
    client.write(5 * 4096, &before).unwrap();
    assert_eq!(fixture.check(false).missing, 1);
    // Also write an intact block to the wrong offset.
    client.write(6 * 4096, &before).unwrap();
    assert_eq!(fixture.check(false).missing, 2);
}

#[test]
fn unflushed_writes_may_be_lost_when_only_flushed_ones_count() {
    let fixture = Fixture::new();
    crate::run(&fixture.options(100)).unwrap();
    fixture.set_fault(|f| &f.lose_writes, true);
    // This run's only flush is the final one. Remove it from the log, as if the generator had been killed.
    let mut options = fixture.options(20);
    options.flush_every = Duration::from_secs(100);
    crate::run(&options).unwrap();
    let text = std::fs::read_to_string(fixture.log()).unwrap();
    let end = text.rfind("\nF ").unwrap() + 1;
    // FUA writes are durable without a flush, so remove their acknowledgements too.
    let fua: Vec<&str> = text[..end]
        .lines()
        .filter(|l| l.starts_with("S ") && l.ends_with(" 1"))
        .map(|l| l.split(' ').nth(2).unwrap())
        .collect();
    let second = text.rfind("\nR ").unwrap() + 1;
    let retained = text[second..end]
        .lines()
        .filter(|l| !(l.starts_with("A ") && fua.contains(&l.split(' ').nth(2).unwrap())));
    let edited: String = retained.flat_map(|l| [l, "\n"]).collect();
    std::fs::write(fixture.log(), format!("{}{edited}", &text[..second])).unwrap();
    assert!(!fixture.check(false).ok());
    let report = fixture.check(true);
    assert!(report.ok(), "{report:?}");
}

#[test]
fn errors_are_counted_and_leave_writes_unknown() {
    let fixture = Fixture::new();
    fixture.set_fault(|f| &f.fail_writes, true);
    let report = crate::run(&fixture.options(20)).unwrap();
    assert!(!report.ok() && report.errors > 0 && report.unknown == report.errors, "{report:?}");
    assert_eq!(report.first_error.as_deref(), Some("input/output error"));
    assert!(fixture.check(false).ok(), "nothing was acknowledged");
}

#[test]
fn a_lost_connection_ends_a_run_unless_it_may_reconnect() {
    let fixture = Fixture::new();
    fixture.shared.faults.drop_after.store(500, Ordering::Relaxed);
    let report = crate::run(&fixture.options(60_000)).unwrap();
    assert!(!report.ok() && report.connection_error.is_some() && report.reconnects == 0, "{report:?}");
    // A slow machine needs a longer run to reach the request at which the server drops the connection.
    let mut runs = [400, 4_000, 40_000].into_iter().map(|ms| {
        crate::run(&Options { reconnect: Some(Duration::from_secs(5)), ..fixture.options(ms) }).unwrap()
    });
    let report = runs.find(|report| !report.ok() || report.reconnects > 0).unwrap();
    assert!(report.ok() && report.reconnects > 0 && report.unknown > 0, "{report:?}");
    fixture.shared.faults.drop_after.store(0, Ordering::Relaxed);
    let report = fixture.check(false);
    assert!(report.ok() && report.unknown > 0, "{report:?}");
}

#[test]
fn a_stall_is_reported_as_the_longest_gap() {
    let fixture = Fixture::new();
    let shared = fixture.shared.clone();
    let freezer = std::thread::spawn(move || {
        std::thread::sleep(Duration::from_millis(100));
        shared.faults.freeze.store(true, Ordering::Relaxed);
        std::thread::sleep(Duration::from_millis(150));
        shared.faults.freeze.store(false, Ordering::Relaxed);
    });
    let report = crate::run(&fixture.options(400)).unwrap();
    freezer.join().unwrap();
    assert!(report.ok(), "{report:?}");
    assert!((130_000..2_000_000).contains(&report.longest_gap_us), "{report:?}");
    assert!(report.longest_gap_ended_us > 200_000, "{report:?}");
}

#[test]
fn a_missing_server_or_export_is_an_error() {
    let fixture = Fixture::new();
    let mut options = fixture.options(100);
    options.uri = Uri::unix(fixture.dir.path().join("none"), "vol");
    assert!(matches!(crate::run(&options), Err(crate::LoadError::Connect { .. })));
    options.uri = Uri { export: "other".into(), ..fixture.uri.clone() };
    let Err(crate::LoadError::Connect { source: Error::Refused { message, .. }, .. }) = crate::run(&options)
    else {
        panic!("the export does not exist")
    };
    assert_eq!(message, "no volume \"other\"");
}

#[test]
fn the_nbd_client_reads_writes_and_maps_in_every_mode() {
    for mode in [Mode::Simple, Mode::Structured, Mode::Extended] {
        let fixture = Fixture::new();
        let mut client = Client::connect(&fixture.uri, Settings { mode, ..Settings::default() }).unwrap();
        assert_eq!((client.size(), client.negotiated().mode), (SIZE, mode));
        let data: Vec<u8> = (0..300_000u32 / 512 * 512).map(|i| i.to_le_bytes()[0] ^ 0x5a).collect();
        client.write(512, &data).unwrap();
        client.flush().unwrap();
        assert_eq!(client.read(512, data.len()).unwrap(), data);
        assert!(matches!(client.write(SIZE, &[0; 512]), Err(Error::Request(nbd::Errno::NoSpace))));
        assert!(matches!(client.read(1, 512), Err(Error::Request(nbd::Errno::Invalid))));
        if mode > Mode::Simple {
            let map = client.block_status(0, SIZE).unwrap();
            assert_eq!(map.iter().map(|e| e.len).sum::<u64>(), SIZE);
            assert_eq!((map.len(), map[0].flags, map[1].flags), (2, 0, 3));
            assert_eq!(map[0].len, (512 + data.len() as u64).next_multiple_of(4096));
        }
        client.disconnect();
    }
}

#[test]
fn requests_that_overflow_the_socket_buffers_do_not_deadlock() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    let data = vec![7; 1 << 20];
    let mut waiting = 0;
    for i in 0..24 {
        let offset = (i % 8) << 20;
        client.submit(nbd::client::Command::Write { offset, data: &data, fua: false });
        client.submit(nbd::client::Command::Read { offset, len: 1 << 20, dont_fragment: false });
        waiting += 2;
    }
    client.send().unwrap();
    let deadline = std::time::Instant::now() + Duration::from_secs(20);
    while waiting > 0 {
        let (_, result) = client.next_completion(deadline).unwrap().expect("the reply arrives in time");
        result.unwrap();
        waiting -= 1;
    }
    assert_eq!(client.in_flight(), 0);
}

#[test]
fn bench_measures_every_pattern() {
    use crate::bench::{BenchError, Job, Pattern, run};
    let fixture = Fixture::new();
    for pattern in [Pattern::RandWrite, Pattern::RandRead, Pattern::Write, Pattern::Read, Pattern::Commit] {
        for (block, depth) in [(4096, 1), (4096, 32), (1 << 20, 8)] {
            let job = Job { pattern, block, depth, run_for: Duration::from_millis(30), span: None };
            // On a busy machine, so short a run can end before its first request.
            let mut runs = (0..100).map(|_| run(&fixture.uri, &job, Settings::default()).unwrap());
            let f = runs.find(|f| f.ops > 0).expect("a request completes");
            assert!(f.iops > 0.0 && f.elapsed_s >= 0.03, "{f:?}");
            assert!(f.p50_us <= f.p99_us && f.p99_us <= f.max_us, "{f:?}");
            assert!((f.bytes_per_s - f.iops * f64::from(block)).abs() < 1.0, "{f:?}");
        }
    }
    let job = Job { pattern: Pattern::Read, block: 4096, depth: 1, run_for: Duration::ZERO, span: Some(512) };
    let small = run(&fixture.uri, &job, Settings::default());
    assert!(matches!(small, Err(BenchError::TooSmall { span: 512, block: 4096 })));
    let odd = run(&fixture.uri, &Job { block: 100, ..job }, Settings::default());
    assert!(matches!(odd, Err(BenchError::Unaligned(100))));
}
