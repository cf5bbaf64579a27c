//! Tests of the virtio-blk device model. A [`Driver`] plays the guest, and the tests complete the requests themselves.

use crate::virtio::driver::{Descriptor, Driver, INDIRECT, NEXT, WRITE};
use crate::virtio::fault::Fault;
use crate::virtio::{Disk, Inflight, Memory, Next, Queue, Request};
use proto::Payload;
use replication::{GuestError, GuestOp, GuestReply, ReadPiece};
use std::fs::File;
use std::os::unix::fs::FileExt;

const MEMORY: usize = 1 << 20;
const HEADER: u64 = 0x2000;
const STATUS: u64 = 0x3000;
const TABLE: u64 = 0x4000;
const DATA: u64 = 0x10000;
// The request types.
const IN: u32 = 0;
const OUT: u32 = 1;
const FLUSH: u32 = 4;
const GET_ID: u32 = 8;
const DISCARD: u32 = 11;
const WRITE_ZEROES: u32 = 13;

struct Guest {
    driver: Driver,
    disk: Disk,
    queue: Queue,
}

impl Guest {
    fn new() -> Guest {
        let mut disk = Disk { size: 1 << 30, serial: "web".into(), ..Disk::default() };
        disk.accepted_features = disk.offered_features();
        let driver = Driver(Memory::anonymous(MEMORY));
        let queue = Queue::start(&driver.0, &disk, Driver::LAYOUT, 0, None).unwrap();
        Guest { driver, disk, queue }
    }

    fn restart(&mut self, inflight: &Inflight) {
        self.queue =
            Queue::start(&self.driver.0, &self.disk, Driver::LAYOUT, 0, Some((inflight, 1))).unwrap();
    }

    fn take(&mut self) -> Result<Next, Fault> {
        self.queue.take(&self.driver.0, &self.disk)
    }

    fn operation(&mut self) -> (Request, GuestOp) {
        match self.take().unwrap() {
            Next::Operation(request, op) => (request, op),
            other => panic!("{other:?}"),
        }
    }

    fn complete(&mut self, request: Request, result: Result<GuestReply, GuestError>) {
        self.queue.complete(&self.driver.0, request, result).unwrap();
    }

    /// Submits a request in the usual three descriptors.
    fn submit(&self, head: u16, kind: u32, sector: u64, data: u64, len: u32) {
        let header = HEADER + 16 * u64::from(head);
        let flags = if [IN, GET_ID].contains(&kind) { WRITE } else { 0 };
        self.driver.write_header(header, kind, sector);
        self.driver.write(STATUS, &[0xff]);
        let chain =
            [(header, 16, NEXT, head + 1), (data, len, flags | NEXT, head + 2), (STATUS, 1, WRITE, 0)];
        self.driver.submit(head, &chain);
    }

    /// Submits a request that must complete without I/O, and returns its status.
    fn status_of(&mut self, kind: u32, sector: u64, data: u64, len: u32) -> u8 {
        self.submit(0, kind, sector, data, len);
        assert!(matches!(self.take(), Ok(Next::Completed)));
        self.driver.read::<1>(STATUS)[0]
    }
}

fn shared_file(len: u64) -> File {
    let file = tempfile::tempfile().unwrap();
    file.set_len(len).unwrap();
    file
}

#[test]
fn write_may_be_split_anywhere_and_is_copied_when_it_is_taken() {
    let mut guest = Guest::new();
    guest.driver.write_header(DATA, OUT, 9);
    guest.driver.write(DATA + 16, &[7; 512]);
    let table =
        [(DATA + 3, 100, NEXT, 1), (0, 0, NEXT, 2), (DATA + 103, 425, NEXT, 3), (STATUS, 1, WRITE, 0)];
    guest.driver.write_descriptors(TABLE, &table);
    guest.driver.submit(0, &[(DATA, 3, NEXT, 1), (TABLE, 64, INDIRECT, 0)]);
    let (request, op) = guest.operation();
    guest.driver.write(DATA + 16, &[8; 512]);
    let GuestOp::Write { offset: 4608, len: 512, data, fua: false } = op else { panic!("{op:?}") };
    assert_eq!(data.payload.bytes(), [&[0; 512][..], &[7; 512], &[0; 3072]].concat());
    guest.complete(request, Err(GuestError::NoSpace));
    assert_eq!((guest.driver.used(), guest.driver.read(STATUS)), (vec![(0, 1)], [1]));
}

