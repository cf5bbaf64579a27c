//! A safe, single-threaded wrapper around io_uring.
//!
//! Each event loop thread has one ring, for all its drives and sockets. As in io_uring itself, operations in flight have
//! no order. A flush covers only the writes that have completed before it was queued.
//!
//! Callers queue operations, each with a tag of their choice. [`Ring::submit_and_wait`] submits them and
//! waits in a single system call, and [`Ring::completion`] returns each result with its tag. Short reads,
//! writes and sends are resubmitted internally, and adjacent writes of one iteration share a submission.
//!
//! # Memory safety
//!
//! The ring takes ownership of descriptors and of every operation's buffers, and returns buffers only with
//! the completion. No sequence of calls, including dropping the ring, can make the kernel access memory that
//! was freed or reused. Only the thread that created a ring may use it.

mod fds;
mod op;
mod pairing;
pub mod tag;

pub use fds::Fd;
pub use op::{Errno, Outcome, Outgoing, UblkCommand};

use io_uring::{IoUring, squeue, types};
use op::{Operation, Step};
use proto::{Map, PageBuf, Payload, Span};
use slab::Slab;
use std::collections::VecDeque;
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};

/// How long dropping a ring waits for operations in flight. Only those on a hung drive take that long.
const TEARDOWN_TIMEOUT: Duration = Duration::from_secs(1);
/// The `user_data` of cancellation requests, whose completions are ignored.
const CANCEL: u64 = u64::MAX;

/// The result of [`Ring::send`].
#[must_use]
pub enum Sent {
    /// The send completed or failed immediately, and the buffers are returned.
    Finished(Result<(), Errno>, Outgoing),
    /// The send is in flight and will complete with [`Outcome::Sent`].
    InFlight,
}

struct Pending<T> {
    fd: Fd,
    tag: T,
    operation: Operation,
}

/// A completed operation.
pub struct Completion<T> {
    /// The tag that was passed when the operation was queued.
    pub tag: T,
    /// The result.
    pub outcome: Outcome,
}

/// An io_uring instance whose operations carry tags of type `T`.
pub struct Ring<T: Send + 'static> {
    uring: IoUring,
    fds: fds::Fds,
    /// Operations in flight. The slab key is the submission's `user_data`.
    ops: Slab<Pending<T>>,
    /// The tags of the writes that were appended to the operation with this key.
    appended: Map<usize, Vec<T>>,
    /// The key of the newest write, while it is not in the submission queue and can still grow.
    open_write: Option<usize>,
    pairing: pairing::Pairing,
    done: VecDeque<Completion<T>>,
    /// Scratch list of `reap`, kept to avoid allocation.
    completed: Vec<(u64, i32)>,
    /// Set while the ring is being dropped, which disables retries.
    dropping: bool,
    /// Whether all-zero writes punch holes. See [`SPARSE_ZEROES`].
    sparse: bool,
    /// Number of `io_uring_enter` calls so far.
    pub enter_calls: u64,
}

/// Environment variable that turns all-zero writes into hole punches, for tests only. A volume full of zeroes
/// then allocates extents on a file drive without using disk space, so large volumes can be measured on small
/// machines. The cost is a scan of every write.
const SPARSE_ZEROES: &str = "BLOCKD_TEST_SPARSE_ZEROES";

impl<T: Send> Ring<T> {
    /// Creates a ring for the calling thread.
    ///
    /// # Errors
    /// Fails if io_uring is unavailable, forbidden or too old.
    pub fn new() -> Result<Ring<T>, requirements::Unmet> {
        let uring = requirements::ring::create()?;
        let fds = fds::Fds::default();
        Ok(Ring {
            uring,
            fds,
            ops: Slab::new(),
            appended: Map::default(),
            open_write: None,
            pairing: pairing::Pairing::default(),
            done: VecDeque::new(),
            completed: Vec::new(),
            dropping: false,
            sparse: std::env::var_os(SPARSE_ZEROES).is_some(),
            enter_calls: 0,
        })
    }

    /// Takes ownership of a descriptor and returns its handle.
    pub fn add(&mut self, fd: OwnedFd) -> Fd {
        self.fds.add(fd)
    }

