//! A clock that no time server can influence.

use std::time::Duration;

/// Returns the time for which this host has run, without the time in which it was suspended.
///
/// The clock of [`std::time::Instant`] does not jump either, but it changes its pace while the date is being corrected:
/// by up to a twelfth with chrony's defaults.
#[must_use]
pub fn raw_monotonic() -> Duration {
    read(libc::CLOCK_MONOTONIC_RAW)
}

/// Returns the CPU time that the calling thread has used.
#[must_use]
pub fn thread_time() -> Duration {
    read(libc::CLOCK_THREAD_CPUTIME_ID)
}

fn read(clock: libc::clockid_t) -> Duration {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the pointer refers to a local `timespec` that is valid for writes.
    #[expect(unsafe_code, reason = "std lacks these clocks, and rustix bypasses libc, where tests move it")]
    let status = unsafe { libc::clock_gettime(clock, &raw mut time) };
    assert_eq!(status, 0, "Linux has had these clocks since 2.6.28");
    Duration::from_secs(time.tv_sec.cast_unsigned()) + Duration::from_nanos(time.tv_nsec.cast_unsigned())
}