#[test]
fn read_goes_to_the_buffers_that_the_request_had_when_it_was_taken() {
    let mut guest = Guest::new();
    guest.driver.write_header(HEADER, IN, 0);
    guest.driver.write(DATA, &vec![0xff; 0x30000]);
    // The status is the last byte of a data buffer.
    guest
        .driver
        .submit(0, &[(HEADER, 16, NEXT, 1), (DATA, 5, WRITE | NEXT, 2), (DATA + 5, 0x201fc, WRITE, 0)]);
    let (request, op) = guest.operation();
    assert!(matches!(op, GuestOp::Read { offset: 0, len: 0x20200 }), "{op:?}");
    guest.driver.write_descriptors(Driver::LAYOUT.descriptors + 16, &[(u64::MAX, 1, WRITE, 0)]);
    let data =
        ReadPiece::Data { payload: Payload::copy_of(&[[1; 512], [2; 512]].concat()), skip: 512, len: 512 };
    guest.complete(request, Ok(GuestReply::Read([data, ReadPiece::Zero { bytes: 0x20000 }].into())));
    assert_eq!(guest.driver.read::<0x20202>(DATA)[..], [&[2; 512][..], &[0; 0x20001], &[0xff]].concat());
    assert_eq!(guest.driver.used(), [(0, 0x20201)]);
}

#[test]
fn invalid_requests_fail_and_the_queue_continues() {
    let mut guest = Guest::new();
    assert_eq!(guest.status_of(IN, 1 << 21, DATA, 512), 1, "beyond the end");
    assert_eq!(guest.status_of(IN, u64::MAX, DATA, 512), 1, "overflow");
    assert_eq!(guest.status_of(IN, 0, DATA, 128 << 20), 1, "too long");
    assert_eq!(guest.status_of(OUT, 0, DATA, 100), 1, "not whole sectors");
    assert_eq!(guest.status_of(OUT, 0, MEMORY as u64 - 256, 512), 1, "outside the memory");
    assert_eq!(guest.status_of(DISCARD, 0, DATA, 32), 2, "two segments");
    assert_eq!(guest.status_of(99, 0, DATA, 512), 2, "unknown type");
    guest.disk.read_only = true;
    for kind in [OUT, DISCARD, WRITE_ZEROES] {
        assert_eq!(guest.status_of(kind, 0, DATA, 512), 1, "read-only");
    }
    assert_eq!(guest.status_of(GET_ID, 0, DATA, 20), 0);
    assert_eq!(guest.driver.read(DATA), *b"web\0");
}

#[test]
fn malformed_chains_are_faults() {
    let cases: [(&[Descriptor], Fault); 8] = [
        (&[(HEADER, 16, NEXT, 1), (HEADER, 0, NEXT, 0)], Fault::ChainLength),
        (&[(HEADER, 16, NEXT, 16)], Fault::DescriptorIndex),
        (&[(HEADER, 16, 0, 0)], Fault::NoStatus),
        (&[(STATUS, 1, WRITE | NEXT, 1), (HEADER, 16, 0, 0)], Fault::BufferOrder),
        (&[(Driver::LAYOUT.descriptors, 16, INDIRECT, 0)], Fault::IndirectTable),
        (&[(TABLE, 17, INDIRECT, 0)], Fault::IndirectTable),
        (&[(u64::MAX, 2, WRITE, 0)], Fault::Address),
        (&[(MEMORY as u64, 1, WRITE, 0)], Fault::Address),
    ];
    for (chain, fault) in cases {
        let mut guest = Guest::new();
        guest.driver.submit(0, chain);
        assert_eq!(guest.take().unwrap_err(), fault, "{chain:?}");
    }
    let mut guest = Guest::new();
    guest.driver.write(Driver::LAYOUT.available + 2, &[17, 0]);
    assert_eq!(guest.take().unwrap_err(), Fault::AvailableIndex);
}

