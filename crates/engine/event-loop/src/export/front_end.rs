//! The interface between the hub and the front ends.
//!
//! A *front end* speaks one of the guests' protocols: NBD, vhost-user-blk, or that of kernel block devices. It opens
//! *exports*, each one client's use of a volume or snapshot, and submits requests through the [`Hub`] in its [`Context`].
//! The event loop reports what then happens to an export through the trait `FrontEnd`.

use crate::clients::Disk;
use crate::export::hub::{Hub, Refusal};
use crate::ring::Ring;
use crate::ring::tag::Tag;
use node::ExportInfo;

/// The resources that a front end borrows.
pub struct Context<'a> {
    pub(super) hub: &'a mut Hub,
    pub(super) ring: &'a mut Ring<Tag>,
}

/// The events in the life of an export. `client` is the number in the export's `Owner`.
pub(super) trait FrontEnd {
    /// Returns whether the client may use the volume that its name turned out to denote. If not, the front end has
    /// refused the client.
    fn permit(&mut self, _cx: &mut Context, _client: u64, _info: &ExportInfo) -> bool {
        true
    }

    /// The export is ready for requests, or could not be opened and no longer exists.
    fn opened(&mut self, cx: &mut Context, client: u64, result: Result<Disk, Refusal>);

    /// The volume has grown to `size` bytes.
    fn resized(&mut self, client: u64, size: u64);

    /// The volume has changed behind the client, and all further requests will fail.
    fn fenced(&mut self, _client: u64) {}

    /// The export no longer exists, but the client may open the volume again.
    fn closed(&mut self, cx: &mut Context, client: u64);
}
