//! Keeps the space of an import reserved while the import writes.

use crate::Result;
use crate::cluster::Cluster;
use client::space;
use std::time::Instant;

pub struct Reservation<'a> {
    cluster: &'a Cluster,
    volume: &'a str,
    remaining: u64,
    renewed: Option<Instant>,
}

impl<'a> Reservation<'a> {
    /// Prepares to write `expected` bytes, or 0 if the amount is unknown. The first write reserves them.
    pub fn new(cluster: &'a Cluster, volume: &'a str, expected: u64) -> Reservation<'a> {
        Reservation { cluster, volume, remaining: expected, renewed: None }
    }

    /// Must precede each write. Fails if the rest of the import does not fit.
    pub fn take(&mut self, bytes: usize) -> Result<()> {
        let Cluster { runtime, control, .. } = self.cluster;
        if self.renewed.is_none_or(|at| at.elapsed() >= space::RENEWAL_INTERVAL) {
            runtime.block_on(space::reserve(control, self.volume, self.remaining.max(bytes as u64)))?;
            self.renewed = Some(Instant::now());
        }
        self.remaining = self.remaining.saturating_sub(bytes as u64);
        Ok(())
    }

    /// Ends the reservation of an import that has succeeded. After a failure, it ends with the volume or expires.
    pub fn release(self) {
        self.cluster.runtime.block_on(space::release(&self.cluster.control, self.volume));
    }
}
