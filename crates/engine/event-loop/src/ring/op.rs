//! Operations in flight, and the memory that the kernel accesses on their behalf.
//!
//! The ring, a safe wrapper around io_uring, keeps one [`Operation`] for each call that it has queued. It submits the
//! result of [`Operation::entry`], and passes the kernel's result to [`Operation::completed`]. After a short or
//! interrupted transfer, it repeats both for the remainder.
//!
//! # Invariants
//!
//! - All memory that a submission points to is on the heap and owned by its `Operation`. It does not move
//!   when the table of operations grows, and it is not freed before the completion.
//! - Memory that the kernel writes is held in a `Vec` or `PageBuf`, never in a `Box`, whose moves assert
//!   unique access. Nothing accesses that memory before the completion.

use super::fds::Target;
use io_uring::{opcode, squeue, types};
use proto::limits::BLOCK;
use proto::{Frames, PageBuf, Payload};
use std::ops::Range;
use std::os::fd::{FromRawFd, OwnedFd, RawFd};

/// A positive `errno` value.
pub type Errno = i32;

/// Maximum number of segments in one vectored operation (the kernel's `IOV_MAX`).
const PIECES_MAX: usize = 1024;

/// Adjacent writes are combined up to this many bytes, which is the most that one block layer request maps.
const COMBINED_WRITE_MAX: usize = 1 << 20;

/// A queue of bytes to send, gathered from several buffers.
#[derive(Default)]
pub struct Outgoing {
    pieces: Vec<Piece>,
    len: usize,
}

enum Piece {
    Bytes(Vec<u8>),
    Frames(Frames),
    Pages { payload: Payload, skip: usize, len: usize },
}

/// Payload slices below this size in bytes are copied, which is cheaper than an additional iovec.
const COPY_BELOW: usize = 16 << 10;

impl Outgoing {
    /// Returns the number of queued bytes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns whether no bytes are queued.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Appends a buffer without copying it.
    pub fn push(&mut self, bytes: Vec<u8>) {
        if !bytes.is_empty() {
            self.len += bytes.len();
            self.pieces.push(Piece::Bytes(bytes));
        }
    }

    /// Appends frames without copying them.
    pub fn push_frames(&mut self, frames: Frames) {
        self.len += frames.len();
        self.pieces.push(Piece::Frames(frames));
    }

    /// Appends a copy of `bytes`.
    pub fn write(&mut self, bytes: &[u8]) {
        self.tail().extend_from_slice(bytes);
        self.len += bytes.len();
    }

    /// Appends `len` bytes of `payload`, starting at offset `skip`.
    ///
    /// # Panics
    /// Panics if the range exceeds the payload.
    pub fn payload(&mut self, payload: Payload, skip: usize, len: usize) {
        assert!(skip + len <= payload.len(), "the range exceeds the payload");
        if len < COPY_BELOW {
            self.write(&payload.bytes()[skip..skip + len]);
        } else {
            self.pieces.push(Piece::Pages { payload, skip, len });
            self.len += len;
        }
    }

    /// Returns the last byte buffer, starting a new one if there is none or it has grown large.
    fn tail(&mut self) -> &mut Vec<u8> {
        if !matches!(self.pieces.last(), Some(Piece::Bytes(bytes)) if bytes.len() < 256 << 10) {
            self.pieces.push(Piece::Bytes(Vec::with_capacity(4096)));
        }
        match self.pieces.last_mut() {
            Some(Piece::Bytes(bytes)) => bytes,
            _ => unreachable!("a buffer was pushed if there was none"),
        }
    }

    /// Returns the byte buffers for reuse after they have been sent.
    pub fn into_buffers(self) -> impl Iterator<Item = Vec<u8>> {
        self.pieces.into_iter().filter_map(|piece| match piece {
            Piece::Bytes(bytes) => Some(bytes),
            Piece::Frames(frames) => Some(frames.into_buffer()),
            Piece::Pages { .. } => None,
        })
    }

    /// Returns the queued bytes in order, except for the first `skip`.
    pub fn slices_from(&self, skip: usize) -> impl Iterator<Item = &[u8]> {
        let slices = self.pieces.iter().flat_map(|piece| {
            let (one, frames) = match piece {
                Piece::Bytes(bytes) => (Some(bytes.as_slice()), None),
                Piece::Frames(frames) => (None, Some(frames.slices())),
                Piece::Pages { payload, skip, len } => (Some(&payload.bytes()[*skip..skip + len]), None),
            };
            one.into_iter().chain(frames.into_iter().flatten())
        });
        skip_bytes(slices, skip)
    }
}

