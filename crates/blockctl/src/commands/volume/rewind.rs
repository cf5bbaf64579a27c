//! `blockctl volume rewind`, and the lines about the history in `volume show`.

use super::select::{Selection, describe};
use super::space::measure;
use super::wait::wait_until_ready;
use crate::commands::key::export_reminder;
use crate::commands::snapshot::SEAL_TIMEOUT;
use crate::prelude::*;
use chrono::{DateTime, Datelike, Local, NaiveDateTime, NaiveTime, TimeDelta, TimeZone, Utc};
use proto::text::{format_minute, format_ms, parse_duration};
use std::collections::BTreeSet;

const MINUTE_MS: u64 = 60_000;
/// How long `volume show` waits for the measurement of the history.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of ranges of minutes in the text output.
const RANGES_SHOWN: usize = 8;
const EXPECTED: &str = "expected a minute such as 14:32, 14:32Z, 2026-11-22T14:32 or \"20 minutes ago\"";

/// Return volumes to their state of a past minute, or clone that state.
///
/// The volumes need the property `rewind`, as in `volume set db rewind=24h`. `volume show` lists the minutes that
/// exist, and any other minute is refused. Several volumes must share a `rewind_group`.
///
/// Without `--as`, the volumes must not be in use. Their current contents are first saved in snapshots whose names start
/// with `before-rollback-`, and the later minutes of their history remain.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!(
    "volume rewind db --to 14:32",
    "volume rewind db --to '20 minutes ago' --as db-before",
    "volume rewind vm-100-disk-0 --group --to 2026-11-22T13:32Z",
    "volume rewind data wal --to 14:32 --as '{}-before'",
))]
pub struct Rewind {
    /// Names of the volumes, unless options select them.
    #[arg(value_name = "VOLUME", required_unless_present = "selection", conflicts_with = "selection")]
    volumes: Vec<String>,
    /// The minute: 14:32 (the last time that it was), 2026-11-22T14:32, or "20 minutes ago". Times are in this machine's
    /// time zone, unless they end in Z or UTC.
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    to: u64,
    /// Create a clone with this name, and leave the volume as it is. `{}` stands for the name of each volume.
    #[arg(long = "as", value_name = "NAME")]
    new_name: Option<String>,
    /// Include the other volumes of the rewind group, such as all disks of the same VM.
    #[arg(long)]
    group: bool,
    #[command(flatten)]
    selection: Selection,
}

fn parse_time(text: &str) -> Result<u64, String> {
    match text.strip_suffix('Z').or_else(|| text.strip_suffix("UTC")) {
        Some(text) => parse_minute(text.trim(), &Utc::now()),
        None => parse_minute(text.trim(), &Local::now()),
    }
}

/// Returns the start of a minute in Unix milliseconds. `now` also gives the time zone.
fn parse_minute<Zone: TimeZone>(text: &str, now: &DateTime<Zone>) -> Result<u64, String> {
    resolve_minute(text, now.naive_utc(), |utc| now.timezone().from_utc_datetime(&utc).naive_local())
}

/// Like [`parse_minute`], with `now` in UTC. `to_local` returns what the clocks show at an instant.
fn resolve_minute(
    text: &str,
    now: NaiveDateTime,
    to_local: impl Fn(NaiveDateTime) -> NaiveDateTime,
) -> Result<u64, String> {
    const DAY: TimeDelta = TimeDelta::days(1);
    let unix_ms = |utc: NaiveDateTime| u64::try_from(utc.and_utc().timestamp_millis()).map_err(|_| EXPECTED);
    if let Some(age) = text.strip_suffix("ago") {
        let age = parse_duration(age).ok().filter(|age| *age <= values::DURATION_MAX).ok_or(EXPECTED)?;
        return Ok(unix_ms(now)?.saturating_sub(values::millis(age)) / MINUTE_MS * MINUTE_MS);
    }
    // A local time is read with the offsets from before and after any nearby change of the clocks.
    let readings = |local: NaiveDateTime| {
        let mut both = [local - DAY, local + DAY].map(|nearby| local - (to_local(nearby) - nearby));
        both.sort_unstable();
        both
    };
    let local = if let Ok(time) = NaiveTime::parse_from_str(text, "%H:%M") {
        let today = to_local(now).date().and_time(time);
        // After the clocks were set back, they have already shown times that are later than the present one.
        let was_shown = readings(today).into_iter().any(|utc| utc <= now && to_local(utc) == today);
        if was_shown || today <= to_local(now) { today } else { today - DAY }
    } else {
        let date = NaiveDateTime::parse_from_str(&text.replace(' ', "T"), "%Y-%m-%dT%H:%M").ok();
        date.filter(|date| (1970..=9999).contains(&date.year())).ok_or(EXPECTED)?
    };
    let [early, late] = readings(local);
    let problem = match (to_local(early) == local, to_local(late) == local) {
        (true, true) if early != late => {
            "is ambiguous, because the clocks show it twice when they are set back"
        }
        (false, false) => "does not exist, because the clocks skip it when they are set forward",
        (true, _) => return Ok(unix_ms(early)?),
        (false, true) => return Ok(unix_ms(late)?),
    };
    Err(format!(
        "{} {problem}; give it in UTC, as either {} or {}",
        local.format("%H:%M on %Y-%m-%d"),
        format_minute(unix_ms(early)?),
        format_minute(unix_ms(late)?)
    ))
}