    /// Lends out a descriptor, for reading its options.
    #[must_use]
    pub fn descriptor(&self, fd: Fd) -> BorrowedFd<'_> {
        self.fds.borrow(fd)
    }

    /// Makes kernel worker threads start all operations on `fd`, for a file that could otherwise block
    /// [`Ring::submit_and_wait`].
    pub fn offload(&mut self, fd: Fd) {
        self.fds.offload(fd);
    }

    /// Closes a descriptor once its operations have ended. Socket operations are cancelled, and drive
    /// operations may run to completion. Each still produces a completion.
    pub fn close(&mut self, fd: Fd) {
        // A write that is held back must reach the submission queue before the cancellation does.
        self.push_open_write();
        let raw = self.fds.raw(fd);
        let target = self.fds.target_of(fd);
        let is_closed = self.fds.close(fd);
        if is_closed {
            return;
        }

        // Shutting down a socket ends its receives and sends. On other files the call fails harmlessly.
        // SAFETY: the call takes no pointers, and `raw` is open because `fds` keeps it while operations are
        // in flight.
        unsafe { libc::shutdown(raw, libc::SHUT_RDWR) };
        self.cancel(target);
    }

    /// Stops accepting on a listening socket at once, and closes this process's descriptor. Unlike
    /// [`Ring::close`], it leaves the socket intact for systemd, which may hold it too.
    pub fn close_listener(&mut self, fd: Fd) {
        let target = self.fds.target_of(fd);
        let is_closed = self.fds.close(fd);
        if !is_closed {
            self.cancel(target);
            self.enter_calls += 1;
            // After a failure, the next iteration submits the cancellation.
            let _ = self.uring.submit();
        }
    }

    /// Gives up a connected socket without ending its connection, so that another ring can take it. Its operations in
    /// flight are cancelled.
    ///
    /// # Errors
    /// Fails if the descriptor cannot be duplicated. The ring then keeps it.
    pub fn take(&mut self, fd: Fd) -> io::Result<OwnedFd> {
        let duplicate = self.descriptor(fd).try_clone_to_owned()?;
        self.close_listener(fd);
        Ok(duplicate)
    }

    /// Queues the cancellation of all operations on a descriptor.
    fn cancel(&mut self, target: fds::Target) {
        let builder = types::CancelBuilder::fd(target.fd);
        self.push(&io_uring::opcode::AsyncCancel2::new(builder.all()).build().user_data(CANCEL));
    }

    /// Queues a read of `blocks` blocks at byte `offset`.
    ///
    /// # Panics
    /// Panics if `blocks` is 0.
    pub fn read(&mut self, fd: Fd, offset: u64, blocks: usize, tag: T) {
        assert!(blocks > 0, "a read must not be empty");
        self.begin(fd, tag, Operation::Read { buf: PageBuf::for_overwrite(blocks), offset, done: 0 });
    }

    /// Queues a vectored write of `pieces` at byte `offset`. If it continues the previous write, the two may be
    /// submitted as one, and then have the same result.
    ///
    /// # Panics
    /// Panics if there are no bytes to write.
    pub fn write(&mut self, fd: Fd, offset: u64, mut pieces: Vec<Payload>, tag: T) {
        assert!(pieces.iter().any(|piece| !piece.is_empty()), "a write must not be empty");
        if self.sparse && pieces.iter().all(|piece| piece.bytes().iter().all(|byte| *byte == 0)) {
            let len = pieces.iter().map(|piece| piece.len() as u64).sum();
            return self.begin(fd, tag, Operation::Punch { offset, len });
        }

        // Try to extend the previous write, which the kernel has not seen yet.
        if let Some(key) = self.open_write
            && self.ops[key].fd == fd
        {
            let is_appended = self.ops[key].operation.append(offset, &mut pieces);
            if is_appended {
                self.appended.entry(key).or_default().push(tag);
                return;
            }
        }

        // Hold this write back in its place, until the next write or submission.
        self.push_open_write();
        let operation = Operation::write(pieces, offset, 0);
        self.fds.begin(fd);
        self.open_write = Some(self.ops.insert(Pending { fd, tag, operation }));
    }

    /// Queues a write that is durable when it completes. The kernel uses FUA if the device has it, and otherwise adds
    /// a flush.
    pub fn write_durably(&mut self, fd: Fd, offset: u64, pieces: Vec<Payload>, tag: T) {
        self.begin(fd, tag, Operation::write(pieces, offset, libc::RWF_DSYNC));
    }

    /// Puts the write that was held back into the submission queue, after which it cannot grow.
    fn push_open_write(&mut self) {
        if let Some(key) = self.open_write.take() {
            self.pairing.on_queued(&self.ops[key].operation);
            self.push_pending(key);
        }
    }

    /// Queues the submission for the remaining part of an operation.
    fn push_pending(&mut self, key: usize) {
        let pending = &mut self.ops[key];
        let entry = pending.operation.entry(self.fds.target_of(pending.fd)).user_data(key as u64);
        self.push(&entry);
    }

    /// Queues an `fdatasync`, which makes all previously completed writes durable.
    pub fn flush(&mut self, fd: Fd, tag: T) {
        self.begin(fd, tag, Operation::Flush);
    }

    /// Queues a receive of up to `buf.len()` bytes. The completion returns the buffer.
    ///
    /// # Panics
    /// Panics if `buf` is empty.
    pub fn recv(&mut self, fd: Fd, buf: Vec<u8>, tag: T) {
        self.recv_at(fd, buf, 0, tag);
    }

    /// Like [`Ring::recv`], but keeps the first `at` bytes of the buffer.
    ///
    /// # Panics
    /// Panics if that leaves no room.
    pub fn recv_at(&mut self, fd: Fd, buf: Vec<u8>, at: usize, tag: T) {
        assert!(at < buf.len(), "an empty receive would look like the end of the stream");
        self.begin(fd, tag, Operation::Recv { buf, at });
    }

    /// Queues a receive into `range` of `buf`. It normally completes only when the range is full.
    ///
    /// # Panics
    /// Panics if the range is empty or exceeds the buffer.
    pub fn recv_pages(&mut self, fd: Fd, buf: PageBuf, range: std::ops::Range<usize>, tag: T) {
        assert!(!range.is_empty(), "an empty receive would look like the end of the stream");
        self.begin(fd, tag, Operation::RecvPages { buf, range });
    }

    /// Sends all of `out`. It first tries a non-blocking system call, because a completion for an immediate
    /// send would cost an extra event loop iteration. Any remainder is queued as a regular operation.
    ///
    /// # Panics
    /// Panics if `out` is empty.
    pub fn send(&mut self, fd: Fd, out: Outgoing, tag: T) -> Sent {
        assert!(!out.is_empty(), "a send must not be empty");
        let mut operation = Operation::send(out);
        let raw = self.fds.raw(fd);
        let sent = operation.send_now(raw);
        match sent {
            None => {
                self.begin(fd, tag, operation);
                Sent::InFlight
            }
            Some(result) => Sent::Finished(result, operation.into_outgoing()),
        }
    }

    /// Queues an accept of one connection on a listening socket.
    pub fn accept(&mut self, fd: Fd, tag: T) {
        self.begin(fd, tag, Operation::Accept);
    }

    /// Queues a single wait for an eventfd, which may be non-blocking.
    pub fn event(&mut self, fd: Fd, tag: T) {
        self.begin(fd, tag, Operation::Event { value: Vec::from([0; 8]), polling: false });
    }

    /// Queues a command on the character device of a ublk device. Only the kernel can end it early.
    pub fn ublk(&mut self, fd: Fd, command: UblkCommand, tag: T) {
        self.begin(fd, tag, Operation::Ublk(command));
    }

    /// Returns whether the kernel may still access the memory of an operation. A ublk command refers to no memory.
    fn must_wait(&self) -> bool {
        self.ops.iter().any(|(_, pending)| !matches!(pending.operation, Operation::Ublk(_)))
    }

    /// Queues a single wait for the peer of a socket to disconnect, without reading from the socket.
    pub fn hang_up(&mut self, fd: Fd, tag: T) {
        self.begin(fd, tag, Operation::HangUp);
    }

    /// Returns the number of operations that have not completed.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.ops.len()
    }

    /// Records a new operation, and puts it into the submission queue.
    fn begin(&mut self, fd: Fd, tag: T, mut operation: Operation) {
        self.pairing.on_queued(&operation);
        let entry = operation.entry(self.fds.begin(fd));
        let key = self.ops.insert(Pending { fd, tag, operation });
        self.push(&entry.user_data(key as u64));
    }

    /// Puts an entry into the submission queue, making room if necessary.
    fn push(&mut self, entry: &squeue::Entry) {
        for _ in 0..3 {
            // SAFETY: all memory that the entry points to is owned by the operation with the same key in
            // `ops` (see the `op` module), which is removed only when it completes. A cancellation points to
            // no memory. `fds` keeps the descriptor open until no operation on it is in flight.
            if unsafe { self.uring.submission().push(entry) }.is_ok() {
                return;
            }
            self.enter_calls += 1;
            // The submission queue is full, so submit it. After EBUSY or EINTR the next round retries.
            let _ = self.uring.submit();
            self.reap();
        }
        unreachable!("the submission queue has room after a submit");
    }

    /// Submits the queued operations and waits for a completion, for at most `wait`, or indefinitely if it is
    /// `None`. It does not block if completions are already available.
    ///
    /// # Errors
    /// Fails if `io_uring_enter` reports an error other than a timeout or a transient condition.
    pub fn submit_and_wait(&mut self, wait: Option<Span>) -> io::Result<()> {
        self.push_open_write();
        let timeout = if self.done.is_empty() { wait } else { Some(Span(0)) };
        // After two small writes, sleep until both have completed, unless the caller must wake sooner than that may take.
        let pair_limit =
            self.pairing.take_limit().filter(|limit| timeout.is_none_or(|timeout| timeout > *limit));
        let timeout = pair_limit.or(timeout);
        let wanted_completions = if pair_limit.is_some() { 2 } else { 1 };

        self.enter_calls += 1;
        let result = match timeout {
            None => self.uring.submit_and_wait(1),
            Some(span) => {
                let time = types::Timespec::from(Duration::from_nanos(span.0));
                self.uring
                    .submitter()
                    .submit_with_args(wanted_completions, &types::SubmitArgs::new().timespec(&time))
            }
        };
        self.reap();
        if pair_limit.is_some() && self.done.len() < wanted_completions {
            self.pairing.on_timeout();
        }

        let Err(error) = result else { return Ok(()) };
        match error.raw_os_error() {
            Some(libc::ETIME | libc::EINTR | libc::EBUSY | libc::EAGAIN) => Ok(()),
            _ => Err(error),
        }
    }

    /// Like [`Ring::submit_and_wait`], but spins for up to `window` before it sleeps.
    ///
    /// # Errors
    /// Fails as that method does.
    pub fn submit_and_poll(&mut self, window: Span, wait: Option<Span>) -> io::Result<()> {
        let window = wait.map_or(window, |wait| wait.min(window));
        if window == Span(0) || !self.done.is_empty() {
            return self.submit_and_wait(wait);
        }
        self.push_open_write();
        // Polling has no wake-up to save.
        self.pairing.take_limit();
        if !self.uring.submission().is_empty() {
            self.enter_calls += 1;
            // The next call reports a lasting error.
            let _ = self.uring.submit();
        }

        let end = crate::sys::now() + window;
        // The kernel defers most completions until the next system call, and sets this flag when it has some.
        while !self.uring.submission().taskrun()
            && self.uring.completion().is_empty()
            && crate::sys::now() < end
        {
            std::hint::spin_loop();
        }
        self.submit_and_wait(wait.map(|wait| Span(wait.0 - window.0)))
    }

    /// Returns the number of available completions. Queueing an operation can increase it.
    #[must_use]
    pub fn ready(&self) -> usize {
        self.done.len()
    }

    /// Returns the next available completion.
    pub fn completion(&mut self) -> Option<Completion<T>> {
        self.done.pop_front()
    }

    /// Drains the kernel's completion queue, and queues the remainder of interrupted or short operations.
    fn reap(&mut self) {
        let mut resubmit = Vec::new();
        let mut completed = std::mem::take(&mut self.completed);
        completed.extend(self.uring.completion().map(|entry| (entry.user_data(), entry.result())));

        for (key, result) in completed.drain(..) {
            if key == CANCEL {
                continue;
            }
            let key = usize::try_from(key).expect("user_data is a slab key");
            let pending = self.ops.get_mut(key).expect("a completion belongs to an operation in flight");
            let retry = !self.dropping && !self.fds.is_closing(pending.fd);
            match pending.operation.completed(result, retry) {
                Step::Resubmit => resubmit.push(key),
                Step::Finished(outcome) => self.finish(key, outcome),
            }
        }
        self.completed = completed;

        // This comes last, because `push` calls this function again if the submission queue is full.
        for key in resubmit {
            self.push_pending(key);
        }
    }

    /// Removes an operation that the kernel has finished, and makes its completion available.
    fn finish(&mut self, key: usize, outcome: Outcome) {
        let pending = self.ops.remove(key);
        self.fds.end(pending.fd);
        let written = if let Outcome::Written(result) = outcome { result } else { Ok(()) };
        self.done.push_back(Completion { tag: pending.tag, outcome });

        // The writes that were combined with this one have the same result. After an error, none of them counts as written.
        for tag in self.appended.remove(&key).unwrap_or_default() {
            self.done.push_back(Completion { tag, outcome: Outcome::Written(written) });
        }
    }
}

impl<T: Send> Drop for Ring<T> {
    /// Cancels all operations and waits for them. The buffers of operations that do not end in time are
    /// leaked, because the kernel may still access them.
    fn drop(&mut self) {
        self.dropping = true;
        self.push_open_write();
        self.push(
            &io_uring::opcode::AsyncCancel2::new(types::CancelBuilder::any().all()).build().user_data(CANCEL),
        );

        let deadline = Instant::now() + TEARDOWN_TIMEOUT;
        while self.must_wait() && Instant::now() < deadline {
            if self.submit_and_wait(Some(Span::millis(100))).is_err() {
                break;
            }
            self.done.clear();
        }
        if self.must_wait() {
            // Closing the files could wait for these operations too.
            std::mem::forget((std::mem::take(&mut self.ops), std::mem::take(&mut self.fds)));
        }
    }
}

#[cfg(test)]
mod tests;
