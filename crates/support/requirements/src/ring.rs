//! Creates the io_uring instance, and translates setup failures into actionable errors.

use crate::Unmet;
use io_uring::IoUring;
use rustix::io::Errno;
use std::io;

/// Size of the submission queue. An iteration that queues more operations makes an additional system call.
const SUBMISSION_ENTRIES: u32 = 512;
/// Size of the completion queue. It normally holds everything in flight, and the kernel buffers any overflow.
const COMPLETION_ENTRIES: u32 = 8192;
/// The limit on kernel threads for drive operations that block. With the default of four per CPU, one hung drive
/// could occupy them all and stall the other drives. Threads start only while the existing ones are blocked.
const DRIVE_WORKERS_MAX: u32 = 1024;

/// Creates the ring of a shard. Only the calling thread may submit to it.
///
/// # Errors
///
/// Fails if io_uring is absent, forbidden or too old, or if the limit on locked memory is reached.
pub fn create() -> Result<IoUring, Unmet> {
    build().map_err(|error| explain(&error, Restrictions::read()))
}

/// Checks that this user can create `count` more rings. Each shard of each node has one.
///
/// # Errors
///
/// Fails like [`create`].
pub fn check(count: u32) -> Result<(), Unmet> {
    // The rings must exist together, because the kernel adds up the locked memory of all processes of a user.
    (0..count).map(|_| create()).collect::<Result<Vec<_>, _>>().map(drop)
}

fn build() -> io::Result<IoUring> {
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
    // A seccomp filter may allow the setup, but not the use.
    uring.submit()?;
    Ok(uring)
}

/// The settings that can keep a process from using io_uring.
#[derive(Clone, Copy, Debug)]
pub struct Restrictions {
    /// Whether the sysctl `kernel.io_uring_disabled` exists and is not 0.
    pub is_disabled: bool,
    /// Whether the process has a seccomp filter.
    pub is_filtered: bool,
}

impl Restrictions {
    fn read() -> Restrictions {
        let sysctl = std::fs::read_to_string("/proc/sys/kernel/io_uring_disabled");
        Restrictions {
            is_disabled: sysctl.is_ok_and(|value| value.trim() != "0"),
            is_filtered: crate::proc_field("/proc/self/status", "Seccomp:").is_some_and(|mode| mode != 0),
        }
    }
}

/// Returns the likely cause of an error of io_uring's system calls, and its remedy.
pub fn explain(error: &io::Error, restrictions: Restrictions) -> Unmet {
    let (problem, remedy) = match Errno::from_io_error(error) {
        Some(Errno::PERM) if restrictions.is_disabled => (
            "io_uring is disabled by the sysctl kernel.io_uring_disabled",
            "run `sysctl kernel.io_uring_disabled=0` as root on the host, or set it to 1 and \
             kernel.io_uring_group to a group of this user",
        ),
        // Docker's default profile returns EPERM, and Podman's ENOSYS.
        Some(Errno::PERM | Errno::ACCESS | Errno::NOSYS) if restrictions.is_filtered => (
            "io_uring is blocked, probably by a container's seccomp profile",
            "add `--security-opt seccomp=unconfined` to `docker run` or `podman run`, or allow io_uring_setup, \
             io_uring_enter and io_uring_register in the profile",
        ),
        Some(Errno::PERM | Errno::ACCESS) => (
            "io_uring is denied, probably by SELinux or AppArmor",
            "allow io_uring in that policy, or add `--security-opt label=disable --security-opt \
             apparmor=unconfined` to `docker run` or `podman run`",
        ),
        Some(Errno::NOSYS) => ("this kernel has no io_uring", "use Linux 6.1 or newer with CONFIG_IO_URING"),
        Some(Errno::INVAL) => ("this kernel's io_uring is too old", "use Linux 6.1 or newer"),
        Some(Errno::NOMEM) => (
            "io_uring cannot lock enough memory",
            "raise RLIMIT_MEMLOCK: run `sudo prlimit --memlock=unlimited --pid $$` in this shell, add \
             `--ulimit memlock=-1` to `docker run` or `podman run`, or set LimitMEMLOCK=infinity in the systemd unit",
        ),
        _ => ("io_uring cannot be set up", "check the limits of this process with `ulimit -a`"),
    };
    Unmet::new(format!("{problem}: {error}"), remedy)
}
