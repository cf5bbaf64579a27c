//! One running virtqueue, from which a vhost-user-blk device takes a guest's requests.
//!
//! The guest's *driver* puts the *head* of each request, the index of its first descriptor, into the *available ring*.
//! The device *publishes* a finished request by putting its head into the *used ring*.
//!
//! Unfinished requests must survive a restart of blockd. With *inflight tracking*, a tracker marks them in memory that
//! the hypervisor keeps. Without it, the used index is all that survives. Such a queue therefore publishes its requests
//! in their original order, so that exactly those from that index on are unfinished.

use crate::virtio::chain::{self, Buffers, QUEUE_SIZE_MAX, Table};
use crate::virtio::fault::Fault;
use crate::virtio::inflight::Tracker;
use crate::virtio::memory::Layout;
use crate::virtio::request::{Decoded, Status, peek_range};
use crate::virtio::waiting::Waiting;
use crate::virtio::{Disk, Inflight, Memory, Request};
use replication::{GuestError, GuestOp, GuestReply};
use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use virtio_queue::{QueueOwnedT, QueueT};
use vm_memory::GuestAddress;

/// The result of [`Queue::take`].
#[derive(Debug)]
pub enum Next {
    /// The queue is empty, and the driver will send a notification with its next request.
    Empty,
    /// A request needed no I/O or was invalid, and has been completed.
    Completed,
    /// A request needs this operation.
    Operation(Request, GuestOp),
}

/// A split virtqueue of a block device.
pub struct Queue {
    ring: virtio_queue::Queue,
    tracker: Option<Tracker>,
    /// The heads that an earlier process left unfinished, oldest first.
    recovered: VecDeque<u16>,
    waiting: Waiting,
    /// Without a tracker, the requests that are not in the used ring yet, oldest first. A finished one has its head and
    /// the number of bytes written.
    unpublished: VecDeque<Option<(u16, u32)>>,
    in_flight: usize,
    descriptors_read: u64,
    /// Buffer lists that are kept to avoid allocation.
    input: Buffers,
    spare_outputs: Vec<Buffers>,
}

impl Queue {
    /// Starts a queue at position `base` of the available ring. `inflight` holds the device's region and the index of
    /// this queue. If the queue fits into it, the queue continues exactly where an earlier process stopped, and `base`
    /// is ignored.
    ///
    /// # Errors
    /// Fails if the layout is invalid or outside `memory`.
    pub fn start(
        memory: &Memory,
        disk: &Disk,
        layout: Layout,
        base: u16,
        inflight: Option<(&Inflight, u16)>,
    ) -> Result<Queue, Fault> {
        let mut ring = build_ring(layout).map_err(|_| Fault::Layout)?;
        ring.set_event_idx(disk.has_event_index());
        ring.set_ready(true);
        if !memory.access(|guest| ring.is_valid(guest))? {
            return Err(Fault::Address);
        }
        let used = memory.access(|guest| ring.used_idx(guest, Ordering::Acquire))?.map_err(ring_fault)?.0;

        // QEMU 10.0.13 gives its guests queues of 1,024 descriptors, but sizes the region for 128. Such a queue works
        // without a tracker. Its size changes only with a reset, so the next process makes the same choice.
        let mut tracker =
            inflight.and_then(|(region, index)| region.tracker(&memory.guard, index, layout.size));
        let mut recovered = Vec::new();
        let mut next_available = base;
        if let Some(tracker) = &mut tracker {
            recovered = tracker.recover(used);
            // Every request that was ever taken is either in the used ring or unfinished.
            next_available = used.wrapping_add(u16::try_from(recovered.len()).expect("at most the size"));
        }
        ring.set_next_avail(next_available);
        ring.set_next_used(used);

        Ok(Queue {
            ring,
            tracker,
            recovered: recovered.into(),
            waiting: Waiting::default(),
            unpublished: VecDeque::new(),
            in_flight: 0,
            descriptors_read: 0,
            input: Buffers::default(),
            spare_outputs: Vec::new(),
        })
    }

