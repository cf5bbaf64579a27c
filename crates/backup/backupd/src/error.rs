//! The error of a task, which says whether another attempt may succeed.

use client::control::ControlError;
use proto::error::{ErrorCode, Failure};
use proto::exit;
use std::fmt;

/// The result of a step of a task.
pub type Result<T> = std::result::Result<T, Error>;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    Permanent,
    Temporary,
    /// A record did not have the expected version. This is temporary too.
    Conflict,
    /// Another daemon has taken the task over.
    Lost,
    /// The daemon is shutting down.
    Stopping,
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
    pub fn io(object: impl fmt::Display, error: &std::io::Error) -> Error {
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
        Error { kind: Kind::Temporary, ..self }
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
        matches!(self.kind, Kind::Temporary | Kind::Conflict)
    }

    /// Returns whether a commit was refused because a record had changed.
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

    pub(crate) fn is_stopping(&self) -> bool {
        self.kind == Kind::Stopping
    }

    pub(crate) fn interrupted(kind: Kind, message: &str) -> Error {
        Error { kind, ..Error::new(ErrorCode::TASK_INTERRUPTED, message) }
    }

    pub(crate) fn abandoned(attempts: u32) -> Error {
        let message = format!("the task was given up after {attempts} interrupted attempts");
        Error::interrupted(Kind::Permanent, &message)
            .fix("check `journalctl -u blockd-backup` on the nodes for crashes")
    }
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Error {
        Error { failure: Box::new(failure), kind: Kind::Permanent }
    }
}

impl From<repository::Error> for Error {
    fn from(error: repository::Error) -> Error {
        // The directory may be mounted on the other nodes.
        let is_temporary = error.is_transient() || matches!(error, repository::Error::NoRepository { .. });
        Error::from(Failure::from(error)).temporary_if(|_| is_temporary)
    }
}

impl From<ControlError> for Error {
    fn from(error: ControlError) -> Error {
        let kind = if client::records::is_conflict(&error) { Kind::Conflict } else { Kind::Permanent };
        match error {
            ControlError::Refused(detail) => Error { kind, failure: Box::new(Failure::from(*detail)) },
            other => {
                Error::new(ErrorCode::NO_LEADER, other.to_string()).fix("blockctl cluster status").temporary()
            }
        }
    }
}
