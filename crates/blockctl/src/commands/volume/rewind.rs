//! The lines about the rewind history in `volume show`.

use super::space::measure;
use crate::prelude::*;
use proto::text::{format_minute, format_ms};

/// How long `volume show` waits for the measurement of the history.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of ranges of minutes in the text output.
const RANGES_SHOWN: usize = 8;

/// Measures the space of the volume's history. It stays unknown if that takes long, is denied or is incomplete.
pub async fn add_cost(control: &Control, volume: &mut v1::Volume) {
    if let Some(history) = volume.rewind.as_mut().filter(|history| !history.ranges.is_empty()) {
        let space = measure(control, &volume.name, MEASURE_TIMEOUT).await.ok();
        history.used = space.filter(|space| space.chunks_missing == 0).map(|space| space.history);
    }
}

/// Describes the length, the cost and the minutes of a history.
pub fn history_text(history: &v1::RewindHistory) -> String {
    let window = if history.window_ms == 0 { "none".into() } else { format_ms(history.window_ms) };
    let mut lines = vec![match history.used {
        _ if history.ranges.is_empty() => format!("{window}, no minute recorded yet"),
        Some(bytes) => format!("{window}, takes {} per copy", format_size(bytes)),
        None => format!("{window}, for its cost see blockctl volume show --space"),
    }];
    let older = history.ranges.len().saturating_sub(RANGES_SHOWN);
    lines.push(text_if(older > 0, format!("{} (see --format json)", count(older, "older range"))));
    for range in &history.ranges[older..] {
        lines.push(localize(&format!(
            "{} to {}",
            format_minute(range.first_ms),
            format_minute(range.last_ms)
        )));
    }
    for range in &history.damaged {
        lines.push(localize(&format!(
            "damaged: {} to {}",
            format_minute(range.first_ms),
            format_minute(range.last_ms)
        )));
    }
    lines.push(text_if(history.members.len() > 1, format!("recorded together: {}", list(&history.members))));
    lines.push(text_if(!history.problem.is_empty(), format!("not recording: {}", history.problem)));
    lines.retain(|line| !line.is_empty());
    lines.join("\n")
}
