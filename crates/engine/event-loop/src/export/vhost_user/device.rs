//! One vhost-user-blk device on the shard: its export, its queues and their notifications.
//!
//! The *shard* is the event loop thread that serves the volume, and the *export* is the device's use of that volume.
//! The thread of the hypervisor's connection creates and configures the device through the shard's mailbox. The guest
//! announces requests on a queue's *kick* eventfd. In each iteration, the event loop calls `take_requests`, which
//! submits them within the export's *credit* of requests and bytes, and `flush`, which interrupts the guest through the
//! *call* eventfd.
//!
//! A guest that blockd has a record of is already running, and resumes. If the volume has changed behind it, the device
//! is *fenced* and all its requests fail.

use crate::clients::{Disk, Key};
use crate::export::front_end::Context;
use crate::export::hub::{Ending, Refusal};
use crate::export::requester::{Protocol, Requester};
use crate::ring::Fd;
use crate::ring::tag::Tag;
use crate::virtio::{Fault, Inflight, Layout, Memory, Next, Queue};
use node::{ExportInfo, ResumePoint};
use proto::{BranchId, ExportId, Generation, Span, Time, VolumeId};
use replication::{GuestError, GuestReply};
use rustix::net::SendFlags;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::Write;
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use tokio::sync::oneshot;

/// The delay before a guest that is already running tries again to open its volume.
const RETRY_INTERVAL: Span = Span::millis(200);
/// The number of descriptors after which a device yields to the next event loop iteration. It keeps a guest that sends
/// a stream of long or invalid requests from delaying the others by more than about a millisecond.
const DESCRIPTORS_PER_ITERATION: u64 = 4096;
/// `VHOST_USER_BACKEND_CONFIG_CHANGE_MSG`: the request, the flags with protocol version 1, and the payload's length.
const CONFIG_CHANGE: [u32; 3] = [2, 1, 0];

/// The state of a device, for `volume attach --list`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum State {
    /// The volume is not open yet.
    Opening,
    /// The device serves requests.
    Connected,
    /// The volume has changed behind the guest, and all requests fail.
    Fenced,
    /// The guest has violated the format of a queue, or its memory has failed.
    Failed(Fault),
}

/// The object that a socket serves, regardless of its name.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Target {
    /// A volume. It keeps its ID when it is rolled back.
    Volume(VolumeId),
    /// A snapshot, by its branch (a volume's line of history) and the generation (an interval of it) that it has ended.
    Snapshot(BranchId, Generation),
}

/// The device's hold on its volume.
#[derive(Clone, Copy)]
enum Volume {
    Opening(ExportId),
    Open(ExportId),
    Closed { retry_at: Time },
}

/// One queue, from the first message that names it.
#[derive(Default)]
struct Slot {
    /// The queue and the eventfd on which the guest notifies it, while it is started.
    running: Option<(Queue, Fd)>,
    /// The eventfd that interrupts the guest.
    call: Option<File>,
    enabled: bool,
    /// Whether the hypervisor has hung up, and another client has opened the volume since.
    is_superseded: bool,
    fault: Option<Fault>,
    /// Whether the queue may hold requests that have not been taken.
    has_requests: bool,
    /// Whether requests have completed in this iteration.
    has_completions: bool,
    /// Receives the queue's base once its requests in flight have completed.
    stopped: Option<oneshot::Sender<Option<u16>>>,
}

impl Slot {
    /// Returns the queue if a request should be taken from it.
    fn source(&mut self) -> Option<&mut Queue> {
        // A write that a dead hypervisor has left in the queue could undo the writes of its successor.
        if self.is_superseded || self.fault.is_some() {
            return None;
        }
        let (queue, _) = self.running.as_mut()?;

        // The queue's base is past the requests that have left the ring, so they must complete before the queue stops.
        let wanted =
            if self.stopped.is_some() { queue.has_unstarted() } else { self.enabled && self.has_requests };
        if wanted { Some(queue) } else { None }
    }

