//! The known requests with which a client of MinIO gets around Object Lock.
//!
//! A reader cannot make up for them: a replaced version is gone, and a backdated backup that was written with the key
//! looks like a genuine one. Each request is therefore tried on a new object before a bucket is trusted with locks.

use object_store::ObjectMeta;

use crate::error::Error;

/// The key and the value of the tag with which a bucket's owner accepts the loopholes.
pub(crate) const CONSENT: (&str, &str) = ("blockd-weak-lock", "accept");
/// The body of each probe is this many zeros, which is an empty tar archive.
pub(crate) const PROBE_SIZE: usize = 1024;
const DATE: &str = "2001-09-09T01:46:40Z";
const DATE_MS: i64 = 1_000_000_000_000;
const VERSION: &str = "b10cd000-0000-4000-8000-000000000000";

/// A kind of upload that a server must refuse, or treat like any other.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Loophole {
    /// The client chooses the date of a version.
    Backdate,
    /// The server unpacks an archive. Its entries have their own dates, and can replace locked versions.
    Extract,
    /// The client poses as a replicating server, which may replace a locked version.
    Replicate,
}

impl Loophole {
    pub const ALL: [Self; 3] = [Self::Backdate, Self::Extract, Self::Replicate];

    /// The name and the value of the header that asks for this kind of upload.
    pub fn header(self) -> (&'static str, &'static str) {
        match self {
            Self::Backdate => ("x-minio-source-mtime", DATE),
            Self::Extract => ("x-amz-meta-snowball-auto-extract", "true"),
            Self::Replicate => ("x-amz-replication-status", "REPLICA"),
        }
    }

    /// The query of the upload, with its question mark.
    pub fn query(self) -> String {
        match self {
            Self::Backdate | Self::Extract => String::new(),
            Self::Replicate => format!("?versionId={VERSION}"),
        }
    }

    /// Whether the server has obeyed a probe that it accepted, given the object that now has the probe's name.
    pub fn is_open(self, stored: Option<&ObjectMeta>) -> bool {
        stored.is_none_or(|stored| match self {
            Self::Backdate => stored.last_modified.timestamp_millis() == DATE_MS,
            // An unpacked archive is not stored itself.
            Self::Extract => false,
            Self::Replicate => stored.version.as_deref() == Some(VERSION),
        })
    }
}

/// The error for a repository whose server has the loopholes `open`.
pub(crate) fn refusal(location: &str, open: &[Loophole]) -> Error {
    let headers = Vec::from_iter(open.iter().map(|loophole| loophole.header().0)).join(", ");
    let (key, value) = CONSENT;
    Error::Invalid(format!(
        "the credentials of {location} can forge or destroy locked backups, because the server obeys these \
         headers: {headers}. Put the server behind a proxy that refuses them, or accept the risk by giving the \
         bucket the tag {key}={value} and allowing the credentials s3:GetBucketTagging"
    ))
}
