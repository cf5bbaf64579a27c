//! `blockctl proxmox setup`.

use crate::prelude::*;

/// Check that all nodes of this Proxmox VE cluster can be reached.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("proxmox setup"))]
pub struct Setup {}

impl Setup {
    pub fn run(self, _context: &Context) -> Result<Output> {
        for node in proxmox::nodes::list()? {
            node.run(&["true"])?;
        }
        Ok(Output::message("proxmox.setup/1", "All nodes can be reached".into()))
    }
}
