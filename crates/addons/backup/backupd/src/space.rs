//! Reserves the space that writing a backup to a volume takes, and keeps the data thin.
//!
//! The drives compress data only after it has settled. A compressed volume may therefore fit although its data does not
//! fit all at once. Its restore reserves the compressed size, and waits for the compression whenever the drives are full.

use crate::connection::Connection;
use crate::format::{ALLOCATED, COMPRESSED_PERCENT};
use crate::{Daemon, Error, Job, Result};
use bytes::Bytes;
use client::control::Rpc;
use client::space;
use errors::ErrorCode;
use futures_util::future::try_join_all;
use grpc::v1;
use nbd::wire::allocation;
use proto::limits::EXTENT;
use repository::Manifest;
use schema::rows::Start;
use std::io;
use std::ops::Range;
use std::time::{Duration, Instant};
use tokio::sync::Mutex;

/// The bytes whose block status is requested at once.
pub const WINDOW: u64 = 1 << 30;
/// The extents in a repository's chunk of the default size.
const EXTENTS_PER_CHUNK: u64 = 16;
/// Added to the two periods of `settle_time` within which data is compressed, for the work itself and the heartbeats.
const COMPRESSION_MARGIN: Duration = Duration::from_secs(30);

/// Returns the byte range of the window `index` of an export.
pub fn window(connection: &Connection, index: u64) -> Range<u64> {
    index * WINDOW..connection.size.min((index + 1) * WINDOW)
}

pub fn status_error(volume: &str, error: &io::Error) -> Error {
    Error::new(ErrorCode::TRANSFER_FAILED, format!("cannot read the block status of volume {volume}"))
        .cause(error.to_string())
        .fix("blockctl status")
        .temporary()
}

/// Returns the property [`ALLOCATED`] of a backup.
pub fn recorded(manifest: &Manifest) -> Option<u64> {
    manifest.properties.get(ALLOCATED)?.parse().ok()
}

/// Returns the value for [`COMPRESSED_PERCENT`].
pub fn compressed_percent(volume: &v1::Volume) -> Option<u64> {
    let used = u128::from(volume.used.filter(|_| volume.compression)?);
    u64::try_from((used * 100).checked_div(used + u128::from(volume.saved))?).ok()
}

/// Returns for how long the data that was written to a volume may still shrink, if the drives compress it.
async fn compression_time(daemon: &Daemon, volume: &v1::Volume) -> Result<Option<Duration>> {
    if !volume.compression {
        return Ok(None);
    }
    let settings = daemon.control.call(v1::GetConfigRequest::default(), Rpc::get_config).await?.settings;
    let settle_time = settings.iter().find(|setting| setting.key == "settle_time");
    let settle_time = settle_time.and_then(|setting| proto::text::parse_duration(&setting.value).ok());
    Ok(settle_time.map(|period| 3 * period + COMPRESSION_MARGIN))
}

/// Returns the bytes in those extents of an export of `volume` that hold data.
pub async fn allocated(connection: &Connection, volume: &str) -> Result<u64> {
    allocated_in(connection, volume, &Vec::from_iter(0..connection.size.div_ceil(WINDOW))).await
}

/// Like [`allocated`], for the windows with these indexes.
pub async fn allocated_in(connection: &Connection, volume: &str, windows: &[u64]) -> Result<u64> {
    let extent = EXTENT as u64;
    let mut bytes = 0;
    for &index in windows {
        let ranges = connection
            .ranges(window(connection, index), |flags| flags & u64::from(allocation::ZERO) == 0)
            .await;
        let ranges = ranges.map_err(|error| status_error(volume, &error))?;
        let mut counted_to = 0;
        for range in ranges {
            let end = range.end.next_multiple_of(extent);
            bytes += end - (range.start / extent * extent).max(counted_to);
            counted_to = end;
        }
    }
    Ok(bytes)
}

/// Estimates the space that a backup adds to a volume which has `present` bytes allocated, and which equals the backup
/// `base` if that is given. In doubt the estimate is low, so that a backup that fits is not refused. The renewals
/// then stop a job that does not fit.
fn estimate(manifest: &Manifest, present: u64, base: Option<&str>) -> u64 {
    // Without a recorded value, the manifest shows only that each of its chunks has at least one extent.
    let whole =
        recorded(manifest).unwrap_or(manifest.data_bytes / EXTENTS_PER_CHUNK).min(manifest.data_bytes);
    // The volume keeps a snapshot of the base, so changed data takes new space too.
    let is_next = base.is_some() && base == manifest.base.as_deref();
    let sparseness = manifest.data_bytes.div_ceil(whole.max(1)).max(1);
    let stored = manifest.bytes_read.saturating_sub(manifest.bytes_omitted);
    let changed = if is_next { (stored / sparseness).min(whole) } else { 0 };
    whole.saturating_sub(present).max(changed)
}

/// Divides `data` into runs of whole extents, and tells for each run whether it is all zeroes.
fn runs(data: &[u8]) -> Vec<(Range<usize>, bool)> {
    static ZEROES: [u8; EXTENT] = [0; EXTENT];
    let mut runs: Vec<(Range<usize>, bool)> = Vec::new();
    for (index, extent) in data.chunks(EXTENT).enumerate() {
        let is_zero = extent == &ZEROES[..extent.len()];
        let range = index * EXTENT..index * EXTENT + extent.len();
        match runs.last_mut() {
            Some((last, was_zero)) if *was_zero == is_zero => last.end = range.end,
            _ => runs.push((range, is_zero)),
        }
    }
    runs
}

