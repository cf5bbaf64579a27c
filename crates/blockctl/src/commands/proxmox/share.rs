//! `blockctl proxmox add-share`.

use super::setup::require_this_host;
use crate::prelude::*;
use crate::runtime::block_on;
use proxmox::setup::ShareSetup;

/// Add a share as storage for ISO images, container templates and snippets.
///
/// The command gives the share to all hosts, mounts it on each of them now and at boot, and adds it to Proxmox VE as
/// shared storage. The storage accepts neither disks nor backups.
///
/// Run it again after a failure, or after adding a host to Proxmox VE. It does only the missing steps.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!(
    "proxmox add-share isos",
    "proxmox add-share lab/isos --storage lab-images --dry-run",
    "proxmox add-share isos --remove",
))]
pub struct AddShare {
    /// Name of a share from `share create`.
    share: String,
    /// ID of the storage in Proxmox VE [default: the name of the share]
    #[arg(long, value_name = "ID")]
    storage: Option<String>,
    /// Remove the storage and the mounts instead. The share keeps its files.
    #[arg(long, conflicts_with = "storage")]
    remove: bool,
}

impl AddShare {
    pub fn run(self, context: &Context) -> Result<Output> {
        require_this_host(context)?;
        let name = &self.share;
        let setup = ShareSetup::survey(name)?;
        // A removal must also work if the share is gone, or if the cluster is down.
        let plan = if self.remove {
            setup.plan_removal()
        } else {
            let share = block_on(async { declarative::shares::show(&context.control()?, name).await })?;
            setup.plan(&share, self.storage.as_deref())?
        };
        let mut json = plan.to_json();
        json["changed"] = json!(!context.dry_run && !plan.is_empty());
        let text = if plan.is_empty() {
            format!("{plan}Nothing to do. {}", plan.next)
        } else if context.dry_run {
            format!("{plan}After these steps: {}", plan.next)
        } else {
            eprint!("{plan}");
            if self.remove {
                context.confirm(&format!("take share {name} away from the guests"), name)?;
            }
            setup.run(&plan, |line| eprintln!("{line}"))?;
            format!("Done. {}", plan.next)
        };
        Ok(Output::new("proxmox.add-share/1", json, text))
    }
}
