//! Guest memory, and the log of the pages that the device has written during a live migration.
//!
//! The hypervisor shares the guest's memory as files, which the thread of its vhost-user connection maps. The queues read
//! requests and write results only through [`Memory`], which checks each address. An access also fails, instead of ending
//! the process with SIGBUS, if the hypervisor has shrunk a file. A live migration copies each logged page again.

use crate::shared_memory::{Guard, Mapping};
use crate::virtio::fault::Fault;
use std::fs::File;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use vm_memory::{ByteValued, Bytes, GuestAddress, GuestMemoryMmap, GuestRegionMmap, VolatileMemory};

/// The number of bytes that one bit of the dirty log covers (`VHOST_LOG_PAGE`).
const LOG_PAGE: u64 = 4096;

/// A contiguous part of a guest's memory, mapped into this process.
#[derive(Clone)]
pub struct Region {
    guest: Arc<GuestRegionMmap>,
    mapping: Mapping,
}

impl Region {
    /// Maps `len` bytes of `file` from byte `offset`, which the guest sees at the physical `address`.
    ///
    /// # Errors
    /// Fails if the range exceeds the file or the address space, or if the file cannot be mapped.
    pub fn map(file: File, offset: u64, len: u64, address: u64) -> io::Result<Region> {
        let mapping = Mapping::new(file, offset, len)?;
        let guest = GuestRegionMmap::with_arc(mapping.region.clone(), GuestAddress(address));
        let guest = guest.ok_or_else(|| io::Error::other("the region exceeds the address space"))?;
        Ok(Region { guest: Arc::new(guest), mapping })
    }
}

/// The memory of one guest, addressed by guest-physical addresses. Clones share the mappings.
#[derive(Clone, Default)]
pub struct Memory {
    guest: GuestMemoryMmap,
    /// The mappings behind `guest`.
    mappings: Vec<Mapping>,
    /// Covers the regions, the log and the inflight region, because the device needs all of them.
    pub(crate) guard: Guard,
    /// A bitmap that is shared with the hypervisor, with one bit per [`LOG_PAGE`].
    log: Option<Mapping>,
    logging: bool,
}

impl Memory {
    /// Returns `len` bytes of zeroed private memory at address 0, for tests.
    ///
    /// # Panics
    /// Panics if the memory cannot be allocated.
    #[must_use]
    pub fn anonymous(len: usize) -> Memory {
        let guest = GuestMemoryMmap::from_ranges(&[(GuestAddress(0), len)]).expect("memory is available");
        Memory { guest, ..Memory::default() }
    }

    /// Replaces the regions.
    ///
    /// # Errors
    /// Fails if regions overlap or are not sorted by address.
    pub fn set_regions(&mut self, regions: impl IntoIterator<Item = Region>) -> io::Result<()> {
        let (regions, mappings): (Vec<_>, Vec<_>) =
            regions.into_iter().map(|region| (region.guest, region.mapping)).unzip();
        self.guest = match regions.is_empty() {
            true => GuestMemoryMmap::new(),
            false => GuestMemoryMmap::from_arc_regions(regions).map_err(io::Error::other)?,
        };
        self.mappings = mappings;
        Ok(())
    }

    /// Replaces the dirty log with `len` bytes of `file` from byte `offset`.
    ///
    /// # Errors
    /// Fails if the range exceeds the file, or if the file cannot be mapped.
    pub fn set_log(&mut self, file: File, offset: u64, len: u64) -> io::Result<()> {
        self.log = Some(Mapping::new(file, offset, len)?);
        Ok(())
    }

    /// Starts or stops recording writes in the dirty log.
    pub fn set_logging(&mut self, logging: bool) {
        self.logging = logging;
    }

    /// Runs `function` on the regions. Fails if any memory that the hypervisor shares has faulted, now or earlier.
    pub(crate) fn access<T>(&self, function: impl FnOnce(&GuestMemoryMmap) -> T) -> Result<T, Fault> {
        self.guard.access(&self.mappings, || function(&self.guest)).ok_or(Fault::MemoryLost)
    }

    /// Copies guest memory to `bytes`.
    ///
    /// # Errors
    /// Fails if any part of the range is not shared.
    pub fn read(&self, address: u64, bytes: &mut [u8]) -> Result<(), Fault> {
        self.access(|guest| guest.read_slice(bytes, GuestAddress(address)))?.map_err(|_| Fault::Address)
    }

    pub(crate) fn read_object<T: ByteValued>(&self, address: u64) -> Result<T, Fault> {
        self.access(|guest| guest.read_obj::<T>(GuestAddress(address)))?.map_err(|_| Fault::Address)
    }

    /// Copies `bytes` to guest memory, and logs the pages.
    ///
    /// # Errors
    /// Fails if any part of the range is not shared. The part before it may have been written.
    pub fn write(&self, address: u64, bytes: &[u8]) -> Result<(), Fault> {
        let result = self.access(|guest| guest.write_slice(bytes, GuestAddress(address)))?;
        self.mark_dirty(address, bytes.len() as u64);
        result.map_err(|_| Fault::Address)
    }

    /// Logs a range. This must follow the write, or the hypervisor could copy the old contents and clear the bit.
    pub(crate) fn mark_dirty(&self, address: u64, len: u64) {
        let Some(log) = &self.log else { return };
        if !self.logging || len == 0 {
            return;
        }

        // After a fault the next access fails, so no request completes whose data is missing from the log.
        self.guard.access(std::slice::from_ref(log), || {
            for page in address / LOG_PAGE..=address.saturating_add(len - 1) / LOG_PAGE {
                let Ok(index) = usize::try_from(page / 8) else { return };
                let Ok(byte) = log.region.get_atomic_ref::<AtomicU8>(index) else { return };
                byte.fetch_or(1 << (page % 8), Ordering::Release);
            }
        });
    }
}

/// Where a queue is in guest memory.
#[derive(Clone, Copy, Debug, Default)]
pub struct Layout {
    /// The number of descriptors, a power of two up to `QUEUE_SIZE_MAX`.
    pub size: u16,
    /// The address of the descriptor table.
    pub descriptors: u64,
    /// The address of the available ring.
    pub available: u64,
    /// The address of the used ring.
    pub used: u64,
}
