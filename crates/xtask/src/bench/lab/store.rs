//! The probes of `store.toml` and `churn.toml`. Each expects the volume of [`Step::Data`] on a fresh cluster.
//!
//! They do not report the load of unrelated processes, because a count needs a verdict even on a busy machine.

use super::subject::{Subject, drive_capacity};
use crate::bench::results::{Sample, sample};
use crate::bench::scenario::{Job, Layout, Step};
use anyhow::{Context, Result, ensure};
use e2e::{Cluster, restart, wait_until};
use std::thread::sleep;
use std::time::{Duration, Instant};

const MIB: f64 = 1024.0 * 1024.0;
const GIB_PER_TIB: f64 = 1024.0;
const SNAPSHOT_INTERVAL_SECS: u64 = 10;
/// The share of a drive that the guest overwrites between two snapshots. A snapshot keeps the old blocks, so an
/// unlimited guest would fill a small drive, and ENOSPC would be the right answer.
const CHURN_PERCENT: u64 = 2;

/// Counts the job's drive bytes for three copies, and its space for one.
pub fn write_cost(subject: &Subject, job: &Job) -> Result<Sample> {
    let cluster = &subject.cluster;
    let cost = cluster.cost_of_writes("v", &job.fio_options_by_size(subject.volume_mib))?;
    let copies = cluster.nodes().len() as f64;
    let mut figures = sample([("written", 3.0 * cost.written / copies), ("space", cost.space / copies)]);
    let limit = cluster.metric("blockd_drive_map_limit_bytes")? as f64;
    figures.insert("map_fill".into(), cluster.metric("blockd_drive_map_bytes")? as f64 / limit);
    Ok(figures)
}

/// Measures the reads of a mount per TiB, and the memory as the difference to an equally full drive of half the size.
///
/// The difference removes the fixed costs, which extrapolation would multiply. Two fill levels of one drive would
/// also remove the costs that grow with the capacity.
pub fn footprint(subject: &Subject) -> Result<Sample> {
    let cluster = &subject.cluster;
    let large = Mounted::after_restart(cluster)?;
    let percent = ((subject.volume_mib << 20) * 100).div_ceil(drive_capacity(cluster)?);
    let layout = Layout {
        nodes: 1,
        drive_mib: cluster.drive_path("n1").metadata()?.len() >> 20,
        sparse_zeroes: true,
        setup: vec![Step::Data { percent: Some(percent) }],
        ..Layout::default()
    };
    let half = Subject::start(cluster.host(), None, &layout, 2)?;
    let small = Mounted::after_restart(&half.cluster)?;
    half.cluster.destroy()?;
    ensure!(
        large.memory > small.memory,
        "the larger drive does not cost more, so the measurement was disturbed: {large:?}, {small:?}"
    );

    Ok(sample([
        ("memory_per_tib", (large.memory - small.memory) / (large.stored - small.stored) * GIB_PER_TIB),
        // The length of the table log varies by a factor of two, so a difference would be arbitrary.
        ("mount_per_tib", large.read / large.stored * GIB_PER_TIB),
        ("mount_mib", large.read / MIB),
    ]))
}

/// The figures of a node that has just mounted its drive, in bytes.
#[derive(Debug)]
struct Mounted {
    stored: f64,
    memory: f64,
    read: f64,
}

impl Mounted {
    /// The drive has had only large writes and gets no reads, so its block map and its checksum cache are empty.
    fn after_restart(cluster: &Cluster) -> Result<Mounted> {
        cluster.ctl("config set scrub=0")?;
        cluster.wait("v", "detached")?;
        cluster.wait_for_idle_drives()?;
        cluster.signal("n1", "TERM")?;
        without_huge_pages(|| cluster.start("n1"))?;
        cluster.wait_for_idle_drives()?;
        Ok(Mounted {
            stored: cluster.metric("blockd_drive_used_bytes")? as f64,
            memory: memory_bytes(&cluster.pids(Some("blockd"))?)?,
            read: cluster.metric("blockd_drive_read_bytes_total")? as f64,
        })
    }
}

/// Disables transparent huge pages for the processes that `start` starts. They would round the heap up by as much as
/// 2 MiB, which is an eighth of the difference that [`footprint`] measures.
fn without_huge_pages(start: impl FnOnce() -> Result<()>) -> Result<()> {
    let set_disabled = |disabled: libc::c_ulong| {
        // SAFETY: the call takes only integers.
        let status = unsafe { libc::prctl(libc::PR_SET_THP_DISABLE, disabled, 0_usize, 0_usize, 0_usize) };
        ensure!(status == 0, "cannot configure huge pages: {}", std::io::Error::last_os_error());
        Ok(())
    };
    set_disabled(1)?;
    start().and(set_disabled(0))
}

