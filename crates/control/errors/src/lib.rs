//! The errors that users see, in every program and API.
//!
//! A [`Failure`] says what happened to which object, why, and what to do next. Its [`ErrorCode`] comes from the list in
//! `registry.rs`, which is also the source of `blockctl explain` and of `docs/reference/errors.md`.
//! [`health_codes`] lists the problems of a cluster in the same way.
#![forbid(unsafe_code)]
#![warn(missing_docs)]

pub mod exit;
pub mod health_codes;
mod registry;

use std::fmt;
use std::io::ErrorKind;

/// The stable number of a kind of error. It is displayed like `E1203`.
///
/// This is not an enum, because a client must be able to show the codes of a later release.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ErrorCode(u32);

impl ErrorCode {
    /// Returns the code that another process has sent as `number`. It need not be known to this release.
    pub fn received(number: u32) -> ErrorCode {
        ErrorCode(number)
    }

    /// Returns the number, such as 1203.
    pub fn number(self) -> u32 {
        self.0
    }
}

impl fmt::Display for ErrorCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "E{}", self.0)
    }
}

/// The documentation of an error code or of a [health code](crate::health_codes).
pub struct Explanation {
    /// The code as it is displayed, such as `E1203` or `HOST_DOWN`.
    pub code: &'static str,
    /// A summary of a few words.
    pub title: &'static str,
    pub(crate) lines: &'static [&'static str],
}

impl Explanation {
    /// Returns the usual causes and remedies, as Markdown.
    pub fn text(&self) -> String {
        self.lines.iter().map(|line| line.trim()).collect::<Vec<_>>().join("\n")
    }
}

/// A failed command, request or job.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Failure {
    /// The kind of error.
    pub code: ErrorCode,
    /// The exit code of `blockctl`, from [`exit`]. It also determines the status in gRPC and HTTP.
    pub exit: u8,
    /// What failed, and the object that it concerns.
    pub message: String,
    /// Why it failed. May be empty.
    pub cause: String,
    /// The user's next step, often a command to run. May be empty.
    pub fix: String,
}

impl Failure {
    /// Returns a failure with the usual exit code of `code`, and without a cause or a remedy.
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Failure {
        Failure { code, exit: code.exit(), message: message.into(), cause: String::new(), fix: String::new() }
    }

    /// Returns the failure for a mistake in the arguments.
    pub fn usage(message: impl Into<String>, fix: impl Into<String>) -> Failure {
        Failure::new(ErrorCode::USAGE, message).fix(fix)
    }

    /// Returns the failure for Ctrl-C or SIGTERM.
    pub fn interrupted() -> Failure {
        Failure::new(ErrorCode::INTERRUPTED, "interrupted")
    }

    /// Returns the failure of a system call on `object`, which is usually a path.
    pub fn io(object: impl fmt::Display, error: &std::io::Error) -> Failure {
        Failure::new(ErrorCode::OS_ERROR, format!("{object}: {error}"))
            .with_exit(exit::for_io(error))
            .cause("the operating system reported an error")
            .fix(match error.kind() {
                ErrorKind::PermissionDenied => "run the command as a user with access, or as root",
                ErrorKind::NotFound => "check the path",
                ErrorKind::StorageFull => "free space on that file system, or use another one",
                _ => "check the file system and the kernel log (dmesg)",
            })
    }

    /// Replaces the code's usual exit code. For example, an error of the operating system exits with
    /// [`exit::PERMISSION`] if access was denied.
    #[must_use]
    pub fn with_exit(self, exit: u8) -> Failure {
        Failure { exit, ..self }
    }

    /// Appends `cause` to the causes that the failure already has.
    #[must_use]
    pub fn cause(mut self, cause: impl AsRef<str>) -> Failure {
        if !self.cause.is_empty() && !cause.as_ref().is_empty() {
            self.cause.push_str("; ");
        }
        self.cause.push_str(cause.as_ref());
        self
    }

    /// Sets the remedy.
    #[must_use]
    pub fn fix(self, fix: impl Into<String>) -> Failure {
        Failure { fix: fix.into(), ..self }
    }

    /// Returns the message and the cause in one line, for a log or a table.
    pub fn summary(&self) -> String {
        let separator = if self.cause.is_empty() { "" } else { ": " };
        format!("{}{separator}{}", self.message, self.cause)
    }
}

/// Writes up to three lines: the code with the message, the cause and the remedy.
impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "error[{}]: {}", self.code, self.message)?;
        let lines = [("cause", &self.cause), ("fix", &self.fix)];
        lines
            .iter()
            .filter(|(_, text)| !text.is_empty())
            .try_for_each(|(label, text)| write!(f, "\n{label}: {text}"))
    }
}

/// Declares an enum of refusals, each with its fields, its [`ErrorCode`] and its three lines of text. The texts can use
/// the fields. The `nested` variants come last, and each converts from the type that it contains.
#[macro_export]
macro_rules! refusals {
    (
        $(#[$doc:meta])*
        pub enum $name:ident {$(
            $(#[$variant_doc:meta])*
            $variant:ident $({ $($(#[$field_doc:meta])* $field:ident: $type:ty),+ $(,)? })?
                => $code:ident { message: $message:expr, cause: $cause:expr, fix: $fix:expr, }
        )+}
        $(nested { $($(#[$nested_doc:meta])* $nested:ident($inner:ident: $inner_type:ty) => $failure:expr,)+ })?
    ) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, Debug)]
        #[allow(missing_docs, reason = "the documentation of each variant covers its fields")]
        pub enum $name {
            $($(#[$variant_doc])* $variant $({ $($(#[$field_doc])* $field: $type),+ })?,)+
            $($($(#[$nested_doc])* $nested($inner_type),)+)?
        }

        impl $name {
            /// Returns the refusal as an administrator sees it.
            #[allow(unused_variables, reason = "a text need not use every field")]
            pub fn failure(&self) -> $crate::Failure {
                match self {
                    $(Self::$variant $({ $($field),+ })? => {
                        $crate::Failure::new($crate::ErrorCode::$code, $message).cause($cause).fix($fix)
                    })+
                    $($(Self::$nested($inner) => $failure,)+)?
                }
            }
        }

        $($(impl From<$inner_type> for $name {
            fn from($inner: $inner_type) -> $name {
                $name::$nested($inner)
            }
        })+)?
    };
}
#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn explanations_are_sorted_unique_and_not_empty() {
        for entries in
            [Vec::from_iter(ErrorCode::explanations()), Vec::from_iter(crate::health_codes::EXPLANATIONS)]
        {
            assert!(entries.is_sorted_by(|a, b| a.code < b.code));
            assert!(entries.iter().all(|entry| entry.title.len() > 8 && entry.text().len() > 20));
        }
    }

    #[test]
    fn a_failure_prints_its_code_message_cause_and_fix() {
        let failure = Failure::new(ErrorCode::VOLUME_ATTACHED, "v1 is attached")
            .cause("a guest uses it")
            .fix("detach it");
        assert_eq!(failure.exit, exit::STATE);
        assert_eq!(
            failure.to_string(),
            "error[E1203]: v1 is attached\ncause: a guest uses it\nfix: detach it"
        );
        assert_eq!(failure.summary(), "v1 is attached: a guest uses it");
    }
}
