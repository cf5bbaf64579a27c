//! Converts audit records to and from protobuf.

use crate::audit::{ANONYMOUS, DENIED, Entry, OK, Record};
use crate::v1::AuditRecord;
use std::net::IpAddr;

/// The action with which a node reports that a remote client has opened a volume, or has tried to.
pub const NBD_OPEN: &str = "NbdOpen";
/// The action with which a node attaches a volume for a guest.
pub const ATTACH: &str = "AttachVolume";
/// The action of a request for a metrics page.
pub const METRICS: &str = "GET /metrics";

impl AuditRecord {
    /// Describes an action that has succeeded. `caller` is `None` if the client is not authenticated. metad adds the time.
    #[must_use]
    pub fn new(caller: Option<String>, address: Option<IpAddr>, action: &str, object: &str) -> AuditRecord {
        AuditRecord {
            caller: caller.unwrap_or_else(|| ANONYMOUS.into()),
            address: address.map(|address| address.to_canonical().to_string()).unwrap_or_default(),
            action: action.into(),
            object: object.into(),
            result: OK.into(),
            ..AuditRecord::default()
        }
    }

    /// Turns the record into that of a denial.
    #[must_use]
    pub fn denied(self, reason: &str) -> AuditRecord {
        AuditRecord { detail: reason.into(), result: DENIED.into(), ..self }
    }
}

impl From<Entry> for AuditRecord {
    fn from(Entry { time_ms, caller, address, action, object, detail, result }: Entry) -> AuditRecord {
        AuditRecord { time_ms, caller, address, action, object, detail, result, ..AuditRecord::default() }
    }
}

impl From<&Record> for AuditRecord {
    fn from(Record { number, entry, previous, hash }: &Record) -> AuditRecord {
        AuditRecord {
            number: *number,
            previous: previous.to_vec(),
            hash: hash.to_vec(),
            ..entry.clone().into()
        }
    }
}

/// A hash of the wrong length becomes zeros, which fail a verification.
impl From<AuditRecord> for Record {
    fn from(record: AuditRecord) -> Record {
        let AuditRecord {
            number,
            time_ms,
            caller,
            address,
            action,
            object,
            detail,
            result,
            previous,
            hash,
            ..
        } = record;
        let [previous, hash] = [previous, hash].map(|hash| hash.try_into().unwrap_or_default());
        Record {
            number,
            entry: Entry { time_ms, caller, address, action, object, detail, result },
            previous,
            hash,
        }
    }
}
