//! The node's exports: the glue between the guests' protocols and the node's state machine.
//!
//! An *export* is one client's use of a volume or snapshot. A *shard* is one event loop thread. Its loop calls
//! [`Exports::begin_iteration`], [`Exports::resume`] and [`Exports::flush`] in every iteration. A client's *record*
//! holds the state in which it has last seen its volume. If that has changed behind it, the export is *broken* and all
//! requests fail.
//!
//! Three front ends speak the protocols: [`nbd`], [`vhost_user`] for virtual machines, and [`mapping`] for kernel block
//! devices. They make no decisions about volumes. Each opens volumes and submits requests through the [`Hub`], and
//! [`Exports`] routes the state machine's effects back to it.
//!
//! Each shard has its own exports. A client that names a volume of another shard moves there before it does any I/O.
//!
//! A client that hangs, sends garbage or disconnects does not affect the others, and its memory is bounded.

pub mod front_end;
pub mod handle;
mod hub;
pub mod mapping;
pub mod nbd;
pub mod requester;
mod routes;
pub mod statistics;
mod throttle;
pub mod vhost_user;

pub use hub::Hub;

use self::nbd::{ConnectionCounts, Nbd};
use crate::clients::{Clients, SharedClients};
use crate::export::front_end::{Context, FrontEnd};
use crate::export::requester::{Protocol, Requester};
use crate::ring::Ring;
use crate::ring::tag::{ConnId, Tag};
use crate::to_control::ToControl;
use hub::{Ending, Opened};
use mapping::Mappings;
use node::{ExportError, ExportInfo};
use proto::qos::LimitsUpdate;
use proto::{ExportId, Geometry, ShardId, Ticket, Time};
use replication::{GuestError, GuestReply};
use routes::Routes;
use vhost_user::VhostUser;

/// The state that the exports of all shards share. It is used when a client connects or disconnects, and never for its
/// requests.
#[derive(Clone, Default)]
pub struct NodeWide {
    records: SharedClients,
    routes: Routes,
    nbd_connections: ConnectionCounts,
}

impl NodeWide {
    /// Creates the state with the client records that earlier processes have stored.
    #[must_use]
    pub fn new(records: Clients) -> NodeWide {
        NodeWide { records: records.into(), ..NodeWide::default() }
    }

    /// Returns a handle of the client records.
    #[must_use]
    pub fn clients(&self) -> SharedClients {
        self.records.clone()
    }
}

/// All exports of a shard.
#[derive(Default)]
pub struct Exports {
    /// The state that the front ends share.
    pub hub: Hub,
    nbd: Nbd,
    vhost_user: VhostUser,
    mappings: Mappings,
    to_siblings: Vec<(u8, Call)>,
}

impl Exports {
    /// Makes these the exports of `shard`, which shares `node` with its siblings. Call it before any client connects.
    pub fn join(&mut self, shard: ShardId, node: NodeWide) {
        self.hub.records = node.records;
        self.hub.routes = node.routes;
        self.hub.routes.shard = shard;
        self.nbd.counts = node.nbd_connections;
    }

