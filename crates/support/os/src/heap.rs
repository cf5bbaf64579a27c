//! Makes glibc's allocator reuse freed memory during a burst, and return it to the kernel afterwards.
//!
//! By itself, glibc returns only the end of a heap, so one small allocation keeps all free memory below it. A daemon
//! would then stay as large as it was during its busiest rebuild or restore.

#![expect(unsafe_code, reason = "neither std nor rustix wraps mallopt and malloc_trim")]

use std::io;
use std::time::Duration;

/// The largest mmap threshold that glibc accepts, in bytes. With a lower one, every large request would map new memory,
/// and the page faults would cost more than the request itself.
const MMAP_THRESHOLD: libc::c_int = 32 << 20;
/// The time between two releases. A thread that allocates during a release has to wait for it.
const RELEASE_INTERVAL: Duration = Duration::from_secs(20);

/// How many heaps a process has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Heaps {
    /// Threads have their own heaps, so that they do not wait for each other.
    PerThread,
    /// All threads share one heap. This saves memory if tasks with large buffers move between threads.
    Shared,
}

/// How much free memory a heap keeps at its end. `malloc_trim` shortens only the main thread's heap, so the other
/// heaps may keep this much until the process ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Slack {
    /// Up to 16 MiB, so that a stream of large buffers causes no page faults.
    Large,
    /// About 128 KiB, which is glibc's default.
    Small,
}

impl Slack {
    /// Returns the free bytes at which a heap is shortened.
    fn trim_threshold(self) -> libc::c_int {
        match self {
            Slack::Large => 16 << 20,
            Slack::Small => 128 << 10,
        }
    }

    /// Returns the bytes by which a heap grows at once, and which remain when it is shortened.
    fn top_pad(self) -> libc::c_int {
        match self {
            Slack::Large => 4 << 20,
            Slack::Small => 128 << 10,
        }
    }
}

/// Configures the allocator, and starts a thread that releases free memory. Call it before starting other threads.
///
/// # Errors
/// Fails if the thread cannot be started.
pub fn manage(heaps: Heaps, slack: Slack) -> io::Result<()> {
    // SAFETY: `mallopt` takes only integers, and no other thread is running yet.
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, MMAP_THRESHOLD);
        libc::mallopt(libc::M_TRIM_THRESHOLD, slack.trim_threshold());
        libc::mallopt(libc::M_TOP_PAD, slack.top_pad());
        if heaps == Heaps::Shared {
            libc::mallopt(libc::M_ARENA_MAX, 1);
        }
    }
    let release_regularly = || {
        loop {
            std::thread::sleep(RELEASE_INTERVAL);
            // SAFETY: the call takes no pointers, and locks each heap while it examines it.
            unsafe { libc::malloc_trim(0) };
        }
    };
    std::thread::Builder::new().name("heap".into()).spawn(release_regularly).map(drop)
}
