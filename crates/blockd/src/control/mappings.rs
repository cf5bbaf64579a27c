//! Keeps track of the shard that serves each kernel block device.
//!
//! A mapping starts on shard 0, and is opened again elsewhere if that shard does not serve its volume. Each message to a
//! shard is sent while the table is locked, so that a close cannot overtake the move.

use event_loop::export::front_end::Context;
use event_loop::export::handle::Handle;
use event_loop::export::mapping::{Mappings, State};
use event_loop::group::Group;
use os::locked;
use std::collections::BTreeMap;
use std::sync::Mutex;
use tokio::sync::{oneshot, watch};

/// The response of a shard. It never arrives if the shard has stopped.
type Response<T> = oneshot::Receiver<T>;

#[derive(Default)]
struct Location {
    shard: u8,
    /// The number of times that the mapping has moved.
    moves: u8,
    /// The number of calls of [`MappingTable::open`] whose result is not [`State::Refused`] so far.
    opens: u64,
}

/// The shard of each mapping that is open or opening, by its id.
pub(super) struct MappingTable {
    shards: Group,
    locations: Mutex<BTreeMap<u64, Location>>,
}

impl MappingTable {
    pub fn new(shards: Group) -> MappingTable {
        MappingTable { shards, locations: Mutex::default() }
    }

    fn call<T: Send + 'static>(
        &self,
        location: Option<&Location>,
        function: impl FnOnce(&mut Mappings, &mut Context) -> T + Send + 'static,
    ) -> Response<T> {
        let shard = Handle(self.shards.get(location.map_or(0, |location| location.shard)).clone());
        shard.call(move |exports, ring| {
            let (mappings, mut cx) = exports.mappings(ring);
            function(mappings, &mut cx)
        })
    }

    /// Opens a mapping, and returns the receiver of its state once that is [`State::Open`] or [`State::Refused`].
    /// Returns `None` if the mapping is closed first, or if blockd is stopping.
    pub async fn open(&self, id: u64, volume: &str) -> Option<watch::Receiver<State>> {
        locked(&self.locations).entry(id).or_default().opens += 1;
        loop {
            let (moves, response) = {
                let locations = locked(&self.locations);
                let location = locations.get(&id)?;
                let volume = volume.to_owned();
                let moves = location.moves;
                (moves, self.call(Some(location), move |mappings, cx| mappings.open(cx, id, volume, moves)))
            };
            let mut states = response.await.ok()?;
            let state = states.wait_for(|state| *state != State::Opening).await.ok()?.clone();
            let mut locations = locked(&self.locations);
            let location = locations.get_mut(&id)?;
            match state {
                State::OtherShard(shard) if location.moves == moves => {
                    location.shard = shard;
                    location.moves = moves + 1;
                }
                // A concurrent call has moved the mapping already.
                State::OtherShard(_) => {}
                State::Refused(_) => {
                    location.opens -= 1;
                    if location.opens == 0 {
                        locations.remove(&id);
                    }
                    return Some(states);
                }
                State::Opening | State::Open { .. } => return Some(states),
            }
        }
    }

    /// See [`Mappings::serve_ublk`].
    pub fn serve_ublk(&self, id: u64, index: u32, depth: u16) -> Response<std::io::Result<()>> {
        self.call(locked(&self.locations).get(&id), move |mappings, cx| {
            mappings.serve_ublk(cx, id, index, depth)
        })
    }

    /// See [`Mappings::close`].
    pub fn close(&self, id: u64) -> Response<()> {
        let mut locations = locked(&self.locations);
        self.call(locations.remove(&id).as_ref(), move |mappings, cx| mappings.close(cx, id))
    }
}
