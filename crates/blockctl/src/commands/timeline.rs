//! `blockctl timeline`. See `docs/guides/protection.md`.

use crate::prelude::*;
use protection_rules::backups::retention::Expiry;
use proto::text::format_minute;

/// List the guests, or every point to which one of them can return.
///
/// A point is a minute, a snapshot, a backup, the disks in the trash, or the state that a restore has replaced.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("timeline", "timeline 100", "timeline mail", "timeline vm-100-disk-1"))]
pub struct Timeline {
    /// Name of a guest or of one disk, or the number or name of a guest in Proxmox VE. It need not exist any more.
    guest: Option<String>,
    /// Also list the snapshots that blockd has taken for its own use, such as the base of the next backup.
    #[arg(long, requires = "guest")]
    all: bool,
}

impl Timeline {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let control = context.control()?;
        let Some(name) = self.guest else {
            let listed = control.call(v1::ListRequest::default(), Rpc::list_guests).await?;
            return Ok(Output::new("timeline.guests/1", json::of(&listed), guests_text(&listed.guests)));
        };
        let name = crate::guests::resolve(&control, &name).await?;
        let mut timeline =
            control.call(v1::ShowTimelineRequest { name: name.clone() }, Rpc::show_timeline).await?;
        let json = json::of(&timeline);

        // A backup's snapshot may be the only way back, for example when the repository is gone.
        let total = timeline.points.len();
        let has_others = timeline.points.iter().any(|point| !point.is_internal && point.problem.is_empty());
        timeline.points.retain(|point| self.all || !has_others || !point.is_internal);
        let hidden = total - timeline.points.len();
        let hint = text_if(
            hidden > 0,
            format!("\n--all adds {} that blockd took for itself", count(hidden, "snapshot")),
        );
        Ok(Output::new("timeline.points/1", json, points_text(&name, &timeline) + &hint))
    }
}

fn guests_text(guests: &[v1::GuestSummary]) -> String {
    if guests.is_empty() {
        return "There are no guests".into();
    }
    let row = |guest: &v1::GuestSummary| {
        [
            guest.name.clone(),
            // The title of a deleted guest comes from a repository.
            guest.title.escape_debug().to_string(),
            guest.disks.len().to_string(),
            guest.plan.clone(),
            guest.state().to_string(),
            guest.last_backup_ms.map(ago).unwrap_or_default(),
        ]
    };
    table(&["GUEST", "TITLE", "DISKS", "PLAN", "STATE", "LAST BACKUP"], guests.iter().map(row))
}

fn point_row(point: &v1::TimelinePoint) -> [String; 5] {
    let taken = match point.first_ms.filter(|first_ms| *first_ms < point.taken_ms) {
        Some(first_ms) => format!("every minute since {}", format_minute(first_ms)),
        None => format!("{} ({})", format_date(point.taken_ms), ago(point.taken_ms)),
    };
    let mut notes = Vec::from_iter(point.repository.iter().map(|name| format!("in {name}")));
    if point.kind() == v1::PointKind::Backup && point.problem.is_empty() {
        notes.push(
            point
                .verified_ms
                .map_or_else(|| "not verified yet".into(), |time_ms| format!("verified {}", ago(time_ms))),
        );
    }
    for (applies, note) in [
        (point.damaged, "DAMAGED"),
        (point.frozen, "frozen"),
        (point.has_configuration, "with configuration"),
        (point.other_guest, "of an earlier guest"),
        (!point.problem.is_empty(), "see below"),
    ] {
        if applies {
            notes.push(note.into());
        }
    }
    notes.extend(Expiry { at_ms: point.expires_ms, after_backups: point.expires_after_backups }.describe());
    let cells =
        [point.id.clone(), point.kind().to_string(), taken, point.disks.len().to_string(), list(&notes)];
    cells.map(|cell| localize(&cell))
}

fn points_text(name: &str, timeline: &v1::GuestTimeline) -> String {
    let guest = timeline.guest.clone().unwrap_or_default();
    let plan = text_if(!guest.plan.is_empty(), format!(", plan {}", guest.plan));
    let title = text_if(!guest.title.is_empty(), format!(" ({})", guest.title.escape_debug()));
    let mut lines = vec![format!("{name}{title}: {}{plan}", guest.state())];
    if guest.state() != v1::GuestState::Absent {
        let age = |time_ms: Option<u64>| time_ms.map_or_else(|| "none".into(), ago);
        lines.push(format!(
            "Newest minute: {}; snapshot: {}; backup: {}; verified backup: {}",
            age(guest.last_minute_ms),
            age(guest.last_snapshot_ms),
            age(guest.last_backup_ms),
            age(guest.last_verified_backup_ms)
        ));
    }
    if guest.state() == v1::GuestState::Waiting {
        lines.push("- It does not have every kind of point yet that its plan asks for".into());
    }
    if guest.state() == v1::GuestState::LocalOnly && !guest.needs_no_backup {
        lines.push("- Its plan makes no backups, so it would be lost with the cluster".into());
    }
    if !guest.unprotected_disks.is_empty() {
        lines.push(format!("- These disks are not protected: {}", list(&guest.unprotected_disks)));
    }
    lines.extend(
        guest.problems.iter().chain(&timeline.findings).map(|problem| format!("- {}", localize(problem))),
    );
    lines.push(String::new());
    if timeline.points.is_empty() {
        lines.push("It has no points. To look for backups again, run: blockctl backup list --refresh".into());
        return lines.join("\n");
    }
    lines.push(table(&["POINT", "KIND", "TAKEN", "DISKS", "NOTES"], timeline.points.iter().map(point_row)));
    lines.push(String::new());
    let refused = timeline.points.iter().filter(|point| !point.problem.is_empty());
    lines.extend(refused.map(|point| format!("{}: {}", point.id, point.problem)));
    lines.push(format!("To restore one, run: blockctl restore {name} POINT"));
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_waiting_guest_says_what_it_waits_for() {
        for (state, is_explained) in [(v1::GuestState::Waiting, true), (v1::GuestState::Protected, false)] {
            let guest = Some(v1::GuestSummary { state: state.into(), ..Default::default() });
            let text = points_text("web", &v1::GuestTimeline { guest, ..Default::default() });
            assert_eq!(text.contains("every kind of point yet"), is_explained, "{text}");
        }
    }
}
