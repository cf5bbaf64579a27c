//! `blockctl proxmox`, on top of the crate `proxmox`.

mod adopt;
mod setup;

use crate::prelude::*;

#[derive(clap::Subcommand, Debug)]
pub enum Command {
    Firewall(setup::Firewall),
    Setup(setup::Setup),
    Adopt(adopt::Adopt),
}

impl Command {
    pub fn run(self, context: &Context) -> Result<Output> {
        match self {
            Command::Firewall(args) => args.run(context),
            Command::Setup(args) => args.run(context),
            Command::Adopt(args) => args.run(context),
        }
    }
}
