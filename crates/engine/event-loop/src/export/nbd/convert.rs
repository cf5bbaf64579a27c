//! Conversions between the types of the NBD protocol machine (the `nbd` crate) and those of the engine and metad.
//!
//! The NBD front end uses them to pass a client's requests to the volume, and to turn results, refusals and metad's
//! descriptions of volumes into replies.

use crate::export::hub::Refusal;
use nbd::{Errno, Export, ExportListing, Op, ReadPiece, RefusalKind, Refused, RequestId, Server};
use node::ExportError;
use proto::control::{MetaRefusal, MetaResponse, VolumeSummary};
use replication::{GuestData, GuestError, GuestOp, GuestReply};

pub(super) fn guest_op(op: Op) -> GuestOp {
    match op {
        Op::Read { offset, len } => GuestOp::Read { offset, len },
        Op::Write { offset, len, data, fua } => {
            GuestOp::Write { offset, len, data: GuestData { payload: data }, fua }
        }
        Op::Flush => GuestOp::Flush,
        Op::Discard { offset, len, fua } => GuestOp::Discard { offset, len, fua },
        Op::WriteZeroes { offset, len, fua, no_hole } => GuestOp::WriteZeroes { offset, len, fua, no_hole },
        Op::MarkLost { offset, len, fua } => GuestOp::MarkLost { offset, len, fua },
        Op::Map { offset, len } => GuestOp::Map { offset, len },
        Op::Changes { offset, len, since } => GuestOp::Changes { offset, len, since },
    }
}

/// Passes the result of a guest request to the NBD protocol machine.
pub(super) fn complete(server: &mut Server, id: RequestId, result: Result<GuestReply, GuestError>) {
    match result {
        Ok(GuestReply::Done | GuestReply::PartlyDiscarded) => server.done(id),
        Ok(GuestReply::Read(pieces)) => server.read_done(id, pieces.into_iter().map(piece)),
        Ok(GuestReply::Map(runs)) => server.status_done(id, &runs),
        Ok(GuestReply::Verified { .. }) => unreachable!("NBD has no verify command"),
        Err(error) => server.fail(id, errno(error), &error.to_string()),
    }
}

fn piece(piece: replication::ReadPiece) -> ReadPiece {
    match piece {
        replication::ReadPiece::Zero { bytes } => ReadPiece::Zero { bytes },
        replication::ReadPiece::Data { payload, skip, len } => ReadPiece::Data { payload, skip, len },
    }
}

fn errno(error: GuestError) -> Errno {
    match error {
        GuestError::Io => Errno::Io,
        GuestError::NoSpace => Errno::NoSpace,
        GuestError::Invalid => Errno::Invalid,
        GuestError::ReadOnly => Errno::Perm,
        GuestError::Unsupported => Errno::NotSupported,
        GuestError::SessionClosed | GuestError::Cancelled => Errno::Shutdown,
    }
}

pub(super) fn refused(Refusal { error, message }: Refusal) -> Refused {
    let kind = match error {
        Some(ExportError::NoSuchVolume | ExportError::NoSuchSnapshot) => RefusalKind::Unknown,
        Some(ExportError::ShuttingDown) => RefusalKind::Shutdown,
        _ => RefusalKind::Policy,
    };
    refuse(kind, message)
}

fn volumes(response: MetaResponse) -> Result<Vec<VolumeSummary>, ExportError> {
    match response {
        MetaResponse::Volumes(volumes) => Ok(volumes),
        MetaResponse::Refused(MetaRefusal::NoSuchVolume) => Ok(Vec::new()),
        _ => Err(ExportError::MetadUnavailable),
    }
}

/// Builds the reply to `NBD_OPT_LIST`, which omits volumes that are not ready.
pub(super) fn list(node: &str, response: MetaResponse) -> Result<Vec<ExportListing>, Refused> {
    let failed = |error| refuse(RefusalKind::Policy, format!("host {node} cannot list the volumes: {error}"));
    let ready = volumes(response).map_err(failed)?.into_iter().filter(|v| v.ready);
    Ok(ready.map(|v| ExportListing { name: v.name, description: String::new() }).collect())
}

/// Builds the reply to `NBD_OPT_INFO` from metad's description of a volume or snapshot.
pub(super) fn export_info(node: &str, name: &str, response: MetaResponse) -> Result<Export, Refused> {
    let refused = |error| refused(Refusal::new(node, name, error));
    match response {
        MetaResponse::Snapshot(found) => {
            let size = found.geometry.size;
            return Ok(Export { size, read_only: true, description: String::new() });
        }
        MetaResponse::Refused(MetaRefusal::NoSuchSnapshot) => {
            return Err(refused(ExportError::NoSuchSnapshot));
        }
        _ => {}
    }
    match volumes(response).map_err(refused)?.as_slice() {
        [volume] if volume.ready => {
            Ok(Export { size: volume.geometry.size, read_only: false, description: String::new() })
        }
        [_] => Err(refused(ExportError::NotReady)),
        _ => Err(refused(ExportError::NoSuchVolume)),
    }
}

/// Builds an NBD refusal.
pub(crate) fn refuse(kind: RefusalKind, message: impl Into<String>) -> Refused {
    Refused { kind, message: message.into() }
}
