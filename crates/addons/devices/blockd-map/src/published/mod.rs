//! The mappings of the mapping service, whose volumes an orchestrator has published to this host.
//!
//! Such a volume opens only with a ticket, in the three steps of `ClaimVolume` in `publications.proto`. On a storage
//! node, the mapper takes them once, and then continues like any other. On any other host, a [`Relay`] takes the place
//! of the local blockd, and repeats the steps for every connection.
//!
//! The server of a share maps its volume in the same way, and its requests pass through [`hold`].

mod claim;
mod credential;
mod duplex;
pub mod hold;
mod link;
mod relay;

pub use claim::{Claimant, find_snapshot};
pub use credential::{Metad, Store};
pub use relay::{Relay, Status, next_state};

use crate::blockd::Changes;
use crate::context::Context;
use client::control::DEFAULT_TIMEOUT;
use grpc::v1::MappingState;
use kernel_devices::record::{Phase, Problem, Published, Record};

/// Returns the name under which the local blockd exports the mapping `name`.
pub fn export_name(name: &str, record: &Record) -> String {
    match &record.options.published {
        // The mapping's id is random, and lasts exactly as long as its only ticket must.
        Some(published) => Claimant::new(name, record, published).export_name(record.id),
        None => name.into(),
    }
}

/// Opens the volume of any kind of mapping, and returns its state and the changes that follow.
pub fn open(context: &Context) -> Result<(MappingState, Changes), Problem> {
    let Context { directory, record, blockd, connector, .. } = context;
    let export = export_name(&directory.name, record);
    match &record.options.published {
        Some(published @ Published { remote: true, .. }) => {
            let claimant = Claimant::new(&directory.name, record, published);
            let mut status =
                connector.relay_or(|| Relay::start(claimant, record, context.overlay()?))?.status;
            status.mark_changed();
            Ok((blockd.wait(next_state(&mut status))?, Changes::Relay(status)))
        }
        Some(published) if record.phase == Phase::Starting => {
            let claimant = Claimant::new(&directory.name, record, published);
            let ticket = record.id;
            let metad = blockd.wait(async {
                let metad = claimant.metad(DEFAULT_TIMEOUT)?;
                // An earlier attempt may have failed only because blockd was away.
                if claimant.confirm(&metad, ticket).await.is_err() {
                    claimant.claim(&metad, ticket).await?;
                }
                Ok(metad)
            })?;
            let opened = blockd.open(&export)?;
            blockd.wait(claimant.confirm(&metad, ticket)).map(|()| opened)
        }
        _ => blockd.open(&export),
    }
}
