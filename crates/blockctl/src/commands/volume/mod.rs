//! `blockctl volume`. The commands that need only one short request are here, and the others in submodules.

mod attach;
mod create;
mod grant;
mod map;
mod resize;
mod rewind;
pub mod salvage;
pub mod select;
mod set;
mod show;
pub mod space;
pub mod stale;
mod trash;
mod verify;
mod wait;

pub use create::{ConfigOptions, class_note, inheritance_note, parse_source};
pub use show::used_text;
pub use trash::Deletion;
pub use wait::{wait_for, wait_until_ready};

use crate::prelude::*;
use crate::runtime::block_on;
use errors::health_codes;
use std::collections::BTreeSet;

#[derive(clap::Subcommand, Debug)]
pub enum Command {
    Create(create::Create),
    #[command(visible_alias = "ls")]
    List(show::List),
    Show(show::Show),
    Wait(wait::Wait),
    Set(set::Set),
    Label(set::Label),
    Resize(resize::Resize),
    Rename(Rename),
    Attach(attach::Attach),
    Detach(attach::Detach),
    Migrate(Migrate),
    #[command(visible_alias = "rm")]
    Delete(trash::Delete),
    Undelete(trash::Undelete),
    Purge(trash::Purge),
    Clone(create::CloneVolume),
    Rollback(create::Rollback),
    Flatten(resize::Flatten),
    Move(super::pool::Move),
    Import(crate::transfer::ImportImage),
    Export(crate::transfer::ExportImage),
    Quota(Quota),
    Grant(grant::Grant),
    Revoke(grant::Revoke),
    Verify(verify::Verify),
}

impl Command {
    pub fn run(self, context: &Context) -> Result<Output> {
        match self {
            Command::Create(args) => block_on(args.run(context)),
            Command::List(args) => block_on(args.run(context)),
            Command::Show(args) => block_on(args.run(context)),
            Command::Wait(args) => block_on(args.run(context)),
            Command::Set(args) => block_on(args.run(context)),
            Command::Label(args) => block_on(args.run(context)),
            Command::Resize(args) => block_on(args.run(context)),
            Command::Rename(args) => block_on(args.run(context)),
            Command::Attach(args) => args.run(context),
            Command::Detach(args) => args.run(context),
            Command::Migrate(args) => block_on(args.run(context)),
            Command::Delete(args) => block_on(args.run(context)),
            Command::Undelete(args) => block_on(args.run(context)),
            Command::Purge(args) => block_on(args.run(context)),
            Command::Clone(args) => block_on(args.run(context)),
            Command::Rollback(args) => block_on(args.run(context)),
            Command::Flatten(args) => block_on(args.run(context)),
            Command::Move(args) => block_on(args.run(context)),
            Command::Import(args) => args.run(context),
            Command::Export(args) => args.run(context),
            Command::Quota(args) => block_on(args.run(context)),
            Command::Grant(args) => block_on(args.run(context)),
            Command::Revoke(args) => block_on(args.run(context)),
            Command::Verify(args) => block_on(args.run(context)),
        }
    }
}

/// Rename a detached volume.
///
/// Its snapshots, clones, quota and plan follow, and a disk stays in its guest. An attached volume cannot be renamed, because NBD
/// clients reconnect by name.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("volume rename vm-100-disk-0 base-100-disk-0"))]
pub struct Rename {
    /// Current name of the volume.
    volume: String,
    /// New name of the volume.
    new_name: String,
}

impl Rename {
    async fn run(self, context: &Context) -> Result<Output> {
        let Rename { volume, new_name } = self;
        let object = format!("volume {volume} to {new_name}");
        let change = context.change(&format!("rename {object}"))?;
        let request = v1::RenameVolumeRequest {
            name: volume,
            to: new_name,
            expected_id: None,
            request_id: request_id(),
        };
        change.send(request, Rpc::rename_volume).await?;
        Ok(change.done("volume.rename/1", format!("Renamed {object}")))
    }
}

/// Let a second host open an attached volume, for live migration of its guest.
///
/// The target host may open the volume once within the next ten minutes. The volume's session moves there
/// when the guest first writes on the target. Run this command before you start the hypervisor's migration.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!(
    "volume migrate web --to n2",
    "volume migrate web --cancel",
    "volume migrate web --to n2 --force 'n1 hangs'",
))]
pub struct Migrate {
    /// Name of the volume.
    volume: String,
    /// Name or ID of the target host.
    #[arg(long, value_name = "HOST", required_unless_present = "cancel")]
    to: Option<String>,
    /// Withdraw the permission. Connections that are already open stay open.
    #[arg(long, conflicts_with = "to")]
    cancel: bool,
    /// Take the volume over as soon as the target opens it. The current guest then gets I/O errors. The
    /// reason is logged.
    #[arg(long, value_name = "REASON", conflicts_with = "cancel")]
    force: Option<String>,
}

