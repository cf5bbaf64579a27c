//! The faults of a disk that has power: slow, hanging and failing requests, and wrong data.

use anyhow::{Context, Result, bail};
use std::collections::HashMap;
use std::io;
use std::time::Duration;

/// The distance between two corrupted bytes, so that each block with a checksum has one.
const BLOCK: usize = 4096;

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
    /// The responses that wait for the repair.
    hanging: Vec<Box<dyn FnOnce() + Send>>,
}

impl Faults {
    /// Adds a fault such as `write,flush 100ms`. It replaces earlier faults of the same operations.
    pub fn add(&mut self, fault: &str) -> Result<()> {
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
    fn a_single_failure_needs_no_repair() {
        let mut faults = Faults::default();
        faults.add("write fail-once").unwrap();
        assert!(faults.admit(Operation::Write).is_err());
        assert!(faults.admit(Operation::Write).is_ok());
    }
}
