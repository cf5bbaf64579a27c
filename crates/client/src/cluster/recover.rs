//! The methods that return a guest to an earlier state. See `docs/guides/protection.md`.

use super::{Cluster, Error, JobId, Result};
use crate::control::{Rpc, request_id};
use crate::v1;

impl Cluster {
    /// Lists the points of a guest or of one disk, newest first. It need not exist any more.
    ///
    /// # Errors
    ///
    /// Fails if the name is neither in the cluster, nor in the trash, nor in a backup.
    pub async fn timeline(&self, guest: &str) -> Result<v1::GuestTimeline> {
        let request = v1::ShowTimelineRequest { name: guest.into() };
        Ok(self.control.call(request, Rpc::show_timeline).await?)
    }

    /// Returns a guest or one disk to a point, and waits for that. The previous state is kept.
    ///
    /// `point` is an id from the timeline, `latest-snapshot`, `latest-backup` or `trash`. With a `new_name`, a new guest
    /// gets that state instead. Dropping the future does not cancel the job.
    ///
    /// # Errors
    ///
    /// Fails if the point is not found, if a disk to replace is in use or on hold, if a stored configuration has
    /// settings that need confirmation, and like [`Cluster::wait_for_job`].
    pub async fn restore_guest(
        &self,
        guest: &str,
        point: &str,
        new_name: Option<&str>,
    ) -> Result<v1::GuestRestored> {
        let request = v1::RestoreGuestRequest {
            name: guest.into(),
            point: point.into(),
            new_name: new_name.unwrap_or_default().into(),
            request_id: request_id(),
            ..Default::default()
        };
        let job = JobId(self.control.call(request, Rpc::restore_guest).await?.id);
        self.wait_for_job(job).await?.result().ok_or(Error::UnreadableResult(job))
    }
}
