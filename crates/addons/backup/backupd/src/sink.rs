//! The held volume to which a restore writes.

use crate::connection::Connection;
use crate::space::Reservation;
use bytes::Bytes;
use grpc::v1::LostRange;
use nbd::wire::allocation;
use repository::{BoxFuture, Sink, Source, join_ranges};
use schema::rows::LostRanges;
use std::io;
use std::ops::Range;
use std::sync::Mutex;

/// The most lost ranges that a task lists. They must fit into its row.
const LOST_RANGES_MAX: usize = 1000;
/// The most bytes that one request marks as lost.
const MARK_BYTES: u64 = 1 << 20;
/// Volumes are addressed in blocks of this size.
const BLOCK_BYTES: u64 = 4096;

pub struct VolumeSink {
    pub connection: Connection,
    pub space: Reservation,
    /// Whether each write is read back at once, because no comparison of the whole volume follows.
    reads_back: bool,
    /// The first offset at which the volume has not returned the written data.
    mismatch: Mutex<Option<u64>>,
    /// The ranges that this attempt has marked as lost.
    lost: Mutex<Vec<Range<u64>>>,
}

impl VolumeSink {
    pub fn new(connection: Connection, space: Reservation, reads_back: bool) -> VolumeSink {
        VolumeSink { connection, space, reads_back, mismatch: Mutex::default(), lost: Mutex::default() }
    }

    pub fn mismatch(&self) -> Option<u64> {
        *os::locked(&self.mismatch)
    }

    /// Adds this attempt's lost ranges below `end` to those of the `earlier` attempts.
    pub fn lost_below(&self, earlier: Option<&LostRanges>, end: u64) -> Option<LostRanges> {
        let mut lost = earlier.cloned().unwrap_or_default();
        let mut ranges = os::locked(&self.lost).clone();
        ranges.retain(|range| range.end <= end);
        for range in join_ranges(ranges) {
            let length = range.end - range.start;
            lost.bytes += length;
            match lost.ranges.last_mut() {
                Some(last) if last.offset + last.length == range.start => last.length += length,
                _ => lost.ranges.push(LostRange { offset: range.start, length, partial: false }),
            }
        }
        lost.ranges.truncate(LOST_RANGES_MAX);
        (lost.bytes > 0).then_some(lost)
    }
}

impl Sink for VolumeSink {
    fn write(&self, offset: u64, data: Bytes) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            self.space.write(&self.connection, offset, data.clone()).await?;
            if self.reads_back && self.connection.read(offset, data.len()).await? != data {
                os::locked(&self.mismatch).get_or_insert(offset);
                return Err(io::Error::new(io::ErrorKind::InvalidData, "the volume has returned other data"));
            }
            Ok(())
        })
    }

    fn zero(&self, offset: u64, length: u64) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(self.connection.zero(offset, length))
    }

    fn lose(&self, offset: u64, length: u64) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            let end = (offset + length).next_multiple_of(BLOCK_BYTES).min(self.connection.size);
            let mut start = offset;
            while start < end {
                let length = MARK_BYTES.min(end - start);
                self.connection.mark_lost(start, length).await?;
                start += length;
            }
            os::locked(&self.lost).push(offset..offset + length);
            Ok(())
        })
    }

    fn flush(&self) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(self.connection.flush())
    }
}

/// The volume's present contents, with which a backup is compared.
impl Source for VolumeSink {
    fn read(&self, offset: u64, length: usize) -> BoxFuture<'_, io::Result<Bytes>> {
        Box::pin(self.connection.read(offset, length))
    }

    fn allocated(&self, range: Range<u64>) -> BoxFuture<'_, io::Result<Vec<Range<u64>>>> {
        Box::pin(self.connection.ranges(range, |flags| flags & u64::from(allocation::ZERO) == 0))
    }

    fn changed(&self, range: Range<u64>) -> BoxFuture<'_, io::Result<Vec<Range<u64>>>> {
        Box::pin(async move { Ok(vec![range]) })
    }
}
