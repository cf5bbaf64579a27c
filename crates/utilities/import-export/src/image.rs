//! The copy loop that `volume import` and `volume export` share.
//!
//! A thread reads the source and skips its holes and zeroes, while the calling thread writes the data. The calling
//! thread never blocks on the source, so it notices a signal even if the source is a silent pipe.

use crate::cluster::{Observer, next_read, query_ranges, windows};
use crate::stream_export::zero_runs;
use crate::{Ranges, Result, interrupt};
use client::nbd_client::Client;
use errors::{ErrorCode, Failure};
use nbd::client::Command;
use nbd::wire::allocation;
use proto::limits::EXTENT;
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;
use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io::Read;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::{Duration, Instant};

/// The size of one read. Every NBD server must accept it.
const PIECE_BYTES: u64 = 1 << 20;
/// The number of NBD reads in flight, and of pieces that wait for the writer.
const QUEUE_DEPTH: usize = 8;
const READ_TIMEOUT: Duration = Duration::from_secs(120);

/// The amounts of an image's import or export.
#[derive(Clone, Copy, Debug)]
pub struct Copied {
    /// The size of the volume in bytes.
    pub size: u64,
    /// The bytes that were copied, without holes and zeroes. It is 0 in a dry run.
    pub data_bytes: u64,
}

/// An open raw image.
pub struct Source {
    /// The name for messages.
    pub name: String,
    /// The length in bytes.
    pub size: u64,
    pub reader: Reader,
}

pub enum Reader {
    /// A regular file or a block device.
    Seekable(File),
    /// A pipe, which must deliver exactly the source's size.
    Stream(File),
    Nbd(Box<Client>),
    Closed,
}

impl Drop for Source {
    fn drop(&mut self) {
        if let Reader::Nbd(client) = std::mem::replace(&mut self.reader, Reader::Closed) {
            client.disconnect();
        }
    }
}

/// A part of the source, and the runs in it as [`zero_runs`] returns them.
struct Piece {
    offset: u64,
    bytes: Vec<u8>,
    runs: Vec<(usize, bool)>,
}

/// Returns the error for a source that cannot be read.
pub fn unreadable(name: &str, cause: &impl ToString) -> Failure {
    Failure::new(ErrorCode::IMAGE_UNREADABLE, format!("cannot read {name}")).cause(cause.to_string())
}

impl Source {
    /// Passes the data to `write` in ascending order, and returns the number of bytes that it passed. Everything
    /// else reads as zeroes. Each part starts at a multiple of 4 KiB, and only the last can have an odd length.
    pub fn copy(
        self,
        observer: &dyn Observer,
        mut write: impl FnMut(u64, &[u8]) -> Result<()>,
    ) -> Result<u64> {
        let size = self.size;
        let is_nbd = matches!(self.reader, Reader::Nbd(_));
        let (sender, receiver) = sync_channel(QUEUE_DEPTH);
        let reader = std::thread::spawn(move || self.read(&sender));
        let mut copied = 0;
        let mut write_all = || {
            while let Some(Piece { offset, bytes, runs }) = interrupt::receive(&receiver)? {
                let mut start = 0;
                for (len, is_zero) in runs {
                    if !is_zero {
                        write(offset + start as u64, &bytes[start..start + len])?;
                        copied += len as u64;
                    }
                    start += len;
                }
                observer.progress(offset + bytes.len() as u64, size, copied);
            }
            Ok(())
        };
        let written: Result<()> = write_all();
        drop(receiver);
        // An NBD reader has timeouts, and must get the chance to disconnect. Any other may be blocked for good.
        if written.is_ok() || is_nbd {
            written.and(reader.join().expect("the reader does not panic"))?;
        } else {
            written?;
        }
        Ok(copied)
    }

    fn read(mut self, sender: &SyncSender<Piece>) -> Result<()> {
        let name = self.name.as_str();
        let size = self.size;
        // If the writer has given up, it reports its own error instead of this one.
        let emit = |offset, bytes: Vec<u8>| {
            let piece = Piece { offset, runs: zero_runs(&bytes), bytes };
            sender.send(piece).map_err(|_| Failure::interrupted())
        };
        match &mut self.reader {
            Reader::Seekable(file) => read_seekable(file, name, size, emit),
            Reader::Stream(file) => read_stream(file, name, size, emit),
            Reader::Nbd(client) => read_nbd(client, name, size, emit),
            Reader::Closed => unreachable!("only a dropped source is closed"),
        }
    }
}

/// Turns the ranges that hold data into the ranges to read.
struct Splitter {
    /// The end of the last range that was returned.
    position: u64,
    size: u64,
}

impl Splitter {
    /// Returns reads, as offsets and lengths, that cover the part of `data` that earlier reads have not covered. They
    /// are aligned to extents, because a source may report data at any byte.
    fn split(&mut self, data: Range<u64>) -> impl Iterator<Item = (u64, u32)> + use<> {
        let start = (data.start - data.start % EXTENT as u64).max(self.position);
        let end = data.end.next_multiple_of(EXTENT as u64).min(self.size).max(start);
        self.position = end;
        let offsets = (0..(end - start).div_ceil(PIECE_BYTES)).map(move |index| start + index * PIECE_BYTES);
        offsets
            .map(move |offset| (offset, u32::try_from(PIECE_BYTES.min(end - offset)).expect("at most 1 MiB")))
    }
}

