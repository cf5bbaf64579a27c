//! The help: it groups long lists by task, which clap cannot, and leaves out what few administrators need.

use clap::error::{ContextKind, ContextValue};
use clap::{Arg, ArgAction, ArgMatches, Command};

/// A heading, and the names of its commands with spaces between them.
pub type Group = (&'static str, &'static str);

/// The commands that `blockctl --help` lists.
pub const COMMON: &[Group] = &[
    ("Watch the cluster", "status doctor df job alert dashboard"),
    ("Protect guests", "plan timeline restore file repository"),
    ("Manage volumes", "volume snapshot backup"),
    ("Set up and maintain", "cluster host drive proxmox user"),
    ("Try it out", "demo"),
];

/// The commands that `blockctl --help-all` adds.
pub const FURTHER: &[Group] = &[
    ("Watch in detail", "top events"),
    ("Organize storage", "share pool class project tier lifecycle cache config apply"),
    ("Control access", "token key audit"),
    ("Survive a disaster", "kit standby recovery"),
    ("Test and develop", "bench load dev"),
    ("Get help", "explain completion"),
];

pub const VOLUME: &[Group] = &[
    ("Inspect", "list show verify wait"),
    ("Create and delete", "create clone import export delete purge"),
    ("Change", "resize rename set label quota move flatten"),
    ("Use", "attach detach migrate grant revoke"),
    ("Undo", "undelete rollback"),
];

/// The commands that only `--help-all` lists, and that completion omits.
pub const RARE: &[&str] = &[
    "cache",
    "cluster promote-server",
    "dev",
    "lifecycle",
    "load",
    "repository upgrade",
    "tier",
    "volume grant",
    "volume migrate",
    "volume quota",
    "volume revoke",
];

/// The global options that choose another cluster than this host's. They are treated like [`RARE`].
const RARE_OPTIONS: [&str; 3] = ["dir", "endpoint", "config"];

/// The commands of 0.3.0 that no help lists any more, each with its successor.
pub const RETIRED: &[(&str, &str)] = &[
    ("volume rollback", "blockctl restore VOLUME @SNAPSHOT"),
    ("volume undelete", "blockctl restore VOLUME trash"),
];

/// Words that people try as commands, each with the command that they probably want.
const GUESSES: &[(&str, &str)] = &[
    ("disk", "blockctl drive list"),
    ("guest", "blockctl timeline"),
    ("rollback", "blockctl restore GUEST POINT"),
    ("scrub", "blockctl drive scrub DRIVE"),
    ("undelete", "blockctl restore GUEST trash"),
    ("upgrade", "blockctl cluster upgrade"),
    ("vm", "blockctl timeline"),
];

/// Groups the help of the `root` command, with `all` commands and options or only the common ones.
pub fn arrange(root: Command, all: bool) -> Command {
    let option = Arg::new("help-all").long("help-all").global(true).action(ArgAction::HelpShort);
    let mut root = root.arg(option.help("Also list the commands and options that are rarely needed"));
    for (path, _) in RETIRED {
        root = hide(root, path);
    }
    if !all {
        root = RARE.iter().fold(root, |root, path| hide(root, path));
        root = root
            .mut_args(|arg| if RARE_OPTIONS.contains(&arg.get_id().as_str()) { arg.hide(true) } else { arg });
    }

    let root = root.mut_subcommand("volume", |volume| group(volume, VOLUME, ""));
    match all {
        true => group(root, &[COMMON, FURTHER].concat(), ""),
        false => group(
            root,
            COMMON,
            "For shares, pools, projects, keys, recovery and more, run: blockctl --help-all\n\n",
        ),
    }
}

/// Hides the command at `path`, which has spaces between its words.
fn hide(parent: Command, path: &str) -> Command {
    match path.split_once(' ') {
        Some((name, rest)) => parent.mut_subcommand(name, |child| hide(child, rest)),
        None => parent.mut_subcommand(path, |child| child.hide(true)),
    }
}

/// Returns a note that names the successor, if the command line has a retired command.
pub fn retirement_note(matches: &ArgMatches) -> Option<String> {
    let (noun, of_noun) = matches.subcommand()?;
    let (verb, of_verb) = of_noun.subcommand()?;
    let (path, successor) = RETIRED.iter().find(|(path, _)| *path == format!("{noun} {verb}"))?;

    // Proxmox VE's plugin and an interrupted import need this form, which a restore does not have.
    if verb == "rollback" && of_verb.get_flag("no_safety_snapshot") {
        return None;
    }
    Some(format!("note: a later release will remove `{path}`. Use `{successor}`"))
}

/// Adds a tip to the error about an unknown command, if its word is one of [`GUESSES`].
pub fn with_tip(mut error: clap::Error) -> clap::Error {
    let Some(ContextValue::String(word)) = error.get(ContextKind::InvalidSubcommand) else { return error };
    let Some((_, command)) = GUESSES.iter().find(|(guess, _)| guess == word) else { return error };

    error.remove(ContextKind::SuggestedSubcommand);
    let tip = format!("you may want: {command}");
    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    error
}

fn group(command: Command, groups: &[Group], footer: &str) -> Command {
    let style = *command.get_styles().get_header();
    let mut text = String::from("{about-with-newline}\n{usage-heading} {usage}\n\n");
    for (heading, names) in groups {
        let children = names.split(' ').filter_map(|name| command.find_subcommand(name));
        let shown = Vec::from_iter(children.filter(|child| !child.is_hide_set()));
        if shown.is_empty() {
            continue;
        }

        text += &format!("{style}{heading}:{style:#}\n");
        for child in shown {
            let summary = child.get_about().map(ToString::to_string).unwrap_or_default();
            text += &format!("  {:10}  {summary}\n", child.get_name());
        }
        text.push('\n');
    }
    command.help_template(format!("{text}{footer}{style}Options:{style:#}\n{{options}}{{after-help}}"))
}
