//! `blockctl proxmox adopt`.

use crate::prelude::*;
use proxmox::adopt::{Adoption, Choices, Goal};

/// Move the guests' disks from local LVM-thin or ZFS to blockd, without a spare drive.
///
/// The command prints its plan first. If it is interrupted, run it again. The exit code is 1 if disks or pools remain.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("proxmox adopt --dry-run", "proxmox adopt --headroom 10 --guest 100"))]
pub struct Adopt {
    /// The LVM-thin or ZFS storage [default: the only one]
    #[arg(long, value_name = "NAME")]
    local: Option<String>,
    /// The blockd storage [default: the only one]
    #[arg(long, value_name = "NAME")]
    storage: Option<String>,
    /// Move only the disks of these guests.
    #[arg(long, value_name = "ID", value_delimiter = ',')]
    guest: Vec<u32>,
    /// Keep only this part of each pool free for the growth of its disks, instead of room for their full sizes. Pools
    /// that are already overcommitted need this option.
    #[arg(long, value_name = "PERCENT", value_parser = clap::value_parser!(u8).range(1..=90))]
    headroom: Option<u8>,
    /// Move the disks back to the local storage, and remove the drives of the adoption once they are empty.
    #[arg(long)]
    back: bool,
    /// Replace the emptied thin pools with ordinary logical volumes. Afterwards, --back is impossible.
    #[arg(long, conflicts_with_all = ["back", "guest", "headroom"])]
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
        let choices = Choices { goal, headroom: self.headroom, guests: self.guest };
        let adoption = Adoption { local: self.local, storage: self.storage, choices };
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
