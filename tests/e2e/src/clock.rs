//! Accelerates time for the programs of a cluster, which load `tools/instruments/clock.c`.
//!
//! The date names rewind points and makes schedules due, and the uptime expires history. See
//! `docs/design/building.md#the-aged-site`.

use crate::{Host, binaries};
use anyhow::Result;
use rustix::mm::{MapFlags, ProtFlags};
use std::fs::File;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::UNIX_EPOCH;
use tempfile::TempDir;

/// The milliseconds in a minute.
pub const MINUTE_MS: u64 = 60_000;

/// By how much each clock is ahead, in two's complement. The library has the same layout.
#[repr(C)]
struct Offsets {
    date_ms: AtomicU64,
    uptime_ms: AtomicU64,
}

/// Clocks that run in real time between the caller's steps. It must outlive the clusters that use it.
pub struct Clock {
    ahead: &'static Offsets,
    _files: TempDir,
}

impl Clock {
    /// Returns a clock that every program follows which `host` starts from now on.
    pub fn install(host: &mut Host) -> Result<Clock> {
        let files = tempfile::tempdir()?;
        let library = files.path().join("clock.so");
        binaries::compile_instrument("clock", "-shared -fPIC", &library)?;
        let path = files.path().join("offsets");
        let file = File::create_new(&path)?;
        let len = size_of::<Offsets>();
        file.set_len(len as u64)?;
        let access = ProtFlags::READ | ProtFlags::WRITE;
        // SAFETY: the mapping is aligned, holds zeroes and is never removed. Other processes only read it, atomically.
        let ahead = unsafe {
            &*rustix::mm::mmap(std::ptr::null_mut(), len, access, MapFlags::SHARED, &file, 0)?
                .cast::<Offsets>()
        };
        host.variables.extend([("LD_PRELOAD", library), ("BLOCKD_CLOCK_FILE", path)]);
        Ok(Clock { ahead, _files: files })
    }

    /// Returns the programs' date in Unix milliseconds.
    pub fn date_ms(&self) -> Result<u64> {
        Ok(u64::try_from(UNIX_EPOCH.elapsed()?.as_millis())?.wrapping_add(self.ahead.date_ms.load(SeqCst)))
    }

    /// Moves the date to the next multiple of `period_ms`, and returns that date. The uptime stays behind.
    pub fn skip_to_next(&self, period_ms: u64) -> Result<u64> {
        let now_ms = self.date_ms()?;
        let next_ms = (now_ms + 1).next_multiple_of(period_ms);
        self.ahead.date_ms.fetch_add(next_ms - now_ms, SeqCst);
        Ok(next_ms)
    }

    /// Makes the programs' date differ from the real one by `offset_ms`, which may be negative.
    pub fn set_date_offset(&self, offset_ms: i64) {
        self.ahead.date_ms.store(offset_ms.cast_unsigned(), SeqCst);
    }

    /// Adds all skipped time to the uptime. To the leader, this looks like a pause of its process: seals in progress
    /// time out, and new ones wait for the next heartbeats.
    pub fn catch_up(&self) {
        self.ahead.uptime_ms.store(self.ahead.date_ms.load(SeqCst), SeqCst);
    }
}
