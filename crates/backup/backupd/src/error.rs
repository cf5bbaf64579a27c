//! The error of a task, which says whether another attempt may succeed.

use backup::Failure;
use client::control::ControlError;
use proto::exit;
use std::fmt;

/// The result of a step of a task.
pub type Result<T> = std::result::Result<T, Error>;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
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
#[derive(Clone, Debug)]
pub struct Error {
    failure: Box<Failure>,
    kind: Kind,
}

impl Error {
    /// Returns a permanent error. `code` must be in `blockctl`'s catalog.
    pub fn new(code: u32, exit: u8, message: impl Into<String>) -> Error {
        Failure { code, exit, message: message.into(), ..Failure::default() }.into()
    }

    /// Returns the error for a failed system call on `object`.
    pub fn io(object: impl fmt::Display, error: &std::io::Error) -> Error {
        Error::new(1930, exit::for_io(error), format!("{object}: {error}"))
    }

    /// Appends `cause` to the error's causes.
    #[must_use]
    pub fn cause(mut self, cause: impl AsRef<str>) -> Error {
        if !self.failure.cause.is_empty() && !cause.as_ref().is_empty() {
            self.failure.cause.push_str("; ");
        }
        self.failure.cause.push_str(cause.as_ref());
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

    pub(crate) fn lost() -> Error {
        Error {
            kind: Kind::Lost,
            ..Error::new(2832, exit::FAILURE, "another daemon has taken the task over")
        }
    }

    pub(crate) fn stopping() -> Error {
        Error { kind: Kind::Stopping, ..Error::new(2832, exit::FAILURE, "the daemon is shutting down") }
    }

    pub(crate) fn abandoned(attempts: u32) -> Error {
        Error::new(
            2832,
            exit::FAILURE,
            format!("the task was given up after {attempts} interrupted attempts"),
        )
        .fix("check `journalctl -u blockd-backup` on the nodes for crashes")
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.failure.fmt(f)
    }
}

impl std::error::Error for Error {}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Error {
        Error { failure: Box::new(failure), kind: Kind::Permanent }
    }
}

impl From<repository::Error> for Error {
    fn from(error: repository::Error) -> Error {
        // The directory may be mounted on the other nodes.
        let is_temporary = error.is_transient() || matches!(error, repository::Error::NoRepository { .. });
        let converted = Error::from(repository::cluster::failure(&error));
        if is_temporary { converted.temporary() } else { converted }
    }
}

impl From<ControlError> for Error {
    fn from(error: ControlError) -> Error {
        let kind = if client::records::is_conflict(&error) { Kind::Conflict } else { Kind::Permanent };
        match error {
            ControlError::Refused(detail) => {
                let exit =
                    u8::try_from(detail.exit_code).ok().filter(|exit| *exit != 0).unwrap_or(exit::FAILURE);
                Error {
                    kind,
                    ..Error::new(detail.code, exit, detail.message).cause(detail.cause).fix(detail.fix)
                }
            }
            other => Error::new(1900, exit::UNREACHABLE, other.to_string())
                .fix("blockctl cluster status")
                .temporary(),
        }
    }
}
