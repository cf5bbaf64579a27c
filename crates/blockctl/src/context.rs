//! The global options, and the behaviour that they select: which cluster to use, and whether to confirm or
//! only describe a change.

use crate::change::Change;
use crate::dev::DevCluster;
use crate::error::{CliError, Result, exit};
use crate::output::{Format, Output};
use client::control::{Control, DEFAULT_TIMEOUT};
use std::io::IsTerminal;
use std::path::PathBuf;

/// The options that every command accepts.
#[derive(clap::Args, Debug)]
#[command(next_help_heading = "Global options")]
pub struct Context {
    /// Use the development cluster in this directory (see `blockctl dev up`).
    #[arg(long, global = true, conflicts_with = "endpoint")]
    pub dir: Option<PathBuf>,
    /// Addresses of the cluster's metads, separated by commas. One is enough to find the leader
    /// [default: the environment variable `BLOCKD_ENDPOINT`, or else 127.0.0.1:7400]
    #[arg(long, global = true, value_name = "HOST:PORT", value_delimiter = ',')]
    endpoint: Vec<String>,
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

    /// Returns the addresses of the metads.
    pub fn endpoints(&self) -> Result<Vec<String>> {
        match self.dev_cluster()? {
            Some(cluster) => Ok(cluster.endpoints()?),
            None if !self.endpoint.is_empty() => Ok(self.endpoint.clone()),
            // With clap's `env`, the variable would count as `--endpoint` and conflict with `--dir`.
            None => {
                let variable = std::env::var("BLOCKD_ENDPOINT").ok().filter(|value| !value.is_empty());
                Ok(variable.as_deref().unwrap_or("127.0.0.1:7400").split(',').map(String::from).collect())
            }
        }
    }

    /// Returns a client for the cluster's control plane.
    pub fn control(&self) -> Result<Control> {
        Ok(Control::new(self.endpoints()?, DEFAULT_TIMEOUT)?)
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

    /// Guards a change that `blockctl` carries out itself, after the handler has checked what it can. With
    /// `--dry-run`, returns the output that the handler must return instead of acting.
    ///
    /// `action` completes the sentence "Would ...".
    pub fn preview(&self, action: &str) -> Option<Output> {
        self.dry_run.then(|| Output::dry_run(action))
    }

    /// Guards a destructive change like [`Context::preview`], and also requires confirmation: either `--yes`,
    /// or the user types `name` at a terminal.
    pub fn confirm(&self, action: &str, name: &str) -> Result<Option<Output>> {
        if self.dry_run || self.yes {
            return Ok(self.preview(action));
        }
        if std::io::stdin().is_terminal() {
            eprint!("This will {action}.\nType \"{name}\" to confirm: ");
            let mut typed = String::new();
            std::io::stdin().read_line(&mut typed).map_err(|e| CliError::io("the terminal", &e))?;
            if typed.trim() == name {
                return Ok(None);
            }
        }
        Err(CliError::new(1921, exit::USAGE, format!("confirmation is required to {action}"))
            .cause("the action is destructive and was not confirmed")
            .fix("run the command again with --yes, or preview it with --dry-run"))
    }
}
