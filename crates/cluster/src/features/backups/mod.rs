//! Backups, standbys, tiers, lifecycle rules and the settings of the read cache.
//!
//! The leader validates and authorizes each call, and decides what is due and what is idle. These decisions are
//! functions of a `Context`: the replicated state, the cluster's clock and the caller. A change becomes a `Plan`, which
//! is one Raft command. The backup daemons only carry out the tasks that plans contain.
//!
//! A plan fails with a conflict if a record that it depends on has changed before it is applied. It also stores a
//! receipt with its response. So the I/O layer repeats a request until the response is [`AdminResponse::Encoded`] or
//! any other refusal.

pub(crate) mod calls;
pub(crate) mod context;
mod coverage;
mod jobs;
pub(crate) mod plan;
mod policies;
pub mod records;
mod repositories;
mod results;
mod review;
pub(crate) mod schedule;
#[cfg(test)]
mod tests;

use crate::core::calls::ids::Token;
use crate::core::calls::lookup::Decided;
use crate::core::calls::scope::Scope;
use crate::core::commands::answer::AdminResponse;
use crate::features::tiers::{cache, calls as tiers, lifecycle, standbys};
use crate::service::Service;
use crate::state::MetaState;
pub use calls::{Call, Inputs, Request};
use context::{Context, Result};
use plan::Plan;
use prost::Message;
use schema::backups::Receipt;
use schema::v1;

macro_rules! define_decide {
    (
        reads { $($read:ident($query:ident) -> $response:ident => $reader:ident::$answer:ident,)+ }
        changes { $($change:ident($request:ident) => $planner:ident::$plan:ident $([$wrapped:ident])?,)+ }
    ) => {
        fn decide<'a>(call: Call, cx: &'a Context, commit: impl Fn(Plan<'a>) -> Result<Decided>) -> Result<Decided> {
            match call {
                $(Call::$read(request) => Ok(answer(&$reader::$answer(cx, request)?)),)+
                $(Call::$change(request) => commit($planner::$plan(cx, request)?),)+
            }
        }
    };
}
crate::backup_calls!(define_decide);

fn answer(message: &impl Message) -> Decided {
    Decided::Answer(AdminResponse::Encoded(message.encode_to_vec()))
}

impl Service {
    /// Returns the health warnings that need more than the records.
    pub(crate) fn backup_checks(&self, state: &MetaState) -> Vec<v1::HealthCheck> {
        let cx = &Context::new(self, state, None, Inputs::default());
        let claims =
            schema::backups::Policy::claims_warning(cx.records.named::<schema::backups::Policy>(), || {
                cx.volumes()
            });
        review::warning(cx).into_iter().chain(policies::uncovered(cx)).chain(claims).collect()
    }

    pub(crate) fn backup_request(
        &self,
        state: &MetaState,
        token: Token,
        request: Request,
    ) -> Result<Decided> {
        let Request { call, id, inputs } = request;
        let records = state.backups();
        let receipt = format!("{:032x}", id.0);
        if let Some(Receipt { message, tasks, .. }) =
            records.value(&receipt).filter(|_| call.request_id().is_some())
        {
            return Ok(answer(&v1::Accepted {
                message,
                jobs: tasks.into_iter().map(|task| task.0).collect(),
            }));
        }
        // The key lets an administrator restore backups without the cluster.
        if !matches!(call, Call::DiscardRecord(_) | Call::ShowRepositoryAccess(_) | Call::ShowMetadataKey(_))
        {
            records.check_readable()?;
        }
        let cx = Context::new(self, state, self.callers.get(&token).and_then(Scope::of), inputs);
        decide(call, &cx, |plan| plan.into_op(&receipt).map(Decided::Command))
    }
}
