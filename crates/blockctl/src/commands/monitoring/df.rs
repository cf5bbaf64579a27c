//! `blockctl df`. The leader computes the figures, and `docs/guides/capacity.md` explains them.

use crate::output::figures::{node_state, percent, saving_text, size, usable_text, usage_text};
use crate::prelude::*;
use grpc::v1::CapacitySummary;
use proto::limits::HISTORY_SHORTEN_PERCENT;
use std::cmp::Reverse;

/// A forecast beyond this many days is shown without its number, which would suggest a precision that it lacks.
const FORECAST_DAYS_MAX: f64 = 730.0;

/// Show the raw and usable capacity, and when it will run out.
///
/// Raw figures count every copy of the data. Usable figures count one copy, as a guest sees it, and allow for the
/// rule that copies must be on different hosts.
///
/// With --project, --class, --copies or --set, it shows the space for new volumes with those settings, as Proxmox VE and
/// Kubernetes see it.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("df", "df --project lab --class standard", "df --cost", "df --format json"))]
pub struct Df {
    /// Show the space for volumes of this project, within its quota.
    #[arg(long, value_name = "NAME")]
    project: Option<String>,
    /// Show the space for volumes of this class.
    #[arg(long, value_name = "NAME")]
    class: Option<String>,
    /// Show the space for volumes with this many copies.
    #[arg(long, value_name = "N")]
    copies: Option<u8>,
    /// Show the space for volumes with this property, such as pool=fast. Can be repeated.
    #[arg(long, value_name = "KEY=VALUE", value_parser = values::key_value)]
    set: Vec<(String, String)>,
    /// Show the monthly cost of each project instead: the space of one copy of each volume and its snapshots, at the
    /// price of its tier. A cold volume counts with its former space. Backups and the trash do not count.
    #[arg(long, conflicts_with_all = ["project", "class", "copies", "set"])]
    cost: bool,
}

impl Df {
    pub async fn run(self, context: &Context) -> Result<Output> {
        if self.cost {
            return crate::commands::tiers::cost(context).await;
        }
        let mut properties = values::unique_keys(&self.set)?;
        properties.extend(self.class.map(|class| ("class".to_owned(), class)));
        properties.extend(self.copies.map(|copies| ("copies".to_owned(), copies.to_string())));
        if self.project.is_some() || !properties.is_empty() {
            let request = v1::ShowCapacityRequest { project: self.project.unwrap_or_default(), properties };
            let space = context.control()?.call(request, Rpc::show_capacity).await?;
            let note = if space.provisional { " (estimated until all hosts have reported)" } else { "" };
            let text = details(&[
                ("Pool", space.pool.clone()),
                ("Copies", space.copies.to_string()),
                ("Quota", space.quota.map(format_size).unwrap_or_default()),
                ("Usable", usage_text(space.used, space.size) + note),
            ]);
            return Ok(Output::new("capacity/1", json::of(&space), text));
        }
        let sample = context.control()?.call(v1::SampleRequest {}, Rpc::sample).await?;
        let capacity = sample.capacity.unwrap_or_default();
        let nodes = Vec::from_iter(sample.nodes.into_iter().filter_map(|sample| sample.node));
        let drives = Vec::from_iter(sample.drives.into_iter().filter_map(|sample| sample.drive));
        let mut json = json::of(&capacity);
        json["nodes"] = Value::from_iter(nodes.iter().map(json::of));
        let nodes = columns!(for node in &nodes => {
            "HOST" => node.name,
            "ZONE" => node.zone,
            "STATE" => node_state(node),
            "DRIVES" => node.drives.len(),
            "RAW" => format_size(node.capacity),
            "USED" => format_size(node.used),
            "FREE" => format_size(node.capacity.saturating_sub(node.used)),
            "USE%" => percent(node.used, node.capacity),
        });
        Ok(Output::new("df/2", json, format!("{}\n\n{nodes}", to_text(&capacity, &drives))))
    }
}

fn node_loss_text(capacity: &CapacitySummary) -> String {
    let node = &capacity.critical_node;
    match capacity.free_after_node_loss.map(|free| (free >= 0, format_size(free.unsigned_abs()))) {
        Some((true, free)) => format!("{free} free after rebuilding the copies of {node}, the worst case"),
        Some((false, missing)) => {
            format!("{missing} too little to rebuild the copies of {node}; add drives to the smallest hosts")
        }
        None if capacity.copies <= 1 => "the data is unavailable, because only one host has drives".into(),
        None => {
            format!("no rebuild, because that needs more than {} in service", count(capacity.copies, "host"))
        }
    }
}

fn forecast_text(capacity: &CapacitySummary) -> String {
    let growth = size(capacity.growth_per_day());
    match (capacity.growth_per_day, capacity.days_until_full) {
        _ if capacity.usable_free == 0 => "full now; delete data or add drives".into(),
        (None, _) => "none yet, because it needs a day of history".into(),
        (Some(..=-1.0), _) => format!("the data is shrinking by {growth} per day"),
        (_, None) => "the data is not growing".into(),
        (_, Some(..1.0)) => format!("full in less than a day at {growth} per day"),
        (_, Some(FORECAST_DAYS_MAX..)) => format!("full in more than two years at {growth} per day"),
        (_, Some(days)) => format!("full in {} at {growth} per day", count(days.floor(), "day")),
    }
}

