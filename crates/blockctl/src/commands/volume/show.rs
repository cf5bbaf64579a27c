//! `blockctl volume list` and `show`.

use super::grant::grant_text;
use super::select::Selection;
use super::set::Get;
use super::space::Space;
use super::{rewind, trash};
use crate::commands::monitoring::volume::Metrics;
use crate::commands::{pool, share};
use crate::prelude::*;

/// The number of lost ranges in the text output.
const LOST_RANGES_SHOWN: usize = 10;
/// The number of snapshot names in the text output.
const SNAPSHOTS_SHOWN: usize = 8;

/// List the volumes.
///
/// USED is the space that one copy of a volume and its snapshots occupies. It is an estimate that is a few seconds old.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("volume list", "volume list --project genomics --labels", "volume list --trash"))]
pub struct List {
    /// List the deleted volumes that are still in the trash.
    #[arg(long, conflicts_with_all = ["selection", "labels"])]
    trash: bool,
    /// Show the labels of the volumes.
    #[arg(long)]
    labels: bool,
    #[command(flatten)]
    selection: Selection,
}

impl List {
    pub async fn run(self, context: &Context) -> Result<Output> {
        if self.trash {
            return trash::list_trash(context).await;
        }
        let volumes = self.selection.volumes(context).await?;
        let has_classes = volumes.iter().any(|volume| !volume.class.is_empty());
        let has_encrypted = volumes.iter().any(|volume| volume.encrypted);
        let has_holds = volumes.iter().any(|volume| volume.hold.is_some());
        let has_shares = volumes.iter().any(|volume| volume.is_share);
        let text = columns!(for volume in &volumes => {
            "NAME" => volume.name,
            "SIZE" => format_size(volume.size),
            "USED" => volume.used.map(format_size).unwrap_or_default(),
            "COPIES" => volume.copies,
            "STATE" => volume.state(),
            "ATTACHED" => volume.attached,
            "SHARE" if has_shares => if volume.is_share { "yes" } else { "no" },
            "HOLD" if has_holds => volume.hold.as_ref().map_or(String::new(), |hold| hold.kind().to_string()),
            "ENCRYPTED" if has_encrypted => if volume.encrypted { "yes" } else { "no" },
            "CLASS" if has_classes => volume.class,
            "LABELS" if self.labels => labels_text(&volume.labels),
        });
        Ok(Output::new("volume.list/1", json::of(&v1::Volumes { volumes }), text))
    }
}

/// Show a volume's health, attachment, copies and snapshots.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!(
    "volume show web",
    "volume show web --properties iops throughput",
    "volume show web --metrics --watch",
    "volume show web --format json --chunks 0",
))]
pub struct Show {
    /// Name of the volume.
    volume: String,
    /// Maximum number of chunks to list in JSON and YAML output.
    #[arg(long, value_name = "N", default_value_t = 1024, conflicts_with = "view")]
    chunks: u32,
    /// Show the properties instead, and the source of each value: `local`, `class NAME`, `project NAME` or `default`.
    #[arg(long, group = "view")]
    properties: bool,
    /// With `--properties`, the properties to show [default: all]
    #[arg(value_name = "KEY", requires = "properties", conflicts_with_all = ["metrics", "space", "chunks"])]
    keys: Vec<String>,
    /// Show IOPS, throughput and latency instead, for the last two seconds, the last minute and the whole attachment.
    #[arg(long, group = "view")]
    metrics: bool,
    /// With `--metrics`, keep running, and update the figures every two seconds. In JSON, each update is one line.
    #[arg(long, requires = "metrics", conflicts_with_all = ["properties", "space", "chunks", "keys", "timeout"])]
    pub watch: bool,
    /// Measure the space that one copy of the volume and its snapshots uses instead.
    ///
    /// For each snapshot, REFERENCED is the data that it contains, EXCLUSIVE is the part that nothing else shares, and
    /// FREES is the space that deleting it would free. If the figures are incomplete, the command exits with 1.
    #[arg(long, group = "view")]
    space: bool,
    /// With `--space`, the maximum time to wait for the measurement.
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = values::duration)]
    #[arg(requires = "space", conflicts_with_all = ["properties", "metrics", "chunks", "keys"])]
    timeout: Duration,
}

impl Show {
    pub async fn run(self, context: &Context) -> Result<Output> {
        match self {
            Show { properties: true, volume, keys, .. } => Get { volume, keys }.run(context).await,
            Show { metrics: true, volume, watch, .. } => Metrics { volume, watch }.run(context).await,
            Show { space: true, volume, timeout, .. } => Space { volume, timeout }.run(context).await,
            show => show.overview(context).await,
        }
    }

