//! Controls a ublk device whose requests blockd serves. The constants and layouts are those of `linux/ublk_cmd.h`.
//!
//! When blockd exits, the kernel holds the device's requests, including those that were in flight. The mapper then
//! recovers the device for the next blockd.

use super::{Driver, with_module};
use crate::context::Context;
use anyhow::{Context as _, Result, ensure};
use io_uring::{IoUring, cqueue, opcode, squeue, types};
use kernel_devices::program;
use kernel_devices::record::{Device, Method};
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::process::Command;
use std::time::Duration;
use zerocopy::{FromBytes, Immutable, IntoBytes};

const CONTROL_DEVICE: &str = "/dev/ublk-control";
const QUEUE_DEPTH: u16 = 128;
const REQUEST_BYTES_MAX: u32 = 512 << 10;
/// The longest discard or write of zeroes. One request occupies one tag, so it should not take long.
const ZEROES_BYTES_MAX: u32 = 1 << 30;
const SECTOR: u32 = 512;
const BLOCK: u32 = 4096;
/// Ends the commands that wait for blockd's fetch commands, which never come if blockd has just died.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);

/// `_IOR('u', number, struct ublksrv_ctrl_cmd)` and its `_IOWR` counterpart.
const fn command(number: u32, writes: bool) -> u32 {
    let direction = if writes { 3 } else { 2 };
    direction << 30 | 32 << 16 | (b'u' as u32) << 8 | number
}
const GET_DEV_INFO: u32 = command(0x02, false);
const ADD_DEV: u32 = command(0x04, true);
const DEL_DEV: u32 = command(0x05, true);
const START_DEV: u32 = command(0x06, true);
const STOP_DEV: u32 = command(0x07, true);
const SET_PARAMS: u32 = command(0x08, true);
const START_USER_RECOVERY: u32 = command(0x10, true);
const END_USER_RECOVERY: u32 = command(0x11, true);
const GET_FEATURES: u32 = command(0x13, false);
const DEL_DEV_ASYNC: u32 = command(0x14, false);
const UPDATE_SIZE: u32 = command(0x15, true);

const F_USER_RECOVERY: u64 = 1 << 3;
const F_USER_RECOVERY_REISSUE: u64 = 1 << 4;
const F_CMD_IOCTL_ENCODE: u64 = 1 << 6;
const F_USER_COPY: u64 = 1 << 7;
const F_UPDATE_SIZE: u64 = 1 << 10;
const REQUIRED_FEATURES: u64 = F_USER_RECOVERY | F_USER_RECOVERY_REISSUE | F_CMD_IOCTL_ENCODE | F_USER_COPY;

const STATE_LIVE: u16 = 1;
const STATE_QUIESCED: u16 = 2;
const ATTR_READ_ONLY: u32 = 1 << 0;
const ATTR_VOLATILE_CACHE: u32 = 1 << 2;
const ATTR_FUA: u32 = 1 << 3;
const PARAM_TYPE_BASIC: u32 = 1 << 0;
const PARAM_TYPE_DISCARD: u32 = 1 << 1;
/// In place of a device number, lets the kernel choose one.
const ANY_DEVICE: u32 = u32::MAX;

/// `struct ublksrv_ctrl_cmd`.
#[derive(IntoBytes, Immutable)]
#[repr(C)]
struct Header {
    dev_id: u32,
    queue_id: u16,
    len: u16,
    addr: u64,
    data: u64,
    unused: u64,
}

/// `struct ublksrv_ctrl_dev_info`.
#[derive(Default, FromBytes, IntoBytes)]
#[repr(C)]
struct DeviceInfo {
    nr_hw_queues: u16,
    queue_depth: u16,
    state: u16,
    pad0: u16,
    max_io_buf_bytes: u32,
    dev_id: u32,
    ublksrv_pid: u32,
    pad1: u32,
    flags: u64,
    /// The kernel only stores this value. It holds the mapping's id.
    ublksrv_flags: u64,
    unused: [u64; 3],
}

