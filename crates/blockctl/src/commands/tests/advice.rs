//! Parses every `blockctl` command in the programs' messages, the dashboard, the plugins and the guides.
//!
//! A command in backticks ends with them. Any other ends with its line, its clause or a word of [`PROSE`]. A word such as
//! `NAME` or `{name}` stands for any value. Text that only names a command, in backticks or after "see", may omit
//! required arguments.

use crate::commands::Cli;
use clap::error::{ContextKind, ErrorKind};
use clap::{Command, CommandFactory};
use schema::refusal::{AdminRefusal, ObjectKind};
use std::path::{Path, PathBuf};

const ROOTS: [&str; 5] = ["README.md", "docs/guides", "docs/reference", "crates", "deploy"];
/// The names of tests, of generated files, and of the parts of Ansible that assemble commands to run them.
const SKIPPED: &str =
    "tests tests.rs t xtask node_modules generated cli.md errors.md openapi.json plugins webhook.yml";
/// The words with which a sentence continues after a command.
const PROSE: &str = "and or on to for if in with then first there again instead which that shows lists gives names \
                     prints is has does was as at from after before until when can cannot failed";
/// After these, `blockctl` is a Perl function, a Cargo package or the start of an alias.
const OTHER_USES: [&str; 3] = ["qw(", "-p ", "alias blockctl='"];

fn is_among(word: &str, list: &str) -> bool {
    list.split(' ').any(|listed| listed == word)
}

fn is_placeholder(word: &str) -> bool {
    let is_capitals = |part: &str| !part.is_empty() && part.chars().all(|c| c.is_ascii_uppercase());
    word.contains(['{', '$', '<'])
        || word.contains("...")
        || word.split(|c: char| !c.is_ascii_alphanumeric()).any(is_capitals)
}

/// Splits the start of `text` like a shell, up to the first character that cannot belong to the command.
fn split(text: &str, in_backticks: bool) -> Vec<String> {
    let mut words = Vec::new();
    let mut word = String::new();
    // The characters that close the open quotation or braces.
    let mut closers = Vec::new();
    let mut chars = text.chars().peekable();
    while let Some(c) = chars.next() {
        let may_quote = (word.is_empty() || word.ends_with('='))
            && chars.peek().is_some_and(|next| !" ),;.\n".contains(*next));
        match (c, closers.last().copied()) {
            ('\n', _) if !in_backticks => break,
            ('{', None | Some('}')) => {
                closers.push('}');
                word.push(c);
            }
            (_, Some(closer)) if c == closer => {
                closers.pop();
                word.extend((c == '}').then_some(c));
            }
            ('"' | '\'', None) if may_quote => closers.push(c),
            (' ' | '\n', None) => words.push(std::mem::take(&mut word)),
            (_, None) if "\"'`\\;|&<>()#".contains(c) => break,
            _ => word.push(c),
        }
    }
    words.push(word);
    // A command in a comment may continue on the next line, or end with `-->`.
    words.retain(|word| !word.is_empty() && !is_among(word, "/// //! // --"));
    words
}

/// Drops the rest of the sentence in which a command stands.
fn without_prose(words: Vec<String>) -> Vec<String> {
    let mut command: Vec<String> = Vec::new();
    for word in words {
        let bare = word.trim_end_matches(['.', ',', ':']);
        if is_among(bare, PROSE) && command.last().is_none_or(|last| last != "maintenance") {
            break;
        }
        if bare != word && !bare.is_empty() && !word.ends_with("...") {
            command.push(bare.into());
            break;
        }
        command.push(word);
    }
    command
}

/// A command in a text.
struct Advice {
    /// The words after `blockctl`.
    words: Vec<String>,
    is_only_named: bool,
}

fn find_advice(source: &str, is_markdown: bool) -> Vec<Advice> {
    let source = source.split("#[cfg(test)]\nmod tests {").next().unwrap();
    let text: String = source.split("\\\n").map(str::trim_start).collect();
    let mut found = Vec::new();
    for (start, program) in text.match_indices("blockctl ") {
        let before = text[..start].rsplit('\n').next().unwrap();
        let is_in_word = before.ends_with(|c: char| c.is_alphanumeric() || "/$.:_-".contains(c))
            && !before.ends_with("\\n");
        let in_backticks = before.ends_with('`');
        let is_explanation = if is_markdown {
            text[..start].matches("```").count().is_multiple_of(2)
        } else {
            ["//", "#", "* ", "/*"].into_iter().any(|mark| before.trim_start().starts_with(mark))
        };
        if is_in_word
            || (is_explanation && !in_backticks)
            || OTHER_USES.into_iter().any(|other| before.ends_with(other))
        {
            continue;
        }
        let words = split(&text[start + program.len()..], in_backticks);
        let words = if in_backticks { words } else { without_prose(words) };
        let lead = before.trim_end_matches(['`', ' ']).to_lowercase();
        let is_reference =
            (in_backticks && !lead.ends_with("run")) || lead.ends_with("see") || lead.ends_with("'code', '");
        let is_only_named =
            (is_explanation || is_reference) && !words.iter().any(|word| is_placeholder(word));
        if !words.is_empty() {
            found.push(Advice { words, is_only_named });
        }
    }
    found
}

