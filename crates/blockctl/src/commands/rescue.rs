//! `blockctl recovery rescue`.

use super::job;
use crate::error::exit;
use crate::prelude::*;
use crate::progress::Progress;
use std::io::IsTerminal;
use v1::RescueOutcome;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The most plans that one command makes if they keep changing.
const PLANS_MAX: u32 = 5;
const NOTHING_TO_DO: &str = "No volume is known to need a rescue. If one still waits, see: blockctl status\n\
    The volumes that have recovered by themselves were not read. On drives that ignore flushes, they can lack their last \
    writes, so check their file systems. To find bad blocks, run: blockctl volume verify NAME";

/// Bring all volumes back after a power failure on drives that ignore flushes.
///
/// Start all hosts that you can. The command reads every volume that cannot be used, also from the drives whose
/// mount was refused. It offers the newest minute or snapshot that verifies completely, or else the best surviving
/// blocks, which are not crash-consistent. It shows what would be lost, and changes nothing until you confirm.
///
/// Earlier guests get I/O errors. The surviving data of each volume is kept as a snapshot, and the copies that were not
/// chosen are kept until `recovery give-up`. The command exits with 3 if no copy of a part of some volume can be read.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!(
    "recovery rescue --dry-run",
    "recovery rescue --reason 'power failure in the night'",
))]
pub struct Rescue {
    /// Go on with the surviving blocks, even where an older snapshot or minute verifies.
    #[arg(long)]
    surviving_blocks: bool,
    /// Reason to record in the event log.
    #[arg(long, value_name = "TEXT", default_value = "no reason given")]
    reason: String,
}

impl Rescue {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let control = context.control()?;
        let mut plans = 0;
        let (plan, started) = loop {
            let plan = self.plan(&control).await?;
            if plan.drives.is_empty() && plan.volumes.is_empty() {
                return Ok(report(&plan, false, NOTHING_TO_DO.to_owned()));
            }
            let object =
                count(plan.volumes.iter().filter(|volume| !is_unavailable(volume)).count(), "volume");
            if context.dry_run {
                return Ok(report(&plan, false, format!("{}\n\nWould rescue {object}", describe(&plan))));
            }

            if context.format == Format::Table || std::io::stdin().is_terminal() {
                eprintln!("{}\n", describe(&plan));
            }
            context.confirm(&format!("rescue {object}, and give up the writes that they lack"), "rescue")?;
            let request = v1::RescueRequest {
                fingerprint: plan.fingerprint,
                surviving_blocks: self.surviving_blocks,
                reason: self.reason.clone(),
                request_id: request_id(),
            };

            // The next plan is shown and confirmed like this one.
            plans += 1;
            match control.call(request, Rpc::rescue).await.map_err(Failure::from) {
                Err(error) if error.code == ErrorCode::RESCUE_PLAN_CHANGED && plans < PLANS_MAX => {}
                started => break (plan, started?),
            }
        };

