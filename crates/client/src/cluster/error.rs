//! The error of the methods of [`Cluster`](super::Cluster).

use super::JobId;
use crate::control::ControlError;
use crate::selector::InvalidSelector;
use crate::v1::ErrorDetail;
use errors::exit;

/// The result of a method of [`Cluster`](super::Cluster).
pub type Result<T> = std::result::Result<T, Error>;

/// The ways in which a method of [`Cluster`](super::Cluster) can fail.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// metad refused a request or could not be reached.
    #[error(transparent)]
    Control(#[from] ControlError),
    /// The selector is malformed.
    #[error(transparent)]
    InvalidSelector(#[from] InvalidSelector),
    /// The name of a snapshot is malformed.
    #[error("invalid snapshot name {0:?}: expected VOLUME@SNAPSHOT")]
    InvalidSnapshotName(String),
    /// The volume with this name exists, but its drives have not created all replicas within a minute.
    #[error("volume {0} is not ready yet; `blockctl volume show {0}` gives the reason")]
    NotReady(String),
    /// A job ended without completing its work.
    #[error("job j{} did not complete: {reason}", job.0)]
    JobFailed {
        /// The job.
        job: JobId,
        /// Its final state, and the problem if there was one.
        reason: String,
        /// The code, the cause and the remedy, if a backup daemon has reported them.
        detail: Option<Box<ErrorDetail>>,
    },
    /// The job has succeeded, but a backup daemon of another release has run it.
    #[error("job j{id} is done, but this client cannot read its result; `blockctl job show j{id}` displays it", id = .0.0)]
    UnreadableResult(JobId),
}

impl Error {
    /// Returns the code, the cause and the remedy if the request was refused or its job has failed.
    /// `docs/reference/errors.md` lists the codes.
    #[must_use]
    pub fn refusal(&self) -> Option<&ErrorDetail> {
        match self {
            Error::Control(ControlError::Refused(detail)) | Error::JobFailed { detail: Some(detail), .. } => {
                Some(detail)
            }
            _ => None,
        }
    }

    /// Returns whether the request named an object that does not exist.
    #[must_use]
    pub fn is_not_found(&self) -> bool {
        self.refusal().is_some_and(|detail| detail.exit_code == u32::from(exit::NOT_FOUND))
    }

    /// Returns whether the object already exists, or the request conflicts with another change.
    #[must_use]
    pub fn is_conflict(&self) -> bool {
        self.refusal().is_some_and(|detail| detail.exit_code == u32::from(exit::CONFLICT))
    }
}
