//! The command line: one module per noun, each with its arguments beside their handlers.
//!
//! Doc comments on commands and arguments become `--help` text and `docs/reference/cli.md`. The first
//! paragraph is the summary that `-h` shows. Every command also needs `examples!`, which the tests below
//! parse. The names follow `docs/reference/conventions.md`.
//!
//! A handler that changes the cluster sends its requests through [`Context::change`] or
//! [`Context::destructive_change`], which implement `--dry-run`. A handler that changes anything else makes
//! its checks and then calls [`Context::preview`] or [`Context::confirm`].

mod audit;
pub mod backup;
pub mod cache;
pub mod cluster;
mod definition;
mod demo;
mod dev;
mod drive;
mod explain;
mod file;
pub mod help;
mod job;
pub mod key;
mod kit;
mod load;
mod monitoring;
mod node;
mod plan;
mod pool;
mod procedure;
mod proxmox;
mod recovery;
mod rescue;
mod restore;
mod retention;
mod share;
pub mod snapshot;
pub mod tiers;
mod timeline;
mod user;
pub mod volume;

use crate::prelude::*;
use crate::runtime::block_on;
use clap::{Parser, Subcommand};

/// Administer a blockd cluster.
///
/// Commands can be abbreviated to any unique prefix, as in `blockctl vol ls`. Sizes are written as 10G
/// or 10GiB (binary), or 10GB (decimal). Durations are written as 30s, 10m, 2h or 7d; a bare number means
/// seconds. Scripts should use `--format json`, because the text output may change.
#[derive(Parser, Debug)]
#[command(name = "blockctl", version, infer_subcommands = true, max_term_width = 100)]
#[command(after_help = examples!(
    "status",
    "volume create web --size 20GiB",
    "volume list --format json",
))]
pub struct Cli {
    #[command(subcommand)]
    pub command: Command,
    #[command(flatten)]
    pub context: Context,
}

