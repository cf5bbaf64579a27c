//! Checks the whole command tree against `docs/reference/conventions.md`, and against release 0.1.0.

use super::parse;
use super::reference::all_commands;
use crate::commands::{Cli, help};
use clap::{Arg, Command, CommandFactory};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

const CONVENTIONS: &str = include_str!("../../../../../docs/reference/conventions.md");

/// Returns the code spans of each table row in a section of the conventions.
fn rows(heading: &str) -> Vec<Vec<&'static str>> {
    let section = CONVENTIONS.split("\n## ").find(|section| section.starts_with(heading)).unwrap();
    let lines = section.lines().filter(|line| line.starts_with("| `"));
    let rows = Vec::from_iter(lines.map(|line| Vec::from_iter(line.split('`').skip(1).step_by(2))));
    assert!(!rows.is_empty(), "the section {heading} has no table");
    rows
}

fn find<'a>(root: &'a Command, path: &str) -> &'a Command {
    let found = path.split(' ').try_fold(root, |parent, word| parent.find_subcommand(word));
    found.unwrap_or_else(|| panic!("`{path}` does not exist"))
}

fn option<'a>(command: &'a Command, name: &str) -> Option<&'a Arg> {
    command.get_arguments().find(|arg| arg.get_long() == Some(name))
}

fn children(command: &Command) -> BTreeSet<&str> {
    command.get_subcommands().filter(|child| !child.is_hide_set()).map(Command::get_name).collect()
}

#[test]
fn the_help_puts_every_command_into_one_group() {
    let root = Cli::command();
    let top = [help::COMMON, help::FURTHER].concat();
    for (parent, groups) in [(&root, &top[..]), (find(&root, "volume"), help::VOLUME)] {
        let mut names = Vec::from_iter(groups.iter().flat_map(|group| group.1.split(' ')));
        names.sort_unstable();
        assert_eq!(names, Vec::from_iter(children(parent)));
        for name in names {
            let summary = find(parent, name).get_about().unwrap().to_string();
            assert!(summary.len() <= 86, "the summary of `{name}` does not fit into its line");
        }
    }
    for (name, command) in all_commands().iter().skip(1).filter(|(name, _)| name != "blockctl volume") {
        assert!(children(command).len() <= 15, "the help of `{name}` needs groups");
    }
}

#[test]
fn there_are_fewer_commands_than_in_the_first_release() {
    let count = all_commands().iter().filter(|(_, command)| !command.is_subcommand_required_set()).count();
    assert!(count < 185, "there are {count} commands; prefer an option of an existing one");
}

#[test]
fn a_shared_verb_is_defined_and_has_its_short_form() {
    let defined = BTreeSet::from_iter(rows("Verbs").into_iter().map(|row| row[0]));
    let mut seen = BTreeSet::new();
    let all = all_commands();
    for (name, command) in all.iter().filter(|(_, command)| !command.has_subcommands()) {
        let verb = command.get_name();
        assert!(seen.insert(verb) || defined.contains(verb), "`{name}` shares a verb that has no definition");
        assert!(verb != "restore" || name == "blockctl backup restore", "`{name}` does not read a backup");
        let short = match verb {
            "list" => "ls",
            "delete" | "remove" => "rm",
            _ => continue,
        };
        assert!(command.get_visible_aliases().any(|alias| alias == short), "`{name}` lacks `{short}`");
    }
}

#[test]
fn a_shared_option_has_one_form() {
    let forms = rows("Options");
    for (name, command) in all_commands() {
        for form in forms.iter().map(|row| row[0]) {
            if let Some(arg) = option(&command, form[2..].split(' ').next().unwrap()) {
                assert_eq!(arg.to_string().replace(['<', '>'], ""), form, "in `{name}`");
            }
        }
    }
}

#[test]
fn only_the_listed_commands_need_wait_in_a_script() {
    let listed = BTreeSet::from_iter(rows("Jobs").into_iter().map(|row| format!("blockctl {}", row[0])));
    for (name, command) in all_commands() {
        assert_eq!(option(&command, "wait").is_some(), listed.contains(&name), "`{name}`");
        assert!(!listed.contains(&name) || option(&command, "no-wait").is_some(), "`{name}` lacks --no-wait");
    }
}

#[test]
fn every_old_name_is_hidden_and_has_a_successor() {
    let root = Cli::command();
    let all = all_commands();
    let is_visible = |path: &str| all.iter().any(|(name, _)| name.strip_prefix("blockctl ") == Some(path));
    let renamed = rows("Old names");
    for row in &renamed {
        find(&root, row[0]);
        let (new, rest) = row[1].split_once(" --").unwrap_or((row[1], ""));
        assert!(!is_visible(row[0]) && is_visible(new), "{row:?}");
        let flag = rest.split_whitespace().next();
        assert!(flag.is_none_or(|flag| option(find(&root, new), flag).is_some()), "{row:?}");
    }
    for (parent, command) in &all {
        for child in command.get_subcommands().filter(|child| child.is_hide_set()) {
            let name = format!("{parent} {}", child.get_name());
            assert!(
                renamed.iter().any(|row| name == format!("blockctl {}", row[0])),
                "`{name}` is not listed"
            );
        }
    }
}

