//! The control protocol of one hypervisor connection, as QEMU's `docs/interop/vhost-user.rst` specifies it.
//!
//! blockd calls [`serve`] on a thread of its own for each connection, because the messages block and map memory. The
//! `vhost` crate parses them and calls `Connection`, which collects the settings. It passes them to the device on the
//! *shard*, the event loop thread that serves the volume's requests, and replies only when the shard has applied them.

use super::Options;
use super::device::Device;
use crate::export::front_end::Context;
use crate::export::handle::Handle;
use crate::export::hub::{Ending, Refusal};
use crate::group::Group;
use crate::virtio::{Fault, Inflight, Layout, Memory, QUEUE_SIZE_MAX, QUEUES_MAX, Region};
use rustix::fs::{MemfdFlags, SealFlags};
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex, PoisonError};
use tokio::sync::oneshot;
use vhost::vhost_user::message::{
    FrontendReq, VhostTransferStateDirection, VhostTransferStatePhase, VhostUserConfigFlags,
    VhostUserInflight, VhostUserLog, VhostUserMemoryRegion, VhostUserShMemConfig, VhostUserSharedMsg,
    VhostUserSingleMemoryRegion, VhostUserVringAddrFlags, VhostUserVringState,
};
use vhost::vhost_user::{
    BackendReqHandler, Error, GpuBackend, Result, VhostUserBackendReqHandlerMut, VhostUserProtocolFeatures,
    VhostUserVirtioFeatures,
};

/// The number of memory regions per guest. It is the traditional limit of KVM, which other back ends also use.
const REGIONS_MAX: usize = 509;
const UNSUPPORTED: Error = Error::InvalidOperation("the feature was not offered");
const CLOSED: Error = Error::InvalidOperation("the device was detached");

/// Serves one hypervisor until its connection ends. The volume is open for that time.
///
/// # Errors
/// Returns a message for the user if the volume cannot be opened, or if the hypervisor violates the protocol.
pub fn serve(socket: &UnixStream, options: &Options, shards: &Group) -> std::result::Result<(), String> {
    let for_handler = duplicate(socket)?;
    let (shard, device) = open_on_serving_shard(socket, options, shards)?;

    let connection = Arc::new(Mutex::new(Connection::new(shard.clone(), device)));
    let handler = BackendReqHandler::from_stream(for_handler, connection.clone());
    let result = match handle_requests(socket, handler, &connection) {
        Error::Disconnected | Error::SocketBroken(_) => Ok(()),
        error => Err(format!("the vhost-user connection has failed: {error}")),
    };

    // The protocol has no message for closing. A hypervisor that removes a disk stops its queues before it disconnects,
    // and one that has lost its connection does not.
    let connection = connection.lock().unwrap_or_else(PoisonError::into_inner);
    let has_stopped_queues = connection.queues.values().all(|queue| !queue.is_started);
    let ending = if result.is_ok() && has_stopped_queues { Ending::Closed } else { Ending::Interrupted };

    // Unmapping the memory of a guest that has exited frees all of it, which is too slow for the shard. This thread
    // therefore keeps the last reference.
    close_device(&shard, device, ending);
    result
}

/// Creates a device on the shard that serves the volume. It starts with shard 0, whose refusal names the right one.
fn open_on_serving_shard(
    socket: &UnixStream,
    options: &Options,
    shards: &Group,
) -> std::result::Result<(Handle, u64), String> {
    let mut index = 0;
    let mut moves = 0;
    loop {
        let shard = Handle(shards.get(index).clone());
        match open_device(socket, options.clone(), &shard, moves) {
            Ok(device) => return Ok((shard, device)),
            Err(refusal) => {
                index = refusal.next_shard(moves).ok_or(refusal.message)?;
                moves += 1;
            }
        }
    }
}

