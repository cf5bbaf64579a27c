//! The vhost-user-blk front end, which serves a virtual machine's queues directly from its memory.
//!
//! A *shard* is one event loop thread. [`VhostUser`] holds its devices, and passes the event loop's calls on to them. A
//! device's *export* is its use of a volume, and its *credit* is the number of requests and bytes that may be in flight.
//!
//! Each connection of a hypervisor is one device. A thread per connection speaks the control protocol ([`serve`]),
//! because its messages block and map memory. That thread configures the device on the shard, which does all I/O. The
//! `virtio` module parses the queues. See `docs/design/attaching.md#vhost-user-blk`.
//!
//! # Invariants
//!
//! - A configuration message is acknowledged only after the shard has applied it. Live migration depends on that.
//! - A queue is reported as stopped only when it has no request in flight.
//! - A device takes requests only within the credit of its export and its budget for the iteration.

mod device;
mod protocol;

pub use device::{State, Target};
pub use protocol::serve;

use super::hub::{Ending, Refusal};
use crate::clients::{ClientId, Disk, Key};
use crate::export::front_end::{Context, FrontEnd};
use crate::ring::Fd;
use device::Device;
use node::ExportInfo;
use proto::{Map, Time, VolumeId};
use replication::{GuestError, GuestReply};
use serde::{Deserialize, Serialize};
use std::os::unix::net::UnixStream;
use tokio::sync::oneshot;

/// The settings of a vhost-user-blk socket.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Options {
    /// The name of a volume, or `VOLUME@SNAPSHOT`.
    pub volume: String,
    /// The serial number that the guest sees.
    pub serial: String,
    /// Whether the guest can only read.
    pub read_only: bool,
    /// The volume or snapshot that had the name when the socket was created.
    pub target: Target,
}

/// All vhost-user-blk devices of a shard.
#[derive(Default)]
pub struct VhostUser {
    devices: Map<u64, Device>,
    next_device: u64,
    /// The devices that may have requests to take, interrupts to send or a timer. Idle devices cost nothing.
    active: Vec<u64>,
}

impl VhostUser {
    /// Creates a device for the hypervisor at the other end of `socket`, and returns its number. `opened` receives the
    /// result once the device's size is known. The hypervisor has tried `moves` other shards.
    fn connect(
        &mut self,
        cx: &mut Context,
        socket: UnixStream,
        Options { volume, serial, read_only, target }: Options,
        moves: u8,
        opened: oneshot::Sender<Result<(), Refusal>>,
    ) -> Result<u64, Refusal> {
        let client = ClientId::of_unix_peer(&socket, cx.hub.records.boot());
        let client = client.map_err(|error| format!("cannot identify the hypervisor: {error}"))?;
        let key = Key::of_guest(client, volume);
        cx.hub.check_shard(&key, moves)?;
        let id = self.next_device;
        self.next_device += 1;
        let disk = crate::virtio::Disk { serial, read_only, ..crate::virtio::Disk::default() };
        self.devices.insert(id, Device::open(cx, id, socket, key, target, disk, opened));
        self.activate(id);
        Ok(id)
    }

    fn disconnect(&mut self, cx: &mut Context, id: u64, ending: Ending) {
        if let Some(device) = self.devices.remove(&id) {
            device.close(cx, ending);
        }
    }

    /// Closes the device that has `volume` open, even if it has requests in flight.
    pub fn revoke(&mut self, cx: &mut Context, volume: &str) {
        if let Some((&id, _)) = self.devices.iter().find(|(_, device)| device.volume() == volume) {
            self.disconnect(cx, id, Ending::Interrupted);
        }
    }

    /// Stops taking requests from the devices of `volume` whose hypervisors have hung up. A write that a dead
    /// hypervisor has left in its queue could otherwise undo the writes of its successor.
    pub(super) fn supersede_dead(&mut self, cx: &Context, volume: VolumeId) {
        for device in self.devices.values_mut() {
            device.supersede_if_dead(cx, volume);
        }
    }

    /// Returns the volume and the state of each device.
    #[must_use]
    pub fn states(&self) -> Vec<(String, State)> {
        self.devices.values().map(|device| (device.volume().to_owned(), device.state())).collect()
    }

    /// Adds a device that is about to be changed to the active ones, so that this iteration serves it, and returns it.
    fn activate(&mut self, id: u64) -> Option<&mut Device> {
        let device = self.devices.get_mut(&id)?;
        if !device.is_active {
            device.is_active = true;
            self.active.push(id);
        }
        Some(device)
    }

    fn for_each_active(&mut self, mut action: impl FnMut(&mut Device)) {
        for id in &self.active {
            if let Some(device) = self.devices.get_mut(id) {
                action(device);
            }
        }
    }

    /// Handles a notification from a guest on the eventfd `kick`.
    pub fn kicked(&mut self, cx: &mut Context, id: u64, queue: u8, kick: Fd) {
        if let Some(device) = self.activate(id) {
            device.kicked(cx, queue, kick);
        }
    }

    pub(super) fn complete(
        &mut self,
        id: u64,
        queue: u8,
        request: crate::virtio::Request,
        result: Result<GuestReply, GuestError>,
    ) {
        if let Some(device) = self.activate(id) {
            device.complete(queue, request, result);
        }
    }

    pub(super) fn begin_iteration(&mut self, cx: &mut Context) {
        self.for_each_active(|device| device.retry_if_due(cx));
    }

    pub(super) fn next_wake(&self) -> Time {
        let active = self.active.iter().filter_map(|id| self.devices.get(id));
        active.map(Device::next_wake).min().unwrap_or(Time::NEVER)
    }

    pub(super) fn resume(&mut self, cx: &mut Context) {
        self.for_each_active(|device| device.take_requests(cx));
    }

    /// Sends the interrupts at the end of an iteration. Only the devices that have a timer stay active.
    pub(super) fn flush(&mut self, cx: &mut Context) {
        self.active.retain(|id| {
            let Some(device) = self.devices.get_mut(id) else { return false };
            device.flush(cx);
            device.is_active = device.next_wake() != Time::NEVER;
            device.is_active
        });
    }
}

impl FrontEnd for VhostUser {
    fn permit(&mut self, cx: &mut Context, client: u64, info: &ExportInfo) -> bool {
        let Some(device) = self.activate(client) else { return false };
        device.permit(cx, info)
    }

    fn opened(&mut self, cx: &mut Context, client: u64, result: Result<Disk, Refusal>) {
        if let Some(device) = self.activate(client) {
            device.opened(cx, result);
        }
    }

    fn resized(&mut self, client: u64, size: u64) {
        if let Some(device) = self.activate(client) {
            device.resize(size);
        }
    }

    fn fenced(&mut self, client: u64) {
        if let Some(device) = self.activate(client) {
            device.fence();
        }
    }

    fn closed(&mut self, cx: &mut Context, client: u64) {
        if let Some(device) = self.activate(client) {
            device.opened(cx, Err(String::from("this host stopped serving the volume").into()));
        }
    }
}
