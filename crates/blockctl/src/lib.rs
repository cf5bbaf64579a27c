//! `blockctl`, the command-line tool that administers a blockd cluster.
//!
//! A command has the form `blockctl NOUN VERB`. Most commands send one request to metad through
//! [`client::control`] and format the response. A handler prints nothing to stdout itself. It returns an
//! `Output`, which holds both text and JSON, or a `Failure`, which holds a code, a cause and a remedy.
//!
//! Start reading at `commands/mod.rs`, which defines the command line. Each noun has a module below
//! `commands/` with its arguments beside their handlers. The doc comments on arguments are the `--help` text.
//!
//! | module | purpose |
//! | --- | --- |
//! | `context` | the global options: which cluster to use, `--dry-run` and confirmation prompts |
//! | `change` | requests that change the cluster, and their dry runs |
//! | `output`, `progress`, `error` | formatting of results, progress and errors |
//! | `watch` | `--watch`, which repeats a request and shows its results |
//! | `prelude` | the imports that the commands share |
//! | `claim` | `--kubernetes`, which hands a restored volume to a claim |
//! | `guests` | finds a guest by its number or its name in Proxmox VE |
//! | `completion` | shell completion |
//! | `values` | parsers for argument values |
//! | `runtime` | the async runtime, and signals |
//! | `local` | connections to a node's admin socket |
//! | `host` | the commands that set up, check and reset the host that they run on |
//! | `transfer` | `snapshot diff` and the `export` and `import` commands, on top of the crate `import-export` |
//! | `apply` | `apply` and `config export`, on top of the crate `declarative` |
//! | `doctor` | the report from the crate `diagnosis`, and the support bundle |
//! | `bench` | the benchmark of a scratch volume, and the promises that it checks |
//!
//! `docs/reference/cli.md` and `docs/reference/errors.md` are generated from this crate. After changing help
//! text or an error code, run `UPDATE_DOCS=1 cargo test -p blockctl reference`.
#![forbid(unsafe_code)]
#![warn(missing_docs)]

/// Builds the "Examples" section of a command's help from command lines without the program name.
macro_rules! examples {
    ($($line:literal),+ $(,)?) => { concat!("Examples:", $("\n  blockctl ", $line),+) };
}

/// Formats a table with one row for each item. Each `"TITLE" => cell` is a column, whose cells implement `Display`.
/// `"TITLE" if condition => cell` is an optional column.
macro_rules! columns {
    (for $item:ident in $items:expr => { $($title:literal $(if $shown:expr)? => $cell:expr,)+ }) => {{
        let shown = [$(true $(&& $shown)?),+];
        let rows = IntoIterator::into_iter($items).map(|$item| [$($cell.to_string()),+]);
        crate::output::partial_table([$($title),+], shown, rows)
    }};
}

mod apply;
mod bench;
mod change;
mod claim;
mod commands;
mod completion;
mod context;
mod doctor;
mod error;
mod guests;
mod helm;
mod host;
mod local;
mod output;
mod prelude;
mod progress;
mod runtime;
mod transfer;
mod values;
mod watch;

use clap::{CommandFactory, FromArgMatches, Parser};
use commands::Cli;
use error::Failure;
use output::Format;
use std::io::Write;
use std::process::ExitCode;

/// Runs `blockctl` with the arguments of this process and returns its exit code.
pub fn main() -> ExitCode {
    completion::answer_if_requested();
    if let Some(exit) = os::manual::write_if_requested::<Cli>() {
        return exit;
    }
    let args: Vec<String> = std::env::args_os().map(|arg| arg.to_string_lossy().into()).collect();
    let definition = commands::help::arrange(Cli::command(), args.iter().any(|arg| arg == "--help-all"));
    let parsed =
        definition.try_get_matches().and_then(|matches| Ok((Cli::from_arg_matches(&matches)?, matches)));
    let (Cli { context, command }, matches) = match parsed {
        Ok(parsed) => parsed,
        Err(error) => {
            let format = Format::requested_by(&args);
            if format == Format::Table || !error.use_stderr() {
                commands::help::with_tip(error).exit();
            }
            return fail(&error::from_clap(&error), format);
        }
    };

    // In the other formats, programs parse standard error.
    if context.format == Format::Table
        && let Some(note) = commands::help::retirement_note(&matches)
    {
        eprintln!("{note}");
    }
    match command.run(&context) {
        Ok(output) => {
            // A closed pipe, as in `blockctl events | head`, is not a failure.
            let _ = std::io::stdout().write_all(output.render(context.format).as_bytes());
            ExitCode::from(output.exit)
        }
        Err(error) => fail(&error, context.format),
    }
}

fn fail(error: &Failure, format: Format) -> ExitCode {
    eprintln!("{}", error::render(error, format));
    ExitCode::from(error.exit)
}

/// Parses a command line, starting with the program name, without running it. The fuzzer uses this.
///
/// # Errors
///
/// Returns the usage error or help text that [`main`] would print.
pub fn check<'a>(args: impl IntoIterator<Item = &'a str>) -> Result<(), String> {
    Cli::try_parse_from(args).map(drop).map_err(|error| error.to_string())
}