fn duplicate(socket: &UnixStream) -> std::result::Result<UnixStream, String> {
    socket.try_clone().map_err(|error| format!("cannot duplicate the socket: {error}"))
}

/// Creates a device on `shard`, and returns its number once its size is known.
fn open_device(
    socket: &UnixStream,
    options: Options,
    shard: &Handle,
    moves: u8,
) -> std::result::Result<u64, Refusal> {
    let peer = duplicate(socket)?;
    let (report, opened) = oneshot::channel();
    let connect = shard.call(move |exports, ring| {
        let (devices, mut cx) = exports.vhost_user(ring);
        devices.connect(&mut cx, peer, options, moves, report)
    });
    let device = connect.blocking_recv().map_err(|_| CLOSED.to_string())??;
    let result = opened.blocking_recv().unwrap_or_else(|_| Err(CLOSED.to_string().into()));
    if let Err(refusal) = result {
        close_device(shard, device, Ending::Interrupted);
        return Err(refusal);
    }
    Ok(device)
}

/// Removes a device, and waits until that is done.
fn close_device(shard: &Handle, device: u64, ending: Ending) {
    let closed = shard.call(move |exports, ring| {
        let (devices, mut cx) = exports.vhost_user(ring);
        devices.disconnect(&mut cx, device, ending);
    });
    let _ = closed.blocking_recv();
}

/// Handles messages, and returns the error that ended the connection.
fn handle_requests(
    socket: &UnixStream,
    mut handler: BackendReqHandler<Mutex<Connection>>,
    connection: &Mutex<Connection>,
) -> Error {
    loop {
        if let Some(backchannel) = peek_backchannel(socket) {
            let connection = connection.lock().unwrap_or_else(PoisonError::into_inner);
            let _ = connection.on_device(|device, _| device.set_backchannel(backchannel));
        }
        match handler.handle_request() {
            Ok(()) | Err(Error::SocketRetry(_)) => {}
            Err(error) => return error,
        }
    }
}

/// Waits for the next message, and returns a duplicate of its socket if it is `SET_BACKEND_REQ_FD`. The `vhost` crate
/// wraps that socket in a type that cannot send configuration changes.
fn peek_backchannel(socket: &UnixStream) -> Option<OwnedFd> {
    let mut request = [0; 4];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let flags = RecvFlags::PEEK | RecvFlags::CMSG_CLOEXEC;
    let peek = || rustix::net::recvmsg(socket, &mut [IoSliceMut::new(&mut request)], &mut control, flags);
    rustix::io::retry_on_intr(peek).ok()?;
    let descriptor = control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
        _ => None,
    });
    let is_backchannel = u32::from_ne_bytes(request) == u32::from(FrontendReq::SET_BACKEND_REQ_FD);
    if is_backchannel { descriptor } else { None }
}

/// A region of guest memory, with its place in the hypervisor's address space.
struct SharedRegion {
    region: Region,
    hypervisor_address: u64,
    len: u64,
}

/// The settings of a queue that take effect when it starts.
#[derive(Default)]
struct QueueSettings {
    /// The addresses are those of the hypervisor.
    layout: Layout,
    base: u16,
    is_started: bool,
}

/// The configuration that the hypervisor has sent so far.
struct Connection {
    shard: Handle,
    device: u64,
    features: u64,
    /// The regions by their guest-physical address.
    regions: BTreeMap<u64, SharedRegion>,
    memory: Memory,
    inflight: Option<Inflight>,
    queues: BTreeMap<u8, QueueSettings>,
}

impl Connection {
    fn new(shard: Handle, device: u64) -> Connection {
        let (regions, queues) = Default::default();
        Connection { shard, device, features: 0, regions, memory: Memory::default(), inflight: None, queues }
    }

