//! Configures the kernel's NBD client through generic netlink. The constants are those of `linux/nbd-netlink.h`.
//!
//! The mapper does the handshake and hands the socket to the kernel, which then talks to blockd directly. When the
//! socket breaks, the kernel holds all requests until it gets a new one.
//!
//! The kernel takes an offered socket only if it has marked its own as dead, and does not say whether it did. The
//! mapper therefore offers its latest socket at every check. That socket is either the one in use, or a standby for
//! one that an earlier mapper provided.

use super::{Driver, set_queue_attribute, with_module};
use crate::context::Context;
use crate::links;
use anyhow::{Context as _, Result, anyhow, bail, ensure};
use client::nbd_client::Settings;
use kernel_devices::program::wait_until;
use kernel_devices::record::{Device, Method};
use neli::consts::nl::NlmF;
use neli::consts::socket::NlFamily;
use neli::genl::{AttrTypeBuilder, GenlmsghdrBuilder, Nlattr, NlattrBuilder};
use neli::nl::{NlPayload, NlmsghdrBuilder};
use neli::router::synchronous::NlRouter;
use neli::socket::synchronous::NlSocketHandle;
use neli::types::Buffer;
use neli::utils::Groups;
use neli::{Size, ToBytes};
use std::io;
use std::os::fd::RawFd;
use std::thread::JoinHandle;
use std::time::Duration;

const CMD_CONNECT: u8 = 1;
const CMD_DISCONNECT: u8 = 2;
const CMD_RECONFIGURE: u8 = 3;

const ATTR_INDEX: u16 = 1;
const ATTR_SIZE_BYTES: u16 = 2;
const ATTR_BLOCK_SIZE_BYTES: u16 = 3;
const ATTR_TIMEOUT: u16 = 4;
const ATTR_SERVER_FLAGS: u16 = 5;
const ATTR_CLIENT_FLAGS: u16 = 6;
const ATTR_SOCKETS: u16 = 7;
const ATTR_DEAD_CONN_TIMEOUT: u16 = 8;
const ATTR_BACKEND_IDENTIFIER: u16 = 10;
const SOCK_ITEM: u16 = 1;
const SOCK_FD: u16 = 1;
const CFLAG_DESTROY_ON_DISCONNECT: u64 = 1;

/// Lower numbers are left to tools such as qemu-nbd, whose users expect `/dev/nbd0` to exist and to be free.
const FIRST_INDEX: u32 = 64;
/// How many numbers to try that look free but that the kernel refuses.
const ATTEMPTS_MAX: usize = 64;
/// How long requests wait for a new socket, in seconds. Only an unmap should make them fail.
const DEAD_CONN_TIMEOUT_SECS: u64 = 10 * 365 * 24 * 3600;
/// The kernel resends a request that was in flight on a broken socket only when the request's timer expires.
const RESEND_AFTER: Duration = Duration::from_secs(2);
/// How long a resize waits for a request, and then for a new socket, before the kernel fails that request. It is far
/// longer than a failover.
const RESIZE_TIMEOUT: Duration = Duration::from_secs(60);
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// How long to wait for the kernel to destroy a disconnected device. It does not while the device is open.
const DESTROY_TIMEOUT: Duration = Duration::from_millis(500);

type Attribute = Nlattr<u16, Buffer>;

fn attribute(kind: u16, value: impl Size + ToBytes) -> Result<Attribute> {
    let kind = AttrTypeBuilder::default().nla_type(kind).build()?;
    Ok(NlattrBuilder::default().nla_type(kind).nla_payload(value).build()?)
}

fn socket_list(socket: RawFd) -> Result<Attribute> {
    let item = attribute(SOCK_ITEM, ())?.nest(&attribute(SOCK_FD, socket.cast_unsigned())?)?;
    Ok(attribute(ATTR_SOCKETS, ())?.nest(&item)?)
}

/// Returns the attributes with which requests wait for as long as it takes.
fn no_timeouts() -> Result<[Attribute; 2]> {
    // With a timeout, the kernel would drop a connection that is merely slow, and resend its writes.
    Ok([attribute(ATTR_TIMEOUT, 0_u64)?, attribute(ATTR_DEAD_CONN_TIMEOUT, DEAD_CONN_TIMEOUT_SECS)?])
}

fn errno(error: &anyhow::Error) -> Option<i32> {
    error.downcast_ref::<io::Error>()?.raw_os_error()
}

/// Makes a new connection, and returns its socket and the server's transmission flags.
fn handshake(context: &Context) -> Result<(RawFd, u16)> {
    // The kernel understands only simple replies.
    let client = context.connector.connect(Settings { mode: nbd::Mode::Simple, ..Settings::default() })?;
    let flags = client.negotiated().flags;
    client.hand_over()?;
    Ok((context.connector.live_socket().context("blockd has closed the NBD connection")?, flags))
}

pub struct KernelNbd {
    family: u16,
    netlink: NlSocketHandle,
    /// The thread of [`KernelNbd::set_resend_timer`], if it is still waiting.
    setting_timer: Option<JoinHandle<()>>,
}

impl KernelNbd {
    pub fn open() -> Result<KernelNbd> {
        let family = with_module("nbd", || {
            let (router, _) = NlRouter::connect(NlFamily::Generic, None, Groups::empty())?;
            router.resolve_genl_family("nbd").map_err(|_| anyhow!("netlink has no family nbd"))
        })?;
        let netlink = NlSocketHandle::connect(NlFamily::Generic, None, Groups::empty())?;
        Ok(KernelNbd { family, netlink, setting_timer: None })
    }

