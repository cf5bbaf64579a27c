//! The error of a task, which says whether another attempt may succeed.

use client::control::ControlError;
use errors::{ErrorCode, Failure, exit};
use nbd::Errno;
use std::{fmt, io};

/// The message for a request that metad's leader has not answered. Its subject is a host.
const NO_CONTACT: &str = "has lost contact with the leader of the metadata servers";

/// The result of a step of a task.
pub type Result<T> = std::result::Result<T, Error>;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    Permanent,
    /// A write to a volume has found no space. This is permanent too.
    Full,
    Temporary,
    /// A row did not have the expected version. This is temporary too.
    Conflict,
    /// Another daemon has taken the task over.
    Lost,
    /// The task is handed back, for example because the daemon is shutting down.
    Stopping,
    /// The repository, metad or the volume is unavailable. This is temporary too, and may last for any time.
    Outage,
    /// The task was cancelled.
    Cancelled,
}

/// A failure. Unless it is [temporary](Error::temporary), it ends the task.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{}", failure.summary())]
pub struct Error {
    failure: Box<Failure>,
    kind: Kind,
}

impl Error {
    /// Returns a permanent error.
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Error {
        Failure::new(code, message).into()
    }

    /// Replaces the code's usual exit code.
    #[must_use]
    pub fn with_exit(mut self, exit: u8) -> Error {
        self.failure.exit = exit;
        self
    }

    /// Returns the error for a failed system call on `object`.
    pub fn io(object: impl fmt::Display, error: &io::Error) -> Error {
        Error::new(ErrorCode::OS_ERROR, format!("{object}: {error}")).with_exit(exit::for_io(error))
    }

    /// Appends `cause` to the error's causes.
    #[must_use]
    pub fn cause(mut self, cause: impl AsRef<str>) -> Error {
        *self.failure = self.failure.cause(cause);
        self
    }

    /// Sets the remedy.
    #[must_use]
    pub fn fix(mut self, fix: impl Into<String>) -> Error {
        self.failure.fix = fix.into();
        self
    }

    /// Makes the task try again a few times, on any node.
    #[must_use]
    pub fn temporary(self) -> Error {
        if self.kind == Kind::Permanent || self.is_conflict() {
            Error { kind: Kind::Temporary, ..self }
        } else {
            self
        }
    }

    /// Makes the task wait and try again until it succeeds or is cancelled.
    #[must_use]
    pub fn outage(self) -> Error {
        Error { kind: Kind::Outage, ..self }
    }

    /// Makes the error temporary if its failure `is_passing`.
    #[must_use]
    pub fn temporary_if(self, is_passing: impl FnOnce(&Failure) -> bool) -> Error {
        if is_passing(self.failure()) { self.temporary() } else { self }
    }

    /// Returns the code and the texts.
    #[must_use]
    pub fn failure(&self) -> &Failure {
        &self.failure
    }

    /// Returns whether another attempt may succeed.
    #[must_use]
    pub fn is_temporary(&self) -> bool {
        matches!(self.kind, Kind::Temporary | Kind::Conflict | Kind::Outage)
    }

    /// Returns whether a commit was refused because a row had changed.
    #[must_use]
    pub fn is_conflict(&self) -> bool {
        self.kind == Kind::Conflict
    }

    /// Returns whether the request named an object that does not exist.
    #[must_use]
    pub fn is_not_found(&self) -> bool {
        self.failure.exit == exit::NOT_FOUND
    }