    /// Stops the queue, and reports its base: the position at which the next user of the queue must continue.
    fn finish_stop(&mut self, cx: &mut Context) {
        self.fault = None;
        let mut base = None;
        if let Some((queue, kick)) = self.running.take() {
            cx.ring.close(kick);
            base = Some(queue.base());
        }
        if let Some(stopped) = self.stopped.take() {
            // Sending fails only if the connection's thread has stopped waiting.
            let _ = stopped.send(base);
        }
    }

    fn interrupt(&self) {
        // A write to a full counter would block the shard, unless the hypervisor has made the eventfd non-blocking. An
        // interrupt is already pending then.
        if let Some(mut call) = self.call.as_ref().filter(|call| crate::sys::is_writable(call)) {
            let _ = call.write(&1_u64.to_ne_bytes());
        }
    }
}

pub(super) struct Device {
    id: u64,
    /// The connection of the hypervisor, which another thread serves.
    socket: UnixStream,
    key: Key,
    target: Target,
    volume: Volume,
    /// Set while the hypervisor's handshake waits for the volume.
    opened: Option<oneshot::Sender<Result<(), Refusal>>>,
    disk: crate::virtio::Disk,
    memory: Memory,
    slots: Vec<Slot>,
    /// The queue that is served first, which rotates so that all share the credit.
    first_slot: usize,
    /// The time of the latest iteration in which the device took requests, and the descriptors that it read then.
    budget_time: Time,
    descriptors_read: u64,
    /// Whether the budget has left requests for the next iteration.
    yielded: bool,
    /// Whether requests have been left in the queues for lack of credit. They are then sorted before any of them starts.
    is_backlogged: bool,
    /// The socket for messages to the hypervisor.
    backchannel: Option<OwnedFd>,
    /// The size that the hypervisor has read last, in bytes.
    known_size: u64,
    is_fenced: bool,
    has_logged_fault: bool,
    /// Whether the device is in the list of active devices.
    pub is_active: bool,
}

/// The life of the export.
impl Device {
    pub fn open(
        cx: &mut Context,
        id: u64,
        socket: UnixStream,
        key: Key,
        target: Target,
        disk: crate::virtio::Disk,
        opened: oneshot::Sender<Result<(), Refusal>>,
    ) -> Device {
        let mut device = Device {
            id,
            socket,
            key,
            target,
            volume: Volume::Closed { retry_at: Time::ZERO },
            opened: Some(opened),
            disk,
            memory: Memory::default(),
            slots: Vec::new(),
            first_slot: 0,
            budget_time: Time::ZERO,
            descriptors_read: 0,
            yielded: false,
            is_backlogged: false,
            backchannel: None,
            known_size: 0,
            is_fenced: false,
            has_logged_fault: false,
            is_active: false,
        };
        // QEMU stops its whole guest while it waits for a reply. A guest that is already running is therefore shown the
        // disk that it knows at once, and only its requests wait for the volume.
        if let Some(known) = cx.hub.records.get(&device.key) {
            device.known_size = known.size;
            device.describe(known);
        }
        device.retry_if_due(cx);
        device
    }

    /// Starts to open the volume if it is closed and the next attempt is due.
    pub fn retry_if_due(&mut self, cx: &mut Context) {
        if matches!(self.volume, Volume::Closed { retry_at } if retry_at <= cx.hub.now) {
            match cx.hub.open((Protocol::VhostUser, self.id), self.key.clone()) {
                Ok(export) => self.volume = Volume::Opening(export),
                Err(refusal) => self.opened(cx, Err(refusal)),
            }
        }
    }

    /// Refuses a new guest if the socket's name has passed to another volume or snapshot. A running guest resumes by
    /// the IDs in its record instead of the name.
    pub fn permit(&mut self, cx: &Context, info: &ExportInfo) -> bool {
        let found = match info.point {
            ResumePoint::Snapshot { branch, generation, .. } => Target::Snapshot(branch, generation),
            ResumePoint::Volume { .. } | ResumePoint::Fenced => Target::Volume(info.volume),
        };
        let is_running_guest = self.opened.is_none();
        if is_running_guest || self.target == found {
            return true;
        }

        let name = &self.key.volume;
        let message = format!(
            "the socket belongs to an earlier volume or snapshot named {name}. To serve the current one, run \
             `blockctl volume detach {name}` and attach it again"
        );
        self.opened(cx, Err(message.into()));
        false
    }

