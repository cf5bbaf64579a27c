//! The leader's side of projects, classes and labels. The replicated side is `state/catalog/`.

mod driver;

use crate::lookup::{Decided, find_volume};
use meta::catalog::{CatalogOp, CatalogRequest, Contents, Entry, Resolved};
use meta::command::{Op, Plan};
use meta::pools::Placement;
use meta::refusal::AdminRefusal;
use meta::{AdminResponse, MetaState};
use proto::names::project_of;
use proto::{Geometry, LogIndex, Time};

/// Answers a read, or translates the request into a command.
pub(crate) fn decide(state: &MetaState, request: CatalogRequest) -> Result<Decided, AdminRefusal> {
    let command = |op| Decided::Command(Op::Catalog(op));
    Ok(match request {
        CatalogRequest::Define { owner, name, mode, edits } => {
            command(CatalogOp::Define { owner, name, mode, edits })
        }
        CatalogRequest::Delete { owner, name } => command(CatalogOp::Delete { owner, name }),
        CatalogRequest::Configure { name, change, config } => {
            command(CatalogOp::Configure { volume: find_volume(state, &name)?, change, config })
        }
        CatalogRequest::List { owner } => {
            Decided::Answer(AdminResponse::Definitions(owner, state.definition_views(owner)))
        }
        CatalogRequest::Properties { name } => {
            Decided::Answer(AdminResponse::Properties(state.property_views(find_volume(state, &name)?)))
        }
    })
}

/// Returns the command that creates a volume. A volume that does not use the catalog gets a plain command.
pub(crate) fn creation(
    state: &MetaState,
    name: String,
    size: u64,
    contents: Contents,
    plan: Plan,
    resolved: Resolved,
) -> Op {
    let Resolved { class, ref placement, ref policy, expires_after_ms, ref entry, ref key } = resolved;
    let implied = match contents {
        Contents::Empty { .. } => Placement::default(),
        Contents::Clone { branch, .. } => state.branch_placement(branch),
    };
    let is_plain = project_of(&name).is_none()
        && (*placement == implied && *entry == Entry::default())
        && (policy.is_none() && expires_after_ms.is_none() && key.is_none());
    match contents {
        _ if !is_plain => {
            Op::Catalog(CatalogOp::Create { name, size, contents, plan, resolved: Box::new(resolved) })
        }
        Contents::Empty { chunk_shift } => {
            Op::VolumeCreate { name, geometry: Geometry { size, chunk_shift }, class, plan }
        }
        Contents::Clone { branch, generation } => {
            Op::CloneCreate { branch, generation, name, size, class, plan }
        }
    }
}

/// Decides when the expiries are checked next: after any command, or at `next`.
#[derive(Debug, Default)]
pub(crate) struct ExpiryTimer {
    seen: LogIndex,
    next: Time,
    /// No expiry is proposed before this time, so that a refused one is not repeated at once.
    paused_until: Time,
}

impl ExpiryTimer {
    pub(crate) fn next_wake(&self) -> Time {
        self.next
    }
}
