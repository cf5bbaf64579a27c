//! Restricts remote clients to the volumes that are granted to their users. Local clients may use every volume.
//!
//! A remote client connects over TCP with a user's certificate. A *grant* lets that user read, or also write, one
//! volume. The NBD front end calls these checks during the handshake, and whenever the grants change.
//!
//! metad pushes all grants to the node. A name is checked before anything is looked up, so a refusal does not reveal
//! whether a volume exists. The volume's id is checked afterwards, because the grants may be slightly out of date.
//!
//! A node without a leader misses revocations, so it soon refuses all new connections. Open ones continue, because an
//! outage of metad must not stop a running guest.

use super::Nbd;
use super::connection::Connection;
use crate::clients::{ClientId, Key};
use crate::export::front_end::Context;
use crate::export::hub::Refusal;
use crate::export::nbd::convert::{self, refuse};
use crate::ring::tag::ConnId;
use crate::to_control::ToControl;
use grpc::v1::AuditRecord;
use nbd::{RefusalKind, Refused};
use node::ExportError;
use proto::access::{Grant, UserAccess};
use proto::control::{MetaRefusal, MetaResponse};
use proto::{Span, VolumeId};

/// For how long after the leader's last response its grants admit new connections. It outlasts an election.
const GRANT_AGE_MAX: Span = Span::secs(30);

/// The users and their grants, as metad last sent them.
#[derive(Default)]
pub(super) struct Access(Vec<UserAccess>);

impl Access {
    /// Returns the user of a remote client, unless the user was deleted or has another key by now.
    pub fn user(&self, client: &ClientId, key: Option<u128>) -> Option<&UserAccess> {
        let ClientId::User { name, .. } = client else { return None };
        self.0.iter().find(|user| Some(user.key) == key && user.name == *name)
    }

    /// Returns the current grant of the connection's user for `volume`.
    fn grant(&self, conn: &Connection, volume: VolumeId) -> Option<&Grant> {
        self.user(&conn.client, conn.key())?.grants.iter().find(|grant| grant.volume == volume)
    }

    /// Returns whether a remote client could reconnect and write, if necessary with its user's new key.
    pub fn may_return_to_write(&self, conn: &Connection) -> bool {
        let (ClientId::User { name, .. }, Some(used)) = (&conn.client, &conn.grant) else { return false };
        let mut grants = self.0.iter().filter(|user| user.name == *name).flat_map(|user| &user.grants);
        // A snapshot cannot be written, and `VOLUME:TICKET` is fenced by its ticket.
        let is_plain_volume = conn.route.name == volume_of(&conn.route.name);
        is_plain_volume && grants.any(|grant| grant.volume == used.volume && !grant.read_only)
    }

    /// Returns whether a remote client may still do everything that it could before.
    fn upholds(&self, conn: &Connection) -> bool {
        // A client that uses no grant yet only needs its user to exist.
        let Some(used) = &conn.grant else { return self.user(&conn.client, conn.key()).is_some() };
        let Some(current) = self.grant(conn, used.volume) else { return false };

        // A connection learns only in its handshake whether it is read-only, so a writer would otherwise keep writing.
        let has_lost_write_access = !used.read_only && current.read_only;
        !has_lost_write_access
    }
}

impl Nbd {
    /// Renews the grants if `response` shows that this node still reaches the leader.
    pub fn confirm_access(&mut self, response: &MetaResponse) {
        if !matches!(response, MetaResponse::Unavailable | MetaResponse::Refused(_)) {
            self.access_confirmed = self.now;
        }
    }

    /// Replaces the grants, and disconnects the clients that have lost theirs.
    pub fn set_access(&mut self, cx: &mut Context, users: Vec<UserAccess>) {
        self.access = Access(users);
        self.access_confirmed = self.now;

        let mut revoked = Vec::new();
        for (id, conn) in &self.connections {
            if let ClientId::User { name, address, .. } = &conn.client
                && !self.access.upholds(conn)
            {
                let volume = conn.grant.as_ref().map(|grant| grant.name.as_str());
                tracing::info!(user = name, %address, volume, "disconnecting an NBD client: its access was revoked");
                revoked.push(*id);
            }
        }
        for id in revoked {
            self.drop_connection(cx, id);
        }
    }

    /// Checks that the client may use `export`, a volume, `VOLUME@SNAPSHOT` or `VOLUME:TICKET`, and remembers the grant.
    pub(super) fn check_grant(&mut self, cx: &mut Context, id: ConnId, export: &str) -> Result<(), Refused> {
        let Some(conn) = self.connections.get_mut(&id).filter(|conn| conn.client.is_remote()) else {
            return Ok(());
        };

        let volume = volume_of(export);
        let mut grants = self.access.user(&conn.client, conn.key()).into_iter().flat_map(|user| &user.grants);
        conn.grant = grants.find(|grant| grant.name == volume).cloned();
        if conn.grant.is_none() {
            audit_denial(cx, &conn.client, export, "no grant, or no such volume");
            return Err(refusal(&cx.hub.node, &conn.client, export));
        }

        // The grant may have been revoked while this node was cut off from metad.
        if self.now >= self.access_confirmed + GRANT_AGE_MAX {
            audit_denial(cx, &conn.client, export, "no leader has confirmed the grant");
            return Err(convert::refused(Refusal::new(&cx.hub.node, export, ExportError::MetadUnavailable)));
        }
        Ok(())
    }

