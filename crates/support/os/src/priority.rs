//! Scheduling and memory priority of the daemons.
//!
//! metad uses little CPU but must run promptly. On a busy machine, every step of Raft waits in the run queue. A
//! command takes about a dozen steps, and a leader whose heartbeats are late gets replaced. metad therefore runs ahead
//! of ordinary threads, as cluster membership daemons commonly do. Without `CAP_SYS_NICE` the priority stays
//! unchanged. See `docs/design/metadata-servers.md#priority`.

use std::io;

/// The lowest real-time priority, which still preempts every ordinary thread.
const LOWEST_REALTIME_PRIORITY: libc::c_int = 1;

fn schedule(policy: libc::c_int, priority: libc::c_int) -> io::Result<()> {
    let param = libc::sched_param { sched_priority: priority };
    // SAFETY: the call only reads `param`, which outlives it. Process id 0 selects the calling thread.
    #[expect(unsafe_code, reason = "neither std nor rustix wraps sched_setscheduler")]
    let status = unsafe { libc::sched_setscheduler(0, policy, &raw const param) };
    if status == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Gives real-time priority to the calling thread and to the threads that it spawns afterwards, if permitted.
pub fn raise() {
    if let Err(error) = schedule(libc::SCHED_RR, LOWEST_REALTIME_PRIORITY) {
        tracing::debug!(%error, "running at normal priority; real-time priority requires CAP_SYS_NICE");
    }
}

/// Gives normal priority to the calling thread and to the threads that it spawns afterwards.
pub fn lower() {
    // Giving up real-time priority needs no privilege.
    let _ = schedule(libc::SCHED_OTHER, 0);
}

/// Runs `work` at normal priority, so that a long computation cannot starve the machine, and then raises the
/// priority again.
pub fn at_normal_priority<T>(work: impl FnOnce() -> T) -> T {
    let lowered = schedule(libc::SCHED_OTHER, 0).is_ok();
    let result = work();
    if lowered {
        raise();
    }
    result
}

/// Tells the kernel that the calling thread, and the threads that it spawns afterwards, serve a block device.
///
/// Their allocations then never wait for writeback, which may be waiting for them. The program's code is also locked
/// in memory, because reading it back would need free pages. Call this early, since all current mappings are locked.
///
/// # Errors
/// Fails without `CAP_SYS_RESOURCE` and `CAP_IPC_LOCK`.
pub fn become_io_flusher() -> io::Result<()> {
    /// From `linux/prctl.h`.
    const PR_SET_IO_FLUSHER: libc::c_int = 57;
    let [on, unused]: [libc::c_ulong; 2] = [1, 0];
    // SAFETY: both calls take only integers, and change no memory.
    #[expect(unsafe_code, reason = "std wraps neither call")]
    let succeeded = unsafe {
        libc::prctl(PR_SET_IO_FLUSHER, on, unused, unused, unused) == 0
            && libc::mlockall(libc::MCL_CURRENT) == 0
    };
    if succeeded { Ok(()) } else { Err(io::Error::last_os_error()) }
}
