//! Comparisons of replicas: those that follow an unclean mount, and `blockctl volume verify`.
//!
//! Sessions perform both. For the first kind, the leader ensures that a detached volume gets a session
//! (`docs/internals/consistency.md#lost-flushed-writes`). For the second, it relays between the client, which
//! polls, and the session's node, and commits the result so that a mismatch stays a health error.

pub(crate) mod driver;

use proto::verify::VerifyStatus;
use proto::{NodeId, RequestId, Span, Time};
use std::collections::BTreeMap;

/// A running verification starts again elsewhere if its node has not reported for this long.
const REPORT_TIMEOUT: Span = Span::secs(5);
/// A result is kept for this long.
const RESULT_LIFETIME: Span = Span::secs(60);

#[derive(Debug)]
struct Report {
    node: NodeId,
    at: Time,
    status: VerifyStatus,
}

/// The latest report of each verification.
#[derive(Debug, Default)]
pub(crate) struct Verifications {
    reports: BTreeMap<RequestId, Report>,
}

impl Verifications {
    fn expire(&mut self, now: Time) {
        let lifetime =
            |report: &Report| if report.status.finished { RESULT_LIFETIME } else { REPORT_TIMEOUT };
        self.reports.retain(|_, report| now.since(report.at) < lifetime(report));
    }
}
