//! `blockctl volume show --space`, and the figures that `snapshot list --space` and `snapshot show --space` add.
//!
//! Space is measured on demand. The nodes count their pages and metad adds up the results, while the
//! command repeats the same request until metad reports that the measurement is finished.

use crate::prelude::*;
use std::collections::BTreeMap;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Small volumes are measured almost at once, so polling is faster during [`FAST_POLL_PERIOD`].
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(10);
const FAST_POLL_PERIOD: Duration = Duration::from_millis(300);

/// The arguments of `volume show --space`.
pub struct Space {
    /// Name of the volume.
    pub volume: String,
    /// Maximum time to wait for the measurement.
    pub timeout: Duration,
}

impl Space {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let space = measure(&context.control()?, &self.volume, self.timeout).await?;
        Ok(format_space(&space))
    }
}

/// Measures a volume. The result counts any chunks and replicas that could not be measured.
pub async fn measure(control: &Control, name: &str, timeout: Duration) -> Result<v1::VolumeSpace> {
    let start = Instant::now();
    let request = v1::MeasureVolumeRequest { name: name.into(), request_id: request_id() };
    loop {
        let space = control.call(request.clone(), Rpc::measure_volume).await?;
        if space.finished {
            return Ok(space);
        }
        if start.elapsed() >= timeout {
            return Err(timeout_error(&space, timeout));
        }
        let interval = if start.elapsed() < FAST_POLL_PERIOD { FAST_POLL_INTERVAL } else { POLL_INTERVAL };
        tokio::time::sleep(interval).await;
    }
}

fn timeout_error(space: &v1::VolumeSpace, timeout: Duration) -> Failure {
    let message = format!("volume {} is still being measured after {}", space.name, format_duration(timeout));
    let restarts =
        format!("restarted {} because snapshots were created or deleted", count(space.restarts, "time"));
    let progress = match space.waiting {
        true => "the measurement is queued behind other volumes".to_owned(),
        false => format!("{} of {} done", space.chunks_done, count(space.chunks, "chunk")),
    };
    let error = Failure::new(ErrorCode::MEASURE_TIMEOUT, message).cause(progress);
    error.cause(text_if(space.restarts > 0, restarts)).fix("use a longer --timeout")
}

/// Returns a warning, starting with a newline, if chunks are missing from all figures.
fn missing_chunks_warning(space: &v1::VolumeSpace) -> String {
    let v1::VolumeSpace { name, chunks_missing: missing, chunks, .. } = space;
    let warning = format!(
        "\nINCOMPLETE: all figures for {name} omit {missing} of {} (no reachable in-sync copy)",
        count(chunks, "chunk")
    );
    text_if(*missing > 0, warning)
}

fn format_space(space: &v1::VolumeSpace) -> Output {
    let per_replica = |one, all| format!("{} per copy, {} in total", format_size(one), format_size(all));

    let full_name = |snapshot: &v1::SnapshotSpace| {
        // The state from which a volume was cloned directly is retained without a name.
        (!snapshot.name.is_empty()).then(|| format!("{}@{}", space.name, snapshot.name))
    };
    let saving = crate::output::figures::saving_text(space.allocated, space.saved);
    let mut text = details(&[
        ("Volume", space.name.clone()),
        ("Size", format_size(space.size)),
        ("Referenced", referenced_text(space.referenced, space.exclusive)),
        (
            "Parent",
            space
                .parent
                .as_ref()
                .map(|parent| format!("{parent} (its data is not counted here)"))
                .unwrap_or_default(),
        ),
        ("Used", per_replica(space.allocated, space.allocated_all)),
        ("Compression", text_if(space.saved > 0, saving + " per copy")),
        ("Snapshots", text_if(space.snapshots_total > 0, snapshots_text(space))),
        ("Rewind", text_if(space.history_all > 0, per_replica(space.history, space.history_all))),
        ("Being freed", per_replica(space.reclaimable, space.reclaimable_all)),
    ]);
    if !space.snapshots.is_empty() {
        let rows = space.snapshots.iter().map(|snapshot| {
            let [exclusive, shared, frees] = snapshot_cells(snapshot);
            let name = full_name(snapshot).unwrap_or_default();
            [name, format_size(snapshot.referenced), exclusive, shared, frees, required_by(snapshot)]
        });
        let header = ["SNAPSHOT", "REFERENCED", "EXCLUSIVE", "SHARED", "FREES", "REQUIRED BY"];
        text += &format!("\n\n{}", table(&header, rows));
    }
    text += &missing_chunks_warning(space);
    let missing = space.replicas_missing;
    let replicas = space.replicas + space.replicas_missing;
    if missing > 0 {
        text +=
            &format!("\nINCOMPLETE: the totals omit {missing} of {} (unreachable)", count(replicas, "copy"));
    }

    let complete = space.chunks_missing == 0 && missing == 0;

    Output::new("volume.space/3", json::of(space), text).fail_unless(complete)
}

/// Describes what deleting all snapshots of the volume frees.
fn snapshots_text(space: &v1::VolumeSpace) -> String {
    let pending = format_size(space.snapshots_total.saturating_sub(space.snapshots_freed));
    let later = format!(", of which {pending} is freed only when the rewind history has expired");
    format!("{} per copy", format_size(space.snapshots_total))
        + &text_if(space.snapshots_freed < space.snapshots_total, later)
}

/// Formats referenced bytes with their exclusive and shared parts.
pub fn referenced_text(referenced: u64, exclusive: u64) -> String {
    let [total, exclusive, shared] =
        [referenced, exclusive, referenced.saturating_sub(exclusive)].map(format_size);
    format!("{total} ({exclusive} exclusive, {shared} shared)")
}