    /// Runs `function` on the shard and waits for its result.
    fn on_device<T: Send + 'static>(
        &self,
        function: impl FnOnce(&mut Device, &mut Context) -> T + Send + 'static,
    ) -> Result<T> {
        let id = self.device;
        let result = self.shard.call(move |exports, ring| {
            let (devices, mut cx) = exports.vhost_user(ring);
            devices.activate(id).map(|device| function(device, &mut cx))
        });
        result.blocking_recv().ok().flatten().ok_or(CLOSED)
    }

    /// Changes a copy of the memory map, and passes it to the shard with the features.
    fn reconfigure(&mut self, change: impl FnOnce(&mut Memory) -> io::Result<()>) -> Result<()> {
        let mut memory = self.memory.clone();
        change(&mut memory).map_err(Error::ReqHandlerError)?;
        let features = self.features;
        let for_shard = memory.clone();
        self.on_device(move |device, _| device.configure(features, for_shard))?;
        self.memory = memory;
        Ok(())
    }

    fn apply_regions(&mut self) -> Result<()> {
        let regions = Vec::from_iter(self.regions.values().map(|shared| shared.region.clone()));
        self.reconfigure(|memory| memory.set_regions(regions))
    }

    fn map_region(&mut self, description: &VhostUserMemoryRegion, file: File) -> Result<()> {
        let VhostUserMemoryRegion { guest_phys_addr, memory_size: len, user_addr, mmap_offset } =
            *description;
        if self.regions.len() >= REGIONS_MAX {
            return Err(Error::InvalidOperation("the guest has too many memory regions"));
        }
        let mapped: u64 = self.regions.values().map(|shared| shared.len).sum();
        if mapped.saturating_add(len) > crate::shared_memory::BYTES_MAX {
            return Err(Error::InvalidOperation("the guest has more than 16 TiB of memory"));
        }
        let region = Region::map(file, mmap_offset, len, guest_phys_addr).map_err(Error::ReqHandlerError)?;
        self.regions.insert(guest_phys_addr, SharedRegion { region, hypervisor_address: user_addr, len });
        Ok(())
    }

    /// Converts the hypervisor's addresses to guest-physical ones.
    fn translate(&self, layout: Layout) -> std::result::Result<Layout, Fault> {
        let physical = |address: u64| {
            let within = |(start, shared): (&u64, &SharedRegion)| {
                let offset =
                    address.checked_sub(shared.hypervisor_address).filter(|offset| *offset < shared.len)?;
                Some(start + offset)
            };
            self.regions.iter().find_map(within).ok_or(Fault::Address)
        };
        let Layout { size, descriptors, available, used } = layout;
        Ok(Layout {
            size,
            descriptors: physical(descriptors)?,
            available: physical(available)?,
            used: physical(used)?,
        })
    }

    fn queue(&mut self, index: u32) -> Result<&mut QueueSettings> {
        Ok(self.queues.entry(queue_index(index)?).or_default())
    }
}

fn queue_index(index: u32) -> Result<u8> {
    u8::try_from(index).map_err(|_| Error::InvalidParam)
}

/// Checks that a file is an eventfd. Any other kind of file could block the shard, or keep it busy.
fn eventfd(file: File) -> Result<File> {
    let target =
        std::fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd())).map_err(Error::ReqHandlerError)?;
    if target.as_os_str() != "anon_inode:[eventfd]" {
        return Err(Error::InvalidOperation("queue notifications need an eventfd"));
    }
    Ok(file)
}

/// Creates a zeroed file of `len` bytes that is sealed against resizing.
fn sealed_memory(len: u64) -> io::Result<File> {
    let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
    let file = File::from(rustix::fs::memfd_create("blockd-inflight", flags)?);
    file.set_len(len)?;
    rustix::fs::fcntl_add_seals(&file, SealFlags::GROW | SealFlags::SHRINK | SealFlags::SEAL)?;
    Ok(file)
}

impl VhostUserBackendReqHandlerMut for Connection {
    fn set_owner(&mut self) -> Result<()> {
        Ok(())
    }

