//! The leader's handlers of the API calls for settings, events and versions in `cluster.proto`.
//!
//! A *read* answers from the replicated state. A *change* proposes a Raft command, and a second function
//! builds its response after the commit. An *act* uses the leader's memory. The *feature level* is the set of
//! formats that the cluster uses, and rises when all daemons support a higher one (`upgrades.rs`).

use crate::core::calls::call::{Call, Reply, Result, invalid};
use crate::core::commands::answer::AdminResponse;
use crate::registry::{Context, Registry, View};
use crate::state::MetaState;
use crate::stored::SettingSet;
use crate::stored::setting_set::Setting;
use schema::{rpc, v1};

pub(crate) fn register(registry: &mut Registry<()>) {
    registry.read(rpc::GetConfig, get_config);
    registry.change(rpc::SetConfig, set_config, new_settings);
    registry.read(rpc::ListEvents, list_events);
    registry.act(rpc::ListVersions, list_versions);
}

/// No setting names a volume or a project, so the members of a project see all of them.
fn get_config(view: &View, _: &Call, _: v1::GetConfigRequest) -> Result<v1::Settings> {
    Ok(settings_view(view.state))
}

fn set_config(
    _: &mut (),
    _: &mut Context,
    _: &Call,
    request: v1::SetConfigRequest,
) -> Result<Reply<v1::Settings>> {
    let setting = Setting::parse(&request.key, &request.value)?;
    Ok(Reply::propose(SettingSet { setting: Some(setting) }))
}

fn new_settings(view: &View, _: &Call, _: &AdminResponse) -> Result<Option<v1::Settings>> {
    Ok(Some(settings_view(view.state)))
}

fn settings_view(state: &MetaState) -> v1::Settings {
    let describe =
        |setting: Setting| v1::Setting { key: setting.key().into(), value: setting.format_value() };
    v1::Settings { settings: state.settings().all().into_iter().map(describe).collect() }
}

/// Returns the newest `limit` events whose number is greater than `after`, oldest first.
fn list_events(view: &View, _: &Call, request: v1::ListEventsRequest) -> Result<v1::Events> {
    let newer = view.state.events().range(request.after.saturating_add(1)..);
    let mut events = Vec::from_iter(newer.rev().take(request.limit as usize).map(|(_, event)| event.clone()));
    events.reverse();
    Ok(v1::Events { events })
}

/// Also raises the feature level if all daemons allow it. The I/O layer must have asked every metad for its program.
fn list_versions(
    _: &mut (),
    cx: &mut Context,
    call: &Call,
    _: v1::ListVersionsRequest,
) -> Result<Reply<v1::Versions>> {
    if call.is_dry_run {
        return Ok(Reply::DryRunPassed);
    }
    // The nodes alone could raise the level beyond what a metad can apply.
    if call.inputs.metads.is_empty() {
        return Err(invalid("the versions of the metadata servers are missing"));
    }
    Ok(Reply::Now(cx.core.survey_versions(cx.state, call.inputs.metads.clone())))
}
