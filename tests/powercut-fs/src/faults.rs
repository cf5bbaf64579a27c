//! The faults of a disk that has power: slow, hanging and failing requests, bad sectors, and wrong data.

use crate::drive::SECTOR;
use anyhow::{Context, Result, bail};
use std::collections::{BTreeSet, HashMap};
use std::io;
use std::time::Duration;

/// The distance between two corrupted bytes, so that each block with a checksum has one.
const BLOCK: usize = 4096;
const SECTOR_BYTES: u64 = SECTOR as u64;

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub enum Operation {
    Read,
    Write,
    Flush,
}

#[derive(Clone, Copy, PartialEq)]
enum Effect {
    Delay(Duration),
    Hang,
    Fail,
    FailOnce,
    Corrupt,
}

#[derive(Default)]
pub struct Faults {
    effects: HashMap<Operation, Effect>,
    /// The numbers of the sectors that cannot be read, in whichever file.
    bad_sectors: BTreeSet<u64>,
    /// The responses that wait for the repair.
    hanging: Vec<Box<dyn FnOnce() + Send>>,
}

impl Faults {
    /// Adds a fault such as `write,flush 100ms`. It replaces earlier faults of the same operations.
    pub fn add(&mut self, fault: &str) -> Result<()> {
        if let Some(offsets) = fault.strip_prefix("bad-sectors ") {
            for offset in offsets.split(' ') {
                self.bad_sectors.insert(offset.parse::<u64>()? / SECTOR_BYTES);
            }
            return Ok(());
        }

        let (operations, effect) = fault.split_once(' ').context("expected operations and an effect")?;
        let effect = match effect {
            "hang" => Effect::Hang,
            "fail" => Effect::Fail,
            "fail-once" => Effect::FailOnce,
            "corrupt" if operations == "read" => Effect::Corrupt,
            delay => Effect::Delay(Duration::from_millis(
                delay.strip_suffix("ms").context("unknown effect")?.parse()?,
            )),
        };
        for name in operations.split(',') {
            let operation = match name {
                "read" => Operation::Read,
                "write" => Operation::Write,
                "flush" => Operation::Flush,
                _ => bail!("unknown operation {name:?}"),
            };
            self.effects.insert(operation, effect);
        }
        Ok(())
    }

    /// Ends all faults, and completes the requests that hang.
    pub fn repair(&mut self) {
        self.effects.clear();
        self.bad_sectors.clear();
        self.hanging.drain(..).for_each(|respond| respond());
    }

    /// Returns `EIO` if a request must fail without taking effect.
    pub fn admit(&mut self, operation: Operation) -> io::Result<()> {
        match self.effects.get(&operation) {
            Some(Effect::Fail) => {}
            Some(Effect::FailOnce) => _ = self.effects.remove(&operation),
            _ => return Ok(()),
        }
        Err(rustix::io::Errno::IO.into())
    }

    /// Returns `EIO` if a read of `len` bytes at `offset` touches a bad sector.
    pub fn check_sectors(&self, offset: u64, len: u64) -> io::Result<()> {
        let sectors = offset / SECTOR_BYTES..(offset + len).div_ceil(SECTOR_BYTES);
        if self.bad_sectors.range(sectors).next().is_some() {
            return Err(rustix::io::Errno::IO.into());
        }
        Ok(())
    }

    /// Heals the bad sectors that a write or a discard has replaced as a whole, as a drive remaps them.
    pub fn heal_sectors(&mut self, offset: u64, len: u64) {
        let sectors = offset.div_ceil(SECTOR_BYTES)..(offset + len) / SECTOR_BYTES;
        self.bad_sectors.retain(|sector| !sectors.contains(sector));
    }

    /// Returns the data that a read of `bytes` delivers.
    pub fn distort(&self, mut bytes: Vec<u8>) -> Vec<u8> {
        if self.effects.get(&Operation::Read) == Some(&Effect::Corrupt) {
            bytes.iter_mut().step_by(BLOCK).for_each(|byte| *byte ^= 1);
        }
        bytes
    }

    /// Sends a request's response now or later. It never waits, because that would delay all other requests too.
    pub fn complete(&mut self, operation: Operation, respond: impl FnOnce() + Send + 'static) {
        match self.effects.get(&operation).copied() {
            Some(Effect::Hang) => self.hanging.push(Box::new(respond)),
            Some(Effect::Delay(delay)) => {
                std::thread::spawn(move || {
                    std::thread::sleep(delay);
                    respond();
                });
            }
            _ => respond(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_named_operations_hang_until_the_repair() {
        let mut faults = Faults::default();
        faults.add("write,flush hang").unwrap();
        let (sender, completed) = std::sync::mpsc::channel();
        for operation in [Operation::Write, Operation::Read, Operation::Flush] {
            let sender = sender.clone();
            faults.complete(operation, move || sender.send(operation).unwrap());
        }
        assert!(completed.try_iter().eq([Operation::Read]));
        faults.repair();
        assert!(completed.try_iter().eq([Operation::Write, Operation::Flush]));
    }

    #[test]
    fn a_bad_sector_fails_reads_until_all_of_it_is_rewritten() {
        let mut faults = Faults::default();
        faults.add("bad-sectors 4096 16384").unwrap();
        assert!(faults.check_sectors(0, 4096).is_ok());
        assert!(faults.check_sectors(0, 4097).is_err());

        faults.heal_sectors(4096, 511);
        assert!(faults.check_sectors(4096, 512).is_err());
        faults.heal_sectors(4096, 512);
        assert!(faults.check_sectors(0, 16384).is_ok());
        assert!(faults.check_sectors(16384, 512).is_err());
    }

    #[test]
    fn a_single_failure_needs_no_repair() {
        let mut faults = Faults::default();
        faults.add("write fail-once").unwrap();
        assert!(faults.admit(Operation::Write).is_err());
        assert!(faults.admit(Operation::Write).is_ok());
    }
}
