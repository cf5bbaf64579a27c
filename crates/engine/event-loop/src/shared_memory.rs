//! Memory that another process shares, and that it can take away at any time.
//!
//! A hypervisor shares its guest's memory with a vhost-user-blk device in this way. A fault in it must stop only that
//! device, and not the process that serves all other guests.
//!
//! An access to a mapped file raises SIGBUS if the file has shrunk, if its file system is full, or if the host has no
//! huge page left. No check beforehand can rule that out. Every access therefore runs inside [`Guard::access`]. The
//! signal handler puts private memory in place of the missing page, so that the access can finish, and marks the guard.
//!
//! # Invariants
//!
//! - The result of an access that has faulted is discarded, so the substituted zeroes never pass for a guest's data.
//! - A guard that has seen a fault permits no further access.
//! - Any other SIGBUS still ends the process.

use std::cell::Cell;
use std::fs::File;
use std::sync::atomic::{AtomicBool, Ordering, compiler_fence};
use std::sync::{Arc, Once};
use std::{io, ptr};
use vm_memory::{FileOffset, MmapRegion};

/// The most bytes in one mapping, and in all regions of one guest. A sparse file could otherwise take the whole address
/// space of 128 TiB, and the next allocation would end the process.
pub const BYTES_MAX: u64 = 16 << 40;

/// The file system types of `statfs(2)` on which a page fault waits for a server: FUSE, NFS, CIFS, SMB2, Ceph and 9P.
const REMOTE_FILE_SYSTEMS: [u32; 6] =
    [0x6573_5546, 0x6969, 0xff53_4d42, 0xfe53_4d42, 0x00c3_6400, 0x0102_1997];
const HUGETLBFS: u32 = 0x9584_58f6;

/// The handler replaces at least 2 MiB, so that a long copy does not fault on every page.
const REPLACED_SHIFT_MIN: u32 = 21;

/// A mapped part of a shared file. Clones share the mapping.
#[derive(Clone)]
pub struct Mapping {
    /// The memory, which must be accessed only inside [`Guard::access`].
    pub region: Arc<MmapRegion>,
    /// The length in bytes, including the rest of the last huge page.
    len: usize,
}

impl Mapping {
    /// Maps `len` bytes of `file`, starting at byte `offset`.
    ///
    /// # Errors
    /// Fails if the range exceeds the file or [`BYTES_MAX`], if an access could block, or if the kernel refuses.
    pub fn new(file: File, offset: u64, len: u64) -> io::Result<Mapping> {
        let file_system = rustix::fs::fstatfs(&file)?;
        let kind = u32::try_from(file_system.f_type).unwrap_or(0);
        if REMOTE_FILE_SYSTEMS.contains(&kind) {
            return Err(io::Error::other(
                "the shared memory is on FUSE or a network file system, whose outage would stall other guests; \
                 use memory-backend-memfd",
            ));
        }

        // Devices such as DAX report no length.
        let metadata = file.metadata()?;
        if offset.checked_add(len).is_none_or(|end| metadata.is_file() && end > metadata.len()) {
            return Err(io::Error::other("the shared memory is larger than its file"));
        }
        if len > BYTES_MAX {
            return Err(io::Error::other("the shared memory is larger than 16 TiB"));
        }

        let len = usize::try_from(len).map_err(io::Error::other)?;
        let unit = if kind == HUGETLBFS {
            usize::try_from(file_system.f_bsize).map_err(io::Error::other)?
        } else {
            1
        };
        install_handler();
        let region = MmapRegion::from_file(FileOffset::new(file, offset), len).map_err(io::Error::other)?;
        Ok(Mapping { region: Arc::new(region), len: len.next_multiple_of(unit) })
    }

