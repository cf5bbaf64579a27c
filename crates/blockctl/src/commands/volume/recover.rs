//! `blockctl volume recover`. See `docs/guides/recovery.md`.
//!
//! The cluster lists the points and runs the job. The command only asks, and follows that job.

use crate::commands::job;
use crate::commands::key::export_reminder;
use crate::prelude::*;
use std::io::IsTerminal;

/// The number of restore points in the text output.
const POINTS_SHOWN: usize = 20;

/// Diagnose a volume, and return it to a snapshot or a backup.
///
/// Its current contents are always kept.
///
/// On a terminal, the command lists the snapshots and backups and asks for one. Otherwise it only lists them, unless
/// `--from` names one. A job then restores that point, and verifies all replicas of the result.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!(
    "volume recover db",
    "volume recover db --from db@monday --yes",
    "volume recover db --from latest-backup --as db-check",
))]
pub struct Recover {
    /// Name of the volume. It need not exist any more.
    volume: String,
    /// What to restore: VOLUME@SNAPSHOT, the ID of a backup, latest-snapshot or latest-backup.
    #[arg(long, value_name = "POINT")]
    from: Option<String>,
    /// Restore into a new volume with this name, and leave the volume as it is.
    #[arg(long = "as", value_name = "NAME")]
    new_name: Option<String>,
    #[command(flatten)]
    waiting: job::Waiting,
}

fn overview(listed: &v1::RestorePoints) -> String {
    let v1::RestorePoints { volume: name, findings, points, .. } = listed;
    let row = |(point, number): (&v1::RestorePoint, usize)| {
        let taken = format!("{} ({})", format_date(point.taken_ms), ago(point.taken_ms));
        let place = point.repository.clone();
        [number.to_string(), point.kind().into(), point.name.clone(), taken, place.unwrap_or_default()]
    };
    let older = points.len().saturating_sub(POINTS_SHOWN);
    let listing = match points.as_slice() {
        [] => "It has no usable snapshot, and no known backup. To look again, run: blockctl backup list --refresh".into(),
        _ => table(&["NO", "KIND", "POINT", "TAKEN", "REPOSITORY"], points.iter().zip(1..=POINTS_SHOWN).map(row)),
    };
    let findings = findings.iter().map(|finding| format!("- {finding}\n")).collect::<Vec<_>>().concat();
    format!("Volume {name}:\n{findings}\n{listing}{}", text_if(older > 0, format!("\n... and {older} older")))
}

impl Recover {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let name = &self.volume;
        let request = v1::ListRestorePointsRequest { name: name.clone() };
        let listed = context.control()?.call(request, Rpc::list_restore_points).await?;
        let points = &listed.points;
        let can_ask = std::io::stdin().is_terminal() && context.format == Format::Table && !points.is_empty();
        let index = match &self.from {
            Some(from) => listed.select(from, None)?,
            None if can_ask => {
                eprint!(
                    "{}\n\nNumber or name of the point to restore, or nothing to stop: ",
                    overview(&listed)
                );
                let typed = read_line("the terminal")?;
                if typed.trim().is_empty() {
                    return Ok(Output::message("volume.recover/1", "Nothing was changed".into()));
                }
                match typed.trim().parse::<usize>() {
                    Ok(number) if (1..=points.len()).contains(&number) => number - 1,
                    _ => listed.select(typed.trim(), None)?,
                }
            }
            None => {
                let hint = text_if(
                    !points.is_empty(),
                    format!("\n\nTo restore one, run: blockctl volume recover {name} --from POINT"),
                );
                return Ok(Output::new("volume.diagnosis/1", json::of(&listed), overview(&listed) + &hint));
            }
        };
        self.restore(context, &points[index], listed.exists).await
    }

    async fn restore(&self, context: &Context, point: &v1::RestorePoint, exists: bool) -> Result<Output> {
        let name = &self.volume;
        let target = self.new_name.as_ref().unwrap_or(name);
        let replaces = exists && self.new_name.is_none();
        let what = point.describe();
        let action = if replaces {
            format!("return volume {name} to {what}, and keep its current contents")
        } else {
            format!("restore {what} as volume {target}")
        };
        let change = context.risky_change(&action, name, replaces)?;
        let request = v1::RecoverVolumeRequest {
            name: name.clone(),
            // Another point may have become the latest during the confirmation.
            from: point.name.clone(),
            repository: point.repository.clone(),
            // Without a confirmation, the job must not replace a volume that has appeared since the list.
            new_name: text_if(!replaces, target.as_str()),
            request_id: request_id(),
        };
        let Some(started) = change.send(request, Rpc::recover_volume).await? else {
            return Ok(change.preview());
        };
        if self.waiting.no_wait {
            return Ok(job::started("volume.recover/1", &started));
        }

        let ended = job::succeed(change.control(), started.id).await?;
        let result: v1::VolumeRecovered = ended.result().unwrap_or_default();
        let mut lines = vec![format!("Recovered volume {target} from {what}")];
        lines.push("All its in-sync replicas match".into());
        lines.extend(result.notes.iter().cloned());
        lines.extend(
            result.previous.iter().map(|previous| format!("The previous contents are in {previous}")),
        );
        let mut text = lines.join("\n");
        // Only a rollback keeps the volume's key.
        if !replaces || point.repository.is_some() {
            text += &export_reminder(&change.control().volume(target).await.unwrap_or_default());
        }
        Ok(Output::new("volume.recover/1", json::of(&result), text))
    }
}
