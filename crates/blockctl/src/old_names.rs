//! Accepts the names that commands and options had in 0.2.0, until 0.4.0; see decision 0120.
//!
//! They are not aliases, so the help, the completions and the test of the documented commands do not know them.

use clap::error::ContextKind;
use clap::{ArgMatches, Command};
use std::ffi::OsString;

const RENAMED: [(&str, &str); 9] = [
    ("node", "host"),
    ("drill", "test"),
    ("promote-metad", "promote-server"),
    ("remove-metad", "remove-server"),
    ("--node", "--host"),
    ("--nodes", "--hosts"),
    ("--node-name", "--host-name"),
    ("--node-only", "--storage-only"),
    ("--metads", "--metadata"),
];

/// Parses `args`, and also returns a warning for each old name among them.
pub fn parse(
    mut definition: Command,
    mut args: Vec<OsString>,
) -> Result<(ArgMatches, Vec<String>), clap::Error> {
    let mut warnings = Vec::new();
    loop {
        match definition.try_get_matches_from_mut(args.clone()) {
            Ok(matches) => return Ok((matches, warnings)),
            Err(error) => match replace_refused(&error, &mut args) {
                Some(warning) => warnings.push(warning),
                None => return Err(error),
            },
        }
    }
}

/// Replaces the word that `error` names. If it occurs twice, one of them may be the name of an object, so both stay.
fn replace_refused(error: &clap::Error, args: &mut [OsString]) -> Option<String> {
    let refused =
        error.get(ContextKind::InvalidSubcommand).or(error.get(ContextKind::InvalidArg))?.to_string();
    let (old, new) = RENAMED.into_iter().find(|(old, _)| *old == refused)?;
    let mut found = args.iter_mut().filter(|arg| arg.to_string_lossy().split('=').next() == Some(old));
    let (Some(arg), None) = (found.next(), found.next()) else { return None };
    *arg = arg.to_str()?.replacen(old, new, 1).into();
    Some(format!("warning: `{old}` is now `{new}`; the old name will stop working in version 0.4.0"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::Cli;
    use clap::{CommandFactory, FromArgMatches};

    /// Returns the parsed command as text, and the number of warnings.
    fn parsed(line: &str) -> Option<(String, usize)> {
        let args = ["blockctl"].into_iter().chain(line.split(' ')).map(OsString::from).collect();
        let (matches, warnings) = parse(Cli::command(), args).ok()?;
        Some((format!("{:?}", Cli::from_arg_matches(&matches).unwrap().command), warnings.len()))
    }

    #[test]
    fn an_old_name_works_with_a_warning() {
        for (old, new, warnings) in [
            ("node list --metads", "host list --metadata", 2),
            ("node add --node-only", "host add --storage-only", 2),
            ("drive add /dev/sdb --node=node", "drive add /dev/sdb --host node", 1),
            ("cluster init --node-name a", "cluster init --host-name a", 1),
            ("cluster promote-metad 3", "cluster promote-server 3", 1),
            ("cluster remove-metad 3", "cluster remove-server 3", 1),
            ("backup drill web", "backup test web", 1),
            ("dev up --nodes 3", "dev up --hosts 3", 1),
        ] {
            assert_eq!(parsed(old), Some((parsed(new).unwrap().0, warnings)), "{old}");
        }
    }

    #[test]
    fn the_name_of_an_object_is_never_replaced() {
        assert_eq!(parsed("host remove node").unwrap().1, 0);
        assert_eq!(parsed("node remove node"), None);
    }
}
