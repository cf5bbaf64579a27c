//! The handlers of the calls in `plans.proto`.

use super::assignments::plans_hash;
use super::preview::Effects;
use super::{Leader, cost, status};
use crate::core::calls::call::{Call, Reply, Result};
use crate::features::protection::backups::calls::register_transaction;
use crate::features::protection::backups::context::BackupContext;
use crate::features::protection::backups::policies;
use crate::features::protection::backups::transaction::{Transaction, accepted};
use crate::registry::{Context, Registry, View};
use crate::state::MetaState;
use crate::stored::PlanChange;
use errors::{ErrorCode, Failure};
use proto::text::{abbreviate, count};
use schema::v1::EventKind;
use schema::{rpc, v1};

pub(super) fn register(registry: &mut Registry<Leader>) {
    registry.read(rpc::ListPlans, status::list_plans).sees_dry_run();
    registry.read(rpc::ListGuests, status::list_guests);
    registry.read(rpc::PreviewPlan, preview).sees_dry_run();
    registry.change(rpc::SetPlan, set, accepted).sees_dry_run();
    registry.change(rpc::DeletePlan, delete, accepted).sees_dry_run();
    register_transaction!(registry, rpc::RunPlan, run);
}

fn find<'a>(state: &'a MetaState, name: &str) -> Result<&'a v1::PlanSpec> {
    let missing = || {
        Failure::new(ErrorCode::UNKNOWN_PLAN, format!("No such plan: {name:.100}")).fix("blockctl plan list")
    };
    Ok(super::all(state).get(name).ok_or_else(missing)?)
}

fn preview(view: &View, call: &Call, request: v1::PreviewPlanRequest) -> Result<v1::PlanPreview> {
    let cx = &BackupContext::new(view.core, view.state, None);
    let spec = request.spec.unwrap_or_default();
    let effects = Effects::of(cx, &spec)?;
    Ok(v1::PlanPreview {
        confirmation: effects.confirmation(cx.state, &spec),
        cost: Some(cost::estimate(view, &spec, &effects.disks, &call.inputs.used, cx.now_ms)),
        guests: effects.guests,
        losses: effects.losses,
        notes: effects.notes,
    })
}

fn describe(loss: &v1::PlanLoss) -> String {
    let kinds = [(loss.minutes, "minute"), (loss.snapshots, "snapshot"), (loss.backups, "backup")];
    let parts = kinds.into_iter().filter(|(number, _)| *number > 0).map(|(number, noun)| count(number, noun));
    format!("{} of {}", Vec::from_iter(parts).join(" and "), loss.guest)
}

fn set(
    _: &mut Leader,
    cx: &mut Context,
    _: &Call,
    request: v1::SetPlanRequest,
) -> Result<Reply<v1::Accepted>> {
    let cx = &BackupContext::new(cx.core, cx.state, None);
    let spec = request.spec.unwrap_or_default();
    let name = spec.name.clone();
    let effects = Effects::of(cx, &spec)?;
    let message = format!("Set plan {name}, which protects {}", count(effects.guests.len(), "guest"));
    let mut event = message.clone();
    if !effects.losses.is_empty() {
        let losses = abbreviate(&Vec::from_iter(effects.losses.iter().map(describe)));
        if request.confirmation != effects.confirmation(cx.state, &spec) {
            let failure = Failure::new(
                ErrorCode::PLAN_DELETES_POINTS,
                format!("Plan {name} would delete existing points"),
            )
            .cause(format!("it no longer keeps {losses}"))
            .fix("keep more, or preview the change again and confirm it");
            return Err(failure.into());
        }
        event = format!("{message}, and no longer keeps {losses}");
    }
    let backups =
        policies::replace(cx, &name, &spec.backups).report(EventKind::PlanSet, event).respond(message);
    let change = PlanChange {
        name,
        spec: Some(spec),
        plans_hash: plans_hash(cx.state),
        snapshots: effects.snapshots,
        backups: backups.into_change()?,
        shortened: effects.shortened.into_iter().collect(),
    };
    Ok(Reply::Transaction(change.into()))
}

fn delete(
    _: &mut Leader,
    cx: &mut Context,
    _: &Call,
    request: v1::NameRequest,
) -> Result<Reply<v1::Accepted>> {
    let cx = &BackupContext::new(cx.core, cx.state, None);
    let name = request.name;
    find(cx.state, &name)?;
    let message = format!("Deleted plan {name}; its snapshots and backups were kept");
    let backups = policies::replace(cx, &name, &[]).report(EventKind::PlanDeleted, message).into_change()?;
    let change = PlanChange { name, plans_hash: plans_hash(cx.state), backups, ..PlanChange::default() };
    Ok(Reply::Transaction(change.into()))
}

fn run<'a>(cx: &'a BackupContext, request: v1::NameRequest) -> Result<Transaction<'a>> {
    let name = &request.name;
    let spec = find(cx.state, name)?;
    if spec.backups.is_empty() {
        let fix = format!("blockctl plan set {name} --backups daily --keep-backups daily=30");
        return Err(Failure::new(ErrorCode::INVALID_PLAN, format!("Plan {name} makes no backups"))
            .fix(fix)
            .into());
    }
    policies::run_now(cx, spec)
}