    async fn overview(self, context: &Context) -> Result<Output> {
        let request = v1::ShowVolumeRequest { name: self.volume, first_chunk: 0, chunk_limit: self.chunks };
        let control = context.control()?;
        let mut detail = control.call(request, Rpc::show_volume).await?;
        let volume = detail.volume.get_or_insert_default();
        rewind::add_cost(&control, volume).await;
        let text = to_text(volume);
        Ok(Output::new("volume.show/3", json::of(&detail), text))
    }
}

/// Describes the space that a volume occupies. The result is empty if no node has reported it.
pub fn used_text(used: Option<u64>) -> String {
    used.map(|bytes| format!("{} per copy, including snapshots", format_size(bytes))).unwrap_or_default()
}

fn compression_text(volume: &v1::Volume) -> String {
    let saving = crate::output::figures::saving_text(volume.used(), volume.saved);
    match (volume.compression, volume.saved > 0) {
        _ if volume.compression_ignored => {
            "the inherited value does not apply, because the volume is encrypted".into()
        }
        (true, true) => format!("on, {saving} per copy"),
        (true, false) => "on, saves nothing yet".into(),
        (false, true) => format!("off; the data that is still compressed {saving} per copy"),
        (false, false) => String::new(),
    }
}

fn session_text(session: &v1::Session) -> String {
    let down = text_if(!session.node_up, ", host is down");
    let is_reported = session.state() != v1::SessionState::Unspecified;
    let state = text_if(is_reported, format!(", state {}", session.state()));
    let node = &session.node_name;
    format!("on {node}{}{state}{down}", lasting(Some(session.since_ms)))
}

fn locality_text(locality: &v1::Locality) -> String {
    let waiting = text_if(!locality.waiting.is_empty(), format!("; {}", locality.waiting));
    format!("{} of {}{waiting}", locality.local_chunks, count(locality.chunks, "chunk"))
}

fn migration_text(migration: &v1::Migration) -> String {
    let node = &migration.node_name;
    let until = format_date(migration.until_ms);
    format!("to {node}{}, permitted until {until}", text_if(migration.force, " by force"))
}

fn fault_text(fault: &v1::Fault) -> String {
    fault.describe(&lasting(fault.since_ms))
}

/// Describes the number of copies, and the rules for writes that are in force.
fn replication_text(volume: &v1::Volume) -> String {
    let v1::Volume { copies, min_in_sync, min_in_force, .. } = *volume;
    let writes = if volume.wait_when_degraded { "block" } else { "fail" };
    let pending = text_if(min_in_force < min_in_sync, format!("; {min_in_sync} once the resync has ended"));
    let write_through = text_if(volume.write_through, ", write-through");
    let rise = text_if(volume.copies_will_rise, ", rising to 3 as hosts are added");
    let inherited = volume.inherited_copies.filter(|inherited| *inherited < copies);
    let inherited =
        inherited.map(|n| format!(", but only {n} of the data in its parent")).unwrap_or_default();
    format!(
        "{copies}{rise} (writes {writes} with fewer than {min_in_force} in sync{pending}){write_through}{inherited}"
    )
}

/// The result is empty if the volume is not encrypted.
fn encryption_text(volume: &v1::Volume) -> String {
    let inherited =
        text_if(volume.inherits_plaintext, ", but not the data in its parent (see volume flatten)");
    text_if(!volume.key.is_empty(), format!("with key {}{inherited}", volume.key))
}

fn ranges_text(ranges: &[v1::LostRange]) -> String {
    let mut lines = Vec::from_iter(ranges.iter().take(LOST_RANGES_SHOWN).map(ToString::to_string));
    let more = ranges.len() - lines.len();
    lines.extend((more > 0).then(|| format!("{} (see --format json)", count(more, "more range"))));
    lines.join("\n")
}