/// The start of `struct ublk_params`: its header, `ublk_param_basic` and `ublk_param_discard`.
#[derive(Default, FromBytes, IntoBytes)]
#[repr(C)]
struct Parameters {
    len: u32,
    types: u32,
    attrs: u32,
    logical_bs_shift: u8,
    physical_bs_shift: u8,
    io_opt_shift: u8,
    io_min_shift: u8,
    max_sectors: u32,
    chunk_sectors: u32,
    dev_sectors: u64,
    virt_boundary_mask: u64,
    discard_alignment: u32,
    discard_granularity: u32,
    max_discard_sectors: u32,
    max_write_zeroes_sectors: u32,
    max_discard_segments: u16,
    unused: [u16; 3],
}

const PARAMETERS_LEN: u32 = 64;
const _: () = assert!(size_of::<Header>() == 32 && size_of::<DeviceInfo>() == 64);
const _: () = assert!(size_of::<Parameters>() == PARAMETERS_LEN as usize);

impl Parameters {
    fn new(size: u64, read_only: bool) -> Parameters {
        Parameters {
            len: PARAMETERS_LEN,
            types: PARAM_TYPE_BASIC | PARAM_TYPE_DISCARD,
            attrs: if read_only { ATTR_READ_ONLY } else { ATTR_VOLATILE_CACHE | ATTR_FUA },
            logical_bs_shift: 9,
            physical_bs_shift: 12,
            io_opt_shift: 12,
            io_min_shift: 12,
            max_sectors: REQUEST_BYTES_MAX / SECTOR,
            dev_sectors: size / u64::from(SECTOR),
            discard_granularity: BLOCK,
            max_discard_sectors: ZEROES_BYTES_MAX / SECTOR,
            max_write_zeroes_sectors: ZEROES_BYTES_MAX / SECTOR,
            max_discard_segments: 1,
            ..Parameters::default()
        }
    }
}

pub struct Ublk {
    ring: IoUring<squeue::Entry128, cqueue::Entry>,
    control: File,
}

impl Ublk {
    pub fn open() -> Result<Ublk> {
        let open = || File::options().read(true).write(true).open(CONTROL_DEVICE).context(CONTROL_DEVICE);
        let control = with_module("ublk_drv", open)?;
        Ok(Ublk { ring: IoUring::builder().build(2).context("cannot set up io_uring")?, control })
    }

    /// Executes a control command, for which the kernel reads or fills `buffer`. The timeout interrupts only those
    /// waits in the kernel that a signal would interrupt.
    fn execute(&mut self, operation: u32, dev_id: u32, data: u64, buffer: &mut [u8]) -> io::Result<()> {
        let len = u16::try_from(buffer.len()).expect("the buffers are small structures");
        let addr = if buffer.is_empty() { 0 } else { buffer.as_mut_ptr() as u64 };
        let mut payload = [0; 80];
        let header = Header { dev_id, queue_id: u16::MAX, len, addr, data, unused: 0 };
        payload[..size_of::<Header>()].copy_from_slice(header.as_bytes());
        let request =
            opcode::UringCmd80::new(types::Fd(self.control.as_raw_fd()), operation).cmd(payload).build();
        let timeout = types::Timespec::from(COMMAND_TIMEOUT);
        let entries = [
            request.flags(squeue::Flags::IO_LINK).user_data(1),
            opcode::LinkTimeout::new(&raw const timeout).build().into(),
        ];
        // SAFETY: `buffer` and `timeout` outlive both entries, because the loop below waits until they complete.
        unsafe { self.ring.submission().push_multiple(&entries) }
            .expect("the queue is empty between commands");
        while self.ring.completion().len() < entries.len() {
            if self.ring.submit_and_wait(entries.len()).is_err() {
                std::thread::sleep(program::POLL_INTERVAL);
            }
        }
        let result: i32 =
            self.ring.completion().filter(|done| done.user_data() == 1).map(|done| done.result()).sum();
        if result < 0 { Err(io::Error::from_raw_os_error(-result)) } else { Ok(()) }
    }

    fn info(&mut self, device: Device) -> io::Result<DeviceInfo> {
        let mut info = DeviceInfo::default();
        self.execute(GET_DEV_INFO, device.index, 0, info.as_mut_bytes()).map(|()| info)
    }
}

