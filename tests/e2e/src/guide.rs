//! Reads the commands of a guide, and compares what they print with the output that the guide shows.
//!
//! `docs/internals/test-suites.md#commands-in-the-documentation` has the rules for the authors of guides.

use crate::{Outcome, Run, binaries, eventually};
use anyhow::{Context, Result, bail, ensure};
use std::path::Path;
use std::process::Command;

/// The `blockctl` commands that change nothing, and so can be repeated.
const QUERIES: [&str; 3] = ["status", "list", "show"];
/// A reader types more slowly than a test, so a guide does not mention that a query lags behind a change.
const QUERY_TIMEOUT_SECS: u64 = 60;
/// The beginnings of the lines with which a guide shows that a command fails.
const PROBLEMS: [&str; 3] = ["error", "Health:", "HEALTH_ERR"];
/// The units that change with the figure before them.
const UNITS: [&str; 8] = ["B", "KiB", "MiB", "GiB", "TiB", "ms", "s", "min"];

/// One command of a guide.
pub struct Step {
    /// The host in a prompt such as `node01#`, or `None` for the prompt `$`.
    pub host: Option<String>,
    /// The shell command.
    pub command: String,
    /// The file and the line, for error messages.
    location: String,
    /// The lines of output that the guide shows.
    shown: Vec<String>,
}

/// Returns the commands of the guide at `path`, which starts at the workspace root.
///
/// # Errors
///
/// Fails if the guide cannot be read, has no command to run, or has a `console` block without a prompt.
pub fn steps(path: &str) -> Result<Vec<Step>> {
    let text = std::fs::read_to_string(binaries::workspace_root().join(path));
    parse(path, &text.with_context(|| format!("cannot read {path}"))?)
}

fn parse(path: &str, text: &str) -> Result<Vec<Step>> {
    let mut lines = (1..).zip(text.lines()).map(|(number, line)| (format!("{path}:{number}"), line.trim()));
    let mut steps = Vec::new();
    let mut previous = "";
    while let Some((location, line)) = lines.next() {
        if let Some(comment) = line.strip_prefix("<!-- ").and_then(|rest| rest.strip_suffix(" -->")) {
            steps.extend(Step::after_prompt(&location, comment));
        } else if line == "```console" && !previous.starts_with("<!-- not run: ") {
            steps.extend(parse_block(lines.by_ref().take_while(|(_, line)| *line != "```"))?);
        }
        if !line.is_empty() {
            previous = line;
        }
    }
    ensure!(!steps.is_empty(), "{path} has no command to run; put its commands into `console` blocks");
    Ok(steps)
}

fn parse_block<'a>(lines: impl Iterator<Item = (String, &'a str)>) -> Result<Vec<Step>> {
    let mut steps: Vec<Step> = Vec::new();
    for (location, line) in lines {
        match (Step::after_prompt(&location, line), steps.last_mut()) {
            (Some(step), _) => steps.push(step),
            (None, Some(step)) if step.command.ends_with('\\') => step.command.extend(["\n", line]),
            (None, Some(step)) => step.shown.push(line.into()),
            (None, None) => bail!("{location}: the block has no prompt; begin it with `$ ` or `node01# `"),
        }
    }
    Ok(steps)
}

impl Step {
    fn after_prompt(location: &str, line: &str) -> Option<Step> {
        let (prompt, command) = line.split_once(' ')?;
        let host = prompt.strip_suffix('#').filter(|host| host.starts_with("node"));
        (prompt == "$" || host.is_some()).then(|| Step {
            host: host.map(String::from),
            command: command.into(),
            location: location.into(),
            shown: Vec::new(),
        })
    }

    /// Replaces a placeholder, an address or a path of the guide, in the command and in its output.
    pub fn replace(&mut self, from: &str, to: impl AsRef<Path>) {
        for text in self.shown.iter_mut().chain([&mut self.command]) {
            *text = text.replace(from, &to.as_ref().to_string_lossy());
        }
    }

    /// Runs `shell`, which the caller has made from [`Step::command`], and returns its standard output.
    ///
    /// # Errors
    ///
    /// Fails if a line of the guide's output is missing, or if the command fails although the guide shows no error.
    pub fn check(&self, shell: &mut Command) -> Result<String> {
        let mut attempt = || self.compare(shell.outcome()?);
        let is_query = self.command.split_whitespace().any(|word| QUERIES.contains(&word));
        let result = if is_query { eventually(QUERY_TIMEOUT_SECS, attempt) } else { attempt() };
        result.with_context(|| format!("{}: `{}` differs from the guide", self.location, self.command))
    }

    fn compare(&self, outcome: Outcome) -> Result<String> {
        let is_problem = |line: &String| PROBLEMS.iter().any(|start| line.starts_with(start));
        ensure!(outcome.status.success() || self.shown.iter().any(is_problem), "{outcome}");
        let printed = format!("{}\n{}", outcome.text(), outcome.stderr);
        for shown in &self.shown {
            ensure!(is_printed(shown, &printed), "expected the line `{shown}`: {outcome}");
        }
        Ok(outcome.text())
    }
}

/// Returns whether a line of `printed` has the same stable words as `shown`, or starts with those before `...`.
fn is_printed(shown: &str, printed: &str) -> bool {
    let start = shown.split_once("...").map(|(start, _)| start);
    let expected = stable_words(start.unwrap_or(shown));
    let matches = |words: Vec<&str>| words == expected || start.is_some() && words.starts_with(&expected);
    expected.is_empty() || printed.lines().map(stable_words).any(matches)
}

/// Leaves out the IDs, times and sizes, which differ between runs.
fn stable_words(line: &str) -> Vec<&str> {
    let is_unit = |word: &str| UNITS.contains(&word.trim_end_matches("/sec").trim_end_matches("/s"));
    let words = line.split_whitespace().map(|word| word.trim_matches(['(', ')', ',', '.', ':']));
    words.filter(|word| !word.contains(|c: char| c.is_ascii_digit()) && !is_unit(word)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(block: &str) -> Result<String> {
        let steps = parse("page", &format!("```console\n{block}\n```"))?;
        steps.iter().map(|step| step.check(Command::new("sh").args(["-c", &step.command]))).collect()
    }

    #[test]
    fn console_blocks_and_comments_are_steps() -> Result<()> {
        let page = "<!-- node02# a -->\n```sh\n$ b\n```\n<!-- not run: slow -->\n\n```console\n$ c\n```\n\
                    ```console\n$ d \\\n  e\noutput\n$ f\n```";
        let steps = parse("page", page)?;
        let found = Vec::from_iter(steps.iter().map(|step| (step.host.as_deref(), step.command.as_str())));
        assert_eq!(found, [(Some("node02"), "a"), (None, "d \\\ne"), (None, "f")]);
        Ok(())
    }

    #[test]
    fn figures_may_differ() -> Result<()> {
        run("$ echo 'Job j7 is done (0 B)'\nJob j1  is done (1.5 MiB)\nJob j1 is ...")?;
        run("$ echo 'error: in use' >&2; false\nerror: in use").map(drop)
    }

    #[test]
    fn other_words_a_failure_or_a_missing_prompt_are_errors() {
        for block in ["$ echo not done\ndone", "$ echo a b\na", "$ echo a b\nb ...", "$ false", "# true"] {
            assert!(run(block).is_err(), "{block}");
        }
    }
}
