//! The part of `/api/v1` that this server answers by itself: `MonitorService`, the login, and the dashboard's stream.
//! `monitor.proto` documents the calls.

mod backups;
mod history;
pub mod login;
mod overview;
pub mod stream;
mod tasks;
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
        "ShowCapacityHistory" => json::of(&history::capacity(app, typed(request)?)),
        "SearchVolumes" => json::of(&volumes::search(app, caller, typed(request)?).await?),
        "ListRepositories" => json::of(&backups::list_repositories(app).await?),
        "ListLatestBackups" => json::of(&backups::list_latest_backups(app, typed(request)?).await?),
        "ListBackups" => json::of(&backups::list_backups(app, caller, typed(request)?).await?),
        "ListBackupPolicies" => json::of(&backups::list_backup_policies(app).await?),
        "ListDrills" => json::of(&backups::list_drills(app, typed(request)?).await?),
        "ListStandbys" => json::of(&backups::list_standbys(app).await?),
        "ListTiers" => json::of(&backups::list_tiers(app).await?),
        "ListTasks" => json::of(&tasks::list_tasks(app).await?),
        "ShowTask" => json::of(&tasks::show_task(app, caller, typed(request)?).await?),
        "CancelTask" => json::of(&tasks::cancel_task(app, caller, typed(request)?).await?),
        "StartBackup" => json::of(&tasks::start_backup(app, caller, typed(request)?).await?),
        "StartRestore" => json::of(&tasks::start_restore(app, caller, typed(request)?).await?),
        _ => unreachable!("a test makes every call, and {name} has no handler"),
    })
}

fn typed<M: prost::Message + Default>(request: &DynamicMessage) -> Result<M> {
    request.transcode_to().map_err(|error| Error::malformed(error.to_string()))
}

/// Returns the number of the enum value with this word.
fn enum_number<E: std::str::FromStr + Into<i32>>(word: &str) -> i32 {
    word.parse::<E>().map_or(0, E::into)
}