/// Omits the first `skip` bytes of `slices`, and the slices that are then empty.
fn skip_bytes<'a>(slices: impl Iterator<Item = &'a [u8]>, mut skip: usize) -> impl Iterator<Item = &'a [u8]> {
    slices.filter_map(move |slice| {
        let from = skip.min(slice.len());
        skip -= from;
        (from < slice.len()).then(|| &slice[from..])
    })
}

/// The iovec array of a vectored operation. It points into buffers that the same `Operation` owns.
#[derive(Default)]
pub(super) struct Vector(Vec<ForKernel<libc::iovec>>);

/// An argument of a system call that contains pointers.
#[repr(transparent)]
pub(super) struct ForKernel<T>(T);

// SAFETY: only the kernel follows the pointers, and only an empty list passes to another thread.
unsafe impl<T: Copy> Send for ForKernel<T> {}

impl Vector {
    /// Points the array at as many of `slices` as one operation can take.
    fn fill<'a>(&mut self, mut slices: impl Iterator<Item = &'a [u8]>) {
        let iovec = |s: &[u8]| libc::iovec { iov_base: s.as_ptr().cast_mut().cast(), iov_len: s.len() };
        self.0.clear();
        // The iterator is large, and each adapter would move it.
        self.0.extend(slices.by_ref().take(PIECES_MAX).map(iovec).map(ForKernel));
    }
}

/// A command that waits for the next request with this tag on the first queue of a ublk device.
#[derive(Clone, Copy, Debug)]
pub struct UblkCommand {
    /// The tag.
    pub tag: u16,
    /// The result of the tag's previous request, if it had one: a number of bytes, or a negated `errno`.
    pub commit: Option<i32>,
}

impl UblkCommand {
    /// Encodes `struct ublksrv_io_cmd`. Its address is always zero, so the command refers to no memory.
    fn entry(self, fd: types::Fd) -> squeue::Entry {
        /// `UBLK_U_IO_FETCH_REQ` and `UBLK_U_IO_COMMIT_AND_FETCH_REQ` from `linux/ublk_cmd.h`.
        const FETCH: u32 = 0xc010_7520;
        const COMMIT_AND_FETCH: u32 = 0xc010_7521;
        let mut command = [0; 16];
        command[2..4].copy_from_slice(&self.tag.to_ne_bytes());
        command[4..8].copy_from_slice(&self.commit.unwrap_or(0).to_ne_bytes());
        opcode::UringCmd16::new(fd, if self.commit.is_some() { COMMIT_AND_FETCH } else { FETCH })
            .cmd(command)
            .build()
    }
}

/// An operation and the memory that it owns. `done` counts the bytes transferred so far.
pub(super) enum Operation {
    Read {
        buf: PageBuf,
        offset: u64,
        done: usize,
    },
    Write {
        pieces: Vec<Payload>,
        vector: Vector,
        offset: u64,
        done: usize,
        len: usize,
        /// The `RWF_*` flags.
        flags: i32,
    },
    /// Punches a hole in place of an all-zero write. Used only in tests.
    Punch {
        offset: u64,
        len: u64,
    },
    Flush,
    /// Receives into `buf[at..]`.
    Recv {
        buf: Vec<u8>,
        at: usize,
    },
    /// Receives until `range` of the buffer is full.
    RecvPages {
        buf: PageBuf,
        range: Range<usize>,
    },
    Send {
        out: Outgoing,
        vector: Vector,
        header: Box<ForKernel<libc::msghdr>>,
        done: usize,
    },
    Accept,
    /// Reads the counter of an eventfd.
    Event {
        value: Vec<u8>,
        /// Whether the operation waits for the eventfd to become readable. Older kernels do not wait in a read of a
        /// non-blocking file.
        polling: bool,
    },
    Ublk(UblkCommand),
    /// Polls for the peer of a socket to disconnect.
    HangUp,
}