#[test]
fn driver_without_flushes_gets_durable_writes() {
    let mut guest = Guest::new();
    guest.disk.accepted_features = 0;
    guest.submit(0, OUT, 0, DATA, 512);
    assert!(matches!(guest.operation().1, GuestOp::Write { fua: true, .. }));
    guest.driver.write(DATA, &[8_u64.to_le_bytes(), 16_u64.to_le_bytes()].concat());
    guest.submit(3, WRITE_ZEROES, 0, DATA, 16);
    let op = guest.operation().1;
    assert!(
        matches!(op, GuestOp::WriteZeroes { offset: 4096, len: 8192, fua: true, no_hole: true }),
        "{op:?}"
    );
}

#[test]
fn successor_repeats_exactly_the_unfinished_requests_in_order() {
    let file = shared_file(Inflight::bytes(2, 16));
    let inflight = Inflight::map(file.try_clone().unwrap(), 0, 2, 16).unwrap();
    let mut guest = Guest::new();
    guest.restart(&inflight);
    for head in [9, 6, 3, 0] {
        guest.submit(head, IN, head.into(), DATA, 512);
    }
    let [_, (second, _), _] = [(); 3].map(|()| guest.operation());
    let mut before = vec![0; usize::try_from(Inflight::bytes(2, 16)).unwrap()];
    file.read_exact_at(&mut before, 0).unwrap();
    guest.complete(second, Ok(GuestReply::Read(Vec::new())));

    for died_while_publishing in [false, true] {
        if died_while_publishing {
            // Only the record of the last completed head had been written.
            let last_completed = before.len() / 2 + 12;
            before[last_completed] = 6;
            file.write_all_at(&before, 0).unwrap();
        }
        guest.restart(&inflight);
        assert!(guest.queue.has_unstarted());
        assert_eq!([(); 3].map(|()| guest.operation().0.head), [9, 3, 0]);
        assert!(matches!(guest.take(), Ok(Next::Empty)));
    }
}

#[test]
fn every_page_that_the_device_writes_is_logged() {
    let mut guest = Guest::new();
    let log = shared_file(32);
    guest.submit(0, IN, 0, DATA + 0xf00, 512);
    guest.driver.0.set_log(log.try_clone().unwrap(), 0, 32).unwrap();
    guest.driver.0.set_logging(true);
    let (request, _) = guest.operation();
    guest.complete(request, Ok(GuestReply::Read([ReadPiece::Zero { bytes: 512 }].into())));
    let mut bits = [0; 32];
    log.read_exact_at(&mut bits, 0).unwrap();
    let pages = Vec::from_iter((0..256).filter(|page| bits[page / 8] & (1 << (page % 8)) != 0));
    assert_eq!(pages, [0x1, 0x3, 0x10, 0x11], "the used ring, the status and the data");
}

#[test]
fn interrupts_follow_the_event_index() {
    let mut guest = Guest::new();
    guest.driver.write(Driver::LAYOUT.available + 4 + 2 * 16, &[1, 0]);
    let interrupts = [(); 3].map(|()| {
        guest.submit(0, FLUSH, 0, DATA, 0);
        let (request, _) = guest.operation();
        guest.complete(request, Ok(GuestReply::Done));
        guest.queue.needs_interrupt(&guest.driver.0)
    });
    assert_eq!(interrupts, [false, true, false]);
}

#[test]
fn memory_beyond_its_file_is_refused() {
    assert!(crate::virtio::Region::map(shared_file(4096), 0, 8192, 0).is_err());
}