#[derive(Subcommand, Debug)]
pub enum Command {
    /// Show the cluster's health and capacity, and what to do about each problem.
    ///
    /// Bad news comes in three lines: what the guests notice, what has happened, and what to do. Without a quorum, the command names the missing metadata servers and fails.
    #[command(after_help = examples!("status", "status --watch", "status --format json"))]
    Status {
        /// Keep running, and show each change. In JSON, each change is one line.
        #[arg(long)]
        watch: bool,
        /// Show the cause, the consequences and the remedy of every problem.
        #[arg(long)]
        details: bool,
    },
    /// Create, join, test and shut down the cluster.
    #[command(subcommand, after_help = examples!("cluster init"))]
    Cluster(cluster::Command),
    /// List, add, reboot and remove hosts.
    #[command(subcommand, name = "host", after_help = examples!("host list"))]
    Node(node::Command),
    /// List, add, replace and remove drives.
    #[command(subcommand, after_help = examples!("drive list"))]
    Drive(drive::Command),
    /// Group drives into pools, such as one for NVMe and one for hard disks.
    #[command(subcommand, after_help = examples!("pool list"))]
    Pool(pool::Command),
    /// Create, inspect, resize, clone and delete volumes.
    #[command(subcommand, after_help = examples!("volume create web --size 20GiB"))]
    Volume(volume::Command),
    /// Create and manage shares: folders that many clients mount over NFS.
    #[command(subcommand, after_help = examples!("share create media --size 500GiB --hosts all"))]
    Share(share::Command),
    /// Protect guests with rewind, snapshots and backups.
    #[command(subcommand, after_help = examples!("plan set default --for cluster", "plan list"))]
    Plan(plan::Command),
    /// Create, export and delete snapshots.
    #[command(subcommand, after_help = examples!("snapshot create web@monday"))]
    Snapshot(snapshot::Command),
    /// Back up volumes to a repository, and restore them.
    #[command(subcommand, after_help = examples!("backup create web", "backup restore web --as web-restored"))]
    Backup(backup::Command),
    Timeline(timeline::Timeline),
    Restore(restore::Restore),
    /// Get single files back from a minute, a snapshot, a backup or the trash.
    ///
    /// One storage host needs the package blockd-files.
    #[command(subcommand, after_help = examples!("file versions 100 /etc/app.conf", "file get 100 14:32 /etc/app.conf"))]
    File(file::Command),
    /// Add and remove the repositories that receive backups.
    #[command(subcommand, after_help = examples!("repository add nas /mnt/nas/blockd"))]
    Repository(backup::repositories::Command),
    /// Keep copies of another cluster's volumes current, and fail over to them.
    #[command(subcommand, after_help = examples!("standby list"))]
    Standby(tiers::standby::Command),
    /// Set up the hot, warm and cold tiers.
    #[command(subcommand, after_help = examples!("tier list"))]
    Tier(tiers::Command),
    /// Manage the rules that move unused volumes to cheaper tiers or to the trash.
    #[command(subcommand, after_help = examples!("lifecycle run --dry-run"))]
    Lifecycle(tiers::lifecycle::Command),
    /// Manage projects, which group volumes under quotas and defaults.
    #[command(subcommand, after_help = examples!("project list"))]
    Project(definition::ProjectCommand),
    /// Manage classes, which bundle a pool, copies and limits.
    #[command(subcommand, after_help = examples!("class list"))]
    Class(definition::ClassCommand),
    /// Set up, rotate, export and erase the keys of encrypted volumes.
    #[command(subcommand, after_help = examples!("key status"))]
    Key(key::Command),
    /// Save, verify and import the recovery kit, which has the keys to the backups.
    #[command(subcommand, after_help = examples!("kit save blockd-kit.age"))]
    Kit(kit::Command),
    /// Manage the caches for templates on other hosts and for instant restores.
    #[command(subcommand, after_help = examples!("cache show"))]
    Cache(cache::Command),
    Apply(crate::apply::Apply),
    /// Show and change the cluster's settings, or export its objects for `apply`.
    #[command(subcommand, after_help = examples!("config get", "config export"))]
    Config(crate::apply::ConfigCommand),
    /// Manage users, which have a role, and a password, a certificate or tokens.
    #[command(subcommand, after_help = examples!("user create ann --output ann"))]
    User(user::Command),
    /// Manage the tokens for the dashboard, the HTTP API and the metrics pages.
    ///
    /// These API tokens cannot add a host to the cluster. `host add` creates the join tokens for that.
    #[command(subcommand, after_help = examples!("token create ann --role admin"))]
    Token(monitoring::token::Command),
    /// Set up blockd on a Proxmox VE cluster.
    #[command(subcommand, after_help = examples!("proxmox setup"))]
    Proxmox(proxmox::Command),
    Doctor(crate::doctor::Doctor),
    Bench(crate::bench::Bench),
    Top(monitoring::top::Top),
    Df(monitoring::df::Df),
    Dashboard(monitoring::dashboard::Dashboard),
    /// Report problems by e-mail, ntfy, Gotify or a webhook.
    #[command(subcommand, after_help = examples!("alert list"))]
    Alert(monitoring::alert::Command),
    Events(cluster::Events),
    /// List, export and verify the audit log of changes, attaches and denials.
    #[command(subcommand, after_help = examples!("audit list"))]
    Audit(audit::Command),
    /// List, follow and cancel background jobs.
    #[command(subcommand, after_help = examples!("job list"))]
    Job(job::Command),
    /// Recover from the loss of the metadata, or of a volume's current copies.
    #[command(subcommand, after_help = examples!("recovery restore-metadata metadata.backup"))]
    Recovery(recovery::Command),
    Demo(demo::Demo),
    Load(load::Load),
    /// Run a development cluster on this machine.
    ///
    /// The cluster consists of real daemons on the loopback interface. All of its files are in the directory
    /// that `--dir` names. Pass the same `--dir` to other commands to use the cluster.
    #[command(subcommand, after_help = examples!("--dir /tmp/dev dev up", "--dir /tmp/dev status"))]
    Dev(dev::Command),
    /// Print a shell completion script.
    #[command(after_help = examples!("completion bash > /etc/bash_completion.d/blockctl"))]
    Completion {
        /// Shell to generate the script for.
        shell: clap_complete::Shell,
    },
    /// Explain an error code or a health code.
    #[command(after_help = examples!("explain E1203", "explain HOST_DOWN"))]
    Explain {
        /// Code from an error message or from `status`.
        code: String,
    },
}

