//! The trace of a run: a digest of all steps, which are optionally printed as well.

use proto::Time;
use std::fmt;

/// Records steps without influencing the run. Descriptions are built only if printing is enabled.
#[derive(Debug, Default)]
pub struct Trace {
    digest: u64,
    steps: u64,
    print: bool,
}

impl Trace {
    pub fn new(print: bool) -> Trace {
        Trace { print, ..Trace::default() }
    }
    /// Records a step. The time, `code` and `detail` feed the digest, but the description does not.
    pub fn step(&mut self, now: Time, code: u64, detail: u64, describe: impl FnOnce() -> String) {
        self.steps += 1;
        for v in [now.0, code, detail] {
            self.digest = (self.digest ^ v).wrapping_mul(0x0100_0000_01b3).rotate_left(23);
        }
        if self.print {
            println!("{:7} {} {}", self.steps, Stamp(now), describe());
        }
    }
    /// Prints a remark that is not a step and does not affect the digest.
    pub fn note(&mut self, now: Time, describe: impl FnOnce() -> String) {
        if self.print {
            println!("        {} {}", Stamp(now), describe());
        }
    }
    pub fn digest(&self) -> u64 {
        self.digest
    }
    pub fn steps(&self) -> u64 {
        self.steps
    }
}

struct Stamp(Time);
impl fmt::Display for Stamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let us = self.0.0 / 1000;
        write!(f, "{:4}.{:06}", us / 1_000_000, us % 1_000_000)
    }
}