/// The space for writing one backup to one volume.
pub struct Reservation {
    volume: String,
    /// Whether the volume reads as zeroes wherever the backup does.
    is_blank: bool,
    /// The bytes that are still expected. A renewal holds the lock, so that no write starts while it is being refused.
    remaining: Mutex<u64>,
    /// See [`compression_time`].
    compression_time: Option<Duration>,
    /// When a write last succeeded.
    written_at: std::sync::Mutex<Instant>,
}

impl Reservation {
    /// Reserves the space for making a volume with these `contents` equal to the backup, from the offset `start` on.
    /// `base` is the backup that `contents` names, if it still exists.
    pub async fn new(
        daemon: &Daemon,
        shown: &v1::Volume,
        connection: &Connection,
        manifest: &Manifest,
        contents: &Start,
        base: Option<&Manifest>,
        start: u64,
    ) -> Result<Reservation> {
        let volume = &shown.name;
        let base = base.filter(|_| start == 0);
        let is_blank = contents.is_zeroes;
        let present = match base.and_then(recorded) {
            Some(bytes) => bytes,
            None if is_blank && start == 0 => 0,
            None => allocated(connection, volume).await?,
        };
        let mut bytes = estimate(manifest, present, base.map(|base| base.id.as_str()));
        let compression_time = compression_time(daemon, shown).await?;
        if compression_time.is_some() {
            // The percentage is that of the data which had settled, so the rest may have made it too high.
            let percent =
                manifest.properties.get(COMPRESSED_PERCENT).and_then(|text| text.parse::<u64>().ok());
            bytes = bytes / 200 * percent.unwrap_or(0).min(100);
        }

        // The data of an earlier attempt may still be waiting for its compression.
        if compression_time.is_none() || start == 0 {
            space::reserve(&daemon.control, volume, bytes).await?;
        }
        Ok(Reservation {
            volume: volume.clone(),
            is_blank,
            remaining: Mutex::new(bytes),
            compression_time,
            written_at: Instant::now().into(),
        })
    }

    /// Returns whether the drives may still free space by compressing the data that was written.
    fn awaits_compression(&self) -> bool {
        self.compression_time.is_some_and(|time| os::locked(&self.written_at).elapsed() < time)
    }

    /// Renews the reservation until that fails, because guests have taken the space or metad is unreachable.
    pub async fn lost(&self, job: &Job) -> Error {
        loop {
            tokio::time::sleep(space::RENEWAL_INTERVAL).await;
            let remaining = self.remaining.lock().await;
            let step = job.task().message.clone();
            while let Err(error) = space::reserve(&job.daemon.control, &self.volume, *remaining).await {
                if !(error.is(ErrorCode::NO_SPACE_FOR_JOB) && self.awaits_compression()) {
                    return error.into();
                }
                job.task().message = format!("{step}: waiting for the drives to compress the restored data");
            }
            job.task().message = step;
        }
    }

    /// Writes a chunk without allocating the extents that hold only zeroes.
    pub async fn write(&self, connection: &Connection, offset: u64, data: Bytes) -> io::Result<()> {
        loop {
            match self.write_once(connection, offset, data.clone()).await {
                // The writes between two renewals can fill a small drive.
                Err(error) if error.kind() == io::ErrorKind::StorageFull && self.awaits_compression() => {
                    tokio::time::sleep(space::RENEWAL_INTERVAL).await;
                }
                result => return result.map(|()| *os::locked(&self.written_at) = Instant::now()),
            }
        }
    }

    async fn write_once(&self, connection: &Connection, offset: u64, data: Bytes) -> io::Result<()> {
        let mut requests = Vec::new();
        let mut bytes = 0;
        for (range, is_zero) in runs(&data) {
            let at = offset + range.start as u64;
            let part = data.slice(range);
            let length = part.len() as u64;
            bytes += if is_zero { 0 } else { length };
            if !(is_zero && self.is_blank) {
                requests.push(async move {
                    if is_zero { connection.zero(at, length).await } else { connection.write(at, part).await }
                });
            }
        }
        let mut remaining = self.remaining.lock().await;
        *remaining = remaining.saturating_sub(bytes);
        drop(remaining);
        try_join_all(requests).await.map(drop)
    }

    /// Ends the reservation after a success. After a failure, it ends with the volume or expires.
    pub async fn release(&self, daemon: &Daemon) {
        space::release(&daemon.control, &self.volume).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_extents_without_any_data_are_left_out() {
        let mut data = vec![0; 4 * EXTENT + 512];
        data[3 * EXTENT - 1] = 1;
        data[3 * EXTENT] = 1;
        assert_eq!(
            runs(&data),
            [(0..2 * EXTENT, true), (2 * EXTENT..4 * EXTENT, false), (4 * EXTENT..data.len(), true)]
        );
    }

    #[test]
    fn the_estimate_counts_only_the_data_that_is_missing() {
        let mut manifest =
            Manifest { data_bytes: 1600, bytes_read: 80, base: Some("a".into()), ..Manifest::default() };
        assert_eq!(estimate(&manifest, 0, None), 100);
        manifest.properties.insert(ALLOCATED.into(), "400".into());
        assert_eq!(estimate(&manifest, 0, None), 400);
        assert_eq!(estimate(&manifest, 300, None), 100);
        assert_eq!(estimate(&manifest, 400, Some("a")), 20);
        manifest.bytes_omitted = 72;
        assert_eq!(estimate(&manifest, 400, Some("a")), 2);
    }
}