fn read_seekable(
    file: &File,
    name: &str,
    size: u64,
    emit: impl Fn(u64, Vec<u8>) -> Result<()>,
) -> Result<()> {
    let failed = |error| unreadable(name, &error).fix("check the source and the kernel log (dmesg)");
    let mut splitter = Splitter { position: 0, size };
    while splitter.position < size {
        let data = match seek(file, SeekFrom::Data(splitter.position)) {
            Ok(start) => start..seek(file, SeekFrom::Hole(start)).unwrap_or(size),
            Err(Errno::NXIO) => break,
            // Block devices and some file systems do not report holes.
            Err(_) => splitter.position..size,
        };
        for (offset, len) in splitter.split(data) {
            let mut bytes = vec![0; len as usize];
            file.read_exact_at(&mut bytes, offset).map_err(failed)?;
            emit(offset, bytes)?;
        }
    }
    Ok(())
}

fn read_stream(file: &File, name: &str, size: u64, emit: impl Fn(u64, Vec<u8>) -> Result<()>) -> Result<()> {
    let read = |len: u32| {
        let mut bytes = Vec::with_capacity(len as usize);
        file.take(len.into()).read_to_end(&mut bytes).map(|_| bytes).map_err(|e| Failure::io(name, &e))
    };
    let mismatch = |message: String| {
        Failure::new(ErrorCode::IMAGE_SIZE_MISMATCH, message)
            .fix("give the exact length of the image with --size, and check the program that writes it")
    };
    for (offset, len) in (Splitter { position: 0, size }).split(0..size) {
        let bytes = read(len)?;
        if bytes.len() < len as usize {
            return Err(mismatch(format!(
                "{name} ended after {} of {size} bytes",
                offset + bytes.len() as u64
            )));
        }
        emit(offset, bytes)?;
    }
    if read(1)?.is_empty() { Ok(()) } else { Err(mismatch(format!("{name} has more than {size} bytes"))) }
}

fn read_nbd(
    client: &mut Client,
    name: &str,
    size: u64,
    emit: impl Fn(u64, Vec<u8>) -> Result<()>,
) -> Result<()> {
    let failed = |error| unreadable(name, &error).fix("check the source, and run the command again");
    let mut splitter = Splitter { position: 0, size };
    for (offset, len) in windows(size) {
        let mut data = Ranges::single(offset, len);
        if client.negotiated().context.is_some() {
            // A hole without this flag may still have contents, for example in a backing file.
            data = data.without(&query_ranges(client, (offset, len), allocation::ZERO).map_err(failed)?);
        }
        let mut reads = data.iter().flat_map(|(offset, len)| splitter.split(offset..offset + len));
        // Replies arrive in any order, but the pieces must be emitted in the order of the requests.
        let mut pending = VecDeque::new();
        let mut arrived = BTreeMap::new();
        loop {
            for (offset, len) in reads.by_ref().take(QUEUE_DEPTH - pending.len()) {
                pending
                    .push_back((client.submit(Command::Read { offset, len, dont_fragment: false }), offset));
            }
            let Some((cookie, offset)) = pending.pop_front() else { break };
            client.send().map_err(failed)?;
            while !arrived.contains_key(&cookie) {
                let (completed, bytes) = next_read(client, Instant::now() + READ_TIMEOUT).map_err(failed)?;
                arrived.insert(completed, bytes);
            }
            emit(offset, arrived.remove(&cookie).expect("the read has arrived"))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Silent;

    impl Observer for Silent {
        fn progress(&self, _: u64, _: u64, _: u64) {}
        fn warn(&self, _: &str) {}
    }

    #[test]
    fn reads_are_aligned_and_do_not_overlap() {
        let mut splitter = Splitter { position: 0, size: 2 * PIECE_BYTES + 100 };
        let mut split = |data| splitter.split(data).collect::<Vec<_>>();
        assert_eq!(split(70_000..70_001), [(65_536, 65_536)]);
        assert_eq!(split(80_000..90_000), []);
        assert_eq!(split(131_000..131_073), [(131_072, 65_536)]);
        assert_eq!(split(PIECE_BYTES + 1..2 * PIECE_BYTES + 100), [(1 << 20, 1 << 20), (2 << 20, 100)]);
    }

    #[test]
    fn holes_and_zeroes_are_skipped() {
        let file = tempfile::tempfile().unwrap();
        file.write_all_at(&vec![0; 1 << 20], 0).unwrap();
        file.write_all_at(&[1; 10], 8192).unwrap();
        file.write_all_at(&[2; 10], 8 << 20).unwrap();
        let source = Source { name: "test".into(), size: (8 << 20) + 10, reader: Reader::Seekable(file) };
        let mut parts = Vec::new();
        let copied = source.copy(&Silent, |offset, bytes| {
            parts.push((offset, bytes.len()));
            Ok(())
        });
        assert_eq!((copied, parts), (Ok(12_298), vec![(0, 12_288), (8 << 20, 10)]));
    }
}