/// Returns the resident memory of processes without their code, of which a varying part is resident.
fn memory_bytes(pids: &[u32]) -> Result<f64> {
    let mut total = 0.0;
    for pid in pids {
        let path = format!("/proc/{pid}/status");
        let status = std::fs::read_to_string(&path).with_context(|| format!("cannot read {path}"))?;
        let kib = status.lines().find_map(|line| line.strip_prefix("RssAnon:")?.strip_suffix("kB"));
        total += kib.with_context(|| format!("{path} lacks RssAnon"))?.trim().parse::<f64>()? * 1024.0;
    }
    Ok(total)
}

/// Restarts n1 right after the job. The socket stays open meanwhile, so QEMU reconnects without a delay.
pub fn restart_pause(subject: &Subject, job: &Job) -> Result<Sample> {
    let pauses = restart::after_work(&subject.cluster, 1, || subject.write(job))?;
    Ok(sample([("pause_secs", pauses.local.as_secs_f64())]))
}

/// Runs a job of 4 KiB writes while a snapshot replaces the previous one every ten seconds. Fails if a write fails, if
/// the replicas differ afterwards, or if space stays in use after the volume is deleted.
pub fn churn(subject: &Subject, job: &Job) -> Result<Sample> {
    let cluster = &subject.cluster;
    let pids = cluster.pids(Some("blockd"))?;
    let capacity = drive_capacity(cluster)?;
    let rate = capacity / 4096 * CHURN_PERCENT / 100 / SNAPSHOT_INTERVAL_SECS;
    // Each third of the run needs a snapshot.
    let job = Job { secs: job.secs.max(3 * SNAPSHOT_INTERVAL_SECS), ..job.clone() };
    cluster.ctl("snapshot create v@s0")?;
    let mut guest = cluster.fio("n1", "v", &format!("{} --rate_iops={rate}", job.fio_options()))?;
    let started = Instant::now();
    let mut newest = 0;
    let mut fill = Vec::new();
    let mut memory = Vec::new();
    while guest.is_running()? {
        let elapsed = started.elapsed().as_secs();
        ensure!(elapsed < job.secs + 60, "a write has been waiting for a minute");
        fill.push(cluster.metric("blockd_drive_used_bytes")? as f64 / pids.len() as f64 / capacity as f64);
        memory.push(memory_bytes(&pids)? / pids.len() as f64 / MIB);
        if elapsed / SNAPSHOT_INTERVAL_SECS > newest {
            cluster.ctl(&format!("snapshot create v@s{}", newest + 1))?;
            cluster.ctl(&format!("snapshot delete v@s{newest} --yes"))?;
            newest += 1;
        }
        sleep(Duration::from_secs(1));
    }
    let stats = guest.finish().with_context(|| format!("the guest failed after snapshot {newest}"))?;
    cluster.verify("v")?;
    cluster.wait("v", "detached")?;
    cluster.ctl("volume delete v --now --with-snapshots --yes")?;
    wait_until("the drives to free all space", 300, || Ok(cluster.metric("blockd_drive_used_bytes")? == 0))?;
    Ok(sample([
        ("iops", stats.iops),
        ("rate_share", stats.iops / rate as f64),
        ("stall_secs", stats.longest_request.as_secs_f64()),
        ("peak_fill", fill.iter().copied().fold(0.0, f64::max)),
        ("space_creep", creep(&fill)),
        ("peak_memory_mib", memory.iter().copied().fold(0.0, f64::max)),
        ("memory_creep", creep(&memory)),
    ]))
}

/// Returns the mean of the last third of the samples, divided by that of the middle third. The first is the warm-up.
fn creep(samples: &[f64]) -> f64 {
    let third = samples.len() / 3;
    let sum = |skipped: usize| samples.iter().rev().skip(skipped).take(third).sum::<f64>();
    sum(0) / sum(third)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn creep_ignores_the_warm_up_and_oscillation_but_not_growth() {
        assert_eq!(creep(&[0.0, 1.0, 2.0, 8.0, 9.0, 9.0, 8.0]), 1.0);
        assert_eq!(creep(&[1.0, 1.0, 2.0, 2.0, 3.0, 3.0]), 1.5);
    }
}