/// Lists the volumes that read from a snapshot: its clones, and its own volume after a rollback.
pub fn required_by(snapshot: &v1::SnapshotSpace) -> String {
    let own_volume = snapshot.rollback_base.then(|| "the volume itself".to_owned());
    list(&snapshot.clones.iter().map(ToString::to_string).chain(own_volume).collect::<Vec<_>>())
}

/// Returns the cells of the columns EXCLUSIVE, SHARED and FREES.
pub fn snapshot_cells(snapshot: &v1::SnapshotSpace) -> [String; 3] {
    [snapshot.exclusive, snapshot.referenced.saturating_sub(snapshot.exclusive), snapshot.freed_by_delete]
        .map(format_size)
}

/// The space usage of the snapshots of any number of volumes.
#[derive(Default)]
pub struct SnapshotUsage {
    /// Keyed by branch and generation, which a concurrent rename does not change.
    snapshots: BTreeMap<(u64, u32), v1::SnapshotSpace>,
    warnings: String,
    /// A line for each volume with several snapshots, because their single figures do not add up.
    pub totals: String,
}

impl SnapshotUsage {
    pub fn add(&mut self, space: v1::VolumeSpace) {
        // Snapshot figures are per replica, so a missing replica only matters if its whole chunk is missing.
        self.warnings += &missing_chunks_warning(&space);
        if space.snapshots.len() > 1 {
            self.totals +=
                &format!("\nAll snapshots of {} together hold {}", space.name, snapshots_text(&space));
        }
        let keyed = |snapshot: v1::SnapshotSpace| ((snapshot.branch, snapshot.generation), snapshot);
        self.snapshots.extend(space.snapshots.into_iter().map(keyed));
    }

    /// Returns `None` if the snapshot was not measured, for example because it was created afterwards.
    pub fn get(&self, snapshot: &v1::Snapshot) -> Option<&v1::SnapshotSpace> {
        self.snapshots.get(&(snapshot.branch, snapshot.generation))
    }

    /// Adds a warning and a failing exit code to `output` if any measurement was incomplete.
    pub fn flag_incomplete(&self, mut output: Output) -> Output {
        if !self.warnings.is_empty() {
            output.text += &self.warnings;
            output.json.insert("space_complete".into(), false.into());
        }
        output.fail_unless(self.warnings.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use errors::exit;

    fn measured() -> v1::VolumeSpace {
        let snapshot =
            |name: &str, exclusive, freed_by_delete, clones: &[&str], rollback_base| v1::SnapshotSpace {
                name: name.into(),
                branch: 1,
                generation: 1,
                referenced: 3 << 16,
                exclusive,
                freed_by_delete,
                clones: clones.iter().copied().map(v1::Relative::named).collect(),
                rollback_base,
            };
        v1::VolumeSpace {
            name: "v".into(),
            size: 1 << 30,
            finished: true,
            chunks: 4,
            replicas: 12,
            referenced: 5 << 16,
            exclusive: 2 << 16,
            snapshots: vec![
                snapshot("a", 1 << 16, 1 << 16, &[], false),
                snapshot("b", 1 << 16, 0, &["c"], true),
                snapshot("", 0, 0, &["d"], false),
            ],
            allocated: 7 << 16,
            allocated_all: 21 << 16,
            ..Default::default()
        }
    }

    #[test]
    fn snapshots_are_listed_with_their_usage_and_dependents() {
        let Output { text, json, exit } = format_space(&measured());
        for line in [
            "Referenced:   320 KiB (128 KiB exclusive, 192 KiB shared)\n",
            "Used:         448 KiB per copy, 1.3 MiB in total\n",
            "v@a       192 KiB     64 KiB     128 KiB  64 KiB  -\n",
            "v@b       192 KiB     64 KiB     128 KiB  0 B     c, the volume itself\n",
            "-         192 KiB     0 B        192 KiB  0 B     d",
        ] {
            assert!(text.contains(line), "{line}{text}");
        }
        assert!(!text.contains("INCOMPLETE") && exit == 0);
        assert_eq!(json["snapshots"][1]["required_by_volume"], true);
        assert_eq!(json["snapshots"][2]["snapshot"], serde_json::Value::Null);
    }

    #[test]
    fn an_incomplete_measurement_warns_and_fails() {
        let incomplete = v1::VolumeSpace { chunks_missing: 1, replicas_missing: 3, ..measured() };
        let output = format_space(&incomplete);
        assert!(output.text.contains("all figures for v omit 1 of 4 chunks"), "{}", output.text);
        assert!(output.text.contains("the totals omit 3 of 15 copies"), "{}", output.text);
        assert_eq!(output.exit, exit::FAILURE);
        let mut usage = SnapshotUsage::default();
        usage.add(v1::VolumeSpace { chunks_missing: 0, ..incomplete.clone() });
        assert_eq!(usage.flag_incomplete(Output::default()).exit, 0, "snapshot figures need only one copy");
        usage.add(incomplete);
        assert_eq!(usage.flag_incomplete(Output::default()).exit, exit::FAILURE);
    }

    #[test]
    fn a_timeout_reports_why_the_measurement_is_slow() {
        let space = v1::VolumeSpace { restarts: 2, chunks_done: 3, finished: false, ..measured() };
        let error = timeout_error(&space, Duration::from_secs(60));
        assert!(
            error.cause.contains("3 of 4 chunks") && error.cause.contains("restarted 2 times"),
            "{error}"
        );
        let error = timeout_error(&v1::VolumeSpace { waiting: true, ..space }, Duration::from_secs(60));
        assert!(error.cause.contains("other volumes"), "{error}");
    }
}