    /// Returns whether another daemon has taken the task over.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.kind == Kind::Lost
    }

    /// Names the host that has lost contact with metad, because the error of a task is read on other hosts.
    pub(crate) fn on_host(mut self, host: &str) -> Error {
        if self.is_outage() && self.failure.code == ErrorCode::NO_LEADER {
            self.failure.message = format!("host {host} {NO_CONTACT}");
        }
        self
    }

    /// Returns whether the drives have no room for a job's data.
    pub(crate) fn is_out_of_space(&self) -> bool {
        self.failure.code == ErrorCode::NO_SPACE_FOR_JOB || self.kind == Kind::Full
    }

    pub(crate) fn is_outage(&self) -> bool {
        self.kind == Kind::Outage
    }

    pub(crate) fn is_cancelled(&self) -> bool {
        self.kind == Kind::Cancelled
    }

    pub(crate) fn cancelled() -> Error {
        Error::interrupted(Kind::Cancelled, "the job was cancelled")
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.kind == Kind::Stopping
    }

    pub(crate) fn interrupted(kind: Kind, message: &str) -> Error {
        Error { kind, ..Error::new(ErrorCode::TASK_INTERRUPTED, message) }
    }

    pub(crate) fn abandoned(attempts: u32) -> Error {
        let message = format!("the task was given up after {attempts} interrupted attempts");
        Error::interrupted(Kind::Permanent, &message)
            .fix("check `journalctl -u blockd-backup` on the hosts for crashes")
    }
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Error {
        Error { failure: Box::new(failure), kind: Kind::Permanent }
    }
}

impl From<repository::Error> for Error {
    fn from(error: repository::Error) -> Error {
        let kind = match &error {
            repository::Error::Source { kind, .. } | repository::Error::Sink { kind, .. } => {
                kind_of_io(*kind)
            }
            _ if error.is_outage() => Kind::Outage,
            _ if error.is_transient() => Kind::Temporary,
            _ => Kind::Permanent,
        };
        Error { kind, failure: Box::new(error.into()) }
    }
}

/// Converts blockd's answer to a request. Its kind survives the way through the repository's code to `kind_of_io`.
pub(crate) fn request_error(errno: Errno) -> io::Error {
    let kind = match errno {
        Errno::NoSpace => io::ErrorKind::StorageFull,
        Errno::Io | Errno::Perm | Errno::Invalid | Errno::Overflow | Errno::NotSupported => {
            io::ErrorKind::InvalidData
        }
        _ => io::ErrorKind::Other,
    };
    io::Error::new(kind, client::nbd_client::Error::Request(errno).to_string())
}

/// Classifies a failed request to a volume. Unless blockd has answered it, blockd or the volume is unavailable.
fn kind_of_io(kind: io::ErrorKind) -> Kind {
    match kind {
        io::ErrorKind::StorageFull => Kind::Full,
        io::ErrorKind::InvalidData => Kind::Temporary,
        _ => Kind::Outage,
    }
}

impl From<ControlError> for Error {
    fn from(error: ControlError) -> Error {
        let kind = if client::backup_rows::is_conflict(&error) { Kind::Conflict } else { Kind::Permanent };
        let cause = match error {
            ControlError::Refused(detail) => {
                return Error { kind, failure: Box::new(Failure::from(*detail)) };
            }
            // The servers that this host cannot reach may have a quorum among themselves.
            ControlError::NoQuorum { unreachable, .. } => {
                format!("it cannot reach {}", unreachable.join(", "))
            }
            other => other.to_string(),
        };
        Error::new(ErrorCode::NO_LEADER, format!("this host {NO_CONTACT}"))
            .cause(cause)
            .fix("blockctl status")
            .outage()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_that_is_cut_off_does_not_report_that_the_cluster_has_no_quorum() {
        let error = ControlError::NoQuorum {
            reachable: vec!["m3".into()],
            unreachable: vec!["m1".into(), "m2".into()],
            outcome_unknown: false,
        };
        let error = Error::from(error).on_host("n3");
        assert!(error.is_outage());
        assert_eq!(
            error.to_string(),
            "host n3 has lost contact with the leader of the metadata servers: it cannot reach m1, m2"
        );
    }

    #[test]
    fn the_answer_of_blockd_decides_about_a_retry_whatever_its_text() {
        for (errno, expected) in
            [(Errno::NoSpace, Kind::Full), (Errno::Io, Kind::Temporary), (Errno::Shutdown, Kind::Outage)]
        {
            let error = repository::Error::Sink { kind: request_error(errno).kind(), reason: String::new() };
            assert_eq!(Error::from(error).kind, expected);
        }
    }
}