impl Rewind {
    async fn names(&self, context: &Context) -> Result<Vec<String>> {
        let mut names = if self.selection.is_given() {
            self.selection.names(context).await?
        } else {
            self.volumes.clone()
        };
        names.sort();
        names.dedup();
        Ok(names)
    }

    pub async fn run(self, context: &Context) -> Result<Output> {
        let names = self.names(context).await?;
        let minute_ms = self.to;
        let object = describe(&names).0 + &text_if(self.group, " and the rest of the group");
        let minute = format!("{} ({})", format_minute(minute_ms), ago(minute_ms));
        let group = self.group;
        // A real rewind gets the warnings in its response.
        let warnings = if context.dry_run || self.new_name.is_some() {
            damage_warnings(&context.control()?, &names, minute_ms, group).await
        } else {
            Vec::new()
        };
        if let Some(pattern) = self.new_name {
            let change = context.change(&format!("clone {object} as of {minute}"))?;
            let request =
                v1::CloneMinuteRequest { names, minute_ms, group, pattern, request_id: request_id() };
            return Ok(clone_all(&change, request).await?.with_warnings(warnings));
        }
        let request = v1::RewindVolumesRequest {
            names,
            minute_ms,
            group,
            request_id: request_id(),
            ..Default::default()
        };
        let change = context.change(&format!("rewind {object} to {minute}"))?.with_timeout(SEAL_TIMEOUT);
        let Some(rewound) = change.send(request, Rpc::rewind_volumes).await? else {
            return Ok(change.preview().with_warnings(warnings));
        };
        let previous = rewound.safety_snapshots;
        // The cluster has chosen the members of the group, and each has a safety snapshot.
        let saved = previous.iter().filter_map(|name| name.parse::<v1::SnapshotName>().ok());
        let names = Vec::from_iter(saved.map(|name| name.volume));
        let object = describe(&names).0;
        let mut left_out = BTreeSet::new();
        for name in &names {
            wait_until_ready(change.control(), name).await?;
            let rewind = change.control().volume(name).await?.rewind;
            left_out.extend(
                rewind.unwrap_or_default().members.into_iter().filter(|member| !names.contains(member)),
            );
        }
        let mut text =
            format!("Rewound {object} to {minute}\nThe previous contents are in {}", list(&previous));
        if !left_out.is_empty() {
            text += &format!(
                "\nNot rewound, although in the same group: {}. To include them, repeat with --group --to {}",
                list(&Vec::from_iter(left_out)),
                format_minute(minute_ms)
            );
        }
        let json = json!({"names": names, "minute_ms": minute_ms, "previous": previous});
        Ok(Output::new("volume.rewind/1", json, text).with_warnings(rewound.warnings))
    }
}

/// Warns of each volume whose state of this minute has lost data. Errors are left to the request that follows.
async fn damage_warnings(control: &Control, names: &[String], minute_ms: u64, group: bool) -> Vec<String> {
    let mut pending = names.to_vec();
    let mut seen = BTreeSet::from_iter(names.iter().cloned());
    let mut warnings = Vec::new();
    while let Some(name) = pending.pop() {
        let Ok(volume) = control.volume(&name).await else { break };
        let history = volume.rewind.unwrap_or_default();
        if history.damaged.iter().any(|range| (range.first_ms..=range.last_ms).contains(&minute_ms)) {
            warnings.push(v1::RolledBack::damage_warning(&name));
        }
        if group {
            pending.extend(history.members.into_iter().filter(|member| seen.insert(member.clone())));
        }
    }
    warnings
}