    /// Handles the result of an open, or the loss of the export.
    pub fn opened(&mut self, cx: &Context, result: Result<Disk, Refusal>) {
        match (result, self.volume) {
            (Ok(disk), Volume::Opening(export)) => {
                self.volume = Volume::Open(export);
                self.describe(disk);
            }
            (Ok(_), _) => unreachable!("only an export that is opening becomes ready"),
            (Err(refusal), _) => {
                // A configured device cannot move. Its hypervisor reconnects instead, as after a restart of blockd.
                if self.opened.is_none() && refusal.next_shard(0).is_some() {
                    tracing::warn!(
                        volume = self.key.volume,
                        "disconnecting a hypervisor: another shard has the volume"
                    );
                    let _ = self.socket.shutdown(Shutdown::Both);
                }

                // A new guest is refused for good. A running one keeps its disk, and its requests wait for the retry.
                let retry_at = if self.opened.is_some() { Time::NEVER } else { cx.hub.now + RETRY_INTERVAL };
                self.volume = Volume::Closed { retry_at };
                self.end_handshake(Err(refusal));
            }
        }
    }

    /// Adopts the properties of `disk`, and lets the hypervisor's handshake continue.
    fn describe(&mut self, disk: Disk) {
        self.disk.read_only |= disk.read_only;
        self.resize(disk.size);
        self.end_handshake(Ok(()));
    }

    fn end_handshake(&mut self, result: Result<(), Refusal>) {
        if let Some(opened) = self.opened.take() {
            let _ = opened.send(result);
        }
    }

    pub fn resize(&mut self, size: u64) {
        self.disk.size = size;
        self.announce_size();
    }

    /// Asks the hypervisor to read the configuration again. QEMU ignores that while the device is stopped, so this is
    /// repeated when it starts.
    fn announce_size(&self) {
        let is_started = self.slots.iter().any(|slot| slot.running.is_some());
        let is_outdated = self.known_size != self.disk.size;
        if is_started
            && is_outdated
            && let Some(socket) = &self.backchannel
        {
            let message = CONFIG_CHANGE.map(u32::to_ne_bytes).concat();
            if let Err(error) = rustix::net::send(socket, &message, SendFlags::DONTWAIT | SendFlags::NOSIGNAL)
            {
                tracing::warn!(volume = self.key.volume, %error, "cannot report the new size to the hypervisor");
            }
        }
    }

    /// Notes the fence for status reports. It is the state machine that fails the requests.
    pub fn fence(&mut self) {
        self.is_fenced = true;
    }

    /// Stops taking requests if the device can write to `volume` and its hypervisor has hung up.
    ///
    /// The queues outlive the hypervisor until the connection's thread notices its death and closes the device.
    pub fn supersede_if_dead(&mut self, cx: &Context, volume: VolumeId) {
        if matches!(self.volume, Volume::Open(export) if cx.hub.can_write(export, volume))
            && crate::sys::has_hung_up(&self.socket)
        {
            for slot in &mut self.slots {
                slot.is_superseded = true;
            }
        }
    }

    pub fn close(self, cx: &mut Context, ending: Ending) {
        for slot in &self.slots {
            if let Some((_, kick)) = slot.running {
                cx.ring.close(kick);
            }
        }
        if let Volume::Opening(export) | Volume::Open(export) = self.volume {
            cx.hub.release(export, ending);
        }
    }

    pub fn volume(&self) -> &str {
        &self.key.volume
    }

