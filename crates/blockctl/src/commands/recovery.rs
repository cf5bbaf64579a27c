//! `blockctl recovery`: the tools for lost metadata and lost replicas, which are kept apart from the daily commands.

use super::cluster::{self, backup, orphans};
use super::{drive, volume};
use crate::prelude::*;
use crate::runtime::block_on;

#[derive(clap::Subcommand, Debug)]
pub enum Command {
    RestoreMetadata(backup::Restore),
    RebuildMetadata(backup::RecoverFromDrives),
    LoseDrive(LoseDrive),
    Adopt(orphans::Adopt),
    Discard(orphans::Discard),
    /// List everything that deletes or overwrites data by itself. A restore of the metadata pauses all of it.
    #[command(after_help = examples!("recovery review"))]
    Review,
    Resume(cluster::Resume),
    AcceptLoss(volume::AcceptLoss),
    AcceptStale(volume::stale::AcceptStale),
    Rescue(super::rescue::Rescue),
    GiveUp(GiveUp),
    Salvage(volume::salvage::Salvage),
}

impl Command {
    pub fn run(self, context: &Context) -> Result<Output> {
        match self {
            Command::RestoreMetadata(args) => block_on(args.run(context)),
            Command::RebuildMetadata(args) => block_on(args.run(context)),
            Command::LoseDrive(args) => block_on(args.run(context)),
            Command::Adopt(args) => block_on(args.run(context)),
            Command::Discard(args) => block_on(args.run(context)),
            Command::Review => block_on(cluster::review(context)),
            Command::Resume(args) => block_on(args.run(context)),
            Command::AcceptLoss(args) => block_on(args.run(context)),
            Command::AcceptStale(args) => block_on(args.run(context)),
            Command::Rescue(args) => block_on(args.run(context)),
            Command::GiveUp(args) => block_on(args.run(context)),
            Command::Salvage(args) => args.run(context),
        }
    }
}

/// Declare a drive permanently lost, so that metadata recovery stops waiting for it.
///
/// This gives up any data that only this drive held.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("recovery lose-drive 3fa81c07d95be246"))]
pub struct LoseDrive {
    /// The drive's full ID (16 hexadecimal digits).
    drive: String,
}

impl LoseDrive {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let drive = self.drive;
        // The ID is not looked up, because a restored metad may have no record of the drive.
        let id = u64::from_str_radix(&drive, 16).map_err(|_| {
            Failure::usage(format!("\"{drive}\" is not a drive ID"), "give all 16 hexadecimal digits")
        })?;
        let action = format!("give up any data that only drive {drive} holds");
        let change = context.destructive_change(&action, &drive)?;
        let request = v1::LoseDriveRequest { drive: id, request_id: request_id() };
        change.send(request, Rpc::lose_drive).await?;
        Ok(change.done("drive.lost/1", format!("Marked drive {drive} as lost")))
    }
}

/// Erase the old copies that a drive keeps for blocks which no other copy can read.
///
/// A drain or a rebuild keeps an old copy for as long as it may have the only intact version of a block.
/// `drive list --orphans` shows such copies. Giving them up loses those blocks for good, and lets the drain end.
///
/// A copy that is kept after a power failure or a rescue gives up only the writes that it alone has. It is erased once the
/// other copies have been read back. If they cannot be read, it stays until you give it up a second time.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("recovery give-up 3fa8 --reason \"the sectors are dead\""))]
pub struct GiveUp {
    /// ID of the drive, a unique prefix of it, or its path.
    drive: String,
    /// Why the blocks are given up. It is recorded in the event log.
    #[arg(long)]
    reason: String,
}

impl GiveUp {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let GiveUp { drive: query, reason } = self;
        let drive = drive::find(context, &query).await?.id;
        let name = drive_id(drive);

        // The advice that leads here may have named only one of the volumes.
        let orphans = context.control()?.call(v1::ListOrphansRequest {}, Rpc::list_orphans).await?;
        let kept = orphans.drives.into_iter().find(|row| row.drive == drive).unwrap_or_default();
        let volumes = text_if(!kept.kept_volumes.is_empty(), format!(" of {}", list(&kept.kept_volumes)));
        let action =
            format!("permanently lose the blocks{volumes} that only the old copies on drive {name} may have");
        let change = context.destructive_change(&action, &query)?;
        let request = v1::GiveUpKeptRequest { drive, reason, request_id: request_id() };
        change.send(request, Rpc::give_up_kept).await?;
        Ok(change.done(
            "drive.give-up/1",
            format!("Gave up the old copies on drive {name}; blockctl status shows any that stay"),
        ))
    }
}
