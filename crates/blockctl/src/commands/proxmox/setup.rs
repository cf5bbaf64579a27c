//! `blockctl proxmox setup` and `proxmox firewall`.

use crate::prelude::*;
use proxmox::firewall::Additions;
use proxmox::{nodes, setup};

/// Install blockd on all hosts of this Proxmox VE cluster, and add the storage.
///
/// The command reaches the hosts with SSH, shows its plan and asks for confirmation. It installs the packages, sets up
/// the firewall and LVM's filter, forms the blockd cluster, and offers the unused disks. `--yes` alone erases no disk.
///
/// Run it again after a failure, or after adding a host to Proxmox VE. It does only the missing steps.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!(
    "proxmox setup --packages ./blockd*.deb",
    "proxmox setup --storage-network 10.5.0.0/24 --all-drives --dry-run",
    "proxmox setup --drive pve4:/dev/nvme1n1 --yes",
))]
pub struct Setup {
    #[command(flatten)]
    options: setup::Options,
}

impl Setup {
    pub fn run(self, context: &Context) -> Result<Output> {
        require_this_host(context)?;
        let mut options = self.options;
        let setup = setup::Setup::survey(&options)?;
        let mut plan = setup.plan(&options)?;
        if context.asks() && options.drive.is_empty() && !plan.offered.is_empty() {
            eprintln!("These disks are unused:\n  {}", plan.offered.join("\n  "));
            eprint!("Type \"erase\" to plan them all as drives, or press Enter for none: ");
            options.all_drives = read_line("the terminal")?.trim() == "erase";
            plan = setup.plan(&options)?;
        }
        let mut json = plan.to_json();
        json["changed"] = json!(!context.dry_run && !plan.is_empty());
        let text = if plan.is_empty() {
            format!("{plan}Nothing to do. {}", plan.next)
        } else if context.dry_run {
            format!("{plan}After these steps: {}", plan.next)
        } else {
            eprint!("{plan}");
            context.confirm("carry out these steps", "setup")?;
            setup.run(&plan, |line| eprintln!("{line}"))?;
            format!("Done. {}\n{}", plan.next, crate::host::first_login::HINT)
        };
        Ok(Output::new("proxmox.setup/1", json, text))
    }
}

/// Open blockd's ports in the firewall of Proxmox VE.
///
/// The ports are opened to the hosts of Proxmox VE and of the blockd cluster. `proxmox setup` includes this step.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("proxmox firewall", "proxmox firewall --peer 10.0.0.9"))]
pub struct Firewall {
    /// Also admit this address, such as that of a witness that is about to join. Repeat for each one.
    #[arg(long, value_name = "IP")]
    peer: Vec<std::net::IpAddr>,
}

impl Firewall {
    pub fn run(self, context: &Context) -> Result<Output> {
        require_this_host(context)?;
        let nodes = nodes::list()?;
        let additions = Additions::find(&nodes, &self.peer)?;
        if additions.is_empty() {
            return Ok(Output::new(
                "proxmox.firewall/1",
                json!({"changed": false}),
                "The firewall has all entries",
            ));
        }
        if let Some(preview) = context.preview(&format!("add {additions}")) {
            return Ok(preview);
        }
        additions.apply(nodes::local(&nodes))?;
        Ok(Output::new("proxmox.firewall/1", json!({"changed": true}), format!("Added {additions}")))
    }
}

pub(super) fn require_this_host(context: &Context) -> Result<()> {
    if context.names_cluster() {
        return Err(Failure::usage(
            "this command acts on the cluster of this host",
            "omit --dir, --endpoint and --config",
        ));
    }
    Ok(())
}