/// The result of an operation, together with any buffers that return to the caller.
pub enum Outcome {
    /// A read, with its data.
    Read(Result<PageBuf, Errno>),
    /// A write.
    Written(Result<(), Errno>),
    /// A flush.
    Flushed(Result<(), Errno>),
    /// A receive: the number of new bytes in the buffer, where 0 means the end of the stream.
    Received(Result<usize, Errno>, Vec<u8>),
    /// The same for a receive into aligned memory.
    ReceivedPages(Result<usize, Errno>, PageBuf),
    /// A send, with its buffers.
    Sent(Result<(), Errno>, Outgoing),
    /// An accept, with the new socket.
    Accepted(Result<OwnedFd, Errno>),
    /// An eventfd was signalled.
    Event,
    /// A ublk device has a request, or is stopping.
    Fetched(Result<(), Errno>),
    /// The peer disconnected, or the poll was cancelled.
    HungUp,
}

/// Whether a completion finishes its operation or requires a resubmission.
pub(super) enum Step {
    Finished(Outcome),
    Resubmit,
}

fn len32(n: usize) -> u32 {
    u32::try_from(n).expect("one operation moves less than 4 GiB")
}

fn recv(fd: types::Fd, to: &mut [u8], flags: libc::c_int) -> squeue::Entry {
    /// `IORING_RECVSEND_POLL_FIRST` from `linux/io_uring.h`. The previous receive has usually emptied the socket.
    const POLL_FIRST: u16 = 1;
    opcode::Recv::new(fd, to.as_mut_ptr(), len32(to.len())).flags(flags).ioprio(POLL_FIRST).build()
}

impl Operation {
    pub(super) fn write(pieces: Vec<Payload>, offset: u64, flags: i32) -> Operation {
        let len = pieces.iter().map(Payload::len).sum();
        Operation::Write { pieces, vector: Vector::default(), offset, done: 0, len, flags }
    }

    /// Moves `more` to the end of a write that has not been submitted, if its offset `at` continues that write and it
    /// fits. Returns whether it was moved.
    pub(super) fn append(&mut self, at: u64, more: &mut Vec<Payload>) -> bool {
        let Operation::Write { pieces, offset, len, .. } = self else { return false };
        let combined = *len + more.iter().map(Payload::len).sum::<usize>();
        let is_adjacent = *offset + *len as u64 == at;
        if !is_adjacent || combined > COMBINED_WRITE_MAX {
            return false;
        }

        pieces.append(more);
        *len = combined;
        true
    }

    pub(super) fn send(out: Outgoing) -> Operation {
        // SAFETY: `msghdr` is plain data, and all zeroes is a valid message without address, data or control
        // buffers.
        let header = Box::new(ForKernel(unsafe { std::mem::zeroed::<libc::msghdr>() }));
        Operation::Send { out, vector: Vector::default(), header, done: 0 }
    }

    /// Attempts a send without blocking. Returns `None` if some bytes remain to be sent through the ring.
    pub(super) fn send_now(&mut self, fd: RawFd) -> Option<Result<(), Errno>> {
        let Operation::Send { out, vector, header, done } = self else {
            unreachable!("the operation is a send")
        };
        vector.fill(out.slices_from(0));
        header.0.msg_iov = vector.0.as_mut_ptr().cast();
        header.0.msg_iovlen = vector.0.len();
        // SAFETY: the header points to this operation's iovec array, which points to this operation's
        // buffers. All are borrowed for the duration of the call, which does not block and retains no
        // pointer.
        let result =
            unsafe { libc::sendmsg(fd, &raw const header.0, libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL) };
        match usize::try_from(result) {
            Ok(sent) if sent == out.len => Some(Ok(())),
            Ok(sent) => {
                *done = sent;
                None
            }
            Err(_) => match std::io::Error::last_os_error().raw_os_error().unwrap_or(libc::EIO) {
                libc::EAGAIN | libc::EINTR | libc::ENOBUFS | libc::ENOMEM => None,
                errno => Some(Err(errno)),
            },
        }
    }

    /// Returns the memory of a finished send.
    pub(super) fn into_outgoing(self) -> Outgoing {
        let Operation::Send { out, .. } = self else { unreachable!("the operation is a send") };
        out
    }