/// Returns a guest during a live migration, with the files of its memory, its inflight region and its log. The data
/// has a region of its own, so that the queue stays accessible when the data is lost.
fn guest_on_files() -> (Guest, [File; 4]) {
    let files = [DATA, DATA, Inflight::bytes(2, 16), 32].map(shared_file);
    let [rings, data, inflight, log] = files.each_ref().map(|file| file.try_clone().unwrap());
    let mut guest = Guest::new();
    let region = |file, address| crate::virtio::Region::map(file, 0, DATA, address).unwrap();
    guest.driver.0.set_regions([region(rings, 0), region(data, DATA)]).unwrap();
    guest.driver.0.set_log(log, 0, 32).unwrap();
    guest.driver.0.set_logging(true);
    guest.restart(&Inflight::map(inflight, 0, 2, 16).unwrap());
    (guest, files)
}

#[test]
fn write_from_lost_memory_never_becomes_an_operation() {
    for (file, len) in [(0, 0), (1, 0), (1, 4096), (2, 0)] {
        let (mut guest, files) = guest_on_files();
        guest.submit(0, OUT, 0, DATA, 8192);
        guest.submit(3, OUT, 0, DATA, 8192);
        files[file].set_len(len).unwrap();
        assert_eq!(guest.take().unwrap_err(), Fault::MemoryLost, "file {file}");
        assert_eq!(guest.take().unwrap_err(), Fault::MemoryLost, "the substituted pages are not read either");
    }
}

#[test]
fn read_does_not_complete_once_any_shared_memory_is_lost() {
    for file in 1..4 {
        let (mut guest, files) = guest_on_files();
        guest.submit(0, IN, 0, DATA, 512);
        let (request, _) = guest.operation();
        files[file].set_len(0).unwrap();
        let reply = Ok(GuestReply::Read([ReadPiece::Zero { bytes: 512 }].into()));
        assert_eq!(guest.queue.complete(&guest.driver.0, request, reply), Err(Fault::MemoryLost));
        let mut used_index = [0xff; 2];
        files[0].read_exact_at(&mut used_index, Driver::LAYOUT.used + 2).unwrap();
        assert_eq!(used_index, [0, 0], "file {file}");
    }
}

#[test]
fn queue_without_inflight_tracking_publishes_in_order() {
    check_publication_in_order(Guest::new());
}

#[test]
fn queue_that_exceeds_its_inflight_region_publishes_in_order() {
    let size = Driver::LAYOUT.size / 2;
    let mut guest = Guest::new();
    guest.restart(&Inflight::map(shared_file(Inflight::bytes(2, size)), 0, 2, size).unwrap());
    check_publication_in_order(guest);
}

fn check_publication_in_order(mut guest: Guest) {
    for head in [6, 0, 3] {
        guest.submit(head, OUT, 0, DATA, 512);
    }
    let [first, second, third] = [(); 3].map(|()| guest.operation().0);
    guest.complete(third, Ok(GuestReply::Done));
    assert!(guest.driver.used().is_empty());
    guest.complete(first, Ok(GuestReply::Done));
    assert_eq!(guest.driver.used(), [(6, 1)]);
    guest.complete(second, Ok(GuestReply::Done));
    assert_eq!(guest.driver.used(), [(6, 1), (0, 1), (3, 1)]);
}

#[test]
fn small_request_overtakes_those_that_wait_and_they_survive_a_crash() {
    let inflight =
        Inflight::map(shared_file(Inflight::bytes(2, Driver::LAYOUT.size)), 0, 2, Driver::LAYOUT.size)
            .unwrap();
    let mut guest = Guest::new();
    guest.restart(&inflight);
    for (head, sector, len) in [(0, 0, 0x20000), (3, 1024, 0x20000), (6, 4096, 512)] {
        guest.submit(head, OUT, sector, DATA, len);
    }
    while guest.queue.look_ahead(&guest.driver.0).unwrap() {}

    let (request, op) = guest.operation();
    assert!(matches!(op, GuestOp::Write { len: 512, .. }), "{op:?}");
    guest.complete(request, Ok(GuestReply::Done));
    assert_eq!(guest.driver.used(), [(6, 1)]);

    guest.restart(&inflight);
    assert_eq!([(); 2].map(|()| guest.operation().0.head), [0, 3]);
    assert!(matches!(guest.take(), Ok(Next::Empty)));
}
