//! `blockctl proxmox`, on top of the crate `proxmox`.

mod adopt;
mod setup;

use crate::prelude::*;

#[derive(clap::Subcommand, Debug)]
pub enum Command {
    Setup(setup::Setup),
    Adopt(adopt::Adopt),
}

impl Command {
    pub fn run(self, context: &Context) -> Result<Output> {
        match self {
            Command::Setup(args) => args.run(context),
            Command::Adopt(args) => args.run(context),
        }
    }
}
