//! Keeps a change of a volume's project or class from dropping its history unnoticed.

use super::commands::{last_minute, rewind_window_ms};
use crate::state::MetaState;
use errors::{ErrorCode, Failure};
use proto::VolumeId;
use schema::catalog::Layers;
use schema::properties::{Property, Value};
use schema::refusal::AdminRefusal;

/// Refuses the `new` layers if they would shorten the window of a volume that has a history.
///
/// Only a command that names the property `rewind` may shorten a history, because clients confirm only those. Every
/// other command that changes a volume's layers calls this from its `check_proposal`.
pub(crate) fn check_window(
    state: &MetaState,
    volume: VolumeId,
    new: &Layers<'_>,
) -> Result<(), AdminRefusal> {
    let old_ms = rewind_window_ms(state, volume);
    let new_ms = new.number(Property::Rewind).map_or(0, |(window, _)| window);
    if new_ms >= old_ms || last_minute(state, volume).is_none() {
        return Ok(());
    }
    let name = state.any_volume(volume).map_or("", |row| &row.name);
    let [old, new] = [old_ms, new_ms]
        .map(|ms| Property::Rewind.format(&if ms == 0 { Value::None } else { Value::Number(ms) }));
    let first =
        if state.volumes.contains_key(&volume) { "first" } else { "undelete it within its project, and" };
    let message = format!("The change would drop rewind history of volume {name}");
    Err(Failure::new(ErrorCode::NOT_CONFIRMED, message)
        .cause(format!("the volume would inherit rewind={new} instead of rewind={old}"))
        .fix(format!("{first} give it either value as its own: blockctl volume set {name} rewind={old}"))
        .into())
}