    /// Takes the next request. Those that an earlier process left unfinished come first.
    ///
    /// # Errors
    /// Fails if the driver has violated the format. Afterwards, only the requests in flight may be completed.
    pub fn take(&mut self, memory: &Memory, disk: &Disk) -> Result<Next, Fault> {
        let Some(head) = self.next_head(memory)? else { return Ok(Next::Empty) };
        let (output, status_address) = self.walk(memory, head)?;
        let mut request = Request { head, output, status_address, position: self.reserve_position()? };

        let capacity = request.output.len();
        let status = match request.decode(memory, disk, &mut self.input) {
            Ok(Decoded::Submit(op)) => {
                self.in_flight += 1;
                return Ok(Next::Operation(request, op));
            }
            Ok(Decoded::Done) => Status::Ok,
            Err(status) => status,
        };
        self.publish(memory, request, capacity, status)?;
        Ok(Next::Completed)
    }

    /// Moves the next request of the ring to those that wait, where a small one can overtake large ones. Returns false if
    /// there is none, or if it must keep its place.
    ///
    /// # Errors
    /// Fails as [`Queue::take`] does.
    pub fn look_ahead(&mut self, memory: &Memory) -> Result<bool, Fault> {
        // Without a tracker, requests are published in order, so overtaking would gain nothing. The limit stops a driver
        // that offers the same head again and again.
        let has_room = self.waiting.is_open() && self.waiting.len() < self.ring.size().into();
        if self.tracker.is_none() || !self.recovered.is_empty() || !has_room {
            return Ok(false);
        }

        let Some(head) = self.pop_ring(memory)? else { return Ok(false) };
        let (output, _) = self.walk(memory, head)?;
        self.waiting.push(head, peek_range(memory, &mut self.input, &output));
        self.spare_outputs.push(output);
        Ok(true)
    }

    /// Reads a request's readable buffers into `self.input`. Returns the writable ones, and the address of the status byte.
    fn walk(&mut self, memory: &Memory, head: u16) -> Result<(Buffers, u64), Fault> {
        let mut output = self.spare_outputs.pop().unwrap_or_default();
        let table = Table { address: self.ring.desc_table(), entries: self.ring.size().into() };
        self.descriptors_read += chain::walk(memory, table, head, &mut self.input, &mut output)? as u64;
        let status_address = output.pop_byte().ok_or(Fault::NoStatus)?;
        Ok((output, status_address))
    }

    /// Returns the position in the used ring for the next request. Without a tracker, it also reserves that position.
    fn reserve_position(&mut self) -> Result<u16, Fault> {
        let waiting = u16::try_from(self.unpublished.len()).ok().filter(|count| *count < self.ring.size());
        let position = self.ring.next_used().wrapping_add(waiting.ok_or(Fault::AvailableIndex)?);
        if self.tracker.is_none() {
            self.unpublished.push_back(None);
        }
        Ok(position)
    }

    /// Takes the head of the request that is to start next.
    fn next_head(&mut self, memory: &Memory) -> Result<Option<u16>, Fault> {
        match self.recovered.pop_front().or_else(|| self.waiting.pop()) {
            Some(head) => Ok(Some(head)),
            None => self.pop_ring(memory),
        }
    }

    /// Takes the next head from the available ring, and marks it as unfinished.
    fn pop_ring(&mut self, memory: &Memory) -> Result<Option<u16>, Fault> {
        let pop = |ring: &mut virtio_queue::Queue| -> Result<Option<u16>, Fault> {
            let head = memory.access(|guest| {
                ring.iter(guest).map(|mut chains| chains.next().map(|chain| chain.head_index()))
            })?;
            head.map_err(ring_fault)
        };
        let mut head = pop(&mut self.ring)?;
        if head.is_none() {
            // The driver may have added a request before it saw that a notification is wanted.
            memory.access(|guest| self.ring.enable_notification(guest))?.map_err(ring_fault)?;
            self.log_used_ring(memory);
            head = pop(&mut self.ring)?;
        }
        let Some(head) = head else { return Ok(None) };

        // The guest has chosen the head, and the tracker has entries only for valid ones.
        if head >= self.ring.size() {
            return Err(Fault::DescriptorIndex);
        }
        if let Some(tracker) = &mut self.tracker {
            tracker.begin(head);
        }
        Ok(Some(head))
    }