impl Driver for Ublk {
    fn create(&mut self, context: &mut Context) -> Result<Device> {
        let mut features = 0_u64;
        let known = self.execute(GET_FEATURES, ANY_DEVICE, 0, features.as_mut_bytes()).is_ok();
        ensure!(known && features & REQUIRED_FEATURES == REQUIRED_FEATURES, "it needs Linux 6.5 or later");
        let resizable = features & F_UPDATE_SIZE != 0;
        ensure!(
            resizable || context.record.options.method.is_some(),
            "resizing it needs Linux 6.16 or later"
        );

        let mut info = DeviceInfo {
            nr_hw_queues: 1,
            queue_depth: QUEUE_DEPTH,
            max_io_buf_bytes: REQUEST_BYTES_MAX,
            dev_id: ANY_DEVICE,
            flags: REQUIRED_FEATURES | features & F_UPDATE_SIZE,
            ublksrv_flags: context.record.id,
            ..DeviceInfo::default()
        };
        self.execute(ADD_DEV, ANY_DEVICE, 0, info.as_mut_bytes()).context("cannot add a device")?;
        let device = Device { method: Method::Ublk, index: info.dev_id };
        context.record.resizable = resizable;
        context.claim(device)?;
        let mut parameters = Parameters::new(context.record.size, context.record.read_only);
        self.execute(SET_PARAMS, device.index, 0, parameters.as_mut_bytes())
            .context("cannot set the parameters")?;
        context.blockd.serve_ublk(device.index, QUEUE_DEPTH)?;
        self.execute(START_DEV, device.index, context.server_pid.into(), &mut [])
            .context("cannot start the device")?;
        if !context.record.options.no_scan {
            // The kernel reads no partition table from a server without `CAP_SYS_ADMIN`. This fails if there is none.
            let _ = program::run(Command::new("partx").arg("--add").arg(device.path()));
        }
        Ok(device)
    }

    fn owns(&mut self, context: &Context, device: Device) -> Result<bool> {
        match self.info(device) {
            // A deleted device keeps its number and its information while it is open, but not its character device.
            Ok(info) => Ok(info.ublksrv_flags == context.record.id
                && Path::new(&format!("/sys/class/ublk-char/ublkc{}", device.index)).exists()),
            Err(error) if error.raw_os_error() == Some(libc::ENODEV) => Ok(false),
            Err(error) => Err(error).context("cannot query the device"),
        }
    }

    fn connect(&mut self, context: &mut Context, device: Device) -> Result<()> {
        let info = self.info(device).context("cannot query the device")?;
        let pid = context.server_pid;
        if info.state == STATE_LIVE && info.ublksrv_pid == pid {
            context.record.recovering_for = None;
            return Ok(());
        }
        ensure!(
            info.state == STATE_QUIESCED,
            "the kernel has not released the device from the previous blockd"
        );
        // Once blockd has opened the device, the kernel would refuse to start the recovery again.
        if context.record.recovering_for != Some(pid) {
            match self.execute(START_USER_RECOVERY, device.index, 0, &mut []) {
                // Older kernels respond like this if a recovery has been started and no server has fetched since.
                Err(error) if error.raw_os_error() == Some(libc::EINVAL) => {}
                started => started.context("cannot start the device's recovery")?,
            }
            context.record.recovering_for = Some(pid);
            context.save()?;
        }
        context.blockd.serve_ublk(device.index, QUEUE_DEPTH)?;
        self.execute(END_USER_RECOVERY, device.index, pid.into(), &mut [])
            .context("cannot end the device's recovery")?;
        context.record.recovering_for = None;
        Ok(())
    }

    fn resize(&mut self, context: &Context, device: Device, size: u64) -> Result<()> {
        ensure!(
            context.record.resizable,
            "ublk needs Linux 6.16 for that; unmap the volume and map it again"
        );
        Ok(self.execute(UPDATE_SIZE, device.index, size / u64::from(SECTOR), &mut [])?)
    }

    fn remove(&mut self, _: &Context, device: Device) -> Result<()> {
        // Deleting would also stop the device, but would wait for its requests under a lock that all devices share.
        self.execute(STOP_DEV, device.index, 0, &mut []).context("cannot stop the device")?;
        // The older command waits until the device is closed, or until the timeout interrupts it.
        let deleted = self
            .execute(DEL_DEV_ASYNC, device.index, 0, &mut [])
            .or_else(|_| self.execute(DEL_DEV, device.index, 0, &mut []));
        deleted.context("cannot delete the device")
    }
}