    /// Builds the submission for the remaining part of the operation.
    pub(super) fn entry(&mut self, target: Target) -> squeue::Entry {
        let fd = target.fd;
        let entry = match self {
            Operation::Read { buf, offset, done } => {
                let rest = &mut buf.bytes_mut()[*done..];
                opcode::Read::new(fd, rest.as_mut_ptr(), len32(rest.len()))
                    .offset(*offset + *done as u64)
                    .build()
            }
            Operation::Write { pieces, vector, offset, done, flags, .. } => {
                let at = *offset + *done as u64;
                vector.fill(skip_bytes(pieces.iter().map(Payload::bytes), *done));
                match vector.0.as_slice() {
                    [ForKernel(one)] => opcode::Write::new(fd, one.iov_base.cast(), len32(one.iov_len))
                        .offset(at)
                        .rw_flags(*flags)
                        .build(),
                    many => opcode::Writev::new(fd, many.as_ptr().cast(), len32(many.len()))
                        .offset(at)
                        .rw_flags(*flags)
                        .build(),
                }
            }
            Operation::Punch { offset, len } => opcode::Fallocate::new(fd, *len)
                .offset(*offset)
                .mode(libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE)
                .build(),
            Operation::Flush => opcode::Fsync::new(fd).flags(types::FsyncFlags::DATASYNC).build(),
            Operation::Recv { buf, at } => recv(fd, &mut buf[*at..], 0),
            Operation::RecvPages { buf, range } => {
                recv(fd, &mut buf.bytes_mut()[range.clone()], libc::MSG_WAITALL)
            }
            Operation::Send { out, vector, header, done } => {
                let flags = libc::MSG_NOSIGNAL | libc::MSG_WAITALL;
                vector.fill(out.slices_from(*done));
                if let [ForKernel(one)] = vector.0.as_slice() {
                    opcode::Send::new(fd, one.iov_base.cast(), len32(one.iov_len)).flags(flags).build()
                } else {
                    header.0.msg_iov = vector.0.as_mut_ptr().cast();
                    header.0.msg_iovlen = vector.0.len();
                    opcode::SendMsg::new(fd, &raw const header.0).flags(flags.cast_unsigned()).build()
                }
            }
            // Without `SOCK_NONBLOCK`, because io_uring would then return EAGAIN on the new socket instead of
            // waiting.
            Operation::Accept => opcode::Accept::new(fd, std::ptr::null_mut(), std::ptr::null_mut())
                .flags(libc::SOCK_CLOEXEC)
                .build(),
            Operation::Ublk(command) => command.entry(fd),
            Operation::Event { polling: true, .. } => {
                opcode::PollAdd::new(fd, u32::try_from(libc::POLLIN).expect("poll flags are positive"))
                    .build()
            }
            Operation::Event { value, .. } => {
                opcode::Read::new(fd, value.as_mut_ptr(), len32(value.len())).build()
            }
            Operation::HangUp => {
                let events = u32::try_from(libc::POLLRDHUP).expect("poll flags are positive");
                opcode::PollAdd::new(fd, events).build()
            }
        };
        entry.flags(target.flags)
    }