    /// Refuses a remote client that could escape its fence, unless the administrator has accepted that risk.
    ///
    /// A guest is fenced, so that its requests fail, if the volume has changed behind it. This node recognizes a guest by
    /// its record of the guest's user and address. `VOLUME:TICKET` instead carries a secret number that metad checks.
    ///
    /// Without a ticket, an outdated guest that returns from another address or to another node looks like a new one.
    /// A client with a record was admitted earlier, under another configuration, and must not lose its disk.
    pub(super) fn check_fenceable(&self, cx: &Context, id: ConnId, export: &str) -> Result<(), Refused> {
        let Some(conn) = self.connections.get(&id).filter(|conn| conn.client.is_remote()) else {
            return Ok(());
        };

        let key = Key::of_guest(conn.client.clone(), export.into());
        if self.limits.unsafe_reconnect || !key.is_plain_volume() || cx.hub.records.get(&key).is_some() {
            return Ok(());
        }

        let message = format!(
            "cannot open volume \"{export}\" on host {}: over TCP, an outdated guest could reconnect unrecognized \
             and corrupt it. Open a snapshot, or accept that risk with nbd_tcp_unsafe_reconnect in blockd.toml",
            cx.hub.node
        );
        Err(refuse(RefusalKind::Policy, message))
    }

    /// Reports for the audit log that a client has opened its export, if it is a remote one.
    pub(super) fn audit_open(&self, cx: &mut Context, id: ConnId, read_only: bool) {
        let Some(conn) = self.connections.get(&id) else { return };
        let Some(name) = conn.export.and_then(|export| cx.hub.name(export)) else { return };
        let Some(record) = audit_record(&conn.client, name) else { return };

        let detail = if read_only || conn.has_read_only_grant() { "read-only" } else { "read-write" }.into();
        cx.hub.to_control.push(ToControl::Audit(Box::new(AuditRecord { detail, ..record })));
    }

    /// Binds a remote client to its grant for the volume that was actually opened.
    pub(super) fn select_grant(&mut self, cx: &Context, id: ConnId, volume: VolumeId) -> Result<(), Refused> {
        let Some(conn) = self.connections.get_mut(&id).filter(|conn| conn.client.is_remote()) else {
            return Ok(());
        };
        let name = conn.export.and_then(|export| cx.hub.name(export)).unwrap_or_default();
        let grant =
            self.access.grant(conn, volume).ok_or_else(|| refusal(&cx.hub.node, &conn.client, name))?;
        conn.grant = Some(grant.clone());
        Ok(())
    }

    /// Returns whether the client may learn that `volume` exists.
    pub(super) fn may_see(&self, id: ConnId, volume: VolumeId) -> bool {
        let conn = self.connections.get(&id);
        conn.is_some_and(|conn| !conn.client.is_remote() || self.access.grant(conn, volume).is_some())
    }

    /// Removes the volumes that the client may not see from the result of a lookup.
    pub(super) fn hide_others(&self, id: ConnId, mut response: MetaResponse) -> MetaResponse {
        match &mut response {
            MetaResponse::Volumes(volumes) => volumes.retain(|summary| self.may_see(id, summary.volume)),
            MetaResponse::Snapshot(snapshot) if !self.may_see(id, snapshot.volume) => {
                return MetaResponse::Refused(MetaRefusal::NoSuchSnapshot);
            }
            _ => {}
        }
        response
    }
}

/// Reports for the audit log that a remote client was refused.
fn audit_denial(cx: &mut Context, client: &ClientId, export: &str, reason: &'static str) {
    if let Some(record) = audit_record(client, export) {
        cx.hub.to_control.push(ToControl::Audit(Box::new(record.denied(reason))));
    }
}

/// Returns `None` for a local client. The record omits the ticket in the export's name.
fn audit_record(client: &ClientId, export: &str) -> Option<AuditRecord> {
    let ClientId::User { name, address } = client else { return None };
    let object = export.split_once(':').map_or(export, |(volume, _)| volume);
    Some(AuditRecord::new(Some(format!("user/{name}")), Some(*address), grpc::audit::NBD_OPEN, object))
}

/// Returns the name of the volume in `VOLUME`, `VOLUME@SNAPSHOT` or `VOLUME:TICKET`.
fn volume_of(export: &str) -> &str {
    export.split_once(['@', ':']).map_or(export, |(volume, _)| volume)
}

/// Builds the refusal for a client that has no grant for `export`.
fn refusal(node: &str, client: &ClientId, export: &str) -> Refused {
    let user = if let ClientId::User { name, .. } = client { name } else { "" };
    let volume = volume_of(export);
    let message = format!(
        "cannot open volume \"{export}\" on host {node}: it does not exist or is not granted to user {user}. Run \
         `blockctl volume grant {volume} {user}`"
    );
    refuse(RefusalKind::Policy, message)
}