    /// Returns false if the kernel is still waiting for the requests in flight, as it does for any change to the queue.
    fn set_resend_timer(&mut self, device: Device, timer: Duration) -> bool {
        let start = || {
            let on_error =
                |error| tracing::warn!(%error, "requests will pause for 30 seconds when blockd restarts");
            set_queue_attribute(device, "io_timeout", timer.as_millis().to_string(), on_error)
        };
        let waiting = self.setting_timer.take().filter(|thread| !thread.is_finished());
        let thread = self.setting_timer.insert(waiting.unwrap_or_else(start));
        wait_until(DRAIN_TIMEOUT, || thread.is_finished())
    }

    /// Sends a command for a device and waits for the acknowledgement. The kernel's error is an [`io::Error`].
    fn execute(
        &self,
        command: u8,
        context: &Context,
        device: Device,
        mut attributes: Vec<Attribute>,
    ) -> Result<()> {
        attributes.push(attribute(ATTR_INDEX, device.index)?);
        // With the identifier, the kernel refuses to reconfigure a device that is not this mapping's.
        attributes.push(attribute(ATTR_BACKEND_IDENTIFIER, context.record.label())?);
        let body =
            GenlmsghdrBuilder::default().cmd(command).version(1).attrs(attributes.into_iter().collect());
        let message = NlmsghdrBuilder::default().nl_type(self.family).nl_flags(NlmF::REQUEST | NlmF::ACK);
        self.netlink.send(&message.nl_payload(NlPayload::Payload(body.build()?)).build()?)?;
        loop {
            for response in self.netlink.recv::<u16, Buffer>()?.0 {
                match response?.nl_payload() {
                    NlPayload::Ack(_) => return Ok(()),
                    NlPayload::Err(error) => return Err(io::Error::from_raw_os_error(-error.error()).into()),
                    _ => {}
                }
            }
        }
    }
}

impl Driver for KernelNbd {
    fn create(&mut self, context: &mut Context) -> Result<Device> {
        let (socket, flags) = handshake(context)?;
        let flags = flags | if context.record.is_write_protected() { nbd::wire::tflag::READ_ONLY } else { 0 };
        let _numbers = links::lock_numbers()?;
        let devices = (FIRST_INDEX..).map(|index| Device { method: Method::Nbd, index });
        for device in devices.filter(|device| !device.sysfs().exists()).take(ATTEMPTS_MAX) {
            context.claim(device)?;
            let mut attributes = vec![
                attribute(ATTR_SIZE_BYTES, context.record.size)?,
                attribute(ATTR_BLOCK_SIZE_BYTES, 512_u64)?,
                attribute(ATTR_SERVER_FLAGS, u64::from(flags))?,
                attribute(ATTR_CLIENT_FLAGS, CFLAG_DESTROY_ON_DISCONNECT)?,
                socket_list(socket)?,
            ];
            attributes.extend(no_timeouts()?);
            match self.execute(CMD_CONNECT, context, device, attributes) {
                // Another program has just taken the number, or its previous device is still being destroyed.
                Err(error) if matches!(errno(&error), Some(libc::EBUSY | libc::EEXIST | libc::EINVAL)) => {
                    continue;
                }
                connected => connected.context("cannot connect a device")?,
            }
            self.set_resend_timer(device, RESEND_AFTER);
            return Ok(device);
        }
        bail!("the kernel has refused {ATTEMPTS_MAX} device numbers; see dmesg")
    }

    fn owns(&mut self, context: &Context, device: Device) -> Result<bool> {
        let backend = std::fs::read_to_string(device.sysfs().join("backend"));
        Ok(backend.is_ok_and(|backend| backend.trim() == context.record.label()))
    }

    fn connect(&mut self, context: &mut Context, device: Device) -> Result<()> {
        let socket = match context.connector.live_socket() {
            Some(socket) => socket,
            None => handshake(context)?.0,
        };
        let offered = self.execute(CMD_RECONFIGURE, context, device, vec![socket_list(socket)?]);
        offered.context("cannot give the device a new socket")
    }

    fn resize(&mut self, context: &Context, device: Device, size: u64) -> Result<()> {
        // Resizing also waits for the requests in flight, but under a lock that keeps out new sockets and disconnects.
        // First make sure that they complete.
        ensure!(self.set_resend_timer(device, RESIZE_TIMEOUT), "its requests are not completing");
        // If blockd dies now, its successor cannot connect. The lock is that of all generic netlink, so without timeouts
        // much of the host would hang until a reboot. A mapper that dies here leaves the resize to its successor, which
        // removes the timeouts again.
        let secs = RESIZE_TIMEOUT.as_secs();
        let timeouts = vec![attribute(ATTR_TIMEOUT, secs)?, attribute(ATTR_DEAD_CONN_TIMEOUT, secs)?];
        self.execute(CMD_RECONFIGURE, context, device, timeouts)?;
        let resized = self.execute(CMD_RECONFIGURE, context, device, vec![attribute(ATTR_SIZE_BYTES, size)?]);
        self.execute(CMD_RECONFIGURE, context, device, no_timeouts()?.into())?;
        self.set_resend_timer(device, RESEND_AFTER);
        resized
    }

    fn remove(&mut self, context: &Context, device: Device) -> Result<()> {
        self.execute(CMD_DISCONNECT, context, device, Vec::new()).context("cannot disconnect the device")?;
        wait_until(DESTROY_TIMEOUT, || !device.sysfs().exists());
        Ok(())
    }
}
