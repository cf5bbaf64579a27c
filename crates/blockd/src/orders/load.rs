//! The load of a fire drill. It is a guest of this node's own NBD socket.
//!
//! Write number `n` fills block `n` with a pattern that follows from `n` and the volume's name. No write hides an
//! earlier one, and another node needs only their count to check them all.

use client::nbd_client::{Client, Error, Settings};
use client::uri::Uri;
use grpc::v1::DrillLoad;
use os::locked;
use proto::checksum::xxh3;
use proto::limits::{BLOCK, DRILL_VOLUME_SIZE};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// The delay between writes. The volume is full after about five minutes, which ends a load that was abandoned.
const PACE: Duration = Duration::from_millis(20);
const FLUSH_EVERY: u64 = 8;
const BLOCKS: u64 = DRILL_VOLUME_SIZE / BLOCK as u64;
const BLOCKS_PER_READ: usize = 256;

#[derive(Default)]
struct Latest {
    volume: String,
    must_stop: bool,
    progress: DrillLoad,
}

/// Runs one load at a time.
pub struct Loads {
    socket: PathBuf,
    latest: Arc<Mutex<Latest>>,
}

fn pattern(volume: &str, block: u64) -> Vec<u8> {
    let seed = xxh3(block, volume.as_bytes());
    (0..BLOCK as u64 / 8).flat_map(|word| xxh3(seed, &word.to_le_bytes()).to_le_bytes()).collect()
}

/// Counts the blocks of `data`, which starts at block `first`, that should hold one of `writes` writes and do not.
fn mismatches(volume: &str, first: u64, writes: u64, data: &[u8]) -> u64 {
    (first..writes).zip(data.chunks(BLOCK)).filter(|(block, found)| pattern(volume, *block) != *found).count()
        as u64
}

impl Loads {
    pub fn new(socket: PathBuf) -> Loads {
        Loads { socket, latest: Arc::default() }
    }

    /// Opens `volume` as its holder. metad refuses that if the name has passed to another volume.
    fn open(&self, volume: &str, ticket: u64) -> Result<Client, String> {
        let export = format!("{volume}:{ticket:016x}");
        // The ticket must not appear in messages.
        Client::connect(&Uri::unix(&self.socket, &export), Settings::default())
            .map_err(|error| format!("cannot open {volume}: {error}").replace(&export, volume))
    }

    /// Returns the progress of the load on `volume`, if that is the latest one.
    pub fn progress(&self, volume: &str) -> Option<DrillLoad> {
        let latest = locked(&self.latest);
        (!volume.is_empty() && latest.volume == volume).then(|| latest.progress.clone())
    }

    /// Starts the load on `volume` unless it has begun, and ends any other.
    pub fn start(&self, volume: &str, ticket: u64) -> Result<(), String> {
        if self.progress(volume).is_some() {
            return Ok(());
        }
        let mut client = self.open(volume, ticket)?;
        let mut latest = locked(&self.latest);
        // The leader repeats an order whose volume is slow to open.
        if latest.volume == volume {
            client.disconnect();
            return Ok(());
        }
        let shared = self.latest.clone();
        let name = volume.to_owned();
        let run = move || {
            let result = write(&mut client, &name, &shared);
            client.disconnect();
            let mut latest = locked(&shared);
            if latest.volume == name {
                latest.progress.finished = true;
                latest.progress.error = result.err().map(|error| error.to_string());
            }
        };
        std::thread::Builder::new()
            .name("fire-drill".into())
            .spawn(run)
            .map_err(|error| error.to_string())?;
        *latest = Latest { volume: volume.into(), ..Latest::default() };
        Ok(())
    }

    /// Makes the load on `volume` end after its current write.
    pub fn stop(&self, volume: &str) {
        let mut latest = locked(&self.latest);
        if latest.volume == volume {
            latest.must_stop = true;
        }
    }

    /// Reads `volume`, and returns how many of its first `writes` writes are missing or wrong.
    pub fn count_lost(&self, volume: &str, ticket: u64, writes: u64) -> Result<u64, String> {
        let mut client = self.open(volume, ticket)?;
        let read = |first: u64| {
            client
                .read(first * BLOCK as u64, BLOCKS_PER_READ * BLOCK)
                .map(|data| mismatches(volume, first, writes, &data))
        };
        let lost: Result<u64, Error> = (0..writes).step_by(BLOCKS_PER_READ).map(read).sum();
        client.disconnect();
        lost.map_err(|error| format!("cannot read {volume}: {error}"))
    }
}

fn write(client: &mut Client, volume: &str, shared: &Mutex<Latest>) -> Result<(), Error> {
    for block in 0..BLOCKS {
        let data = pattern(volume, block);
        let start = Instant::now();
        client.write(block * BLOCK as u64, &data)?;
        if block.is_multiple_of(FLUSH_EVERY) {
            client.flush()?;
        }
        let pause_ms = u64::try_from(start.elapsed().as_millis()).unwrap_or(u64::MAX);
        let mut latest = locked(shared);
        if latest.volume != volume {
            break;
        }
        latest.progress.writes = block + 1;
        latest.progress.pause_ms = latest.progress.pause_ms.max(pause_ms);
        if latest.must_stop {
            break;
        }
        drop(latest);
        std::thread::sleep(PACE);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_torn_misplaced_and_foreign_blocks_count_as_lost() {
        let mut torn = pattern("a", 6);
        torn[BLOCK - 1] ^= 1;
        for wrong in [vec![0; BLOCK], torn, pattern("a", 5), pattern("b", 6)] {
            let data = [pattern("a", 5), wrong].concat();
            assert_eq!([6, 7].map(|writes| mismatches("a", 5, writes, &data)), [0, 1]);
        }
    }
}
