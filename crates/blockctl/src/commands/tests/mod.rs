//! Tests of the command line as a whole.

mod advice;
mod conventions;
mod reference;

use super::Cli;
use clap::{CommandFactory, Parser};
use reference::{all_commands, examples};

/// Parses a shell command line, ignoring a redirection or pipe at its end.
fn parse(line: &str) -> Result<Cli, clap::Error> {
    let words = shlex::split(line).unwrap();
    Cli::try_parse_from(words.into_iter().take_while(|word| word != ">" && word != "|"))
}

#[test]
fn the_definition_is_consistent() {
    Cli::command().debug_assert();
}

#[test]
fn every_command_and_argument_has_help_and_no_default_is_hidden() {
    for (name, command) in all_commands() {
        assert!(command.get_about().is_some(), "`{name}` has no summary");
        for arg in command.get_arguments() {
            assert!(arg.get_help().is_some(), "`{name}`: {arg} has no help");
            assert!(!arg.is_hide_default_value_set(), "`{name}`: {arg} hides its default");
        }
    }
}

#[test]
fn every_command_has_examples_that_parse() {
    for (name, command) in all_commands() {
        let examples = examples(&command);
        let invokes_command = |line: &String| line.contains(name.trim_start_matches("blockctl"));
        assert!(examples.iter().any(invokes_command), "`{name}` has no example");
        for line in examples {
            assert!(line.len() <= 98, "`--help` would wrap this example: {line}");
            parse(&line).unwrap_or_else(|e| panic!("{line}: {e}"));
        }
    }
}

#[test]
fn valid_command_lines_parse() {
    for line in [
        "blockctl vol ls --dir /x",
        "blockctl --dir /x volume list",
        "blockctl volume --format json list",
        "blockctl v cr a --size 10G",
        "blockctl volume rm a --yes --now",
        "blockctl volume rm a --to-trash --with-snapshots",
        "blockctl volume ls --trash",
        "blockctl volume undelete v12 --as b",
        "blockctl plan set p --for guest:a --for class:b --snapshots daily --keep-snapshots daily=7,last=2",
        "blockctl plan set p --rewind none --hook freeze=db --hook thaw=none",
        "blockctl plan ls",
        "blockctl volume quota a --snapshots 5 --manual-only",
        "blockctl volume quota a --snapshots none",
        "blockctl volume purge a --yes",
        "blockctl volume show --space a --timeout 5",
        "blockctl snapshot ls a --space --timeout 5",
        "blockctl snapshot show a@1 --space",
        "blockctl config set down_out=20s",
        "blockctl dev kill metad-leader --signal stop",
        "blockctl load nbd+unix:///v?socket=/s --log /l --reconnect --secs 3",
        "blockctl host add",
        "blockctl share create a",
        "blockctl share create a --from b@1 --size 1G --class c --hosts n1,n2",
        "blockctl drive list --orphans",
        "blockctl snapshot create a@1 b@1 --group --label app=db --protect-until 2026-12-31",
        "blockctl snap ls",
        "blockctl snapshot protect a@1 --until 30d --force mistyped",
        "blockctl snapshot protect a@1 --until none",
        "blockctl snapshot label a@1 app=db old-",
        "blockctl snapshot diff a@1 a@2",
        "blockctl snapshot export a@2 --from a@1 --output - --nbd /s",
        "blockctl snapshot export a@2 --output /f --resume",
        "blockctl snapshot export a@2 --from 1 /f",
        "blockctl snapshot import - b",
        "blockctl cluster set-address 2=10.0.0.2:7400 3=[::1]:7400",
        "blockctl load check nbd+unix:///v?socket=/s /l",
    ] {
        parse(line).unwrap_or_else(|e| panic!("{line}: {e}"));
    }
}

#[test]
fn invalid_command_lines_are_usage_errors() {
    for line in [
        "blockctl volume create a",
        "blockctl volume create a --size 1.5",
        "blockctl load nbd+unix:///v?socket=/s",
        "blockctl --dir /x --endpoint a:1 volume ls",
        "blockctl c",
        "blockctl volume attach a",
        "blockctl volume attach a --vhost-user --persistent",
        "blockctl volume attach a --device --serial s",
        "blockctl volume detach a --persistent",
        "blockctl volume detach a --device --kubernetes",
        "blockctl volume show a --watch",
        "blockctl volume show a --space --watch",
        "blockctl volume show a iops",
        "blockctl volume move a --tier cold --pool p",
        "blockctl drive set 1 --media ssd --keep-data",
        "blockctl host show",
        "blockctl host show n1 --local",
        "blockctl host add --zone a",
        "blockctl host add --register n1 --storage-only",
        "blockctl host drain n1 --wait --no-wait",
        "blockctl backup create a --plan p",
        "blockctl volume rm a --now --to-trash",
        "blockctl plan set p --keep-snapshots 7",
        "blockctl plan set p --keep-snapshots dayly=7",
        "blockctl plan set p --keep-backups daily=90,daily=1",
        "blockctl plan set p --hook before=db",
        "blockctl plan set p --hook freeze=../db",
        "blockctl volume quota a --snapshots many",
        "blockctl share create a --encrypt",
        "blockctl share create a --existing --size 1G",
        "blockctl share create a --existing --class c",
        "blockctl share set a",
        "blockctl snapshot create",
        "blockctl snapshot create a",
        "blockctl snapshot show @a",
        "blockctl snapshot diff a@1",
        "blockctl snapshot ls a --timeout 5",
        "blockctl snapshot export a@2",
        "blockctl snapshot import /f",
        "blockctl snapshot protect a@1 --until 2026-02-30",
        "blockctl snapshot protect a@1 --until 99999999999999d",
        "blockctl cluster set-address 2=10.0.0.2",
        "blockctl cluster set-address 0=10.0.0.2:7400",
        "blockctl cluster set-address 2=10.0.0.2:74000",
        "blockctl user create ann --role root --output ann",
        "blockctl load nbd+unix:///v?socket=/s --log /l --secs 18446744073709551615",
        "blockctl load nbd+unix:///v?socket=/s --log /l --reconnect=18446744073709551615",
    ] {
        assert_eq!(parse(line).unwrap_err().exit_code(), 2, "{line}");
    }
}