    /// The specification deprecates this message, and recommends ignoring it.
    fn reset_owner(&mut self) -> Result<()> {
        Ok(())
    }

    fn get_features(&mut self) -> Result<u64> {
        let transport = VhostUserVirtioFeatures::PROTOCOL_FEATURES | VhostUserVirtioFeatures::LOG_ALL;
        Ok(self.on_device(|device, _| device.offered_features())? | transport.bits())
    }

    fn set_features(&mut self, features: u64) -> Result<()> {
        self.features = features;
        self.reconfigure(|memory| {
            memory.set_logging(features & VhostUserVirtioFeatures::LOG_ALL.bits() != 0);
            Ok(())
        })
    }

    fn get_protocol_features(&mut self) -> Result<VhostUserProtocolFeatures> {
        use VhostUserProtocolFeatures as Feature;
        Ok(Feature::MQ
            | Feature::LOG_SHMFD
            | Feature::REPLY_ACK
            | Feature::BACKEND_REQ
            | Feature::CONFIG
            | Feature::INFLIGHT_SHMFD
            | Feature::CONFIGURE_MEM_SLOTS)
    }

    fn set_protocol_features(&mut self, _: u64) -> Result<()> {
        Ok(())
    }

    fn get_queue_num(&mut self) -> Result<u64> {
        Ok(QUEUES_MAX.into())
    }

    fn get_config(&mut self, offset: u32, size: u32, _: VhostUserConfigFlags) -> Result<Vec<u8>> {
        let config = self.on_device(|device, _| device.read_config())?;
        Ok(config.into_iter().chain(std::iter::repeat(0)).skip(offset as usize).take(size as usize).collect())
    }

    /// No field is writable. A guest can still cause this message, so it must not end the connection.
    fn set_config(&mut self, _: u32, _: &[u8], _: VhostUserConfigFlags) -> Result<()> {
        Ok(())
    }

    fn get_max_mem_slots(&mut self) -> Result<u64> {
        Ok(REGIONS_MAX as u64)
    }

    fn set_mem_table(
        &mut self,
        regions: &[VhostUserMemoryRegion],
        files: Vec<File>,
        _: Option<bool>,
    ) -> Result<Option<Vec<u64>>> {
        self.regions.clear();
        for (region, file) in regions.iter().zip(files) {
            self.map_region(region, file)?;
        }
        self.apply_regions().map(|()| None)
    }

    fn add_mem_region(
        &mut self,
        region: &VhostUserSingleMemoryRegion,
        file: File,
        _: Option<bool>,
    ) -> Result<Option<u64>> {
        self.map_region(region, file)?;
        self.apply_regions().map(|()| None)
    }

    fn remove_mem_region(&mut self, region: &VhostUserSingleMemoryRegion) -> Result<()> {
        self.regions.remove(&{ region.guest_phys_addr }).ok_or(Error::InvalidParam)?;
        self.apply_regions()
    }

    fn set_log_base(&mut self, log: &VhostUserLog, file: File) -> Result<()> {
        self.reconfigure(|memory| memory.set_log(file, log.mmap_offset, log.mmap_size))
    }

    fn get_inflight_fd(&mut self, request: &VhostUserInflight) -> Result<(VhostUserInflight, File)> {
        let VhostUserInflight { num_queues, queue_size, .. } = *request;
        if num_queues > QUEUES_MAX || queue_size > QUEUE_SIZE_MAX {
            return Err(Error::InvalidOperation("the device has too many queues, or they are too large"));
        }
        let len = Inflight::bytes(num_queues, queue_size);
        let file = sealed_memory(len).map_err(Error::ReqHandlerError)?;
        Ok((VhostUserInflight::new(len, 0, num_queues, queue_size), file))
    }

    fn set_inflight_fd(&mut self, region: &VhostUserInflight, file: File) -> Result<()> {
        let inflight = Inflight::map(file, region.mmap_offset, region.num_queues, region.queue_size);
        self.inflight = Some(inflight.map_err(Error::ReqHandlerError)?);
        Ok(())
    }