    /// Writes the result of a request that [`Queue::take`] has returned, and hands it back to the driver.
    ///
    /// # Errors
    /// Fails if the status byte or the used ring is outside `memory`.
    pub fn complete(
        &mut self,
        memory: &Memory,
        mut request: Request,
        result: Result<GuestReply, GuestError>,
    ) -> Result<(), Fault> {
        self.in_flight -= 1;
        let capacity = request.output.len();
        let succeeded = match result {
            Ok(GuestReply::Read(pieces)) => request.deliver(memory, &pieces).is_ok(),
            result => result.is_ok(),
        };
        self.publish(memory, request, capacity, if succeeded { Status::Ok } else { Status::IoError })
    }

    /// Completes a request whose writable buffers initially held `capacity` bytes besides the status.
    fn publish(
        &mut self,
        memory: &Memory,
        request: Request,
        capacity: usize,
        status: Status,
    ) -> Result<(), Fault> {
        let Request { head, output, status_address, position } = request;
        let written = u32::try_from(capacity - output.len() + 1).unwrap_or(u32::MAX);
        self.spare_outputs.push(output);
        memory.write(status_address, &[status as u8])?;
        if self.tracker.is_some() {
            return self.add_used(memory, head, written);
        }

        // The used ring can fail halfway through an update, after which the positions no longer match.
        let index = usize::from(position.wrapping_sub(self.ring.next_used()));
        *self.unpublished.get_mut(index).ok_or(Fault::Address)? = Some((head, written));
        // A request that has finished early waits for all older ones.
        while let Some(&Some((head, written))) = self.unpublished.front() {
            self.add_used(memory, head, written)?;
            self.unpublished.pop_front();
        }
        Ok(())
    }

    fn add_used(&mut self, memory: &Memory, head: u16, written: u32) -> Result<(), Fault> {
        // The tracker's two steps let the next process tell whether a crash came before or after the update of the ring.
        if let Some(tracker) = &self.tracker {
            tracker.publishing(head);
        }
        memory.access(|guest| self.ring.add_used(guest, head, written))?.map_err(ring_fault)?;
        if let Some(tracker) = &self.tracker {
            tracker.published(head, self.ring.next_used());
        }
        self.log_used_ring(memory);
        Ok(())
    }

    /// Marks the used ring as changed, so that a live migration copies it again.
    fn log_used_ring(&self, memory: &Memory) {
        // Two 16-bit fields, the entries, and the 16-bit event index.
        memory.mark_dirty(self.ring.used_ring(), 4 + 8 * u64::from(self.ring.size()) + 2);
    }

    /// Returns whether the driver wants an interrupt for the requests that were completed since the last call.
    pub fn needs_interrupt(&mut self, memory: &Memory) -> bool {
        matches!(memory.access(|guest| self.ring.needs_notification(guest)), Ok(Ok(true)))
    }

    /// Returns whether a request has left the available ring but has not started. It may be one of an earlier process.
    #[must_use]
    pub fn has_unstarted(&self) -> bool {
        !self.recovered.is_empty() || self.waiting.len() > 0
    }

    /// Returns the number of requests that wait for [`Queue::complete`].
    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// Returns the position in the available ring at which a successor must start.
    #[must_use]
    pub fn base(&self) -> u16 {
        self.ring.next_avail()
    }

    /// Returns the number of descriptors that the queue has read so far, as a measure of CPU time.
    #[must_use]
    pub fn descriptors_read(&self) -> u64 {
        self.descriptors_read
    }
}

fn build_ring(layout: Layout) -> Result<virtio_queue::Queue, virtio_queue::Error> {
    let mut ring = virtio_queue::Queue::new(QUEUE_SIZE_MAX)?;
    ring.try_set_size(layout.size)?;
    ring.try_set_desc_table_address(GuestAddress(layout.descriptors))?;
    ring.try_set_avail_ring_address(GuestAddress(layout.available))?;
    ring.try_set_used_ring_address(GuestAddress(layout.used))?;
    Ok(ring)
}

fn ring_fault(error: virtio_queue::Error) -> Fault {
    match error {
        virtio_queue::Error::InvalidAvailRingIndex => Fault::AvailableIndex,
        _ => Fault::Address,
    }
}
