//! The leader's side of projects, classes and labels. The replicated side is `features/projects/`.

use crate::core::calls::ids::ProposalKey;
use crate::core::calls::lookup::{Decided, find_volume};
use crate::core::commands::answer::AdminResponse;
use crate::core::commands::command::{Op, Plan};
use crate::core::placement::pools::Placement;
use crate::features::projects::{CatalogOp, CatalogRequest, Contents, Entry, Resolved};
use crate::service::Service;
use crate::state::MetaState;
use proto::names::project_of;
use proto::{Geometry, LogIndex, Span, Time};
use schema::refusal::AdminRefusal;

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

/// How often an expired volume that is still in use is examined again.
const EXPIRY_RETRY: Span = Span::secs(5);

impl Service {
    /// Proposes moving each expired volume to the trash, unless it is in use, is held or has a protected snapshot.
    pub(crate) fn maintain_expiries(&mut self, state: &MetaState) {
        if self.expiries.seen == state.applied() && self.now < self.expiries.next {
            return;
        }
        let now = self.now;
        let uptime_ms = self.uptime_ms();
        let at = self.stamp_ms();
        let is_paused = now < self.expiries.paused_until;
        let retry_at = now + EXPIRY_RETRY;
        self.expiries.seen = state.applied();
        self.expiries.next = Time::NEVER;
        for (volume, deadline) in
            state.expiries().filter(|(id, _)| state.hold(*id).is_none() && !state.is_paused())
        {
            let remaining = deadline.saturating_sub(uptime_ms);
            let check_at = if remaining > 0 { now + Span::millis(remaining) } else { retry_at };
            self.expiries.next = self.expiries.next.min(check_at);
            let is_due = remaining == 0 && !is_paused && self.has_listened_full_period(state);
            if is_due && state.check_delete(at, volume, None, true, true).is_ok() {
                self.propose_internal(ProposalKey::Expire(volume), Op::Catalog(CatalogOp::Expire { volume }));
                self.expiries.paused_until = retry_at;
            }
        }
        if is_paused {
            self.expiries.next = self.expiries.next.min(self.expiries.paused_until);
        }
    }
}