fn to_text(volume: &v1::Volume) -> String {
    let lost = volume.lost_data.clone().unwrap_or_default();
    let v1::Volume { unhealthy_chunks: unhealthy, chunks, lowest_in_sync: lowest, copies, .. } = *volume;
    let health = format!(
        "{unhealthy} of {}; the worst has {lowest} of {} in sync",
        count(chunks, "chunk"),
        count(copies, "copy")
    );
    let session = |kind| volume.session.as_ref().filter(|session| session.kind() == kind).map(session_text);
    let placement = volume.shares.iter().map(|share| {
        format!("{} on {} drive {}", count(share.chunks, "chunk"), share.node_name, drive_id(share.drive))
    });
    let blocked = volume.session.as_ref().map_or("", |session| &session.wait_reason);
    let older = volume.snapshots.len().saturating_sub(SNAPSHOTS_SHOWN);
    let quota = volume.snapshot_quota.map(|limit| quota_text(limit, volume.quota_manual_only));
    // A share is published to its server, which the line about the share names.
    let publication = volume.publication.as_ref().filter(|_| volume.share.is_none());
    details(&[
        ("Volume", volume.name.clone()),
        ("State", format!("{}{}", volume.state(), lasting(volume.unhealthy_since_ms))),
        ("Share", volume.share.as_ref().map(share::summary).unwrap_or_default()),
        ("On hold", volume.hold.iter().map(|hold| format!("it is {}", hold.reason)).collect()),
        ("Unhealthy", text_if(unhealthy > 0, health)),
        ("Faults", volume.faults.iter().map(fault_text).collect::<Vec<_>>().join("\n")),
        (
            "Size",
            format!(
                "{} ({} of {})",
                exact_size(volume.size),
                count(chunks, "chunk"),
                format_size(volume.chunk_bytes)
            ),
        ),
        ("Used", used_text(volume.used)),
        ("Copies", replication_text(volume)),
        ("Encrypted", encryption_text(volume)),
        ("Compression", compression_text(volume)),
        ("Class", volume.class.clone()),
        ("Labels", labels_text(&volume.labels)),
        ("Pool", pool::placement_text(volume)),
        ("Attached", session(v1::SessionKind::Guest).unwrap_or_else(|| "no".into())),
        ("Local", volume.locality.as_ref().map(locality_text).unwrap_or_default()),
        ("Migration", volume.migration.as_ref().map(migration_text).unwrap_or_default()),
        ("Maintenance", session(v1::SessionKind::Maintenance).unwrap_or_default()),
        (
            "I/O blocked",
            text_if(!blocked.is_empty(), format!("{blocked} (see docs/guides/troubleshooting.md)")),
        ),
        ("Resync", volume.resync_text().unwrap_or_default()),
        ("Placement", placement.collect::<Vec<_>>().join("\n")),
        ("Bad blocks", text_if(volume.bad_blocks > 0, volume.bad_blocks.to_string())),
        ("Lost data", ranges_text(&lost.ranges)),
        ("Lost in earlier states", ranges_text(&lost.earlier_ranges)),
        ("Damaged snapshots", proto::text::abbreviate(&lost.snapshots)),
        ("Way back", lost.advice),
        ("Parent", volume.parent.as_ref().map(ToString::to_string).unwrap_or_default()),
        ("Rewind", volume.rewind.as_ref().map(rewind::history_text).unwrap_or_default()),
        ("Guest", text_if(volume.guest != volume.name, &volume.guest)),
        ("Plan", volume.plan.clone()),
        ("Quota", quota.unwrap_or_default()),
        ("Published to", publication.map(|p| grant_text(&list(&p.hosts), p.read_only)).unwrap_or_default()),
        ("Retired", text_if(!volume.retired_name.is_empty(), "deleted, but kept for its snapshots")),
        ("Granted to", list(&Vec::from_iter(volume.grants.iter().map(|g| grant_text(&g.user, g.read_only))))),
        (
            "Snapshots",
            list(&volume.snapshots[older..]) + &text_if(older > 0, format!(" (and {older} older)")),
        ),
    ])
}

/// Formats a quota as `5 snapshots` or `5 manual snapshots`.
pub fn quota_text(limit: u32, manual_only: bool) -> String {
    count(limit, &format!("{}snapshot", text_if(manual_only, "manual ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_degraded_volume_shows_the_cause_and_the_remaining_time() {
        let fault = v1::Fault {
            node_name: "n3".into(),
            drive: 0xd1,
            chunks: 2,
            reason: "the connection was lost".into(),
            action: "resync".into(),
            ..Default::default()
        };
        assert_eq!(fault_text(&v1::Fault { drive: 0, ..fault.clone() }), "the connection was lost; resync");
        let volume = v1::Volume {
            state: v1::VolumeState::Degraded.into(),
            chunks: 4,
            unhealthy_chunks: 2,
            copies: 3,
            lowest_in_sync: 2,
            faults: vec![fault],
            resync: Some(v1::ResyncProgress { left_bytes: 100 << 20, moved_bytes: 5, rate: 10 << 20 }),
            ..Default::default()
        };
        let text = to_text(&volume);
        let json = json::of(&volume);
        assert!(text.contains("degraded\nUnhealthy:  2 of 4 chunks; the worst has 2 of 3 copies"), "{text}");
        assert!(text.contains("2 chunks on n3 drive 00000000000000d1: the connection was lost; resync"));
        assert!(text.contains("10s left"));

        assert_eq!(json["state"], "degraded");
    }
}