/// Describes the drive that will be short of history memory first, or else the one that uses the most of its limit.
fn history_memory_line(drives: &[v1::Drive]) -> Option<String> {
    let urgency = |memory: &v1::HistoryMemory| {
        let percent = memory.used.saturating_mul(100) / memory.limit.max(1);
        let days = memory.days_until_short.filter(|days| *days < FORECAST_DAYS_MAX);
        (percent >= HISTORY_SHORTEN_PERCENT, days.map(|days| Reverse(days.to_bits())), percent)
    };
    let all = drives.iter().filter_map(|drive| Some((drive, drive.history_memory.as_ref()?)));
    let (drive, memory) =
        all.filter(|(_, memory)| memory.used > 0).max_by_key(|(_, memory)| urgency(memory))?;
    let forecast = match memory.days_until_short {
        _ if urgency(memory).0 => "; short now".into(),
        None | Some(FORECAST_DAYS_MAX..) => String::new(),
        Some(..1.0) => "; short in less than a day".into(),
        Some(days) => format!("; short in {}", count(days.floor(), "day")),
    };
    let usage = crate::commands::drive::history_memory_text(memory);
    Some(format!("drive {} on {} uses {usage}{forecast}", drive_id(drive.id), drive.node_name))
}

fn to_text(capacity: &CapacitySummary, drives: &[v1::Drive]) -> String {
    if capacity.raw == 0 {
        return "The cluster has no drives. To add one, run: blockctl drive add PATH".into();
    }
    let share = format!(" ({} of the usable capacity)", percent(capacity.provisioned, capacity.usable));
    let trash = format!("{} more for guests when it gives way", format_size(capacity.reclaimable));
    let saving = saving_text(capacity.raw_used, capacity.raw_saved);
    details(&[
        ("Raw", usage_text(capacity.raw_used, capacity.raw)),
        ("Usable", usable_text(capacity)),
        ("Compression", text_if(capacity.raw_saved > 0, saving + " on all drives")),
        ("Trash", text_if(capacity.reclaimable > 0, trash)),
        ("Provisioned", format_size(capacity.provisioned) + &text_if(capacity.usable > 0, share)),
        ("If a host is lost", node_loss_text(capacity)),
        ("Forecast", forecast_text(capacity)),
        ("History memory", history_memory_line(drives).unwrap_or_default()),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_forecast_is_put_into_words() {
        let forecast = |usable_free, growth_per_day, days_until_full| {
            forecast_text(&CapacitySummary {
                usable_free,
                growth_per_day,
                days_until_full,
                ..Default::default()
            })
        };
        assert!(forecast(1, None, None).contains("a day of history"));
        assert!(forecast(0, Some(0.0), None).starts_with("full now"));
        assert_eq!(forecast(1, Some(0.0), None), "the data is not growing");
        assert_eq!(forecast(1, Some(-2048.0), None), "the data is shrinking by 2 KiB per day");
        assert_eq!(forecast(1, Some(2048.0), Some(1.9)), "full in 1 day at 2 KiB per day");
        assert!(forecast(1, Some(2048.0), Some(0.2)).contains("less than a day"));
        assert!(forecast(1, Some(2048.0), Some(1e9)).contains("more than two years"));
    }

    #[test]
    fn the_history_memory_of_the_most_urgent_drive_is_shown() {
        let drive = |node: &str, used, days_until_short| {
            let memory = v1::HistoryMemory {
                used,
                limit: 100,
                volume: "db".into(),
                volume_bytes: 9,
                days_until_short,
            };
            v1::Drive { node_name: node.into(), history_memory: Some(memory), ..Default::default() }
        };
        let drives =
            [drive("n1", 0, None), drive("n2", 60, None), drive("n3", 10, Some(3.5)), drive("n4", 85, None)];
        let line = |len: usize| history_memory_line(&drives[..len]).unwrap_or_default();
        assert_eq!(line(1), "");
        assert!(line(2).ends_with("n2 uses 60 B of 100 B (60%), 9 B for volume db"), "{}", line(2));
        assert!(line(3).contains("n3") && line(3).ends_with("short in 3 days"), "{}", line(3));
        assert!(line(4).contains("n4") && line(4).ends_with("short now"), "{}", line(4));
    }

    #[test]
    fn a_shortfall_is_distinguished_from_too_few_nodes() {
        let loss = |copies, free_after_node_loss| {
            let critical_node = "n4".into();
            node_loss_text(&CapacitySummary {
                copies,
                free_after_node_loss,
                critical_node,
                ..Default::default()
            })
        };
        assert!(loss(3, Some(2048)).starts_with("2 KiB free after rebuilding the copies of n4"));
        assert!(loss(3, Some(-2048)).starts_with("2 KiB too little"));
        assert!(loss(3, None).contains("more than 3 hosts"));
        assert!(loss(1, None).contains("unavailable"));
        assert!(to_text(&CapacitySummary::default(), &[]).contains("no drives"));
    }
}
