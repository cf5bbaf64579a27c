//! `blockctl proxmox adopt`.

use crate::commands::backup::access;
use crate::prelude::*;
use proxmox::adopt::{Adoption, Choices, Goal};

/// Move the guests' disks from local LVM-thin or ZFS to blockd, without a spare drive.
///
/// The command first prints one plan for all storages, with its risks. It compares each copy with its source before it
/// deletes the source. If it is interrupted, run it again. The exit code is 1 if disks or pools remain.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("proxmox adopt --dry-run", "proxmox adopt --guest 100 --keep-source --bwlimit 50MB/s"))]
pub struct Adopt {
    /// Use only these LVM-thin or ZFS storages [default: all]
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    local: Vec<String>,
    /// The blockd storage [default: the only one]
    #[arg(long, value_name = "NAME")]
    storage: Option<String>,
    /// Move only the disks of these guests, and take only the space that they need.
    #[arg(long, value_name = "ID", value_delimiter = ',')]
    guest: Vec<u32>,
    /// Keep only this part of each pool free for the growth of its disks, instead of room for their full sizes. Pools
    /// that are already overcommitted need this option.
    #[arg(long, value_name = "PERCENT", value_parser = clap::value_parser!(u8).range(1..=90))]
    headroom: Option<u8>,
    /// Keep each source as an unused disk of its guest. It keeps its space, and no later run uses or deletes it.
    #[arg(long)]
    keep_source: bool,
    /// Limit on the rate at which a disk is copied, such as 50MB/s [default: the limit for moves in Proxmox VE]
    #[arg(long, value_name = "RATE", value_parser = access::rate)]
    bwlimit: Option<u64>,
    /// Turn compression on for the moved disks, and for all later ones in the blockd storage. Overwriting compressed data
    /// needs new space, so it can fail on a full drive.
    #[arg(long, conflicts_with_all = ["back", "remove_pools"])]
    compress: bool,
    /// Move each disk back to the storage that it came from, and remove the adoption's drives once they are empty.
    #[arg(long)]
    back: bool,
    /// Replace the emptied thin pools with ordinary logical volumes. Afterwards, --back is impossible.
    #[arg(long, conflicts_with_all = ["back", "guest", "headroom", "keep_source", "bwlimit"])]
    remove_pools: bool,
}

impl Adopt {
    pub fn run(self, context: &Context) -> Result<Output> {
        if context.names_cluster() {
            return Err(Failure::usage(
                "adopt acts on this host's cluster",
                "omit --dir, --endpoint and --config",
            ));
        }
        let goal = match (self.back, self.remove_pools) {
            (true, _) => Goal::Back,
            (_, true) => Goal::RemovePools,
            _ => Goal::Adopt,
        };
        let choices = Choices {
            goal,
            headroom: self.headroom,
            guests: self.guest,
            locals: self.local,
            keeps_source: self.keep_source,
            bwlimit: self.bwlimit,
        };
        let adoption = Adoption { storage: self.storage, choices, compresses: self.compress };
        let plan = adoption.plan()?;
        if context.dry_run && plan.shortage.is_none() {
            return Ok(Output::new("proxmox.adopt-plan/1", json!(plan), plan.to_string()));
        }
        eprintln!("{plan}\n");
        plan.check()?;
        context.confirm("carry out this plan", "adopt")?;
        let remaining = adoption.run(|line| eprintln!("{line}"))?;
        let text = match remaining.is_empty() {
            true => "All steps are complete".to_owned(),
            false => format!("These remain until you run the command again:\n  {}", remaining.join("\n  ")),
        };
        Ok(Output::new("proxmox.adopt/1", json!({"remaining": remaining}), text)
            .fail_unless(remaining.is_empty()))
    }
}
