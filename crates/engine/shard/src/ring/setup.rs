//! Creates the io_uring instance, and translates setup failures into actionable errors.

use io_uring::IoUring;
use std::io;

/// Size of the submission queue. An iteration that queues more operations makes an additional system call.
const SUBMISSION_ENTRIES: u32 = 512;
/// Size of the completion queue. It normally holds everything in flight, and the kernel buffers any overflow.
const COMPLETION_ENTRIES: u32 = 8192;
/// The limit on kernel threads for drive operations that block. With the default of four per CPU, one hung drive
/// could occupy them all and stall the other drives. Threads start only while the existing ones are blocked.
const DRIVE_WORKERS_MAX: u32 = 1024;

/// The reason why io_uring is unavailable.
#[derive(Debug, thiserror::Error)]
pub enum RingError {
    /// The kernel was built without io_uring.
    #[error("this kernel has no io_uring (ENOSYS). Remedy: use Linux 6.1 or newer with CONFIG_IO_URING")]
    Absent,
    #[error(
        "io_uring is disabled for this process: kernel.io_uring_disabled = {0}. Remedy: sysctl \
         kernel.io_uring_disabled=0, or set it to 1 and set kernel.io_uring_group to blockd's group"
    )]
    /// The sysctl `kernel.io_uring_disabled` has this nonzero value.
    Disabled(u32),
    #[error(
        "io_uring is not permitted (EPERM), probably by a container's seccomp profile. Remedy: allow \
         io_uring_setup, io_uring_enter and io_uring_register, or run blockd outside the container"
    )]
    /// A security policy denies the system call.
    Forbidden,
    #[error(
        "this kernel's io_uring is too old: it lacks SINGLE_ISSUER or DEFER_TASKRUN (EINVAL). Remedy: use Linux 6.1 or newer"
    )]
    /// The kernel lacks a required setup flag.
    TooOld,
    #[error(
        "not enough locked memory for a ring (ENOMEM). Remedy: raise RLIMIT_MEMLOCK (LimitMEMLOCK=infinity)"
    )]
    /// The limit on locked memory is too low.
    NoMemory,
    /// Setup failed for another reason.
    #[error("io_uring_setup failed: {0}")]
    Other(io::Error),
}

/// Creates a ring that only the calling thread may submit to.
pub(super) fn build() -> io::Result<IoUring> {
    let uring = IoUring::builder()
        .setup_single_issuer()
        .setup_defer_taskrun()
        .setup_coop_taskrun()
        .setup_taskrun_flag()
        .setup_submit_all()
        .setup_cqsize(COMPLETION_ENTRIES)
        .setup_clamp()
        .build(SUBMISSION_ENTRIES)?;
    // The second value leaves the limit for sockets unchanged. If the call fails, the default limit applies.
    let _ = uring.submitter().register_iowq_max_workers(&mut [DRIVE_WORKERS_MAX, 0]);
    Ok(uring)
}

/// Reads `kernel.io_uring_disabled`, if the kernel has that setting.
pub(super) fn disabled_sysctl() -> Option<u32> {
    std::fs::read_to_string("/proc/sys/kernel/io_uring_disabled").ok()?.trim().parse().ok()
}

/// Classifies a setup error, given the value of `kernel.io_uring_disabled`.
pub(super) fn explain(error: io::Error, disabled: Option<u32>) -> RingError {
    match error.raw_os_error() {
        Some(libc::ENOSYS) => RingError::Absent,
        Some(libc::EPERM | libc::EACCES) => match disabled {
            Some(n) if n > 0 => RingError::Disabled(n),
            _ => RingError::Forbidden,
        },
        Some(libc::EINVAL) => RingError::TooOld,
        Some(libc::ENOMEM) => RingError::NoMemory,
        _ => RingError::Other(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn setup_errors_name_their_cause_and_remedy() {
        for (errno, disabled, words) in [
            (libc::ENOSYS, None, "no io_uring (ENOSYS). Remedy: use Linux 6.1"),
            (libc::EPERM, Some(2), "kernel.io_uring_disabled = 2. Remedy: sysctl kernel.io_uring_disabled=0"),
            (libc::EPERM, Some(0), "seccomp profile. Remedy: allow io_uring_setup"),
            (libc::EPERM, None, "seccomp"),
            (libc::EINVAL, Some(0), "too old"),
            (libc::ENOMEM, Some(0), "RLIMIT_MEMLOCK"),
            (libc::EMFILE, Some(0), "io_uring_setup failed: Too many open files"),
        ] {
            let text = explain(io::Error::from_raw_os_error(errno), disabled).to_string();
            assert!(text.contains(words), "{errno}: {text}");
        }
    }
}
