//! The front end for kernel block devices.
//!
//! blockd's control thread opens and closes mappings for `blockd-map`, on the *shard* (event loop thread) that serves
//! the volume. A device is *fenced* if the volume has changed behind it. Its page cache is then outdated, and all
//! requests fail.
//!
//! A *mapping* keeps a volume open for one kernel device, and reports its size and whether it is fenced. The privileged
//! `blockd-map` process creates the device. With ublk, the requests arrive here. With kernel NBD and FUSE, they arrive
//! on an NBD connection that has the same [`ClientId`] as the mapping.

mod ublk;

use super::hub::{Ending, Refusal};
use crate::clients::{ClientId, Disk, Key};
use crate::export::front_end::{Context, FrontEnd};
use crate::export::requester::Protocol;
use crate::ring::tag::Tag;
use crate::ring::{Errno, Ring};
use proto::{ExportId, Map};
use replication::{GuestError, GuestReply};
use std::io;
use tokio::sync::watch;
use ublk::Ublk;

/// The state of a mapping's volume.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum State {
    /// The volume is not open yet.
    Opening,
    /// The volume is open.
    Open {
        /// The size in bytes.
        size: u64,
        /// True for a snapshot.
        read_only: bool,
        /// Whether the volume has changed behind the device, so that all requests fail.
        fenced: bool,
    },
    /// The volume could not be opened, for the given reason. The mapping no longer exists.
    Refused(String),
    /// The mapping no longer exists, and must be opened on the shard with this index.
    OtherShard(u8),
}

impl State {
    fn after(refusal: Refusal, moves: u8) -> State {
        refusal.next_shard(moves).map_or(State::Refused(refusal.message), State::OtherShard)
    }
}

struct Mapping {
    export: ExportId,
    state: watch::Sender<State>,
    /// The number of times that the mapping has moved to another shard.
    moves: u8,
}

/// All mappings of a shard, by the id that `blockd-map` has chosen.
#[derive(Default)]
pub struct Mappings {
    open: Map<u64, Mapping>,
    /// The ublk devices. A device outlives its mapping until the kernel has stopped it.
    devices: Map<u64, Ublk>,
}

impl Mappings {
    /// Opens a mapping unless it is open already, and returns a receiver of its state. It has moved `moves` times.
    pub fn open(&mut self, cx: &mut Context, id: u64, volume: String, moves: u8) -> watch::Receiver<State> {
        if let Some(mapping) = self.open.get(&id) {
            return mapping.state.subscribe();
        }
        let key = Key::of_guest(ClientId::Mapping { boot: cx.hub.records.boot().into(), id }, volume);
        match cx.hub.check_shard(&key, moves).and_then(|()| cx.hub.open((Protocol::Mapping, id), key)) {
            Ok(export) => {
                let (state, receiver) = watch::channel(State::Opening);
                self.open.insert(id, Mapping { export, state, moves });
                receiver
            }
            Err(refusal) => watch::channel(State::after(refusal, moves)).1,
        }
    }

    /// Closes a mapping for good. The requests of its ublk device fail from now on, including those in flight.
    pub fn close(&mut self, cx: &mut Context, id: u64) {
        if let Some(mapping) = self.open.remove(&id) {
            cx.hub.release(mapping.export, Ending::Closed);
        }
        if let Some(device) = self.devices.get_mut(&id) {
            device.revoke(cx.ring);
        }
    }

    /// Starts serving the ublk device `index` for an open mapping.
    ///
    /// # Errors
    /// Fails if the mapping is not open, or if the character device cannot be opened or mapped.
    pub fn serve_ublk(&mut self, cx: &mut Context, id: u64, index: u32, depth: u16) -> io::Result<()> {
        let mapping =
            self.open.get(&id).filter(|mapping| matches!(*mapping.state.borrow(), State::Open { .. }));
        let export = mapping.ok_or_else(|| io::Error::other("its volume is not open"))?.export;
        match self.devices.get(&id) {
            // The call was repeated.
            Some(device) if device.serves(export, index) => {}
            Some(_) => return Err(io::Error::other("the mapping's previous device has not stopped yet")),
            None => {
                let device = Ublk::open(cx.ring, id, export, index, depth)?;
                self.devices.insert(id, device);
            }
        }
        Ok(())
    }

    /// Handles the completion of a fetch command: either a request has arrived for `tag`, or the device is stopping.
    pub fn fetched(&mut self, cx: &mut Context, id: u64, tag: u16, result: Result<(), Errno>) {
        let device = self.devices.get_mut(&id).expect("a device is removed only after its last command");
        match result {
            Ok(()) => device.start_request(cx, tag),
            Err(errno) => {
                let was_last_tag = device.retire(cx.ring, tag, errno);
                if was_last_tag {
                    self.devices.remove(&id);
                }
            }
        }
    }

    pub(super) fn complete(
        &mut self,
        ring: &mut Ring<Tag>,
        id: u64,
        export: ExportId,
        tag: u16,
        result: Result<GuestReply, GuestError>,
    ) {
        if let Some(device) = self.devices.get_mut(&id) {
            device.complete(ring, export, tag, result);
        }
    }

    /// Lets `change` modify the size and the fence of an open mapping, and notifies its watchers.
    fn update(&mut self, id: u64, change: impl FnOnce(&mut u64, &mut bool)) {
        if let Some(mapping) = self.open.get(&id) {
            mapping.state.send_modify(|state| {
                if let State::Open { size, fenced, .. } = state {
                    change(size, fenced);
                }
            });
        }
    }
}

impl FrontEnd for Mappings {
    fn opened(&mut self, _: &mut Context, id: u64, result: Result<Disk, Refusal>) {
        match result {
            Ok(Disk { size, read_only, point }) => {
                let fenced = point == node::ResumePoint::Fenced;
                if let Some(mapping) = self.open.get(&id) {
                    mapping.state.send_replace(State::Open { size, read_only, fenced });
                }
            }
            Err(refusal) => {
                if let Some(mapping) = self.open.remove(&id) {
                    mapping.state.send_replace(State::after(refusal, mapping.moves));
                }
            }
        }
    }

    fn resized(&mut self, id: u64, new_size: u64) {
        self.update(id, |size, _| *size = new_size);
    }

    fn fenced(&mut self, id: u64) {
        self.update(id, |_, fenced| *fenced = true);
    }

    /// An open export is closed only at shutdown, so its ublk device is left for the next process to recover.
    fn closed(&mut self, _: &mut Context, id: u64) {
        self.open.remove(&id);
    }
}
