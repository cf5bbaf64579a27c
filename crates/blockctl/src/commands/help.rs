//! The help of the commands with long lists, grouped by task. clap itself can show only one list.

use clap::{Arg, ArgAction, Command};

/// A heading, and the names of its commands with spaces between them.
pub type Group = (&'static str, &'static str);

/// The commands that `blockctl --help` lists.
pub const COMMON: &[Group] = &[
    ("Watch the cluster", "status doctor df job alert dashboard"),
    ("Protect guests", "plan timeline restore repository kit"),
    ("Manage volumes", "volume snapshot backup"),
    ("Set up and maintain", "cluster host drive proxmox user"),
    ("Try it out", "demo"),
];

/// The commands that `blockctl --help-all` adds.
pub const FURTHER: &[Group] = &[
    ("Watch in detail", "top events"),
    ("Organize storage", "share pool class project tier lifecycle cache config apply"),
    ("Control access", "token key audit"),
    ("Survive a disaster", "standby recovery"),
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

/// Groups the help of the `root` command, with `all` commands or only the common ones.
pub fn arrange(root: Command, all: bool) -> Command {
    let option = Arg::new("help-all").long("help-all").action(ArgAction::HelpShort).help("List all commands");
    let root = root.arg(option).mut_subcommand("volume", |volume| group(volume, VOLUME, ""));
    match all {
        true => group(root, &[COMMON, FURTHER].concat(), ""),
        false => group(
            root,
            COMMON,
            "For shares, pools, projects, keys, recovery and more, run: blockctl --help-all\n\n",
        ),
    }
}

fn group(command: Command, groups: &[Group], footer: &str) -> Command {
    let style = *command.get_styles().get_header();
    let mut text = String::from("{about-with-newline}\n{usage-heading} {usage}\n\n");
    for (heading, names) in groups {
        text += &format!("{style}{heading}:{style:#}\n");
        for child in names.split(' ').filter_map(|name| command.find_subcommand(name)) {
            let summary = child.get_about().map(ToString::to_string).unwrap_or_default();
            text += &format!("  {:10}  {summary}\n", child.get_name());
        }
        text.push('\n');
    }
    command.help_template(format!("{text}{footer}{style}Options:{style:#}\n{{options}}{{after-help}}"))
}
