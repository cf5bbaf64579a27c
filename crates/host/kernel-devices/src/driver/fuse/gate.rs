//! Lets the writes of a device reach its volume only while this host owns the guest.
//!
//! During a live migration, the TPM emulators of both hosts save their state, and the one that loses does so last. Its
//! write would take the session from the running guest. The gate therefore *holds* the writes of a host that lacks the
//! guest's *owner file* in an overlay. See `docs/decisions/0121-tpm-migration.md`.
//!
//! # Invariants
//!
//! - No write is acknowledged while the owner is unknown, and a write of the owner is durable when it is acknowledged.
//! - Held writes reach the volume before any later write, and leave the overlay only once they are durable. A mapper
//!   may therefore die at any point.
//! - Reading, flushing or removing the device never releases held writes, because they may be outdated.

use crate::overlay::Overlay;
use nbd::client::{Command, Outcome};
use rustix::fs::{AtFlags, statat};
use rustix::io::Errno;
use std::fs::File;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// For how long after a held write the arrival of the owner file releases it. A live migration moves the file within
/// seconds. A restart by the HA manager takes over a minute, and must not release the writes of a failed migration.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(30);

/// Sends a request to the volume.
type Forward<'a> = &'a mut dyn FnMut(Command<'_>) -> Result<Outcome, Errno>;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Owner {
    ThisHost,
    OtherHost,
    /// The file's directory is unreadable, for example while the cluster file system restarts.
    Unknown,
}

pub struct Gate {
    owner_file: PathBuf,
    held: Overlay,
    /// The end of the [`ARRIVAL_TIMEOUT`], while it runs.
    arrival_deadline: Option<Instant>,
}

impl Gate {
    pub fn new(owner_file: PathBuf, held: Overlay) -> Gate {
        Gate { owner_file, held, arrival_deadline: None }
    }

    /// Executes a request. Returns `None` if the caller must repeat it later, because the owner is unknown.
    pub fn call(
        &mut self,
        now: Instant,
        command: Command<'_>,
        forward: Forward<'_>,
    ) -> Option<Result<Outcome, Errno>> {
        Some(match command {
            Command::Read { .. } | Command::Cache { .. } | Command::Status { .. } => {
                forward(command).and_then(|outcome| self.held.patch(command, outcome).map_err(|_| Errno::IO))
            }
            // The owner's writes are durable already. A failed target may have lost the volume, and a flush that
            // waited for it would prevent the removal of the device.
            Command::Flush => Ok(Outcome::Done),
            Command::Write { .. } | Command::WriteZeroes { .. } | Command::Trim { .. } => {
                match self.owner() {
                    Owner::ThisHost => self.write_through(command, forward),
                    Owner::OtherHost => {
                        self.arrival_deadline = Some(now + ARRIVAL_TIMEOUT);
                        self.held
                            .absorb(command)
                            .expect("an overlay absorbs all writes")
                            .map_err(|_| Errno::IO)
                    }
                    Owner::Unknown => return None,
                }
            }
        })
    }

    /// Releases the held writes if the guest has just arrived. Returns whether to call this again soon.
    pub fn check_arrival(&mut self, now: Instant, forward: Forward<'_>) -> bool {
        self.arrival_deadline = self.arrival_deadline.filter(|deadline| now <= *deadline);
        if self.arrival_deadline.is_some()
            && self.owner() == Owner::ThisHost
            && let Err(error) = self.release(forward)
        {
            tracing::error!(%error, "cannot store the writes from before the guest arrived; its next write retries");
        }
        self.arrival_deadline.is_some()
    }

    fn owner(&self) -> Owner {
        // A lookup of the whole path could not tell a missing file from an unmounted file system.
        let directory = self.owner_file.parent().and_then(|path| File::open(path).ok());
        let Some((directory, name)) = directory.zip(self.owner_file.file_name()) else {
            return Owner::Unknown;
        };
        match statat(&directory, name, AtFlags::empty()) {
            Ok(_) => Owner::ThisHost,
            Err(Errno::NOENT) => Owner::OtherHost,
            Err(_) => Owner::Unknown,
        }
    }

    fn write_through(&mut self, command: Command<'_>, forward: Forward<'_>) -> Result<Outcome, Errno> {
        self.release(forward)?;
        forward(command)?;
        forward(Command::Flush)
    }

