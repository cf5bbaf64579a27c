//! The table of file descriptors that a ring owns.
//!
//! The ring, a safe wrapper around io_uring, calls `begin` and `end` around each operation. Its callers get only an
//! [`Fd`].
//!
//! A descriptor is closed only after its last operation has completed. Otherwise the kernel could reuse the
//! number for another file while an operation on it is still queued.
//!
//! Descriptors are not registered with io_uring. Before Linux 6.13, a registered file is released only after all older
//! operations have ended. An idle listener would keep closed sockets open, and a removed drive locked, until blockd
//! exits.

use io_uring::{squeue, types};
use slab::Slab;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};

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
    /// Whether operations go straight to a kernel worker thread.
    offloaded: bool,
    in_flight: u32,
    closing: bool,
}

#[derive(Default)]
pub(super) struct Fds {
    entries: Slab<Entry>,
    serial: u32,
}

/// The descriptor that a submission uses, with the matching flags.
#[derive(Clone, Copy)]
pub(super) struct Target {
    pub fd: types::Fd,
    pub flags: squeue::Flags,
}

impl Fds {
    pub(super) fn add(&mut self, fd: OwnedFd) -> Fd {
        self.serial = self.serial.wrapping_add(1);
        let entry = Entry { fd, serial: self.serial, offloaded: false, in_flight: 0, closing: false };
        let index = u32::try_from(self.entries.insert(entry)).expect("fewer descriptors than 2^32");
        Fd { index, serial: self.serial }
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
        target(entry)
    }

    /// Returns the target of `fd` without counting a new operation, for a resubmission or a cancellation.
    pub(super) fn target_of(&mut self, fd: Fd) -> Target {
        let entry = self.entry(fd);
        target(entry)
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

    /// Counts an operation as complete. If it was the last one on a descriptor that is being closed, that is closed now.
    pub(super) fn end(&mut self, fd: Fd) {
        let entry = self.entry(fd);
        entry.in_flight -= 1;
        if entry.closing && entry.in_flight == 0 {
            self.entries.remove(fd.index as usize);
        }
    }

    /// Forbids new operations. Returns true if the descriptor was closed now, and false if operations are
    /// still in flight.
    pub(super) fn close(&mut self, fd: Fd) -> bool {
        let entry = self.entry(fd);
        assert!(!entry.closing, "descriptor closed twice");
        entry.closing = true;
        let closed = entry.in_flight == 0;
        if closed {
            self.entries.remove(fd.index as usize);
        }
        closed
    }
}

fn target(entry: &Entry) -> Target {
    let flags = if entry.offloaded { squeue::Flags::ASYNC } else { squeue::Flags::empty() };
    Target { fd: types::Fd(entry.fd.as_raw_fd()), flags }
}