        let ended = job::follow(&control, started.id, Duration::MAX).await?;
        if ended.state() != v1::JobState::Done {
            return Err(Failure::new(ErrorCode::NOT_RESCUED, "the rescue has not finished")
                .cause(job::summary(&ended))
                .fix("check blockctl status, and run the command again"));
        }
        Ok(report(&plan, true, next_steps(&plan)))
    }

    /// Polls the cluster until it has read the volumes.
    async fn plan(&self, control: &Control) -> Result<v1::RescuePlan> {
        let mut progress = Progress::new();
        loop {
            let request = v1::PlanRescueRequest { surviving_blocks: self.surviving_blocks };
            let plan = control.call(request, Rpc::plan_rescue).await?;
            if plan.ready {
                return Ok(plan);
            }
            progress.report(plan.verified_chunks, plan.total_chunks, || {
                match plan.total_chunks - plan.verified_chunks {
                    0 => "waiting for drives, and for volumes that may recover by themselves".to_owned(),
                    _ => {
                        format!("verified {} of {}", plan.verified_chunks, count(plan.total_chunks, "chunk"))
                    }
                }
            });
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

fn is_unavailable(volume: &v1::RescuedVolume) -> bool {
    volume.outcome() == RescueOutcome::Unavailable
}

fn report(plan: &v1::RescuePlan, rescued: bool, text: String) -> Output {
    let mut json = json::of(plan);
    json["rescued"] = rescued.into();
    let exit = if plan.volumes.iter().any(is_unavailable) { exit::NOT_FOUND } else { 0 };
    Output { exit, ..Output::new("recovery.rescue/1", json, text) }
}

/// Returns the contents with which a volume goes on, and what it loses.
fn outcome_of(volume: &v1::RescuedVolume) -> (String, String) {
    let recent = match volume.stale_since_ms {
        Some(since_ms) => format!("some writes since {}", format_date(since_ms)),
        None => "possibly the last writes".to_owned(),
    };
    let undone = format!("all writes since {}", format_date(volume.point_ms.unwrap_or_default()));
    match volume.outcome() {
        RescueOutcome::Current => ("its newest state".to_owned(), recent),
        RescueOutcome::Snapshot => (format!("snapshot {}", volume.point), undone),
        RescueOutcome::Minute => ("its newest intact minute".to_owned(), undone),
        RescueOutcome::SurvivingBlocks => {
            let unreadable = format!("; up to {} unreadable", format_size(volume.unreadable_bytes));
            (
                "surviving blocks, NOT crash-consistent".to_owned(),
                recent + &text_if(volume.unreadable_bytes > 0, unreadable),
            )
        }
        RescueOutcome::Unavailable | RescueOutcome::Unspecified => {
            ("nothing: a part has no usable copy".to_owned(), String::new())
        }
    }
}

fn describe(plan: &v1::RescuePlan) -> String {
    let rows = plan.volumes.iter().map(|volume| {
        let (contents, loss) = outcome_of(volume);
        [volume.name.clone(), contents, loss, volume.copies_set_aside.to_string(), list(&volume.absent_nodes)]
    });
    let header = ["VOLUME", "GOES ON WITH", "LOSES", "COPIES SET ASIDE", "ABSENT HOSTS"];
    let volumes =
        if plan.volumes.is_empty() { "No volume needs a rescue.".to_owned() } else { table(&header, rows) };
    let mut lines = vec![volumes, String::new()];

    let drives = plan.drives.iter().map(|drive| format!("{} on {}", drive_id(drive.drive), drive.node_name));
    let snapshots = plan.volumes.iter().flat_map(|volume| {
        volume.incomplete_snapshots.iter().map(|snapshot| format!("{}@{snapshot}", volume.name))
    });
    for (names, meaning) in [
        (Vec::from_iter(drives), "Drives that have lost flushed data"),
        (Vec::from_iter(snapshots), "Snapshots that may lack data, and are renamed to NAME.incomplete"),
        (plan.unchecked_volumes.clone(), "Volumes that have recovered by themselves, and stay as they are"),
    ] {
        lines.extend((!names.is_empty()).then(|| format!("{meaning}: {}", list(&names))));
    }

    if plan.volumes.iter().any(|volume| !volume.absent_nodes.is_empty()) {
        lines.push("The absent hosts may have newer writes. Start them first if you can.".to_owned());
    }
    if plan.volumes.iter().any(is_unavailable) {
        lines.push(
            "A volume that goes on with nothing may stay blocked until another rescue finds all its parts."
                .to_owned(),
        );
    }
    if plan.volumes.iter().any(|volume| volume.point_ms.is_some()) {
        lines.push("With --surviving-blocks, no volume returns to a snapshot or a minute.".to_owned());
    }
    if !plan.drives.is_empty() {
        lines.push("The drives that were refused are mounted again.".to_owned());
    }
    if !plan.volumes.is_empty() {
        lines.push("Earlier guests get I/O errors, and minutes that may lack data are deleted.".to_owned());
    }
    lines.join("\n")
}

fn next_steps(plan: &v1::RescuePlan) -> String {
    let names = |outcome| {
        let volumes = plan.volumes.iter().filter(|volume| volume.outcome() == outcome);
        Vec::from_iter(volumes.map(|volume| volume.name.clone()))
    };
    let unavailable = names(RescueOutcome::Unavailable);
    let inconsistent = names(RescueOutcome::SurvivingBlocks);

    let rescued = plan.volumes.len() - unavailable.len();
    let restart = text_if(rescued > 0, ". Restart their guests");
    let mut lines = vec![format!("Rescued {}{restart}", count(rescued, "volume"))];
    if !inconsistent.is_empty() {
        lines.push(format!("First run a full check of the file systems on: {}", list(&inconsistent)));
    }
    if !plan.unchecked_volumes.is_empty() {
        lines.push(format!(
            "These volumes are on such drives too but were not read, so run blockctl volume verify NAME and check \
             their file systems: {}",
            list(&plan.unchecked_volumes)
        ));
    }
    if !unavailable.is_empty() {
        lines.push(format!("Start the absent hosts, and run the command again for: {}", list(&unavailable)));
        lines.push("If those hosts are lost for good, see: blockctl recovery salvage --help".to_owned());
    }
    if plan.volumes.iter().any(|volume| volume.copies_set_aside > 0) {
        lines.push("Older data may have only one copy until you give up those that were set aside. See: blockctl status".to_owned());
    }
    lines.join("\n")
}