    fn set_vring_num(&mut self, index: u32, size: u32) -> Result<()> {
        self.queue(index)?.layout.size = u16::try_from(size).map_err(|_| Error::InvalidParam)?;
        Ok(())
    }

    /// The used ring is logged whenever logging is on, and at its guest-physical address, which is what `_log` holds.
    fn set_vring_addr(
        &mut self,
        index: u32,
        _: VhostUserVringAddrFlags,
        descriptors: u64,
        used: u64,
        available: u64,
        _log: u64,
    ) -> Result<()> {
        let layout = &mut self.queue(index)?.layout;
        *layout = Layout { descriptors, available, used, ..*layout };
        Ok(())
    }

    fn set_vring_base(&mut self, index: u32, base: u32) -> Result<()> {
        self.queue(index)?.base = u16::try_from(base).map_err(|_| Error::InvalidParam)?;
        Ok(())
    }

    /// This message starts the queue.
    fn set_vring_kick(&mut self, index: u8, kick: Option<File>) -> Result<()> {
        let kick = eventfd(kick.ok_or(Error::InvalidOperation("polling a queue is not supported"))?)?;
        let queue = self.queue(index.into())?;
        queue.is_started = true;
        let layout = queue.layout;
        let base = queue.base;
        let layout = self.translate(layout);
        let inflight = self.inflight.clone();
        self.on_device(move |device, cx| device.start(cx, index, kick, layout, base, inflight.as_ref()))?;
        // Without this feature, there is no message for enabling a queue.
        if self.features & VhostUserVirtioFeatures::PROTOCOL_FEATURES.bits() == 0 {
            self.set_vring_enable(index.into(), true)?;
        }
        Ok(())
    }

    fn set_vring_call(&mut self, index: u8, call: Option<File>) -> Result<()> {
        let call = call.map(eventfd).transpose()?;
        self.on_device(move |device, _| device.set_call(index, call))
    }

    /// Faults are logged and shown by `volume attach --list` instead.
    fn set_vring_err(&mut self, _: u8, _: Option<File>) -> Result<()> {
        Ok(())
    }

    fn set_vring_enable(&mut self, index: u32, enabled: bool) -> Result<()> {
        let index = queue_index(index)?;
        self.on_device(move |device, _| device.set_enabled(index, enabled))
    }

    /// This message stops the queue. The reply waits until its requests in flight have completed.
    fn get_vring_base(&mut self, index: u32) -> Result<VhostUserVringState> {
        let slot = queue_index(index)?;
        let (report, stopped) = oneshot::channel();
        self.on_device(move |device, _| device.stop(slot, report))?;
        let base = stopped.blocking_recv().map_err(|_| CLOSED)?;
        let queue = self.queue(index)?;
        queue.base = base.unwrap_or(queue.base);
        queue.is_started = false;
        Ok(VhostUserVringState::new(index, queue.base.into()))
    }

    fn reset_device(&mut self) -> Result<()> {
        Err(UNSUPPORTED)
    }

    fn set_gpu_socket(&mut self, _: GpuBackend) -> Result<()> {
        Err(UNSUPPORTED)
    }

    fn get_shared_object(&mut self, _: VhostUserSharedMsg) -> Result<File> {
        Err(UNSUPPORTED)
    }

    fn set_device_state_fd(
        &mut self,
        _: VhostTransferStateDirection,
        _: VhostTransferStatePhase,
        _: File,
    ) -> Result<Option<File>> {
        Err(UNSUPPORTED)
    }

    fn check_device_state(&mut self) -> Result<()> {
        Err(UNSUPPORTED)
    }

    fn get_shmem_config(&mut self) -> Result<VhostUserShMemConfig> {
        Err(UNSUPPORTED)
    }
}
