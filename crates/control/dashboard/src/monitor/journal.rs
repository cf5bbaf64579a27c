//! Logs the start and the end of each problem. Every metad does, so the journal of any host has the cluster's history.

use grpc::v1::{Finding, Grade, HealthCheck};
use std::collections::BTreeMap;

/// The severity and summary of the problems that have been logged, by key.
#[derive(Default)]
pub(super) struct Journal(BTreeMap<String, (Grade, String)>);

impl Journal {
    /// Logs the changes since the previous call.
    pub fn observe(&mut self, problems: &[Finding], outage: Option<&HealthCheck>) {
        let outage = outage.map(|check| (&check.code, Grade::Error, check.full_text(), &check.action));
        let problems =
            problems.iter().map(|one| (&one.key, one.severity(), one.summary.clone(), &one.remedy));
        let mut previous = std::mem::take(&mut self.0);
        for (key, severity, summary, fix) in outage.into_iter().chain(problems) {
            match previous.remove(key) {
                Some((logged, _)) if logged == severity => {}
                _ if severity == Grade::Error => tracing::error!(problem = %key, %fix, "{summary}"),
                _ => tracing::warn!(problem = %key, %fix, "{summary}"),
            }
            self.0.insert(key.clone(), (severity, summary));
        }
        for (key, (_, summary)) in previous {
            tracing::info!(problem = %key, "Resolved: {summary}");
        }
    }
}