#[test]
fn released_commands_and_options_are_still_accepted() {
    let mut root = Cli::command();
    root.build();
    // Each line has a command and its options. An option that takes a value ends with `=`.
    for line in include_str!("../../../tests/released/0.1.0-options.txt").lines() {
        let (path, options) = line.split_once(':').unwrap();
        let command = find(&root, path);
        for word in options.split_whitespace() {
            let name = word.trim_end_matches('=');
            let has_alias = |arg: &&Arg| arg.get_all_aliases().unwrap_or_default().contains(&name);
            let arg = option(command, name).or_else(|| command.get_arguments().find(has_alias));
            assert_eq!(arg.map(|arg| arg.get_action().takes_values()), Some(word != name), "{path} --{name}");
        }
    }
    for line in include_str!("../../../tests/released/0.1.0-examples.txt").lines() {
        parse(line).unwrap_or_else(|error| panic!("{line}: {error}"));
    }
}

fn files(path: PathBuf) -> Vec<PathBuf> {
    match path.read_dir() {
        Ok(entries) => entries.flat_map(|entry| files(entry.unwrap().path())).collect(),
        Err(_) => vec![path],
    }
}

#[test]
fn guides_and_remedies_use_the_new_names() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    // Only `webhook` itself leads to the remedies that name it.
    let old = rows("Old names").into_iter().filter(|row| row[0] != "webhook");
    let old = Vec::from_iter(old.map(|row| row[0]));
    for path in ["README.md", "docs/guides", "crates"].into_iter().flat_map(|dir| files(root.join(dir))) {
        let is_text =
            path.extension().is_some_and(|kind| ["md", "rs", "js"].iter().any(|text| kind == *text));
        // An upgrade begins with the previous release's blockctl.
        if !is_text || path.ends_with("upgrade.md") {
            continue;
        }
        for rest in std::fs::read_to_string(&path).unwrap().split("blockctl ").skip(1) {
            for name in &old {
                let is_old = rest.strip_prefix(*name).is_some_and(|after| !after.starts_with('-'));
                assert!(!is_old, "{} uses the old name `{name}`", path.display());
            }
        }
    }
}

/// Returns the first command or option in `args` that does not exist. Values may be placeholders, so clap cannot
/// parse the line.
fn unknown_word<'a>(mut command: &Command, args: &'a str) -> Option<&'a str> {
    let args = args.trim_end_matches("-->");
    let mut words = args.split(['`', '|', '#', ';', '&', '(', ')']).next()?.split_whitespace();
    while let Some(word) = words.next() {
        if let Some(name) = word.split('=').next()?.strip_prefix("--") {
            let Some(arg) = option(command, name) else { return Some(word) };
            if command.has_subcommands() && arg.get_action().takes_values() && !word.contains('=') {
                words.next();
            }
        } else if let Some(child) = command.find_subcommand(word) {
            command = child;
        } else if command.has_subcommands() && command.get_positionals().next().is_none() {
            // A placeholder such as COMMAND ends the check.
            return word.starts_with(char::is_lowercase).then_some(word);
        }
    }
    None
}

#[test]
fn the_commands_and_options_in_the_guides_exist() {
    let mut blockctl = Cli::command();
    blockctl.build();
    assert_eq!(unknown_word(&blockctl, "--dir d volume make a"), Some("make"));
    assert_eq!(unknown_word(&blockctl, "volume create a --size SIZE --thick"), Some("--thick"));

    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let mut unknown = Vec::new();
    for path in ["README.md", "docs/guides"].into_iter().flat_map(|dir| files(root.join(dir))) {
        let mut in_block = false;
        for line in std::fs::read_to_string(&path).unwrap().replace("\\\n", "").lines() {
            in_block ^= line.trim_start().starts_with("```");
            for (start, program) in line.match_indices("blockctl ") {
                let before = line[..start].trim();
                if (in_block && before.is_empty() || before.ends_with(['`', '$', '#', '|', '(']))
                    && let Some(word) = unknown_word(&blockctl, &line[start + program.len()..])
                {
                    unknown.push(format!("{}: `{word}` in: {line}", path.display()));
                }
            }
        }
    }
    assert!(unknown.is_empty(), "blockctl lacks these commands or options:\n{}", unknown.join("\n"));
}
