//! The table of file descriptors that a ring owns.
//!
//! A descriptor is closed only after its last operation has completed. Otherwise the kernel could reuse the
//! number for another file while an operation on it is still queued.

use io_uring::{IoUring, squeue, types};
use slab::Slab;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};

/// Size of io_uring's registered-file table. Further descriptors are used without registration.
const REGISTERED_FILES: u32 = 1024;

/// A handle to a descriptor that a ring owns. Using it after `Ring::close` panics.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Fd {
    index: u32,
    /// Distinguishes this descriptor from earlier ones in the same slot.
    serial: u32,
}

struct Entry {
    fd: OwnedFd,
    serial: u32,
    /// Whether the descriptor is in the registered-file table, at the same index as this entry.
    registered: bool,
    /// Whether operations go straight to a kernel worker thread.
    offloaded: bool,
    in_flight: u32,
    closing: bool,
}

#[derive(Default)]
pub(super) struct Fds {
    entries: Slab<Entry>,
    serial: u32,
    /// Whether the registered-file table exists.
    table: bool,
}

/// The descriptor or registered index that a submission uses, with the matching flags.
#[derive(Clone, Copy)]
pub(super) struct Target {
    pub fd: types::Fd,
    pub flags: squeue::Flags,
}

impl Fds {
    /// Creates the table. If the kernel refuses file registration, everything still works but is slightly
    /// slower.
    pub(super) fn new(uring: &IoUring) -> Fds {
        Fds { table: uring.submitter().register_files_sparse(REGISTERED_FILES).is_ok(), ..Fds::default() }
    }

    pub(super) fn add(&mut self, uring: &IoUring, fd: OwnedFd, register: bool) -> Fd {
        self.serial = self.serial.wrapping_add(1);
        let raw = fd.as_raw_fd();
        let index = self.entries.insert(Entry {
            fd,
            serial: self.serial,
            registered: false,
            offloaded: false,
            in_flight: 0,
            closing: false,
        });
        let index32 = u32::try_from(index).expect("fewer descriptors than 2^32");
        if register && self.table && index32 < REGISTERED_FILES {
            self.entries[index].registered =
                uring.submitter().register_files_update(index32, &[raw]).is_ok_and(|n| n == 1);
        }
        Fd { index: index32, serial: self.serial }
    }

    pub(super) fn offload(&mut self, fd: Fd) {
        self.entry(fd).offloaded = true;
    }

    fn entry(&mut self, fd: Fd) -> &mut Entry {
        let entry = self.entries.get_mut(fd.index as usize).expect("descriptor used after close");
        assert_eq!(entry.serial, fd.serial, "descriptor used after close");
        entry
    }

    /// Counts a new operation on `fd` and returns its target.
    pub(super) fn begin(&mut self, fd: Fd) -> Target {
        let entry = self.entry(fd);
        assert!(!entry.closing, "operation started on a descriptor that is being closed");
        entry.in_flight += 1;
        target(entry, fd)
    }

    /// Returns the target of `fd` without counting a new operation, for a resubmission or a cancellation.
    pub(super) fn target_of(&mut self, fd: Fd) -> Target {
        let entry = self.entry(fd);
        target(entry, fd)
    }

    pub(super) fn is_closing(&mut self, fd: Fd) -> bool {
        self.entry(fd).closing
    }

    pub(super) fn borrow(&self, fd: Fd) -> BorrowedFd<'_> {
        let entry = self.entries.get(fd.index as usize).filter(|entry| entry.serial == fd.serial);
        entry.expect("descriptor used after close").fd.as_fd()
    }

    pub(super) fn raw(&mut self, fd: Fd) -> RawFd {
        self.entry(fd).fd.as_raw_fd()
    }

    /// Counts an operation as complete. Returns true if this closed the descriptor.
    pub(super) fn end(&mut self, uring: &IoUring, fd: Fd) -> bool {
        let entry = self.entry(fd);
        entry.in_flight -= 1;
        let closed = entry.closing && entry.in_flight == 0;
        if closed {
            self.release(uring, fd);
        }
        closed
    }

    /// Forbids new operations. Returns true if the descriptor was closed now, and false if operations are
    /// still in flight.
    pub(super) fn close(&mut self, uring: &IoUring, fd: Fd) -> bool {
        let entry = self.entry(fd);
        assert!(!entry.closing, "descriptor closed twice");
        entry.closing = true;
        let closed = entry.in_flight == 0;
        if closed {
            self.release(uring, fd);
        }
        closed
    }

    fn release(&mut self, uring: &IoUring, fd: Fd) {
        let entry = self.entries.remove(fd.index as usize);
        if entry.registered {
            // The registered-file table holds a reference, which would keep a socket open or a drive locked.
            let n = uring.submitter().register_files_update(fd.index, &[-1]);
            assert!(n.is_ok(), "cannot unregister a file: {n:?}");
        }
    }
}

fn target(entry: &Entry, fd: Fd) -> Target {
    let flags = if entry.offloaded { squeue::Flags::ASYNC } else { squeue::Flags::empty() };
    if entry.registered {
        let index = i32::try_from(fd.index).expect("the index is below REGISTERED_FILES");
        Target { fd: types::Fd(index), flags: flags | squeue::Flags::FIXED_FILE }
    } else {
        Target { fd: types::Fd(entry.fd.as_raw_fd()), flags }
    }
}
