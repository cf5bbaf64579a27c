//! Generates `docs/reference/cli.md` and `docs/reference/errors.md`, and tests that the checked-in pages are
//! current. With `UPDATE_DOCS=1`, the tests rewrite the pages instead.

use crate::commands::Cli;
use clap::{Arg, Command, CommandFactory};
use errors::{ErrorCode, Explanation};
use std::path::Path;

const NOTICE: &str = "<!-- Generated from crates/blockctl. Do not edit: \
    run `UPDATE_DOCS=1 cargo test -p blockctl reference`. -->";

const EXIT_CODES: &str = "\
| Code | Meaning |
| --- | --- |
| 0 | Success. |
| 1 | General failure, or a check such as `volume verify` found a problem. |
| 2 | The command line is invalid, or confirmation is missing. |
| 3 | The object was not found. For `recovery salvage`: some data could not be recovered. |
| 4 | The object already exists, or the request conflicts with another change. |
| 5 | The object's state does not allow the operation. |
| 6 | Permission denied. |
| 7 | Not enough space. |
| 8 | A precondition is not met. |
| 20 | metad or blockd is unreachable. |
| 21 | The outcome is unknown: the request may or may not have taken effect. |
| 130 | The command was interrupted. |
";

/// Returns every command with its full name, depth first. clap's own `help` commands are left out.
pub fn all_commands() -> Vec<(String, Command)> {
    let mut root = Cli::command().disable_help_subcommand(true);
    root.build();
    let mut commands = Vec::new();
    let mut stack = vec![("blockctl".to_owned(), root)];
    while let Some((name, command)) = stack.pop() {
        let children: Vec<_> = command.get_subcommands().cloned().collect();
        stack.extend(children.into_iter().rev().map(|child| (format!("{name} {}", child.get_name()), child)));
        commands.push((name, command));
    }
    commands
}

/// Returns the command lines in the "Examples" section of a command's help.
pub fn examples(command: &Command) -> Vec<String> {
    let section = command.get_after_help().map(ToString::to_string).unwrap_or_default();
    section.lines().skip(1).map(|line| line.trim().to_owned()).collect()
}

/// Restores the final period that clap removes from a summary.
fn sentence(text: &impl ToString) -> String {
    let text = text.to_string();
    if text.ends_with(['.', ']']) { text } else { text + "." }
}

fn argument_row(arg: &Arg) -> String {
    let mut help = arg.get_long_help().or(arg.get_help()).map(sentence).unwrap_or_default();
    if arg.get_action().takes_values() {
        let values: Vec<_> =
            arg.get_possible_values().iter().map(|value| value.get_name().to_owned()).collect();
        if !values.is_empty() {
            help += &format!(" One of: {}.", values.join(", "));
        }
        if let Some(default) = arg.get_default_values().first() {
            help += &format!(" [default: {}]", default.display());
        }
    }
    format!("| `{}` | {} |\n", arg.to_string().replace('|', "\\|"), help.replace("\n\n", " "))
}

fn command_section(name: &str, mut command: Command) -> String {
    let depth = name.split(' ').count();
    let about = command.get_long_about().or(command.get_about()).map(sentence).unwrap_or_default();
    let usage = command.render_usage().to_string().replace("Usage: ", "").replace("\n       ", "\n");
    let mut text = format!("\n{} {name}\n\n{about}\n\n```text\n{usage}\n```\n", "#".repeat(depth.max(2)));
    if let Some(alias) = command.get_visible_aliases().next() {
        text += &format!("\nAlias: `{alias}`\n");
    }
    if command.has_subcommands() {
        text += "\n| Command | Description |\n| --- | --- |\n";
    }
    for child in command.get_subcommands() {
        let anchor = name.replace(' ', "-");
        let child_name = child.get_name();
        let summary = child.get_about().map(sentence).unwrap_or_default();
        text += &format!("| [`{child_name}`](#{anchor}-{child_name}) | {summary} |\n");
    }
    // The global options are listed once, at the root.
    let is_listed = |arg: &&Arg| depth == 1 || !(arg.is_global_set() || arg.get_id() == "help");
    let rows: String = command
        .get_arguments()
        .filter(is_listed)
        .filter(|arg| !arg.is_hide_set())
        .map(argument_row)
        .collect();
    if !rows.is_empty() {
        text += &format!("\n| Argument | Description |\n| --- | --- |\n{rows}");
    }
    text + &format!("\nExamples:\n\n```sh\n{}\n```\n", examples(&command).join("\n"))
}

fn assert_page_is_current(file: &str, content: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference").join(file);
    if std::env::var("UPDATE_DOCS").is_ok_and(|value| value == "1") {
        std::fs::write(&path, content).unwrap();
    }
    let is_current = std::fs::read_to_string(&path).is_ok_and(|page| page == content);
    assert!(
        is_current,
        "docs/reference/{file} is stale: run `UPDATE_DOCS=1 cargo test -p blockctl reference`"
    );
}

#[test]
fn the_command_reference_is_current() {
    let sections: String =
        all_commands().into_iter().map(|(name, command)| command_section(&name, command)).collect();
    let page = format!(
        "# Command reference\n\n{NOTICE}\n\nThis page lists every `blockctl` command. \
         `blockctl COMMAND --help` prints the same text. \
         The [conventions](conventions.md) explain the shared words. \
         Error codes and exit codes are in the [error reference](errors.md).\n{sections}"
    );
    assert_page_is_current("cli.md", &page);
}

#[test]
fn the_error_reference_is_current() {
    let sections = |entries: Vec<&Explanation>| -> String {
        entries
            .iter()
            .map(|entry| format!("\n### {}\n\n**{}.** {}\n", entry.code, entry.title, entry.text()))
            .collect()
    };
    let page = format!(
        "# Error reference\n\n{NOTICE}\n\nWhen a command fails, `blockctl` prints an error code and a \
         message, usually followed by a cause and a fix. \
         `blockctl status` reports problems as [health codes](#health-codes). \
         `blockctl explain CODE` prints the entry for either kind of code.\n\n\
         ## Exit codes\n\n{EXIT_CODES}\n## Error codes\n{}\n## Health codes\n{}",
        sections(ErrorCode::explanations().collect()),
        sections(errors::health_codes::EXPLANATIONS.iter().collect())
    );
    assert_page_is_current("errors.md", &page);
}