    fn release(&mut self, forward: Forward<'_>) -> Result<(), Errno> {
        self.arrival_deadline = None;
        let changes = self.held.changes().map_err(|_| Errno::IO)?;
        if changes.is_empty() {
            return Ok(());
        }
        for (offset, data) in &changes {
            forward(Command::Write { offset: *offset, data, fua: false })?;
        }
        forward(Command::Flush)?;
        self.held.clear().map_err(|_| Errno::IO)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    const SECTOR: usize = 512;
    const DONE: Option<Result<Outcome, Errno>> = Some(Ok(Outcome::Done));

    /// Four sectors, each of which is filled with one value.
    #[derive(Default)]
    struct Volume {
        written: [u8; 4],
        durable: [u8; 4],
        fails_flushes: bool,
    }

    impl Volume {
        fn call(&mut self, command: Command<'_>) -> Result<Outcome, Errno> {
            match command {
                Command::Write { offset, data, .. } => {
                    let first = usize::try_from(offset).unwrap() / SECTOR;
                    for (index, sector) in data.chunks(SECTOR).enumerate() {
                        self.written[first + index] = sector[0];
                    }
                }
                Command::Flush if self.fails_flushes => return Err(Errno::IO),
                Command::Flush => self.durable = self.written,
                _ => return Ok(contents(self.written)),
            }
            Ok(Outcome::Done)
        }
    }

    fn contents(sectors: [u8; 4]) -> Outcome {
        Outcome::Read(sectors.map(|value| [value; SECTOR]).concat())
    }

    struct Host {
        directory: tempfile::TempDir,
        gate: Gate,
        volume: Volume,
        now: Instant,
    }

    impl Host {
        fn without_guest() -> Host {
            let directory = tempfile::tempdir().unwrap();
            fs::create_dir(directory.path().join("guests")).unwrap();
            let gate =
                Gate::new(directory.path().join("guests/100"), Overlay::open(directory.path()).unwrap());
            Host { directory, gate, volume: Volume::default(), now: Instant::now() }
        }

        fn receive_guest(&self) {
            fs::write(&self.gate.owner_file, "").unwrap();
        }

        fn call(&mut self, command: Command<'_>) -> Option<Result<Outcome, Errno>> {
            self.gate.call(self.now, command, &mut |command| self.volume.call(command))
        }

        fn write(&mut self, sector: u64, value: u8) -> Option<Result<Outcome, Errno>> {
            self.call(Command::Write { offset: sector * 512, data: &[value; SECTOR], fua: false })
        }

        fn read(&mut self) -> Outcome {
            self.call(Command::Read { offset: 0, len: 2048, dont_fragment: false }).unwrap().unwrap()
        }

        fn check_arrival(&mut self) -> bool {
            self.gate.check_arrival(self.now, &mut |command| self.volume.call(command))
        }
    }

    #[test]
    fn the_writes_of_a_target_reach_the_volume_when_the_guest_arrives() {
        let mut host = Host::without_guest();
        host.volume.written = [9; 4];
        for (sector, value) in [(0, 1), (1, 2), (3, 3)] {
            assert_eq!(host.write(sector, value), DONE);
        }
        assert!(host.check_arrival());
        assert_eq!(host.read(), contents([1, 2, 9, 3]));
        assert_eq!(host.volume.written, [9; 4]);

        host.receive_guest();
        assert!(!host.check_arrival());
        assert_eq!(host.volume.durable, [1, 2, 9, 3]);
        assert_eq!(host.write(0, 4), DONE);
        assert_eq!(host.read(), contents([4, 2, 9, 3]));
    }

    #[test]
    fn a_source_stops_writing_when_the_guest_leaves() {
        let mut host = Host::without_guest();
        host.receive_guest();
        assert_eq!(host.write(0, 1), DONE);
        assert_eq!(host.volume.durable, [1, 0, 0, 0]);
        fs::remove_file(&host.gate.owner_file).unwrap();
        assert_eq!(host.write(0, 2), DONE);
        assert_eq!(host.volume.written, [1, 0, 0, 0]);
    }

    #[test]
    fn a_guest_that_arrives_much_later_does_not_get_the_writes_of_a_failed_migration() {
        let mut host = Host::without_guest();
        assert_eq!(host.write(0, 1), DONE);
        host.now += ARRIVAL_TIMEOUT * 2;
        host.receive_guest();
        assert!(!host.check_arrival());
        assert_eq!(host.call(Command::Flush), DONE);
        assert_eq!(host.volume.written, [0; 4]);
    }

    #[test]
    fn held_writes_survive_a_failed_release_and_a_restart_of_the_mapper() {
        let mut host = Host::without_guest();
        assert_eq!(host.write(0, 1), DONE);
        assert_eq!(host.write(1, 1), DONE);
        host.receive_guest();
        host.volume.fails_flushes = true;
        assert_eq!(host.write(1, 2), Some(Err(Errno::IO)));

        host.volume = Volume::default();
        host.gate = Gate::new(host.gate.owner_file.clone(), Overlay::open(host.directory.path()).unwrap());
        assert_eq!(host.write(1, 2), DONE);
        assert_eq!(host.volume.durable, [1, 2, 0, 0]);
    }

    #[test]
    fn a_write_waits_while_the_owner_is_unknown() {
        let mut host = Host::without_guest();
        fs::remove_dir(host.directory.path().join("guests")).unwrap();
        assert_eq!(host.write(0, 1), None);
        assert_eq!(host.read(), contents([0; 4]));
    }
}