impl Migrate {
    async fn run(self, context: &Context) -> Result<Output> {
        let Migrate { volume, to, force, cancel } = self;
        // An empty target cancels the migration.
        let node = to.unwrap_or_default();
        let forced = force.is_some();
        let action = match (cancel, forced) {
            (true, _) => format!("cancel the migration of volume {volume}"),
            (false, true) => format!("allow host {node} to take over volume {volume} by force"),
            (false, false) => format!("allow volume {volume} to migrate to host {node}"),
        };
        let change = context.change(&action)?;
        let force = force.unwrap_or_default();
        let request = v1::MigrateVolumeRequest {
            name: volume.clone(),
            to: node.clone(),
            force,
            request_id: request_id(),
        };
        let Some(attached_elsewhere) = change.send(request, Rpc::migrate_volume).await? else {
            return Ok(change.preview());
        };
        let message = match (attached_elsewhere.reached, forced) {
            _ if cancel => format!("Cancelled the migration of volume {volume}"),
            (true, true) => {
                format!("Host {node} will take over volume {volume} if it opens it within 10 minutes")
            }
            (true, false) => format!(
                "Host {node} may open volume {volume} within 10 minutes; \
                 the session moves on the first write there"
            ),
            (false, _) => {
                format!("Volume {volume} is not attached elsewhere, so host {node} can open it normally")
            }
        };
        Ok(Output::message("volume.migrate/1", message))
    }
}

/// Limit the number of snapshots that a volume may have.
///
/// The snapshots that the volume's plan will eventually retain are reserved out of the quota.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("volume quota web --snapshots 50", "volume quota web --snapshots none"))]
pub struct Quota {
    /// Name of the volume.
    volume: String,
    /// Maximum number of snapshots, or `none` to remove the quota.
    #[arg(long, value_name = "N", value_parser = parse_limit)]
    snapshots: Limit,
    /// Do not count snapshots that a plan creates.
    #[arg(long)]
    manual_only: bool,
}

/// A number or `none`. The alias keeps clap from treating the argument as optional.
type Limit = Option<u32>;

fn parse_limit(text: &str) -> Result<Limit, &'static str> {
    if text == "none" { Ok(None) } else { text.parse().map(Some).map_err(|_| "expected a number or none") }
}

impl Quota {
    async fn run(self, context: &Context) -> Result<Output> {
        let Quota { volume, snapshots, manual_only } = self;
        let limit = snapshots.map_or_else(|| "none".into(), |limit| show::quota_text(limit, manual_only));
        let outcome = format!("the quota of volume {volume} to {limit}");
        let change = context.change(&format!("set {outcome}"))?;
        let request = v1::SetQuotaRequest { name: volume, snapshots, manual_only, request_id: request_id() };
        change.send(request, Rpc::set_quota).await?;
        Ok(change.done("volume.quota/1", format!("Set {outcome}")))
    }
}

/// Give up the unflushed writes of a volume that is blocked after a power failure.
///
/// If every reachable copy lost power with unflushed writes, the volume waits for its remaining copies,
/// which may still have those writes. It goes on by itself after five minutes unless `blockctl status` names
/// an obstacle. Use this command then, but only if the other copies will never return. Flushed writes
/// are kept, unless the drives of all reachable copies have lost them.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("recovery accept-loss web --reason 'n3 was destroyed'", "recovery accept-loss --all"))]
pub struct AcceptLoss {
    /// Name of the volume.
    #[arg(required_unless_present = "all")]
    volume: Option<String>,
    /// Accept the loss for every volume that is blocked in this way and does not go on by itself.
    #[arg(long, conflicts_with = "volume")]
    all: bool,
    /// Reason to record in the event log.
    #[arg(long, value_name = "TEXT", default_value = "no reason given")]
    reason: String,
}

impl AcceptLoss {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let AcceptLoss { volume, all, reason } = self;
        match volume {
            Some(volume) if !all => Self::accept_one(context, volume, reason).await,
            _ => Self::accept_all(context, reason).await,
        }
    }

    async fn accept_all(context: &Context, reason: String) -> Result<Output> {
        let checks = context.control()?.call(v1::StatusRequest {}, Rpc::status).await?.checks;
        let waits = checks.iter().filter(|check| check.code == health_codes::AWAITING_ABSENT_HOST);
        let names = BTreeSet::from_iter(waits.flat_map(|check| check.details.split_terminator(", ")));
        let names = Vec::from_iter(names).join(", ");
        let names = text_if(!names.is_empty(), format!(": {names}"));
        let action = format!("give up the unflushed writes of all volumes that need a decision{names}");
        let change = context.destructive_change(&action, "all")?;
        let request = v1::AcceptAllLossesRequest { reason, request_id: request_id() };
        let volumes = change.send(request, Rpc::accept_all_losses).await?.unwrap_or_default().volumes;
        let message = format!(
            "Gave up the unflushed writes of {}: {}",
            count(volumes.len(), "volume"),
            volumes.join(", ")
        );
        Ok(change.done("volume.accept-loss/1", message))
    }

    async fn accept_one(context: &Context, volume: String, reason: String) -> Result<Output> {
        let action =
            format!("give up the writes to volume {volume} that were not flushed before the power failure");
        let change = context.destructive_change(&action, &volume)?;
        let request = v1::AcceptLossRequest { name: volume.clone(), reason, request_id: request_id() };
        change.send(request, Rpc::accept_loss).await?;
        let message = format!("Gave up the unflushed writes of volume {volume}; it can now be attached");
        Ok(change.done("volume.accept-loss/1", message))
    }
}
