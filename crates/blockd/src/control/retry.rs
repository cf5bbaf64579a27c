//! Mounts failed drives again when [`DriveRetries`] says so, and stores its records.

use super::member::Member;
use super::search;
use crate::tools::scan::Scanner;
use event_loop::sys;
use node::{DriveRetries, RetryStatus};
use os::locked;
use proto::{DriveId, Time};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::Notify;

/// The state machine, as the shards, the mount threads and the control thread share it.
#[derive(Default)]
pub struct Retries {
    machine: Mutex<DriveRetries>,
    changed: Notify,
}

impl Retries {
    /// Passes an input to the state machine. `change` also gets the current time.
    pub fn update(&self, change: impl FnOnce(&mut DriveRetries, Time)) {
        change(&mut locked(&self.machine), sys::now());
        self.changed.notify_one();
    }

    /// Returns the state of a drive that has failed recently.
    #[must_use]
    pub fn status(&self, drive: DriveId) -> Option<RetryStatus> {
        locked(&self.machine).status(drive)
    }

    pub(super) fn may_mount(&self, drive: DriveId) -> bool {
        locked(&self.machine).may_mount(drive)
    }

    /// Returns whether the drive waits for a retry or, after the last one, for an administrator.
    pub(super) fn is_waiting(&self, drive: DriveId) -> bool {
        matches!(self.status(drive), Some(RetryStatus::Pending(_) | RetryStatus::GivenUp))
    }

    /// Returns the drives that [wait](Self::is_waiting).
    pub(super) fn waiting(&self) -> Vec<DriveId> {
        let records = locked(&self.machine).records();
        records.into_keys().filter(|drive| self.is_waiting(*drive)).collect()
    }
}

/// Performs the retries. Never returns.
pub async fn run(member: Arc<Member>) {
    let retries = &member.mounts.retries;
    let scanner = Arc::new(Mutex::new(Scanner::default()));
    let mut stored = None;
    loop {
        let due = locked(&retries.machine).poll(sys::now(), |drive| member.mounts.claims().holds(drive));
        let records = locked(&retries.machine).records();
        if stored.as_ref() != Some(&records) {
            let new = records.clone();
            match member.update_state_dir(move |state| state.set_retries(&new)).await {
                Ok(()) => stored = Some(records),
                // The limit still holds in this process, and guests may be waiting for the drive.
                Err(error) => tracing::warn!(%error, "cannot record the retries of drives in state_dir"),
            }
        }

        // A mount can take minutes, so each drive gets its own thread.
        for drive in due {
            let member = member.clone();
            let scanner = scanner.clone();
            tokio::task::spawn_blocking(move || {
                search::retry(&member, &scanner, drive);
                member.mounts.retries.update(|machine, now| machine.on_search_ended(now, drive));
            });
        }

        let wake = locked(&retries.machine).next_wake();
        let delay = Duration::from_nanos(wake.since(sys::now()).0);
        tokio::select! {
            () = retries.changed.notified() => {}
            () = tokio::time::sleep(delay), if wake != Time::NEVER => {}
        }
    }
}