    pub fn state(&self) -> State {
        match (self.volume, self.slots.iter().find_map(|slot| slot.fault)) {
            _ if self.is_fenced => State::Fenced,
            _ if self.memory.guard.has_faulted() => State::Failed(Fault::MemoryLost),
            (_, Some(fault)) => State::Failed(fault),
            (Volume::Open(_), None) => State::Connected,
            (Volume::Opening(_) | Volume::Closed { .. }, None) => State::Opening,
        }
    }

    pub fn next_wake(&self) -> Time {
        match self.volume {
            Volume::Closed { retry_at } => retry_at,
            Volume::Open(_) if self.yielded => Time::ZERO,
            Volume::Open(_) | Volume::Opening(_) => Time::NEVER,
        }
    }
}

/// The configuration by the hypervisor.
impl Device {
    pub fn offered_features(&self) -> u64 {
        self.disk.offered_features()
    }

    /// Returns the configuration space, and notes that the hypervisor knows the current size.
    pub fn read_config(&mut self) -> Vec<u8> {
        self.known_size = self.disk.size;
        self.disk.config().into()
    }

    /// Applies the accepted features and the memory map. Requests in flight hold only guest addresses, so they continue
    /// in the new map.
    pub fn configure(&mut self, features: u64, memory: Memory) {
        self.disk.accepted_features = features;
        self.memory = memory;
    }

    pub fn set_backchannel(&mut self, socket: OwnedFd) {
        self.backchannel = Some(socket);
    }

    /// Returns the slot of a queue, which is created if necessary.
    fn slot(&mut self, index: u8) -> &mut Slot {
        self.slots.resize_with(self.slots.len().max(usize::from(index) + 1), Slot::default);
        &mut self.slots[usize::from(index)]
    }

    pub fn set_call(&mut self, index: u8, call: Option<File>) {
        let slot = self.slot(index);
        slot.call = call;
        // The latest interrupt may have gone to the previous eventfd.
        if slot.running.is_some() {
            slot.interrupt();
        }
    }

    pub fn set_enabled(&mut self, index: u8, enabled: bool) {
        self.slot(index).enabled = enabled;
    }

    /// Starts a queue, or replaces the eventfd of one that is running. The guest chooses the layout, so an invalid one
    /// only leaves the queue stopped.
    pub fn start(
        &mut self,
        cx: &mut Context,
        index: u8,
        kick: File,
        layout: Result<Layout, Fault>,
        base: u16,
        inflight: Option<&Inflight>,
    ) {
        let queue = match self.slot(index).running.take() {
            Some((queue, old_kick)) => {
                cx.ring.close(old_kick);
                Ok(queue)
            }
            None => layout.and_then(|layout| {
                Queue::start(&self.memory, &self.disk, layout, base, inflight.map(|all| (all, index.into())))
            }),
        };
        let queue = match queue {
            Ok(queue) => queue,
            Err(fault) => return self.fail(index, fault),
        };

        let kick = cx.ring.add(kick.into());
        cx.ring.event(kick, Tag::Kick { device: self.id, queue: index, kick });
        let slot = self.slot(index);
        slot.running = Some((queue, kick));
        slot.has_requests = true;
        // An earlier process may have died between a completion and its interrupt.
        slot.interrupt();
        if index == 0 {
            self.announce_size();
        }
    }

    /// Stops taking requests from a queue. `stopped` receives its base, or `None` if it was not running.
    pub fn stop(&mut self, index: u8, stopped: oneshot::Sender<Option<u16>>) {
        self.slot(index).stopped = Some(stopped);
    }
}

/// The data path.
impl Device {
    pub fn kicked(&mut self, cx: &mut Context, index: u8, kick: Fd) {
        let device = self.id;
        let slot = self.slot(index);
        // Closing an eventfd also completes its wait.
        if slot.running.as_ref().is_some_and(|(_, current)| *current == kick) {
            slot.has_requests = true;
            cx.ring.event(kick, Tag::Kick { device, queue: index, kick });
        }
    }

