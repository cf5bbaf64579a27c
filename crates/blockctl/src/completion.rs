//! Shell completion, which also knows the names of the cluster's guests, volumes and hosts.
//!
//! The script that `blockctl completion` prints only calls `blockctl` again, with [`VARIABLE`] set and the words typed so
//! far as its arguments.

use crate::commands::{Cli, help};
use crate::prelude::*;
use clap::{Arg, Command, CommandFactory, Parser};
use clap_complete::engine::{ArgValueCandidates, CompletionCandidate};
use clap_complete::env::{CompleteEnv, Shells};

/// The environment variable with which the script asks for completions. Its value is the name of the shell.
const VARIABLE: &str = "BLOCKCTL_COMPLETE";
/// The shell waits for the names, so a cluster in trouble must not take longer than this.
const TIMEOUT: Duration = Duration::from_secs(1);
/// The global options that choose the cluster.
const CLUSTER_OPTIONS: [&str; 3] = ["--dir", "--endpoint", "--config"];

/// The kinds of objects whose names are completed.
#[derive(Clone, Copy)]
enum Kind {
    Guest,
    Volume,
    Host,
}

/// Prints the completions and exits the process, if a shell has asked for them.
pub fn answer_if_requested() {
    CompleteEnv::with_factory(|| with_names(help::arrange(Cli::command(), false))).var(VARIABLE).complete();
}

/// Returns the script that registers the completion with `shell`.
pub fn script(shell: clap_complete::Shell) -> Result<Output> {
    let shell = shell.to_string();
    let shells = Shells::builtins();
    let unsupported =
        || Failure::usage(format!("there is no completion for {shell}"), "use bash, zsh or fish");
    let completer = shells.completer(&shell).ok_or_else(unsupported)?;

    let mut script = Vec::new();
    completer
        .write_registration(VARIABLE, "blockctl", "blockctl", "blockctl", &mut script)
        .map_err(|error| Failure::io("the script", &error))?;
    let script = String::from_utf8_lossy(&script);
    Ok(Output::new("completion/1", json!({"shell": shell, "script": script}), script))
}

/// Adds the cluster's names to each argument that takes one, in `command` and all commands below it.
fn with_names(command: Command) -> Command {
    let add = |arg: Arg| {
        let kind = match arg.get_id().as_str() {
            "guest" => Kind::Guest,
            "volume" | "volumes" => Kind::Volume,
            _ if arg.get_value_names().is_some_and(|names| names == ["HOST"]) => Kind::Host,
            "node" | "nodes" => Kind::Host,
            _ => return arg,
        };
        arg.add(ArgValueCandidates::new(move || {
            // An error must not appear in the middle of the line that is being typed.
            let names = crate::runtime::block_on(names(kind)).unwrap_or_default();
            names.into_iter().map(CompletionCandidate::new).collect()
        }))
    };
    command.mut_args(add).mut_subcommands(with_names)
}

async fn names(kind: Kind) -> Result<Vec<String>> {
    let control = typed_context()?.control()?.with_timeout(TIMEOUT);
    let mut names = Vec::new();
    match kind {
        Kind::Guest => {
            for guest in control.call(v1::ListRequest::default(), Rpc::list_guests).await?.guests {
                names.extend(guest.vmid().map(|vmid| vmid.to_string()));
                names.extend([guest.name, guest.title]);
            }
        }
        Kind::Volume => {
            let listed = control.call(v1::ListVolumesRequest::default(), Rpc::list_volumes).await?;
            names.extend(listed.volumes.into_iter().map(|volume| volume.name));
        }
        Kind::Host => {
            let listed = control.call(v1::ListNodesRequest::default(), Rpc::list_nodes).await?;
            names.extend(listed.nodes.into_iter().map(|node| node.name));
        }
    }

    // The shell inserts a name without quotes, and a title can come from a guest's user or from a repository.
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./:".contains(c);
    names.retain(|name| !name.is_empty() && name.chars().all(is_plain));
    Ok(names)
}

/// Returns the options of the unfinished command line that choose the cluster.
fn typed_context() -> Result<Context> {
    let typed = Vec::from_iter(std::env::args_os().map(|word| word.to_string_lossy().into_owned()));
    let options = typed.windows(2).filter(|pair| CLUSTER_OPTIONS.contains(&pair[0].as_str())).flatten();
    let line = ["blockctl", "status"].into_iter().chain(options.map(String::as_str));
    Ok(Cli::try_parse_from(line).map_err(|error| crate::error::from_clap(&error))?.context)
}