    /// Interprets a completion's `result`. `retry` is false if the descriptor or the ring is being closed.
    pub(super) fn completed(&mut self, result: i32, retry: bool) -> Step {
        // A read of a non-blocking eventfd that finds nothing turns into a poll, and a finished poll into a read again.
        if let Operation::Event { polling, .. } = self
            && retry
            && (*polling || -result == libc::EAGAIN)
        {
            *polling = !*polling;
            return Step::Resubmit;
        }
        if retry && matches!(-result, libc::EINTR | libc::EAGAIN) {
            return Step::Resubmit;
        }

        let transferred = usize::try_from(result).map_err(|_| -result);
        match self {
            Operation::Read { buf, done, .. } => match advance(transferred, done, buf.bytes().len()) {
                Err(errno) => Step::Finished(Outcome::Read(Err(errno))),
                Ok(Progress::Partial) => Step::Resubmit,
                Ok(Progress::Complete) => Step::Finished(Outcome::Read(Ok(std::mem::take(buf)))),
            },
            Operation::Write { done, len, .. } => match advance(transferred, done, *len) {
                Err(errno) => Step::Finished(Outcome::Written(Err(errno))),
                Ok(Progress::Partial) => Step::Resubmit,
                Ok(Progress::Complete) => Step::Finished(Outcome::Written(Ok(()))),
            },
            Operation::Punch { .. } => Step::Finished(Outcome::Written(transferred.map(drop))),
            Operation::Flush => Step::Finished(Outcome::Flushed(transferred.map(drop))),
            Operation::Recv { buf, .. } => {
                Step::Finished(Outcome::Received(transferred, std::mem::take(buf)))
            }
            Operation::RecvPages { buf, .. } => {
                Step::Finished(Outcome::ReceivedPages(transferred, std::mem::take(buf)))
            }
            Operation::Send { out, done, .. } => {
                if let Ok(sent) = transferred {
                    *done += sent;
                    if *done < out.len && retry && sent > 0 {
                        return Step::Resubmit;
                    }
                }
                let result =
                    if *done == out.len { Ok(()) } else { Err(transferred.err().unwrap_or(libc::EPIPE)) };
                Step::Finished(Outcome::Sent(result, std::mem::take(out)))
            }
            Operation::Accept => Step::Finished(Outcome::Accepted(transferred.map(|_| {
                // SAFETY: the result of a successful accept is a new descriptor that has no other owner.
                unsafe { OwnedFd::from_raw_fd(result) }
            }))),
            Operation::Event { .. } => Step::Finished(Outcome::Event),
            Operation::Ublk(_) => Step::Finished(Outcome::Fetched(transferred.map(drop))),
            Operation::HangUp => Step::Finished(Outcome::HungUp),
        }
    }
}

/// How much of a drive read or write has been transferred.
enum Progress {
    Partial,
    Complete,
}

/// Advances `done` after a part of a drive read or write of `len` bytes. The remainder
/// restarts at a block boundary, as `O_DIRECT` requires. Progress of less than a block is an error, because a
/// drive does not end within a valid request.
fn advance(transferred: Result<usize, Errno>, done: &mut usize, len: usize) -> Result<Progress, Errno> {
    let transferred = transferred?;
    let at = *done + transferred;
    if at >= len {
        return Ok(Progress::Complete);
    }
    if transferred < BLOCK {
        return Err(libc::EIO);
    }
    *done = at / BLOCK * BLOCK;
    Ok(Progress::Partial)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn step(operation: &mut Operation, result: i32) -> &'static str {
        match operation.completed(result, true) {
            Step::Finished(Outcome::Read(Ok(_)) | Outcome::Written(Ok(())) | Outcome::Sent(Ok(()), _)) => {
                "done"
            }
            Step::Finished(_) => "failed",
            Step::Resubmit => "again",
        }
    }

    #[test]
    fn short_write_resumes_at_a_block_boundary() {
        let mut operation = Operation::write([Payload::copy_of(&[7; 3 * BLOCK])].into(), 0, 0);
        assert_eq!(step(&mut operation, 5000), "again");
        assert!(matches!(operation, Operation::Write { done: BLOCK, .. }));
        assert_eq!(step(&mut operation, 2 * i32::try_from(BLOCK).unwrap()), "done");
    }

    #[test]
    fn interrupted_operations_are_repeated_and_errors_are_not() {
        let mut operation = Operation::Read { buf: PageBuf::zeroed(2), offset: 0, done: 0 };
        assert_eq!(step(&mut operation, -libc::EINTR), "again");
        assert_eq!(step(&mut operation, -libc::EAGAIN), "again");
        assert_eq!(step(&mut operation, -libc::EIO), "failed");
        assert_eq!(step(&mut operation, 0), "failed", "a read that transfers nothing is an error");
    }

    #[test]
    fn partial_send_resumes_after_the_sent_bytes() {
        let mut out = Outgoing::default();
        out.push(vec![1; 10]);
        out.payload(Payload::copy_of(&[2; 8 * BLOCK]), 100, 20_000);
        out.write(&[3; 5]);
        let mut operation = Operation::send(out);
        assert_eq!(step(&mut operation, 15), "again");
        let Operation::Send { out, vector, done, .. } = &mut operation else { unreachable!() };
        vector.fill(out.slices_from(*done));
        let lens: Vec<usize> = vector.0.iter().map(|v| v.0.iov_len).collect();
        assert_eq!(lens, [20_000 - 5, 5]);
        assert_eq!(step(&mut operation, 20_000), "done");
    }
}