    /// Puts private zeroes in place of the pages around `address`. Returns false if it is not in this mapping.
    fn replace_around(&self, address: usize) -> bool {
        let base = self.region.as_ptr();
        let own = base.addr()..base.addr() + self.len;
        let replace = |shift: u32| {
            let aligned = address >> shift << shift;
            let start = aligned.max(own.start);
            let len = aligned.saturating_add(1 << shift).min(own.end) - start;
            let access = libc::PROT_READ | libc::PROT_WRITE;
            let flags = libc::MAP_FIXED | libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE;
            // SAFETY: the range lies within the mapping that `self` keeps alive. That memory is accessed only as
            // volatile or atomic, because another process can change it anyway.
            let mapped = unsafe { libc::mmap(base.with_addr(start).cast(), len, access, flags, -1, 0) };
            mapped != libc::MAP_FAILED
        };
        // The kernel refuses to split a huge page, so the range doubles until it covers a whole one.
        own.contains(&address) && (REPLACED_SHIFT_MIN..usize::BITS).any(replace)
    }
}

/// Records whether any shared memory of one device has faulted. Clones share that state.
#[derive(Clone, Default)]
pub struct Guard(Arc<AtomicBool>);

/// The arguments of a running [`Guard::access`].
struct Access<'a> {
    guard: &'a Guard,
    mappings: &'a [Mapping],
    /// The previous value of [`CURRENT`].
    outer: *const (),
}

thread_local! {
    /// The thread's innermost [`Access`], or null. It needs no initialization, so a signal handler may read it.
    static CURRENT: Cell<*const ()> = const { Cell::new(ptr::null()) };
}

impl Drop for Access<'_> {
    fn drop(&mut self) {
        CURRENT.set(self.outer);
    }
}

impl Guard {
    /// Returns whether an access has faulted.
    pub fn has_faulted(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    /// Runs `function`, which may access `mappings`. Returns `None` if this access or an earlier one has faulted.
    pub fn access<T>(&self, mappings: &[Mapping], function: impl FnOnce() -> T) -> Option<T> {
        if self.has_faulted() {
            return None;
        }

        let access = Access { guard: self, mappings, outer: CURRENT.get() };
        CURRENT.set((&raw const access).cast());
        // The compiler does not know that the handler can run between these fences.
        compiler_fence(Ordering::SeqCst);
        let result = function();
        compiler_fence(Ordering::SeqCst);
        if self.has_faulted() { None } else { Some(result) }
    }
}

fn install_handler() {
    static INSTALLED: Once = Once::new();
    INSTALLED.call_once(|| {
        // SAFETY: `sigaction` is plain data, and all zeroes means no flags and an empty mask.
        let mut action: libc::sigaction = unsafe { std::mem::zeroed() };
        action.sa_sigaction = on_bus_error as *const () as usize;
        action.sa_flags = libc::SA_SIGINFO;
        // SAFETY: the handler has the signature that `SA_SIGINFO` requires, and neither allocates nor locks.
        let result = unsafe { libc::sigaction(libc::SIGBUS, &raw const action, ptr::null_mut()) };
        assert_eq!(result, 0, "SIGBUS can be handled");
    });
}

extern "C" fn on_bus_error(signal: libc::c_int, info: *mut libc::siginfo_t, _: *mut libc::c_void) {
    // SAFETY: the kernel passes a valid `siginfo_t`. A positive code denotes a fault, which has an address.
    let address = unsafe { ((*info).si_code > 0).then(|| (*info).si_addr().addr()) };
    // SAFETY: the pointer is null, or refers to a local of the call that this signal has interrupted.
    let access = unsafe { CURRENT.get().cast::<Access<'_>>().as_ref() };
    if let Some((access, address)) = access.zip(address)
        && access.mappings.iter().any(|mapping| mapping.replace_around(address))
    {
        access.guard.0.store(true, Ordering::Relaxed);
        return;
    }
    // The fault is not in guarded memory, so it ends the process as usual.
    // SAFETY: both calls are async-signal-safe, and take no pointers.
    unsafe {
        libc::signal(signal, libc::SIG_DFL);
        libc::raise(signal);
    }
}
