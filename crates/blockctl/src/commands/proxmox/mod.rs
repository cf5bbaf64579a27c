//! `blockctl proxmox`, on top of the crate `proxmox`.

mod adopt;
mod setup;
mod share;

use crate::prelude::*;

#[derive(clap::Subcommand, Debug)]
pub enum Command {
    Firewall(setup::Firewall),
    Setup(setup::Setup),
    Adopt(adopt::Adopt),
    AddShare(share::AddShare),
}

impl Command {
    pub fn run(self, context: &Context) -> Result<Output> {
        match self {
            Command::Firewall(args) => args.run(context),
            Command::Setup(args) => args.run(context),
            Command::Adopt(args) => args.run(context),
            Command::AddShare(args) => args.run(context),
        }
    }
}
