//! Checks the whole command tree against `docs/reference/conventions.md`.

use super::reference::all_commands;
use crate::commands::{Cli, help};
use clap::{Arg, Command, CommandFactory};
use std::collections::BTreeSet;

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
    command.get_subcommands().map(Command::get_name).collect()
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
fn a_shared_verb_is_defined_and_has_its_short_form() {
    let defined = BTreeSet::from_iter(rows("Verbs").into_iter().map(|row| row[0]));
    let mut seen = BTreeSet::new();
    let all = all_commands();
    for (name, command) in all.iter().filter(|(_, command)| !command.has_subcommands()) {
        let verb = command.get_name();
        assert!(seen.insert(verb) || defined.contains(verb), "`{name}` shares a verb that has no definition");
        let may_restore =
            ["blockctl restore", "blockctl backup restore", "blockctl kit restore"].contains(&name.as_str());
        assert!(verb != "restore" || may_restore, "`{name}` is a further way to restore");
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
fn no_command_or_option_has_a_hidden_name() {
    for (name, command) in all_commands() {
        assert!(!command.is_hide_set(), "`{name}` is hidden");
        assert_eq!(command.get_aliases().count(), 0, "`{name}` has a hidden alias");
        for arg in command.get_arguments() {
            assert!(!arg.is_hide_set() && arg.get_all_aliases().is_none(), "`{name}`: {arg}");
        }
    }
}