async fn clone_all(change: &Change, request: v1::CloneMinuteRequest) -> Result<Output> {
    let minute_ms = request.minute_ms;
    let minute = format!("{} ({})", format_minute(minute_ms), ago(minute_ms));
    let Some(cloned) = change.send(request, Rpc::clone_minute).await? else { return Ok(change.preview()) };
    let mut names = Vec::new();
    let mut lines = Vec::new();
    for v1::ClonedVolume { name, source } in cloned.clones {
        wait_until_ready(change.control(), &name).await?;
        let reminder = export_reminder(&change.control().volume(&name).await?);
        lines.push(format!("Created volume {name} from {source} as of {minute}{reminder}"));
        names.push(name);
    }
    let json = json!({"names": names, "minute_ms": minute_ms, "previous": []});
    Ok(Output::new("volume.rewind/1", json, lines.join("\n")))
}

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
        Some(bytes) => format!("{window}, takes {} per replica", format_size(bytes)),
        None => format!("{window}, for its cost see blockctl volume show --space"),
    }];
    let older = history.ranges.len().saturating_sub(RANGES_SHOWN);
    lines.push(text_if(older > 0, format!("{} (see --format json)", count(older, "older range"))));
    for range in &history.ranges[older..] {
        lines.push(format!("{} to {}", format_minute(range.first_ms), format_minute(range.last_ms)));
    }
    for range in &history.damaged {
        lines.push(format!("damaged: {} to {}", format_minute(range.first_ms), format_minute(range.last_ms)));
    }
    lines.push(text_if(history.members.len() > 1, format!("group: {}", list(&history.members))));
    lines.push(text_if(!history.problem.is_empty(), format!("not recording: {}", history.problem)));
    lines.retain(|line| !line.is_empty());
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Resolves a time in Central Europe in 2026. `now` is in UTC.
    fn in_berlin(text: &str, now: &str) -> Result<String, String> {
        let date = |text| NaiveDateTime::parse_from_str(text, "%Y-%m-%dT%H:%M").unwrap();
        let summer = date("2026-03-29T01:00")..date("2026-10-25T01:00");
        let to_local = |utc: NaiveDateTime| utc + TimeDelta::hours(if summer.contains(&utc) { 2 } else { 1 });
        resolve_minute(text, date(now), to_local).map(format_minute)
    }

    #[test]
    fn a_repeated_or_skipped_time_is_refused_with_both_readings() {
        for (text, now, problem, day) in [
            ("02:30", "2026-10-25T01:10", "is ambiguous", "2026-10-25"),
            ("02:30", "2026-10-25T09:00", "is ambiguous", "2026-10-25"),
            ("02:30", "2026-10-26T00:00", "is ambiguous", "2026-10-25"),
            ("2026-10-25 02:30", "2026-10-26T09:00", "is ambiguous", "2026-10-25"),
            ("02:30", "2026-03-29T01:10", "does not exist", "2026-03-29"),
        ] {
            let error = in_berlin(text, now).unwrap_err();
            assert!(error.contains(problem), "{error}");
            assert!(error.ends_with(&format!("{day}T00:30Z or {day}T01:30Z")), "{error}");
        }
    }

    #[test]
    fn the_times_around_a_change_of_the_clocks_have_one_reading() {
        for (text, now, minute) in [
            ("01:59", "2026-10-25T01:10", "2026-10-24T23:59Z"),
            ("03:00", "2026-10-25T01:10", "2026-10-24T01:00Z"),
            ("03:00", "2026-10-25T09:00", "2026-10-25T02:00Z"),
            ("02:30", "2026-10-25T00:10", "2026-10-24T00:30Z"),
            ("02:30", "2026-03-29T00:50", "2026-03-28T01:30Z"),
            ("03:00", "2026-03-29T01:10", "2026-03-29T01:00Z"),
        ] {
            assert_eq!(in_berlin(text, now).unwrap(), minute, "{text} at {now}");
        }
    }

    #[test]
    fn a_time_denotes_exactly_one_past_minute() {
        let now = DateTime::parse_from_rfc3339("2026-11-22T14:40:30+01:00").unwrap();
        for (text, minute) in [
            ("14:32", "2026-11-22T13:32Z"),
            ("14:40", "2026-11-22T13:40Z"),
            ("14:41", "2026-11-21T13:41Z"),
            ("2026-11-21 01:00", "2026-11-21T00:00Z"),
            ("20 minutes ago", "2026-11-22T13:20Z"),
            ("1h 5m ago", "2026-11-22T12:35Z"),
        ] {
            assert_eq!(parse_minute(text, &now), Ok(proto::text::parse_date(minute).unwrap()), "{text}");
            assert_eq!(parse_time(minute).map(format_minute).unwrap(), minute);
        }
        for text in ["14:32:10", "2026-11-21", "20 ago", "20m", "25:00", ""] {
            assert!(parse_minute(text, &now).is_err(), "{text}");
        }
    }
}