fn accepting_any_value(command: Command) -> Command {
    command
        .mut_args(|arg| {
            if arg.get_action().takes_values() { arg.value_parser(clap::value_parser!(String)) } else { arg }
        })
        .mut_subcommands(accepting_any_value)
}

/// The real parser stops at a placeholder that is no valid value, so a second one checks the rest of the command.
struct Parsers([Command; 2]);

impl Parsers {
    fn new() -> Parsers {
        Parsers([Cli::command(), accepting_any_value(Cli::command())])
    }

    /// Describes each command in `text` that does not parse.
    fn mistakes(&mut self, text: &str, is_markdown: bool) -> Vec<String> {
        let mut mistakes = Vec::new();
        for advice in find_advice(text, is_markdown) {
            let line =
                Vec::from_iter(["blockctl"].into_iter().chain(advice.words.iter().map(String::as_str)));
            let mut errors =
                self.0.iter_mut().filter_map(|parser| parser.try_get_matches_from_mut(line.clone()).err());
            if let Some(error) = errors.find(|error| !is_excused(&advice, error)) {
                mistakes.push(format!("{}\n{error}", line.join(" ")));
            }
        }
        mistakes
    }
}

fn is_excused(advice: &Advice, error: &clap::Error) -> bool {
    let context = |kind: ContextKind| error.get(kind).map(ToString::to_string).unwrap_or_default();
    match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => true,
        ErrorKind::MissingRequiredArgument
        | ErrorKind::MissingSubcommand
        | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => advice.is_only_named,
        ErrorKind::InvalidValue | ErrorKind::ValueValidation => {
            let value = context(ContextKind::InvalidValue);
            is_placeholder(&value) || (value.is_empty() && advice.is_only_named)
        }
        ErrorKind::InvalidSubcommand => is_placeholder(&context(ContextKind::InvalidSubcommand)),
        // `main` adds this option.
        _ => advice.words == ["--help-all"],
    }
}

fn files(path: PathBuf) -> Vec<PathBuf> {
    if is_among(&path.file_name().unwrap().to_string_lossy(), SKIPPED) {
        return Vec::new();
    }
    match path.read_dir() {
        Ok(entries) => entries.flat_map(|entry| files(entry.unwrap().path())).collect(),
        Err(_) => vec![path],
    }
}

#[test]
fn every_suggested_command_parses() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let mut parsers = Parsers::new();
    let mut mistakes = Vec::new();
    for path in ROOTS.into_iter().flat_map(|dir| files(root.join(dir))) {
        let Ok(text) = String::from_utf8(std::fs::read(&path).unwrap()) else { continue };
        let found = parsers.mistakes(&text, path.extension().is_some_and(|extension| extension == "md"));
        mistakes.extend(found.iter().map(|mistake| format!("{}: {mistake}", path.display())));
    }
    assert!(
        mistakes.is_empty(),
        "correct these commands, or delimit them with backticks:\n{}",
        mistakes.join("\n")
    );
}

/// The source of these messages has a placeholder instead of the command's noun.
#[test]
fn the_advice_for_each_kind_of_object_parses() {
    use ObjectKind::{Drive, Found, Job, Node, Snapshot, Trashed, Volume};
    let name = || "NAME".to_owned();
    let mut refusals = Vec::new();
    for noun in [Volume, Node, Drive, Snapshot, Job, Trashed, Found] {
        refusals.push(AdminRefusal::NotFound { noun, name: name() });
    }
    refusals.extend([Volume, Node, Snapshot].map(|noun| AdminRefusal::Exists { noun, name: name() }));
    refusals.extend([Node, Drive].map(|noun| AdminRefusal::NotDrained { noun, name: name() }));
    let text = Vec::from_iter(refusals.iter().map(|refusal| refusal.failure().fix)).join("\n");
    assert_eq!(find_advice(&text, false).len(), refusals.len());
    assert_eq!(Parsers::new().mistakes(&text, false), Vec::<String>::new());
}

#[test]
fn each_kind_of_mistake_is_found() {
    let mut parsers = Parsers::new();
    for text in [
        "see blockctl volume make",
        "blockctl volume create {name} --size {size} --thick",
        "run blockctl token create t \\\n    --role admin:lab, and retry",
        "run `blockctl user create --replace`",
        "/// `blockctl volume delete VOLUME\n/// --now --to-trash`",
    ] {
        assert_eq!(parsers.mistakes(text, false).len(), 1, "{text}");
    }
    assert_eq!(parsers.mistakes("```sh\nblockctl volume create a\n```", true).len(), 1);
}