impl Command {
    pub fn run(self, context: &Context) -> Result<Output> {
        let is_live = self.is_live(context);
        match self.dispatch(context) {
            Err(error) if is_live && error.code == ErrorCode::INTERRUPTED => Ok(Output::default()),
            result => result,
        }
    }

    /// Returns whether the command runs until it is interrupted, which is then not a failure.
    fn is_live(&self, context: &Context) -> bool {
        match self {
            Command::Status { watch, .. } | Command::Job(job::Command::List { watch }) => *watch,
            Command::Volume(volume::Command::Show(args)) => args.watch,
            Command::Events(args) => args.watch,
            Command::Audit(audit::Command::List(args)) => args.watch,
            Command::Top(args) => args.is_live(context),
            _ => false,
        }
    }

    fn dispatch(self, context: &Context) -> Result<Output> {
        match self {
            Command::Status { watch, details } => block_on(cluster::status::run(context, watch, details)),
            Command::Cluster(command) => block_on(command.run(context)),
            Command::Node(command) => block_on(command.run(context)),
            Command::Drive(command) => block_on(command.run(context)),
            Command::Pool(command) => block_on(command.run(context)),
            Command::Plan(command) => block_on(command.run(context)),
            Command::Volume(command) => command.run(context),
            Command::Share(command) => block_on(command.run(context)),
            Command::Snapshot(command) => command.run(context),
            Command::Standby(command) => block_on(command.run(context)),
            Command::Tier(command) => block_on(command.run(context)),
            Command::Lifecycle(command) => block_on(command.run(context)),
            Command::Backup(command) => block_on(command.run(context)),
            Command::Timeline(args) => block_on(args.run(context)),
            Command::Restore(args) => block_on(args.run(context)),
            Command::File(command) => block_on(command.run(context)),
            Command::Repository(command) => block_on(command.run(context)),
            Command::Project(command) => block_on(command.run(context)),
            Command::Class(command) => block_on(command.run(context)),
            Command::Kit(command) => block_on(command.run(context)),
            Command::Key(command) => block_on(command.run(context)),
            Command::Cache(command) => block_on(command.run(context)),
            Command::Apply(args) => args.run(context),
            Command::Config(command) => block_on(command.run(context)),
            Command::User(command) => block_on(command.run(context)),
            Command::Token(command) => block_on(command.run(context)),
            Command::Top(args) => block_on(args.run(context)),
            Command::Proxmox(command) => command.run(context),
            Command::Doctor(args) => args.run(context),
            Command::Bench(args) => args.run(context),
            Command::Df(args) => block_on(args.run(context)),
            Command::Dashboard(args) => block_on(args.run(context)),
            Command::Alert(command) => block_on(command.run(context)),
            Command::Events(args) => block_on(args.run(context)),
            Command::Audit(command) => block_on(command.run(context)),
            Command::Job(command) => block_on(command.run(context)),
            Command::Recovery(command) => command.run(context),
            Command::Demo(_) => demo::run(context),
            Command::Load(args) => args.run(context),
            Command::Dev(command) => block_on(command.run(context)),
            Command::Explain { code } => explain::explain(&code),
            Command::Completion { shell } => crate::completion::script(shell),
        }
    }
}

#[cfg(test)]
mod tests;
