//! Errors as the user sees them: a code, a message, a cause, a remedy and an exit code.
//!
//! Every error code must have an entry in [`crate::catalog`]. A test there checks this.

use crate::output::{Format, list, text_if};
use client::control::ControlError;
use client::discovery::LOCAL_SOCKET;
use serde_json::json;
use std::fmt;
use std::io::ErrorKind;

pub use proto::exit;

/// The result of a command.
pub type Result<T> = std::result::Result<T, CliError>;

/// The error code of a command that was interrupted by a signal.
pub const INTERRUPTED: u32 = 1931;

/// A failed command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CliError {
    /// The stable error code. 1203 is printed as `E1203`.
    pub code: u32,
    /// The process's exit code, from [`exit`].
    pub exit: u8,
    /// The failure and the object that it concerns.
    pub message: String,
    /// The reason for the failure. May be empty.
    pub cause: String,
    /// The user's next step, often a command to run. May be empty.
    pub fix: String,
}

impl CliError {
    pub fn new(code: u32, exit: u8, message: impl Into<String>) -> CliError {
        CliError { code, exit, message: message.into(), cause: String::new(), fix: String::new() }
    }

    /// Appends `cause` to the causes that the error already has.
    pub fn cause(mut self, cause: impl AsRef<str>) -> CliError {
        if !self.cause.is_empty() && !cause.as_ref().is_empty() {
            self.cause.push_str("; ");
        }
        self.cause.push_str(cause.as_ref());
        self
    }

    /// Sets the remedy.
    pub fn fix(self, fix: impl Into<String>) -> CliError {
        CliError { fix: fix.into(), ..self }
    }

    /// Returns an error for a mistake in the command line that clap cannot detect.
    pub fn usage(message: impl Into<String>, fix: impl Into<String>) -> CliError {
        CliError::new(1920, exit::USAGE, message).fix(fix)
    }

    /// Returns the error as it is written to stderr, without a final newline. JSON takes one line, so that a
    /// script can tell it from progress reports before it.
    pub fn render(&self, format: Format) -> String {
        let json = json!({
            "schema": "error/1", "code": format!("E{}", self.code), "message": self.message,
            "cause": self.cause, "remedy": self.fix, "exit_code": self.exit,
        });
        match format {
            Format::Table => self.to_string(),
            Format::Json => json.to_string(),
            Format::Yaml => serde_saphyr::to_string(&json).expect("JSON values serialize").trim_end().into(),
        }
    }

    /// Returns the error for Ctrl-C or SIGTERM.
    pub fn interrupted() -> CliError {
        CliError::new(INTERRUPTED, exit::INTERRUPTED, "interrupted")
    }

    /// Returns an error for a failed system call on `object`, which is usually a path.
    pub fn io(object: impl fmt::Display, error: &std::io::Error) -> CliError {
        CliError::new(1930, exit::for_io(error), format!("{object}: {error}"))
            .cause("the operating system reported an error")
            .fix(match error.kind() {
                ErrorKind::PermissionDenied => "run the command as a user with access, or as root",
                ErrorKind::NotFound => "check the path",
                ErrorKind::StorageFull => "free space on that file system, or use another one",
                _ => "check the file system and the kernel log (dmesg)",
            })
    }
}

impl fmt::Display for CliError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "error[E{}]: {}", self.code, self.message)?;
        let lines = [("cause", &self.cause), ("fix", &self.fix)];
        lines
            .iter()
            .filter(|(_, text)| !text.is_empty())
            .try_for_each(|(label, text)| write!(f, "\n{label}: {text}"))
    }
}

impl From<clap::Error> for CliError {
    fn from(error: clap::Error) -> CliError {
        let fix = "add --help to the command to see its arguments and examples";
        if error.kind() == clap::error::ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand {
            return CliError::usage("a command is missing", fix);
        }
        // The first paragraph is the problem. Tips and the usage follow.
        let text = error.to_string();
        let problem = text.split("\n\n").next().unwrap_or_default().trim_start_matches("error: ");
        CliError::usage(problem.split_whitespace().collect::<Vec<_>>().join(" "), fix)
    }
}

impl From<api::v1::ErrorDetail> for CliError {
    fn from(detail: api::v1::ErrorDetail) -> CliError {
        let exit = u8::try_from(detail.exit_code).ok().filter(|exit| *exit != 0).unwrap_or(exit::FAILURE);
        // An older metad responds to an unknown call without a message.
        let message =
            if detail.message.is_empty() { "metad does not support the request" } else { &detail.message };
        CliError::new(detail.code, exit, message).cause(detail.cause).fix(detail.fix)
    }
}