    /// Submits requests until the queues are empty, or the credit or the iteration's budget is used up.
    pub fn take_requests(&mut self, cx: &mut Context) {
        self.yielded = false;
        let Volume::Open(export) = self.volume else { return };
        // During a shutdown, the requests stay in their queues for the next process.
        if cx.hub.draining {
            return;
        }

        // This function can run several times per iteration, and the budget is renewed only the first time.
        if self.budget_time != cx.hub.now {
            self.budget_time = cx.hub.now;
            self.descriptors_read = 0;
        }

        // Requests that have left the ring must complete before their queue can stop. Behind a volume's limit, that would
        // pause the guest for long.
        let sorts_requests = self.is_backlogged && !cx.hub.has_limits(export);

        for position in (self.first_slot..self.slots.len()).chain(0..self.first_slot) {
            let index = u8::try_from(position).expect("a queue's index has eight bits");
            // A queue that is stopping must not take further requests from its ring.
            let mut looks_ahead = sorts_requests && self.slots[position].stopped.is_none();
            while let Some(queue) = self.slots[position].source() {
                self.yielded = self.descriptors_read >= DESCRIPTORS_PER_ITERATION;
                let has_credit = cx.hub.has_credit(export);
                if self.yielded || !has_credit {
                    self.is_backlogged |= !has_credit;
                    self.first_slot = (position + 1) % self.slots.len();
                    return;
                }

                let before = queue.descriptors_read();
                if looks_ahead {
                    let result = queue.look_ahead(&self.memory);
                    self.descriptors_read += queue.descriptors_read() - before;
                    looks_ahead = result == Ok(true);
                    if let Err(fault) = result {
                        self.fail(index, fault);
                    }
                    continue;
                }

                let next = queue.take(&self.memory, &self.disk);
                self.descriptors_read += queue.descriptors_read() - before;
                match next {
                    Ok(Next::Operation(request, op)) => {
                        cx.hub.submit(
                            export,
                            Requester::VhostUser { device: self.id, queue: index, request },
                            op,
                        );
                    }
                    Ok(Next::Completed) => self.slots[position].has_completions = true,
                    Ok(Next::Empty) => self.slots[position].has_requests = false,
                    Err(fault) => self.fail(index, fault),
                }
            }
        }
        self.is_backlogged = false;
    }

    pub fn complete(
        &mut self,
        index: u8,
        request: crate::virtio::Request,
        result: Result<GuestReply, GuestError>,
    ) {
        let slot = &mut self.slots[usize::from(index)];
        let (queue, _) = slot.running.as_mut().expect("a queue stops only when it has no request in flight");
        slot.has_completions = true;
        if let Err(fault) = queue.complete(&self.memory, request, result) {
            self.fail(index, fault);
        }
    }

    /// Stops taking requests from a queue until the hypervisor restarts it.
    fn fail(&mut self, index: u8, fault: Fault) {
        self.slot(index).fault = Some(fault);
        // A guest could otherwise fill the log by resetting its device in a loop.
        if !self.has_logged_fault {
            self.has_logged_fault = true;
            tracing::warn!(volume = self.key.volume, queue = index, %fault, "virtqueue stopped; see blockctl volume attach --list");
        }
    }

    /// Sends at most one interrupt per queue, and finishes the stops that can be.
    pub fn flush(&mut self, cx: &mut Context) {
        for slot in &mut self.slots {
            if let Some((queue, _)) = &mut slot.running
                && std::mem::take(&mut slot.has_completions)
                && queue.needs_interrupt(&self.memory)
            {
                slot.interrupt();
            }
            if slot.stopped.is_none() {
                continue;
            }

            // A queue stops only when all its requests have completed. After a live migration, a late write of the source
            // could otherwise land on top of the target's.
            let is_busy = slot.running.as_ref().is_some_and(|(queue, _)| queue.in_flight() > 0);
            if is_busy {
                // The hypervisor pauses the guest until then, so the requests must not wait for the volume's limits.
                if let Volume::Open(export) = self.volume {
                    cx.hub.expedite(export);
                }
            } else if slot.source().is_none() {
                slot.finish_stop(cx);
            }
        }
    }
}
