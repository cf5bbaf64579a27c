//! The global options, and the behaviour that they select: which cluster to use, and whether to confirm or
//! only describe a change.

use crate::change::Change;
use crate::error::{ErrorCode, Failure, Result};
use crate::output::{Format, Output};
use client::control::{Control, DEFAULT_TIMEOUT, is_socket};
use client::discovery::{LOCAL_SOCKET, discover};
use dev_cluster::DevCluster;
use std::io::IsTerminal;
use std::path::PathBuf;

/// The options that every command accepts.
#[derive(clap::Args, Debug)]
#[command(next_help_heading = "Global options")]
pub struct Context {
    /// Use the development cluster in this directory (see `blockctl dev up`).
    #[arg(long, global = true, conflicts_with = "endpoint")]
    pub dir: Option<PathBuf>,
    /// Addresses of the cluster's metadata servers, separated by commas, or the absolute path of a metadata server's socket
    /// [default: /run/metad/admin.sock, or else `BLOCKD_ENDPOINT`, or else those in the configuration file]
    #[arg(long, global = true, value_name = "HOST:PORT", value_delimiter = ',')]
    endpoint: Vec<String>,
    /// Configuration file from `user create`, for use outside the cluster
    /// [default: `BLOCKD_CONFIG`, or else blockctl.toml in ~/.config/blockd or /etc/blockd]
    #[arg(long, global = true, value_name = "FILE", conflicts_with = "dir")]
    config: Option<PathBuf>,
    /// Format of results, and of errors on standard error.
    #[arg(long, global = true, value_enum, default_value_t)]
    pub format: Format,
    /// Do not ask for confirmation before destructive actions.
    #[arg(long, global = true)]
    yes: bool,
    /// Check the command and print what it would do, without changing anything.
    #[arg(long, global = true)]
    pub dry_run: bool,
}

impl Context {
    /// Returns the development cluster that `--dir` names, if any.
    pub fn dev_cluster(&self) -> Result<Option<DevCluster>> {
        Ok(self.dir.as_deref().map(DevCluster::new).transpose()?)
    }

    /// Returns the endpoints that the command line names.
    fn endpoints(&self) -> Result<Vec<String>> {
        self.dev_cluster()?.map_or_else(|| Ok(self.endpoint.clone()), |cluster| Ok(cluster.sockets()?))
    }

    /// Returns whether the command line names a cluster, as opposed to meaning this host.
    pub fn names_cluster(&self) -> bool {
        self.dir.is_some() || !self.endpoint.is_empty() || self.config.is_some()
    }

    /// Returns the socket of the metad on this host. In a development cluster, that is the first metad.
    pub fn local_socket(&self) -> Result<String> {
        match self.endpoints()?.into_iter().next() {
            Some(socket) if is_socket(&socket) => Ok(socket),
            None if self.config.is_none() => Ok(LOCAL_SOCKET.into()),
            _ => Err(Failure::usage(
                "this command works only through a metadata server's local socket",
                "run it as root on that metadata server's host, without --endpoint and --config",
            )),
        }
    }

    /// Returns a client for the cluster's control plane.
    pub fn control(&self) -> Result<Control> {
        Ok(match self.dir {
            Some(_) => Control::new(self.endpoints()?, DEFAULT_TIMEOUT)?,
            None => discover(&self.endpoint, self.config.as_deref(), DEFAULT_TIMEOUT)?,
        })
    }

    /// Like [`Context::change`], for requests to the metad at [`Context::local_socket`].
    pub fn local_change(&self, action: &str) -> Result<Change> {
        Ok(Change::new(Control::new(vec![self.local_socket()?], DEFAULT_TIMEOUT)?, action, self.dry_run))
    }

    /// Begins a change that metad carries out. `action` completes the sentence "Would ...".
    pub fn change(&self, action: &str) -> Result<Change> {
        Ok(Change::new(self.control()?, action, self.dry_run))
    }

    /// Like [`Context::change`], but requires confirmation as [`Context::confirm`] does.
    pub fn destructive_change(&self, action: &str, name: &str) -> Result<Change> {
        self.confirm(action, name)?;
        self.change(action)
    }

    /// Like [`Context::destructive_change`] if the change `is_destructive`, and otherwise like [`Context::change`].
    pub fn risky_change(&self, action: &str, name: &str, is_destructive: bool) -> Result<Change> {
        if is_destructive { self.destructive_change(action, name) } else { self.change(action) }
    }

    /// Guards a change that `blockctl` carries out itself, after the handler has checked what it can. With
    /// `--dry-run`, returns the output that the handler must return instead of acting.
    ///
    /// `action` completes the sentence "Would ...".
    pub fn preview(&self, action: &str) -> Option<Output> {
        self.dry_run.then(|| Output::dry_run(action))
    }

    /// Returns whether the command may ask the user a question.
    pub fn asks(&self) -> bool {
        !self.dry_run && !self.yes && std::io::stdin().is_terminal()
    }

    /// Guards a destructive change like [`Context::preview`], and also requires confirmation: either `--yes`,
    /// or the user types `name` at a terminal.
    pub fn confirm(&self, action: &str, name: &str) -> Result<Option<Output>> {
        if self.dry_run || self.yes {
            return Ok(self.preview(action));
        }
        let failure = Failure::new(ErrorCode::NOT_CONFIRMED, format!("confirmation is required to {action}"));
        if !std::io::stdin().is_terminal() {
            return Err(failure
                .cause("the action is destructive and was not confirmed")
                .fix("run the command again with --yes, or preview it with --dry-run"));
        }

        eprint!("This will {action}.\nType \"{name}\" to confirm: ");
        if read_line("the terminal")?.trim() == name {
            return Ok(None);
        }
        Err(failure
            .cause(format!("the answer was not \"{name}\", so nothing was changed"))
            .fix(format!("run the command again, and type {name}")))
    }
}

/// Reads one line from standard input, which an error calls `name`.
pub fn read_line(name: &str) -> Result<String> {
    let mut line = String::new();
    std::io::stdin().read_line(&mut line).map_err(|error| Failure::io(name, &error))?;
    Ok(line)
}
