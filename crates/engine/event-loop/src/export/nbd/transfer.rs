//! Moves a connection to the shard that serves the export that its client has named.
//!
//! A *shard* is one event loop thread. Every NBD client starts on shard 0, but each volume is served by one particular
//! shard.
//!
//! A connection moves only during the handshake, while its client waits for the reply to an option. The whole state
//! goes along, including the TLS session and any buffered input, and the other shard handles the option again.

use super::connection::Connection;
use super::{Nbd, convert};
use crate::export::front_end::Context;
use crate::export::hub::Refusal;
use crate::ring::tag::ConnId;
use nbd::Query;
use proto::Time;
use std::os::fd::OwnedFd;

impl Nbd {
    /// Handles the refusal of the export in the connection's `Route`. If another shard serves it, the connection
    /// moves there. Otherwise the client is refused.
    pub(super) fn move_or_refuse(&mut self, id: ConnId, refusal: Refusal) {
        let Some(conn) = self.connections.get_mut(&id) else { return };
        let Some(shard) = refusal.next_shard(conn.route.moves) else {
            return self.reply_export(id, Err(convert::refused(refusal)));
        };
        conn.export = None;
        conn.route.moves += 1;
        self.leaving.push((id, shard));
    }

    /// Passes on the connections that must move, once they have no send or receive in flight.
    pub(super) fn send_leaving(&mut self, cx: &mut Context) {
        for (id, shard) in std::mem::take(&mut self.leaving) {
            let Some(conn) = self.connections.get_mut(&id) else { continue };
            match conn.leave(cx.ring) {
                Ok(None) => self.leaving.push((id, shard)),
                Ok(Some(socket)) => {
                    let conn = self.connections.remove(&id).expect("the connection was found above");
                    let deadline = self.handshakes.iter().find(|(_, other)| *other == id);
                    let deadline = deadline.map_or(self.now, |(deadline, _)| *deadline);
                    self.departures
                        .push((shard, Box::new(move |nbd, cx| nbd.adopt(cx, conn, socket, deadline))));
                }
                Err(error) => {
                    self.log_rejection(&format!("its socket cannot be passed to another shard: {error}"));
                    self.drop_connection(cx, id);
                }
            }
        }
    }

    /// Takes over a connection from another shard. Its handshake must still end by `deadline`.
    fn adopt(&mut self, cx: &mut Context, mut conn: Connection, socket: OwnedFd, deadline: Time) {
        let id = ConnId(self.next_connection);
        self.next_connection += 1;
        conn.arrive(cx.ring, socket);
        if cx.hub.draining {
            conn.server.drain();
        }

        let query = Query::Export { name: conn.route.name.clone(), open: conn.route.open };
        // The connection was in no shard's table while it moved, so a revocation during that time has missed it.
        let is_revoked = conn.client.is_remote() && self.access.user(&conn.client, conn.key()).is_none();
        self.connections.insert(id, conn);
        if is_revoked {
            return self.drop_connection(cx, id);
        }

        self.handshakes
            .insert(self.handshakes.partition_point(|(other, _)| *other <= deadline), (deadline, id));
        self.dispatch(cx, id, query);
        self.pump(cx, id);
    }
}
