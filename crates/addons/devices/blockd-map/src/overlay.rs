//! Keeps the writes to a snapshot's device on this host, so that a read-only mount can replay a journal. The FUSE
//! driver's gate also holds writes here, until they may reach their volume.
//!
//! Two sparse files in the mapping's directory hold the written sectors, and one byte of state for each sector. They
//! outlive a mapper and vanish with the device, so they need no flush.
//!
//! # Invariants
//!
//! - Only reads reach the snapshot.
//! - A sector's data is written before its state. The next mapper repeats a request that was interrupted in between.

use kernel_devices::directory::OVERLAY_FILES;
use nbd::Errno;
use nbd::client::{Command, Outcome};
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

const SECTOR: usize = 512;
/// The most sectors in one element of [`Overlay::changes`].
const RUN_MAX: usize = 2048;
/// The bytes that must stay free, because the host's own services need `/run` too.
const RESERVE: u64 = 64 << 20;

const UNCHANGED: u8 = 0;
const WRITTEN: u8 = 1;
const ZEROED: u8 = 2;

pub struct Overlay {
    data: File,
    states: File,
}

impl Overlay {
    /// Creates the files in `directory`, or continues with those of the previous mapper.
    pub fn open(directory: &Path) -> io::Result<Overlay> {
        let mut options = File::options();
        options.read(true).write(true).create(true).truncate(false).mode(0o600);
        let [data, states] = OVERLAY_FILES.map(|name| options.open(directory.join(name)));
        Ok(Overlay { data: data?, states: states? })
    }

    /// Executes a command. Returns `None` for a read, which must go to the snapshot and then through [`Self::patch`].
    pub fn absorb(&self, command: Command<'_>) -> Option<Result<Outcome, Errno>> {
        let result = match command {
            Command::Write { offset, data, .. } => self.write(offset, data.len() as u64, data, WRITTEN),
            Command::WriteZeroes { offset, len, .. } => self.write(offset, len, &[], ZEROED),
            Command::Flush | Command::Trim { .. } => Ok(()),
            Command::MarkLost { .. } => unreachable!("a device has no such request"),
            Command::Read { .. } | Command::Cache { .. } | Command::Status { .. } => return None,
        };
        Some(result.map(|()| Outcome::Done).map_err(report))
    }

    /// Replaces the changed sectors in the snapshot's response to `command`.
    pub fn patch(&self, command: Command<'_>, mut outcome: Outcome) -> Result<Outcome, Errno> {
        if let (Command::Read { offset, .. }, Outcome::Read(data)) = (command, &mut outcome) {
            self.read(offset, data).map_err(report)?;
        }
        Ok(outcome)
    }

    /// Returns the offset and the data of each run of changed sectors.
    pub fn changes(&self) -> Result<Vec<(u64, Vec<u8>)>, Errno> {
        let count = self.states.metadata().map_err(report)?.len();
        let mut states = vec![UNCHANGED; usize::try_from(count).map_err(|_| Errno::Io)?];
        self.states.read_exact_at(&mut states, 0).map_err(report)?;
        let mut changes = Vec::new();
        let mut offset = 0;
        for run in states.chunk_by(|a, b| a == b).flat_map(|run| run.chunks(RUN_MAX)) {
            let len = run.len() * SECTOR;
            if run[0] != UNCHANGED {
                let mut data = vec![0; len];
                self.read(offset, &mut data).map_err(report)?;
                changes.push((offset, data));
            }
            offset += len as u64;
        }
        Ok(changes)
    }

    /// Forgets all changes.
    pub fn clear(&self) -> Result<(), Errno> {
        self.states.set_len(0).and_then(|()| self.data.set_len(0)).map_err(report)
    }

    fn write(&self, offset: u64, len: u64, data: &[u8], state: u8) -> io::Result<()> {
        let first = sectors(offset)?;
        let count = usize::try_from(sectors(len)?).map_err(io::Error::other)?;
        let space = rustix::fs::fstatvfs(&self.data)?;
        if space.f_bavail.saturating_mul(space.f_frsize) < RESERVE + (data.len() + count) as u64 {
            return Err(io::Error::other("/run is nearly full; enlarge it"));
        }
        self.data.write_all_at(data, offset)?;
        self.states.write_all_at(&vec![state; count], first)
    }

    fn read(&self, offset: u64, data: &mut [u8]) -> io::Result<()> {
        let first = sectors(offset)?;
        // The file ends with the last changed sector.
        let count = sectors(data.len() as u64)?.min(self.states.metadata()?.len().saturating_sub(first));
        let mut states = vec![UNCHANGED; usize::try_from(count).map_err(io::Error::other)?];
        self.states.read_exact_at(&mut states, first)?;
        for ((sector, state), number) in data.chunks_mut(SECTOR).zip(states).zip(first..) {
            match state {
                UNCHANGED => {}
                ZEROED => sector.fill(0),
                _ => self.data.read_exact_at(sector, number * SECTOR as u64)?,
            }
        }
        Ok(())
    }
}

fn sectors(bytes: u64) -> io::Result<u64> {
    match bytes % SECTOR as u64 {
        0 => Ok(bytes / SECTOR as u64),
        _ => Err(io::Error::other("the request is not aligned to sectors")),
    }
}

fn report(error: io::Error) -> Errno {
    tracing::error!(%error, "cannot use the overlay that keeps the device's writes on this host");
    Errno::Io
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_mapper_reads_the_changed_sectors_between_those_of_the_snapshot() {
        let directory = tempfile::tempdir().unwrap();
        let overlay = Overlay::open(directory.path()).unwrap();
        for command in [
            Command::Write { offset: 1024, data: &[1; 3 * SECTOR], fua: false },
            Command::WriteZeroes { offset: 1536, len: 512, fua: false, no_hole: false, fast: false },
            Command::Flush,
        ] {
            assert_eq!(overlay.absorb(command), Some(Ok(Outcome::Done)));
        }
        let next = Overlay::open(directory.path()).unwrap();
        for (offset, expected) in [(512, [9, 1, 0, 1, 9]), (1 << 40, [9; 5])] {
            let read = Command::Read { offset, len: 2560, dont_fragment: false };
            let expected = expected.map(|byte| [byte; SECTOR]).concat();
            assert_eq!(next.absorb(read), None);
            assert_eq!(next.patch(read, Outcome::Read(vec![9; 2560])), Ok(Outcome::Read(expected)));
        }
    }
}
