//! The methods that return a volume to a snapshot or a backup. See `docs/guides/recovery.md`.

use super::{Cluster, Error, JobId, Result};
use crate::control::{Rpc, request_id};
use crate::v1;

impl Cluster {
    /// Diagnoses a volume, which need not exist any more, and lists its usable snapshots and backups, newest first.
    ///
    /// # Errors
    ///
    /// Fails if the name is not valid.
    pub async fn list_restore_points(&self, volume: &str) -> Result<v1::RestorePoints> {
        let request = v1::ListRestorePointsRequest { name: volume.into() };
        Ok(self.control.call(request, Rpc::list_restore_points).await?)
    }

    /// Returns a volume to a restore point, and waits until the result is verified. The previous contents are kept.
    ///
    /// `from` is the name of a point, `latest-snapshot` or `latest-backup`. With a `new_name`, a new volume gets the
    /// contents instead. Dropping the future does not cancel the job.
    ///
    /// # Errors
    ///
    /// Fails if the point is not found, if the volume to replace is in use or on hold, and like
    /// [`Cluster::wait_for_job`].
    pub async fn recover_volume(
        &self,
        volume: &str,
        from: &str,
        new_name: Option<&str>,
    ) -> Result<v1::VolumeRecovered> {
        let request = v1::RecoverVolumeRequest {
            name: volume.into(),
            from: from.into(),
            new_name: new_name.unwrap_or_default().into(),
            request_id: request_id(),
            ..Default::default()
        };
        let job = JobId(self.control.call(request, Rpc::recover_volume).await?.id);
        self.wait_for_job(job).await?.result().ok_or(Error::UnreadableResult(job))
    }
}
