//! Helpers for work and data that cross threads.

use crate::error::{Error, Result};

/// Runs CPU-bound or blocking work off the async threads.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    #[cfg(test)]
    if SINGLE_STEPPED.get() {
        return work();
    }
    match tokio::task::spawn_blocking(work).await {
        Ok(result) => result,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        // The runtime is shutting down.
        Err(_) => Err(Error::Cancelled),
    }
}

/// Locks a mutex whose data stays valid if a thread panics.
pub(crate) fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}

#[cfg(test)]
thread_local! {
    /// Whether blocking work must run inline, because this thread polls futures by hand.
    pub(crate) static SINGLE_STEPPED: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
}
