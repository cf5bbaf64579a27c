//! The three ways to present a volume as a block device.

mod fuse;
mod nbd;
mod ublk;

use crate::context::Context;
use anyhow::{Context as _, Result};
use kernel_devices::record::{Device, Method};
use std::process::Command;
use std::thread::JoinHandle;

/// The size in KiB into which the kernel divides long requests.
///
/// Writeback takes all 128 slots of a device's queue, and the kernel wakes one waiting task per eight completions. A commit
/// therefore waits for several batches of eight requests, which was up to 19 MiB with the kernel's default sizes.
const REQUEST_KIB: u32 = 128;

/// One kernel interface. A method may block while blockd is away, until `Connector::abort` and `Blockd::close`.
pub trait Driver {
    /// Creates a device with the size and mode in the record. After a failure, the caller removes the recorded device.
    fn create(&mut self, context: &mut Context) -> Result<Device>;

    /// Makes sure that this process holds what an existing device needs from its mapper, which a predecessor may have
    /// left. Returns false if that is lost for good. This works without blockd.
    fn take_over(&mut self, _: &Context, _: Device) -> Result<bool> {
        Ok(true)
    }

    /// Returns whether the device exists and is this mapping's. The kernel reuses the numbers of removed devices.
    fn owns(&mut self, context: &Context, device: Device) -> Result<bool>;

    /// Connects the device to the current blockd, unless it is connected already. The caller retries after a failure.
    fn connect(&mut self, context: &mut Context, device: Device) -> Result<()>;

    /// Sets the device's size in bytes.
    fn resize(&mut self, context: &Context, device: Device, size: u64) -> Result<()>;

    /// Removes the device. If it is open, the kernel may keep a disconnected device until it is closed.
    fn remove(&mut self, context: &Context, device: Device) -> Result<()>;
}

/// Returns the driver for `method`. Fails if the kernel lacks the interface.
pub fn load(method: Method) -> Result<Box<dyn Driver>> {
    Ok(match method {
        Method::Ublk => Box::new(ublk::Ublk::open()?),
        Method::Nbd => Box::new(nbd::KernelNbd::open()?),
        Method::Fuse => Box::new(fuse::FuseLoop::default()),
    })
}

/// Sets up a new device's queue so that commits reach blockd during writeback, without waiting for the changes.
///
/// blockd lets a commit overtake only the requests that it has received.
pub fn shorten_commit_waits(device: Device) {
    // A loop device would keep the settings for its next user.
    if device.method == Method::Fuse {
        return;
    }

    // Writeback throttling can hold a commit until all the writeback in flight has completed. A kernel without it lacks
    // the attribute.
    let on_error = |error| tracing::debug!(%error, "writeback throttling is unchanged");
    set_queue_attribute(device, "wbt_lat_usec", "0".into(), on_error);

    let on_error = |error| tracing::warn!(%error, "commits may wait longer behind large writes");
    set_queue_attribute(device, "max_sectors_kb", REQUEST_KIB.to_string(), on_error);
}

/// Changes an attribute of a device's queue on a new thread.
///
/// The kernel first waits for the requests in flight, and those may need the mapper to reconnect them.
fn set_queue_attribute(
    device: Device,
    name: &'static str,
    value: String,
    on_error: fn(std::io::Error),
) -> JoinHandle<()> {
    std::thread::spawn(move || {
        // SIGKILL does not end the wait. If this thread shared the mapper's descriptors, it would then hold the
        // mapper's lock and socket against the successor that must complete the requests.
        // SAFETY: other threads keep their descriptors, and this one uses no earlier one but standard error.
        unsafe { libc::syscall(libc::SYS_close_range, 3_u32, u32::MAX, libc::CLOSE_RANGE_UNSHARE) };
        std::fs::write(device.sysfs().join("queue").join(name), value).unwrap_or_else(on_error);
    })
}

/// Calls `open`, and once more after loading the kernel module if that fails.
fn with_module<T>(module: &str, open: impl Fn() -> Result<T>) -> Result<T> {
    open().or_else(|_| {
        let _ = kernel_devices::program::run(Command::new("modprobe").arg(module));
        open().with_context(|| format!("the kernel module {module} is not available"))
    })
}
