//! The part of `/api/v1` that this server answers by itself: `MonitorService`, the login, streams and downloads.
//! `monitor.proto` documents the calls.

pub mod download;
mod forms;
mod history;
pub mod login;
mod overview;
pub mod stream;

mod volumes;

use crate::app::App;
use crate::auth::Caller;
use crate::error::{Error, Result};
use schema::json;
use schema::reflect::DynamicMessage;

/// Answers the call of `MonitorService` with this name.
pub async fn answer(
    app: &App,
    caller: &Caller,
    name: &str,
    request: &DynamicMessage,
) -> Result<serde_json::Value> {
    Ok(match name {
        "ShowOverview" => json::of(&overview::show(app, typed(request)?).await),
        "ShowIoHistory" => json::of(&history::io(app, typed(request)?).await?),
        "ShowVolumeHistory" => json::of(&history::of_volume(app, caller, typed(request)?).await?),
        "DescribeForms" => json::of(&forms::describe()),
        "PreviewSchedule" => json::of(&forms::preview_schedule(typed(request)?)?),
        "ShowCapacityHistory" => json::of(&history::capacity(app, typed(request)?)?),
        "SearchVolumes" => json::of(&volumes::search(app, caller, typed(request)?).await?),
        _ => unreachable!("a test makes every call, and {name} has no handler"),
    })
}

fn typed<M: prost::Message + Default>(request: &DynamicMessage) -> Result<M> {
    request.transcode_to().map_err(|error| Error::malformed(error.to_string()))
}
