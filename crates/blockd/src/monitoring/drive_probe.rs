//! Times a few reads from each drive, bypassing the shard and the page cache.
//!
//! The reads use a descriptor of their own, which is read-only and holds no lock. A read from a hung drive cannot be
//! cancelled, so each drive has at most one reading thread.

use event_loop::device::{self, Access};
use grpc::v1::DriveProbe;
use os::locked;
use proto::control::DriveStatus;
use proto::limits::BLOCK;
use proto::{DriveId, PageBuf};
use std::collections::BTreeMap;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

const READS: usize = 9;
/// No further read is started after this time, so that a slow drive yields a latency instead of a timeout.
const READING_TIME: Duration = Duration::from_secs(1);

/// Held by the thread that reads from a drive.
type Turn = Arc<tokio::sync::Mutex<()>>;

/// Tests drives.
#[derive(Default)]
pub struct DriveProber {
    turns: Mutex<BTreeMap<DriveId, Turn>>,
}

impl DriveProber {
    /// Tests all `drives` concurrently, and returns the results by drive id.
    pub async fn probe(&self, drives: Vec<DriveStatus>, deadline: Instant) -> Vec<DriveProbe> {
        let mut tasks = JoinSet::new();
        for DriveStatus { drive, path, .. } in drives {
            let turn = locked(&self.turns).entry(drive).or_default().clone();
            tasks.spawn(async move {
                let result = on_thread(turn, deadline, move || median_latency(path.as_ref())).await;
                let read_seconds = result.as_ref().ok().map(Duration::as_secs_f64);
                DriveProbe { drive: drive.0, read_seconds, error: result.err().unwrap_or_default() }
            });
        }
        let mut probes = tasks.join_all().await;
        probes.sort_by_key(|probe| probe.drive);
        probes
    }
}

/// Runs `test` on a new thread as soon as the drive's previous one has ended.
async fn on_thread(
    turn: Turn,
    deadline: Instant,
    test: impl FnOnce() -> anyhow::Result<Duration> + Send + 'static,
) -> Result<Duration, String> {
    let turn = timeout_at(deadline, turn.lock_owned()).await;
    let turn = turn.map_err(|_| "timed out: a read of an earlier test has still not completed")?;
    let (sender, result) = oneshot::channel();
    let run = move || {
        let _turn = turn;
        let _ = sender.send(test());
    };
    let started = std::thread::Builder::new().name("probe".into()).spawn(run);
    started.map_err(|error| format!("cannot start a thread: {error}"))?;
    match timeout_at(deadline, result).await {
        Ok(Ok(result)) => result.map_err(|error| error.to_string()),
        _ => Err("timed out: a read did not complete".into()),
    }
}

fn median_latency(path: &Path) -> anyhow::Result<Duration> {
    let drive = device::open(path, Access::ReadOnlyShared, Duration::ZERO)?;
    let blocks = drive.size / BLOCK as u64;
    let file = std::fs::File::from(drive.fd);
    let mut buffer = PageBuf::zeroed(1);
    let mut latencies = Vec::new();
    while latencies.len() < READS && latencies.iter().sum::<Duration>() < READING_TIME {
        let offset = os::random_u64()? % blocks.max(1) * BLOCK as u64;
        let start = Instant::now();
        let read = file.read_exact_at(buffer.bytes_mut(), offset);
        read.map_err(|error| anyhow::anyhow!("cannot read at byte {offset}: {error}"))?;
        latencies.push(start.elapsed());
    }
    latencies.sort_unstable();
    Ok(latencies[latencies.len() / 2])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_drive_is_read_while_it_is_locked() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("drive");
        device::create_file(&path, 1 << 20, false).unwrap();
        let _mounted = device::open(&path, Access::ReadWrite, Duration::ZERO).unwrap();
        median_latency(&path).unwrap();
        assert!(median_latency(&dir.path().join("gone")).is_err());
    }

    #[tokio::test]
    async fn a_hung_drive_gets_no_second_thread() {
        let turn = Turn::default();
        let (release, hung) = std::sync::mpsc::channel();
        let soon = || Instant::now() + Duration::from_millis(20);
        let first = on_thread(turn.clone(), soon(), move || Ok(hung.recv()?)).await;
        assert_eq!(first.unwrap_err(), "timed out: a read did not complete");
        let second = on_thread(turn.clone(), soon(), || Ok(Duration::ZERO)).await;
        assert!(second.unwrap_err().contains("an earlier test"));
        release.send(Duration::ZERO).unwrap();
        let later = Instant::now() + Duration::from_secs(60);
        assert_eq!(on_thread(turn, later, || Ok(Duration::MAX)).await, Ok(Duration::MAX));
    }
}
