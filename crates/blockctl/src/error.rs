//! The errors of commands, as text for people and as JSON or YAML for programs.

use crate::output::{Format, localize};
use serde_json::json;

pub use errors::{ErrorCode, Failure, exit};

/// The result of a command.
pub type Result<T, E = Failure> = std::result::Result<T, E>;

/// Returns the error as it is written to stderr, without a final newline. JSON takes one line, so that a
/// script can tell it from progress reports before it.
pub fn render(error: &Failure, format: Format) -> String {
    let json = json!({
        "schema": "error/1", "code": error.code.to_string(), "message": error.message,
        "cause": error.cause, "remedy": error.fix, "exit_code": error.exit,
    });
    let text = localize(&error.to_string());
    match format {
        Format::Table if error.fix.contains("docs/") && error.fix.contains(".md") => {
            format!(
                "{text}\nmanual: the package installs docs/ in /usr/share/blockd, and the dashboard serves it"
            )
        }
        Format::Table => text,
        Format::Json => json.to_string(),
        Format::Yaml => serde_saphyr::to_string(&json).expect("JSON values serialize").trim_end().into(),
    }
}

/// Converts an error in the command line.
pub fn from_clap(error: &clap::Error) -> Failure {
    let fix = "add --help to the command to see its arguments and examples";
    if error.kind() == clap::error::ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand {
        return Failure::usage("a command is missing", fix);
    }
    // The first paragraph is the problem. Tips and the usage follow.
    let text = error.to_string();
    let problem = text.split("\n\n").next().unwrap_or_default().trim_start_matches("error: ");
    Failure::usage(problem.split_whitespace().collect::<Vec<_>>().join(" "), fix)
}

/// Returns an empty response if the caller's role does not allow the request.
pub fn empty_if_denied<T: Default>(response: Result<T, client::control::ControlError>) -> Result<T> {
    match response.map_err(Failure::from) {
        Err(error) if error.exit == exit::PERMISSION => Ok(T::default()),
        response => response,
    }
}