impl From<ControlError> for CliError {
    fn from(error: ControlError) -> CliError {
        match error {
            ControlError::Refused(detail) => CliError::from(*detail),
            ControlError::Unreachable { endpoints, cause } => {
                CliError::new(1900, exit::UNREACHABLE, format!("cannot reach a metad leader at {endpoints}"))
                    .cause(cause)
                    .fix("start the metads, and check the addresses, the network and the client certificate")
            }
            ControlError::NoQuorum { reachable, unreachable, outcome_unknown } => {
                let (up, all) = (reachable.len(), reachable.len() + unreachable.len());
                let message = format!(
                    "the metads have lost their quorum: {up} of {all} reachable, {} needed",
                    all / 2 + 1
                );
                let exit = if outcome_unknown { exit::UNKNOWN_OUTCOME } else { exit::UNREACHABLE };
                CliError::new(1984, exit, message)
                    .cause(format!("reachable: {}", list(&reachable)))
                    .cause(format!("unreachable: {}", list(&unreachable)))
                    .cause(text_if(outcome_unknown, "a requested change may still take effect"))
                    .fix("start the other metads; if they are lost, see docs/guides/metadata-recovery.md")
            }
            ControlError::NoCluster { .. } => CliError::new(1001, exit::PRECONDITION, error.to_string())
                .cause("the metads are new, or their state directories were lost")
                .fix("blockctl cluster init; for an existing cluster, see docs/guides/metadata-recovery.md"),
            ControlError::OutcomeUnknown { cause } => {
                CliError::new(1909, exit::UNKNOWN_OUTCOME, "the request timed out and its outcome is unknown")
                    .cause(cause)
                    .fix("check whether the change took effect, and run the command again if it did not")
            }
            ControlError::NoCredential(_) => CliError::new(2100, exit::PERMISSION, error.to_string())
                .cause("no configuration file was found")
                .fix("on a host of the cluster, run `blockctl user create`, and pass its blockctl.toml to --config"),
            ControlError::NotConfigured { denied: true } => {
                CliError::new(1912, exit::PERMISSION, format!("permission denied for {LOCAL_SOCKET}"))
                    .fix("run the command as root, or use --config with the files of `blockctl user create`")
            }
            ControlError::NotConfigured { denied: false } => CliError::new(2105, exit::UNREACHABLE, error.to_string())
                .cause("no metad is running on this host, and no configuration file was found")
                .fix("start metad, run `blockctl cluster init` or `cluster join`, or use --config"),
            ControlError::InvalidFile { .. } => CliError::new(2107, exit::FAILURE, error.to_string())
                .fix("check the path and the permissions, or write new files with `blockctl user create`"),
            ControlError::InvalidEndpoint(_) => {
                CliError::usage(error.to_string(), "use an address such as --endpoint 127.0.0.1:7400")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_prints_its_message_cause_and_fix() {
        let error = CliError::new(1203, 5, "volume v1 is attached").cause("a guest uses it").fix("detach it");
        assert_eq!(
            error.to_string(),
            "error[E1203]: volume v1 is attached\ncause: a guest uses it\nfix: detach it"
        );
    }

    #[test]
    fn control_errors_have_distinct_exit_codes() {
        let refused = api::v1::ErrorDetail { code: 1007, exit_code: 3, ..Default::default() };
        for (error, expected) in [
            (ControlError::Refused(Box::new(refused)), exit::NOT_FOUND),
            (ControlError::Unreachable { endpoints: String::new(), cause: String::new() }, exit::UNREACHABLE),
            (ControlError::OutcomeUnknown { cause: String::new() }, exit::UNKNOWN_OUTCOME),
            (ControlError::InvalidEndpoint("x".into()), exit::USAGE),
        ] {
            assert_eq!(CliError::from(error).exit, expected);
        }
    }

    #[test]
    fn denied_access_to_a_file_exits_with_the_permission_code() {
        let denied = std::io::Error::from_raw_os_error(13);
        assert_eq!(CliError::io("x", &denied).exit, exit::PERMISSION);
        assert_eq!(CliError::from(dev_cluster::DevError::Io { path: "x".into(), source: denied }).exit, 6);
    }
}
