//! `blockctl recovery accept-stale`.

use crate::prelude::*;
use std::io::IsTerminal;

/// Continue with outdated copies after all in-sync copies of a volume are lost for good.
///
/// This is a last resort. For each chunk without an in-sync copy, it accepts the most recent stale one and gives
/// up the writes that this copy has missed. The command first shows what may be lost. Guests of the volume get I/O
/// errors, and snapshots that may lack data are renamed to NAME.incomplete. The lost copies are erased if their
/// drives ever return.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!(
    "recovery accept-stale web --dry-run",
    "recovery accept-stale web --reason 'n1 and n2 were destroyed'",
))]
pub struct AcceptStale {
    /// Name of the volume. It may be in the trash.
    volume: String,
    /// Reason to record in the event log.
    #[arg(long, value_name = "TEXT", default_value = "no reason given")]
    reason: String,
}

impl AcceptStale {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let AcceptStale { volume, reason } = self;
        let control = context.control()?;
        let plan =
            control.call(v1::PlanAcceptStaleRequest { name: volume.clone() }, Rpc::plan_accept_stale).await?;
        let chunks = count(plan.ranges.iter().map(|range| u64::from(range.chunks)).sum::<u64>(), "chunk");
        let object = format!("stale copies for {chunks} of volume {volume}");
        let report = |accepted, text| Output::new("volume.accept-stale/1", to_json(&plan, accepted), text);
        if context.dry_run {
            return Ok(report(false, format!("{}\n\nWould accept {object}", describe(&plan))));
        }
        if context.format == Format::Table || std::io::stdin().is_terminal() {
            eprintln!("{}\n", describe(&plan));
        }
        context.confirm(&format!("accept {object}, and give up the data that they lack"), &volume)?;
        let name = volume.clone();
        let fingerprint = plan.fingerprint;
        let request = v1::AcceptStaleRequest { name, fingerprint, reason, request_id: request_id() };
        control.call(request, Rpc::accept_stale).await?;
        Ok(report(true, format!("Accepted {object}. Restart its guests, and check their file systems")))
    }
}

fn describe(plan: &v1::StalePlan) -> String {
    let rows = plan.ranges.iter().map(|range| {
        let first = u64::from(range.first);
        let end = u64::from(range.first) + u64::from(range.chunks);
        let since = range.stale_since_ms.map_or_else(|| "unknown".to_owned(), format_date);
        [
            range.branch.clone(),
            format!("{first}{}", text_if(range.chunks > 1, format!("-{}", end - 1))),
            format!("{} to {}", format_size(first * range.chunk_bytes), format_size(end * range.chunk_bytes)),
            list(&range.lost_nodes),
            range.node_name.clone(),
            format!("{since}{}", text_if(range.missed_flatten, ", before the flatten")),
            range
                .first_incomplete_snapshot
                .as_ref()
                .map(|name| format!("{name} and later"))
                .unwrap_or_default(),
        ]
    });
    let header =
        ["VOLUME", "CHUNKS", "RANGE", "LOST ON", "ACCEPTED ON", "STALE SINCE", "INCOMPLETE SNAPSHOTS"];
    let mut lines = vec![
        table(&header, rows),
        String::new(),
        "Writes to these ranges since the times shown may be lost. The other chunks keep theirs.".to_owned(),
    ];
    if plan.ranges.iter().any(|range| range.missed_flatten) {
        lines
            .push("Where a copy has missed the flatten, data from the parent may read as zeroes.".to_owned());
    }
    for (names, meaning) in [
        (&plan.snapshots, "Snapshots that may lack data, and are renamed to NAME.incomplete"),
        (&plan.volumes, "Volumes whose guests get I/O errors"),
        (&plan.parents, "Parent volumes that need this command too"),
    ] {
        lines.extend((!names.is_empty()).then(|| format!("{meaning}: {}", list(names))));
    }
    lines.join("\n")
}

fn to_json(plan: &v1::StalePlan, accepted: bool) -> Value {
    let mut json = json::of(plan);
    json["accepted"] = accepted.into();
    json
}
