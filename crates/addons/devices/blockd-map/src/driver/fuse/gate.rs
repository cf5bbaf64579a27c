//! Lets the writes of a device reach its volume only while this host owns the guest.
//!
//! During a live migration, the TPM emulators of both hosts save their state, and the one that loses does so last. Its
//! write would take the session from the running guest. The gate therefore *holds* the writes of a host that lacks the
//! guest's *owner file* in an overlay. See `docs/design/proxmox.md#tpm-state`.
//!
//! # Invariants
//!
//! - No write is acknowledged while the owner is unknown, and a write of the owner is durable when it is acknowledged.
//! - No write is held once the file has moved here, even if this host has yet to see that.
//! - Held writes reach the volume before any later write, and leave the overlay only once they are durable. A mapper
//!   may therefore die at any point.
//! - Reading, flushing or removing the device never releases held writes, because they may be outdated.

use crate::overlay::Overlay;
use nbd::client::{Command, Outcome};
use rustix::fs::{AtFlags, statat};
use rustix::io::Errno;
use std::fs::{File, FileTimes};
use std::path::PathBuf;
use std::time::SystemTime;

/// Sends a request to the volume.
type Forward<'a> = &'a mut dyn FnMut(Command<'_>) -> Result<Outcome, Errno>;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Owner {
    ThisHost,
    OtherHost,
}

pub struct Gate {
    owner_file: PathBuf,
    held: Overlay,
    /// If the guest has yet to arrive and no other host has the volume, the file that will record its arrival.
    arrival_record: Option<PathBuf>,
}

impl Gate {
    /// With `arrival_record`, this host is also the owner until a write has found the owner file.
    pub fn new(owner_file: PathBuf, held: Overlay, arrival_record: Option<PathBuf>) -> Gate {
        Gate { owner_file, held, arrival_record: arrival_record.filter(|path| !path.exists()) }
    }

    /// Executes a request. Returns `None` if the caller must repeat it later, because the owner is unknown.
    pub fn call(&mut self, command: Command<'_>, forward: Forward<'_>) -> Option<Result<Outcome, Errno>> {
        Some(match command {
            Command::Read { .. } | Command::Cache { .. } | Command::Status { .. } => {
                forward(command).and_then(|outcome| self.held.patch(command, outcome).map_err(|_| Errno::IO))
            }
            // The owner's writes are durable already. A failed target may have lost the volume, and a flush that
            // waited for it would prevent the removal of the device.
            Command::Flush => Ok(Outcome::Done),
            Command::MarkLost { .. } => unreachable!("a device has no such request"),
            Command::Write { .. } | Command::WriteZeroes { .. } | Command::Trim { .. } => {
                match self.owner()? {
                    Owner::ThisHost => self.write_through(command, forward),
                    Owner::OtherHost => self
                        .held
                        .absorb(command)
                        .expect("an overlay absorbs all writes")
                        .map_err(|_| Errno::IO),
                }
            }
        })
    }

    /// Returns `None` if the owner is unknown, for example while the cluster file system restarts.
    fn owner(&mut self) -> Option<Owner> {
        if !self.has_owner_file()? {
            return Some(if self.arrival_record.is_some() { Owner::ThisHost } else { Owner::OtherHost });
        }
        if let Some(path) = &self.arrival_record {
            File::create(path).ok()?;
            self.arrival_record = None;
        }
        Some(Owner::ThisHost)
    }

    fn has_owner_file(&self) -> Option<bool> {
        // A lookup of the whole path could not tell a missing file from an unmounted file system.
        let directory = File::open(self.owner_file.parent()?).ok()?;
        let name = self.owner_file.file_name()?;
        let exists = || match statat(&directory, name, AtFlags::empty()) {
            Ok(_) => Some(true),
            Err(Errno::NOENT) => Some(false),
            Err(_) => None,
        };
        if exists()? {
            return Some(true);
        }
        // The guest may run here before this host sees the file. A change of the cluster file system returns only after
        // this host has applied all earlier ones. libfuse 2 ignores a change of only one of the two times.
        let now = SystemTime::now();
        directory.set_times(FileTimes::new().set_accessed(now).set_modified(now)).ok()?;
        exists()
    }

    fn write_through(&mut self, command: Command<'_>, forward: Forward<'_>) -> Result<Outcome, Errno> {
        self.release(forward)?;
        forward(command)?;
        forward(Command::Flush)
    }

    fn release(&mut self, forward: Forward<'_>) -> Result<(), Errno> {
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
    }

    impl Host {
        fn without_guest() -> Host {
            let directory = tempfile::tempdir().unwrap();
            fs::create_dir(directory.path().join("guests")).unwrap();
            let gate = Gate::new(
                directory.path().join("guests/100"),
                Overlay::open(directory.path()).unwrap(),
                None,
            );
            Host { directory, gate, volume: Volume::default() }
        }

        fn restart_mapper(&mut self, arrival_record: Option<PathBuf>) {
            let held = Overlay::open(self.directory.path()).unwrap();
            self.gate = Gate::new(self.gate.owner_file.clone(), held, arrival_record);
        }

        fn receive_guest(&self) {
            fs::write(&self.gate.owner_file, "").unwrap();
        }

        fn call(&mut self, command: Command<'_>) -> Option<Result<Outcome, Errno>> {
            self.gate.call(command, &mut |command| self.volume.call(command))
        }

        fn write(&mut self, sector: u64, value: u8) -> Option<Result<Outcome, Errno>> {
            self.call(Command::Write { offset: sector * 512, data: &[value; SECTOR], fua: false })
        }

        fn read(&mut self) -> Outcome {
            self.call(Command::Read { offset: 0, len: 2048, dont_fragment: false }).unwrap().unwrap()
        }
    }

    #[test]
    fn the_writes_of_a_target_reach_the_volume_only_with_a_write_of_the_guest() {
        let mut host = Host::without_guest();
        host.volume.written = [9; 4];
        for (sector, value) in [(0, 1), (1, 2), (3, 3)] {
            assert_eq!(host.write(sector, value), DONE);
        }
        assert_eq!(host.read(), contents([1, 2, 9, 3]));
        assert_eq!(host.volume.written, [9; 4]);

        host.receive_guest();
        assert_eq!(host.call(Command::Flush), DONE);
        assert_eq!(host.volume.written, [9; 4]);
        assert_eq!(host.write(0, 4), DONE);
        assert_eq!(host.volume.durable, [4, 2, 9, 3]);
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
    fn a_write_is_held_only_after_a_change_of_the_directory() {
        let mut host = Host::without_guest();
        let guests = File::open(host.directory.path().join("guests")).unwrap();
        guests.set_modified(SystemTime::UNIX_EPOCH).unwrap();
        assert_eq!(host.write(0, 1), DONE);
        assert_ne!(guests.metadata().unwrap().modified().unwrap(), SystemTime::UNIX_EPOCH);
    }

    #[test]
    fn a_first_owner_writes_until_its_guest_has_come_and_gone() {
        let mut host = Host::without_guest();
        let record = host.directory.path().join("arrived");
        host.restart_mapper(Some(record.clone()));
        assert_eq!(host.write(0, 1), DONE);
        assert_eq!(host.volume.durable, [1, 0, 0, 0]);
        host.receive_guest();
        assert_eq!(host.write(0, 2), DONE);
        fs::remove_file(&host.gate.owner_file).unwrap();
        assert_eq!(host.write(0, 3), DONE);
        host.restart_mapper(Some(record));
        assert_eq!(host.write(0, 4), DONE);
        assert_eq!(host.volume.written, [2, 0, 0, 0]);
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
        host.restart_mapper(None);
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
