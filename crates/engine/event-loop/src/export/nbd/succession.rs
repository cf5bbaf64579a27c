//! Keeps the unread requests of a dead connection from following those of its successor.
//!
//! The NBD front end calls these functions when a client opens a volume, and before it submits a request.
//!
//! A client can die with a write in its socket's buffer. Its successor repeats that write on another connection, and then
//! overwrites the blocks. Sockets are read in no particular order, so the original could arrive last and undo the newer
//! write. The dead connection is therefore *superseded* first: its further requests fail. The requests that it has
//! already submitted stay ahead of the successor's, both in the throttle and in the volume's range lock.
//!
//! A superseded connection is still read to its end, because it may hold an `NBD_CMD_DISC`.
//!
//! Over TCP, a dead client looks alive while the network stalls. Its connection is therefore *overtaken* as soon as
//! another one begins to write. It may still read, but a write closes it without a reply. A client that is alive after
//! all then reconnects and repeats the write, whereas an error would reach its guest.

use super::Nbd;
use crate::clients::{ClientId, Key};
use crate::export::front_end::Context;
use crate::ring::tag::ConnId;
use proto::VolumeId;

impl Nbd {
    /// Returns whether `op` is a write on an overtaken connection.
    pub(super) fn is_late_write(&self, cx: &Context, id: ConnId, op: &nbd::Op) -> bool {
        if !matches!(
            op,
            nbd::Op::Write { .. }
                | nbd::Op::Discard { .. }
                | nbd::Op::WriteZeroes { .. }
                | nbd::Op::MarkLost { .. }
        ) {
            return false;
        }
        let Some(conn) = self.connections.get(&id) else { return false };
        let Some(export) = conn.export else { return false };

        // Only a remote client can be overtaken. The death of a local one is visible on its socket.
        conn.client.is_remote() && cx.hub.is_overtaken(export)
    }

    /// Returns a connection that the fenced client `key` has closed, but that has not been dropped yet.
    ///
    /// A client is fenced, so that all its requests fail, if the volume has changed behind it. It starts over by closing
    /// the volume and opening it again. `NBD_CMD_DISC` has no reply, so the open can be read first. It must then wait, or
    /// the new connection would be fenced too.
    pub(super) fn closing_predecessor(&self, cx: &Context, key: &Key) -> Option<ConnId> {
        // Any other client has no fence to escape, and need not wait.
        cx.hub.records.fenced_on(key)?;

        let (id, _) = self.connections.iter().find(|(_, conn)| {
            conn.client == key.client
                && conn.export.and_then(|export| cx.hub.name(export)) == Some(&key.volume)
                && (conn.server.received_disconnect() || conn.has_hung_up(cx.ring))
        })?;
        Some(*id)
    }

    /// Repeats the postponed opens whose predecessors have ended. Returns whether there were any.
    pub(super) fn resume_reopening(&mut self, cx: &mut Context) -> bool {
        let mut has_resumed = false;
        for (id, predecessor) in std::mem::take(&mut self.reopening) {
            let Some(conn) = self.connections.get(&id) else { continue };
            if self.connections.contains_key(&predecessor) {
                self.reopening.push((id, predecessor));
                continue;
            }
            let query = nbd::Query::Export { name: conn.route.name.clone(), open: true };
            self.dispatch(cx, id, query);
            has_resumed = true;
        }
        has_resumed
    }

    /// Supersedes the connections to `volume` whose clients have hung up.
    pub(in crate::export) fn supersede_dead(&mut self, cx: &Context, volume: VolumeId) {
        for conn in self.connections.values_mut() {
            let Some(export) = conn.export else { continue };
            // This asks the kernel, because the event loop may not have seen the hang-up yet.
            if cx.hub.can_write(export, volume) && conn.has_hung_up(cx.ring) {
                conn.is_superseded = true;
            }
        }
    }

    /// Supersedes the predecessors of a connection that has sent its first request. They may have been alive when it was
    /// opened, because a kernel NBD device can have a standby connection.
    pub(super) fn begin_requests(&mut self, cx: &Context, id: ConnId) {
        let Some(conn) = self.connections.get_mut(&id) else { return };
        if conn.has_sent_request {
            return;
        }
        conn.has_sent_request = true;
        let Some(info) = conn.export.and_then(|export| cx.hub.info(export)) else { return };

        // A kernel device uses one connection at a time. The process that manages it (the mapper) can be replaced
        // before the socket of the killed one has closed, so the older connections are superseded even without a hang-up.
        if matches!(conn.client, ClientId::Mapping { .. }) {
            let device = conn.client.clone();
            for (other_id, other) in &mut self.connections {
                if *other_id < id && other.client == device {
                    other.is_superseded = true;
                }
            }
        }
        self.supersede_dead(cx, info.volume);
    }
}