    /// Returns the NBD front end, with the context for calling it.
    pub fn nbd<'a>(&'a mut self, ring: &'a mut Ring<Tag>) -> (&'a mut Nbd, Context<'a>) {
        (&mut self.nbd, Context { hub: &mut self.hub, ring })
    }

    /// Returns the vhost-user-blk front end, with the context for calling it.
    pub fn vhost_user<'a>(&'a mut self, ring: &'a mut Ring<Tag>) -> (&'a mut VhostUser, Context<'a>) {
        (&mut self.vhost_user, Context { hub: &mut self.hub, ring })
    }

    /// Returns the front end for kernel devices, with the context for calling it.
    pub fn mappings<'a>(&'a mut self, ring: &'a mut Ring<Tag>) -> (&'a mut Mappings, Context<'a>) {
        (&mut self.mappings, Context { hub: &mut self.hub, ring })
    }

    fn front_end<'a>(
        &'a mut self,
        ring: &'a mut Ring<Tag>,
        protocol: Protocol,
    ) -> (&'a mut dyn FrontEnd, Context<'a>) {
        let front_end: &mut dyn FrontEnd = match protocol {
            Protocol::Nbd => &mut self.nbd,
            Protocol::VhostUser => &mut self.vhost_user,
            Protocol::Mapping => &mut self.mappings,
        };
        (front_end, Context { hub: &mut self.hub, ring })
    }

    /// Starts an event loop iteration: runs the timers that are due, and renews the budgets.
    pub fn begin_iteration(&mut self, ring: &mut Ring<Tag>, now: Time) {
        self.hub.now = now;
        self.hub.records.maintain(now);
        self.hub.wake();
        let cx = &mut Context { hub: &mut self.hub, ring };
        self.nbd.begin_iteration(cx);
        self.vhost_user.begin_iteration(cx);
    }

    /// Returns when [`Exports::begin_iteration`] next has work, or `Time::NEVER`.
    #[must_use]
    pub fn next_wake(&self) -> Time {
        self.hub
            .records
            .next_wake()
            .min(self.hub.next_wake())
            .min(self.nbd.next_wake())
            .min(self.vhost_user.next_wake())
    }

    /// Takes the requests that clients have queued, as far as their credit allows. This may produce events.
    pub fn resume(&mut self, ring: &mut Ring<Tag>) {
        let cx = &mut Context { hub: &mut self.hub, ring };
        self.nbd.resume(cx);
        self.vhost_user.resume(cx);
    }

    /// Sends the replies and interrupts at the end of an iteration. Returns true if that let a client make progress, in
    /// which case the iteration must continue.
    pub fn flush(&mut self, ring: &mut Ring<Tag>) -> bool {
        let cx = &mut Context { hub: &mut self.hub, ring };
        self.vhost_user.flush(cx);
        let progressed = self.nbd.flush(cx);
        if let Some(text) = self.hub.records.begin_save() {
            self.hub.to_control.push(ToControl::SaveClients { text });
        }
        progressed
    }

    /// Stops accepting requests, for a shutdown. The limits are lifted, so that the held requests complete in time.
    pub fn drain(&mut self) {
        self.hub.set_limits(&LimitsUpdate { complete: true, volumes: Vec::new() });
        self.hub.draining = true;
        self.nbd.drain();
    }

    /// Returns whether all output has been sent to all clients, and their records are saved.
    #[must_use]
    pub fn is_flushed(&self) -> bool {
        self.nbd.is_flushed() && self.hub.records.is_idle()
    }

    /// Tells each client's front end how its open has ended.
    fn notify(&mut self, ring: &mut Ring<Tag>, outcomes: impl IntoIterator<Item = Opened>) {
        for ((protocol, client), result) in outcomes {
            let (front_end, mut cx) = self.front_end(ring, protocol);
            front_end.opened(&mut cx, client, result);
        }
    }

    /// Handles [`node::Effect::ExportOpened`].
    pub fn opened(&mut self, ring: &mut Ring<Tag>, export: ExportId, info: ExportInfo) {
        // The client was admitted by a name, which may have passed to another volume since.
        if let Some((protocol, client)) = self.hub.owner(export) {
            let (front_end, mut cx) = self.front_end(ring, protocol);
            if !front_end.permit(&mut cx, client, &info) {
                cx.hub.release(export, Ending::Interrupted);
            }
        }

        // The new client may succeed one whose death is not known yet, and whose unread writes would undo newer ones.
        let cx = &Context { hub: &mut self.hub, ring };
        self.nbd.supersede_dead(cx, info.volume);
        self.vhost_user.supersede_dead(cx, info.volume);

        let outcome = self.hub.opened(export, info);
        self.notify(ring, outcome);
    }

    /// Handles the response to [`ToControl::SaveClients`].
    pub fn records_saved(&mut self, ring: &mut Ring<Tag>, result: &Result<(), String>) {
        self.hub.records.change().finish_save(self.hub.now, result.is_ok());

        // The save may have included the records of the other shards' clients.
        let ShardId { index, count } = self.hub.routes.shard;
        for sibling in (0..count).filter(|sibling| *sibling != index) {
            let result = result.clone();
            self.to_siblings
                .push((sibling, Box::new(move |exports, ring| exports.admit_recorded(ring, &result))));
        }
        self.admit_recorded(ring, result);
    }

    /// Takes the calls for other shards, each with the index of its shard.
    pub fn take_sibling_calls(&mut self) -> impl Iterator<Item = (u8, Call)> {
        let moves = self.nbd.departures.drain(..).map(|(shard, adopt)| {
            let call: Call = Box::new(move |exports, ring| {
                let (nbd, mut cx) = exports.nbd(ring);
                adopt(nbd, &mut cx);
            });
            (shard, call)
        });
        self.to_siblings.drain(..).chain(moves)
    }

    /// Ends the opens that have waited for a save of the records.
    fn admit_recorded(&mut self, ring: &mut Ring<Tag>, result: &Result<(), String>) {
        let outcomes = self.hub.records_saved(result);
        self.notify(ring, outcomes);
    }

    /// Handles [`node::Effect::ExportRefused`].
    pub fn refused(&mut self, ring: &mut Ring<Tag>, export: ExportId, error: ExportError) {
        let outcome = self.hub.refused(export, error);
        self.notify(ring, outcome);
    }

    /// Handles [`node::Effect::ExportResized`].
    pub fn resized(&mut self, ring: &mut Ring<Tag>, export: ExportId, geometry: Geometry) {
        if let Some((protocol, client)) = self.hub.resized(export, geometry) {
            self.front_end(ring, protocol).0.resized(client, geometry.size);
        }
    }

    /// Handles [`node::Effect::ExportReconnect`]. Only NBD clients must reconnect to learn a new size.
    pub fn reconnect(&mut self, export: ExportId) {
        // A kernel device gets the size from its mapper, and can hang if it loses its socket while it is resized.
        if let Some((Protocol::Nbd, client)) = self.hub.owner(export)
            && !self.hub.is_mapping(export)
        {
            self.nbd.reconnect(ConnId(client));
            self.hub.expect_back(export);
            self.hub.expedite(export);
        }
    }

    /// Handles [`node::Effect::ExportClosed`].
    pub fn closed(&mut self, ring: &mut Ring<Tag>, export: ExportId) {
        if let Some((protocol, client)) = self.hub.closed(export) {
            let (front_end, mut cx) = self.front_end(ring, protocol);
            front_end.closed(&mut cx, client);
        }
    }

    /// Handles [`node::Effect::ExportBroken`]. The client stays connected, and the state machine fails its requests.
    pub fn broken(&mut self, ring: &mut Ring<Tag>, export: ExportId) {
        let outcome = self.hub.broken(export);
        self.notify(ring, outcome);
        if let Some((protocol, client)) = self.hub.owner(export) {
            self.front_end(ring, protocol).0.fenced(client);
        }
    }

    /// Passes the result of a request to its client.
    ///
    /// # Panics
    /// Panics if `ticket` is not in flight.
    pub fn complete(
        &mut self,
        ring: &mut Ring<Tag>,
        now: Time,
        ticket: Ticket,
        result: Result<GuestReply, GuestError>,
    ) {
        let pending = self.hub.complete(now, ticket, result.is_ok());

        // During shutdown, the request stays unanswered. The client repeats it for the next process, and its guest sees
        // a pause instead of an error. At any other time the error must be reported, because another guest may have
        // used the volume.
        let abandoned = self.hub.draining && matches!(result, Err(GuestError::SessionClosed));
        let result = if abandoned { None } else { Some(result) };
        match (pending.requester, result) {
            (Requester::Nbd(request), result) => self.nbd.complete(&request, pending.since, result),
            (Requester::VhostUser { device, queue, request }, Some(result)) => {
                self.vhost_user.complete(device, queue, request, result);
            }
            (Requester::Ublk { mapping, tag }, Some(result)) => {
                self.mappings.complete(ring, mapping, pending.export, tag, result);
            }
            (Requester::VhostUser { .. } | Requester::Ublk { .. }, None) => {}
        }
    }
}

/// A function that another thread has asked the shard to run. It must not block.
pub type Call = Box<dyn FnOnce(&mut Exports, &mut Ring<Tag>) + Send>;
