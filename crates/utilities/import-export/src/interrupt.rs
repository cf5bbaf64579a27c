//! Handling of Ctrl-C, SIGTERM and SIGHUP during an import, the export of an image, or a benchmark.
//!
//! Before the command changes the cluster, a signal ends the process at once. Afterwards, it only sets a flag.
//! The command polls that flag with [`check`] and fails in the normal way, which lets it clean up.

use crate::Result;
use errors::Failure;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::Duration;

const SIGNAL_POLL_INTERVAL: Duration = Duration::from_millis(50);

static DEFERRING: AtomicBool = AtomicBool::new(false);
static SIGNALLED: AtomicBool = AtomicBool::new(false);

/// Records a signal. Returns false if nothing needs cleaning up yet, in which case the caller ends the process.
pub fn request() -> bool {
    let is_deferred = DEFERRING.load(Ordering::SeqCst);
    SIGNALLED.store(is_deferred, Ordering::SeqCst);
    is_deferred
}

/// From now on, a signal makes [`check`] fail instead of ending the process.
pub fn defer() {
    DEFERRING.store(true, Ordering::SeqCst);
}

/// Fails if a deferred signal has arrived.
pub fn check() -> Result<()> {
    if SIGNALLED.load(Ordering::SeqCst) { Err(Failure::interrupted()) } else { Ok(()) }
}

/// Waits for the next message, or returns `None` once the sender is gone. Fails if a signal arrives.
pub fn receive<T>(receiver: &Receiver<T>) -> Result<Option<T>> {
    loop {
        check()?;
        match receiver.recv_timeout(SIGNAL_POLL_INTERVAL) {
            Ok(message) => return Ok(Some(message)),
            Err(RecvTimeoutError::Disconnected) => return Ok(None),
            Err(RecvTimeoutError::Timeout) => {}
        }
    }
}
