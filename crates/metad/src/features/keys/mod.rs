//! Wraps and unwraps the data keys of encrypted volumes, and watches whether every metad could.
//!
//! The key file is read for each operation, so a change of it needs no restart. metad keeps no unwrapped key beyond the
//! request that needs it. `docs/design/security.md#encryption` explains the design.

mod calls;
pub mod file;
mod kit;

pub use calls::{new_keys, register, unlock};

use crate::rpc::members::Members;
use cluster::exports::keys::wrapped_keys;
use grpc::v1::MetadKeys;
use proto::keys::WrappedKey;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The interval between two checks after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The interval between two checks otherwise. Each one also renews the token for the key service.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// Returns one stored key for each wrapping key in use.
async fn samples(members: &Members) -> Vec<WrappedKey> {
    let samples = members.driver.read(|state| {
        let by_name = BTreeMap::from_iter(wrapped_keys(state).values().map(|key| (&key.wrapping_key, key)));
        by_name.into_values().cloned().collect()
    });
    samples.await.unwrap_or_default()
}

/// Asks all metads about their key files. One that lacks any of the wrapping keys `needed` gets an error.
async fn survey(members: &Members, needed: &[&str]) -> Vec<MetadKeys> {
    let roster = members.driver.roster();
    let describe = |(id, info): (u64, Option<grpc::v1::MetadInfo>)| {
        let report =
            if id == members.id { Some(members.keys.describe()) } else { info.and_then(|info| info.keys) };
        let mut report = report.unwrap_or_default();
        let has = |key: &str| report.wrapping_keys.iter().any(|name| key_wrapping::covers(name, key));
        let is_readable = !report.wrapping_keys.is_empty();
        if let Some(key) = needed.iter().find(|key| is_readable && !has(key)) {
            report.error = format!("its key file lacks the wrapping key {key}");
        }
        let name = roster
            .access
            .metads()
            .get(&id)
            .map_or_else(|| format!("metadata server {id}"), |metad| metad.name.clone());
        MetadKeys { name, ..report }
    };
    members.contact_all().await.into_iter().map(describe).collect()
}

/// Checks this metad's key file, and as the leader also those of the others. Returns the leader's survey.
async fn check(members: &Members, always_survey: bool) -> Vec<MetadKeys> {
    // The state of any other metad may be outdated, and name wrapping keys that have been retired.
    let samples = if members.leadership.check().is_ok() { samples(members).await } else { Vec::new() };
    members.keys.check(samples.clone()).await;
    let needed = Vec::from_iter(samples.iter().map(|key| &*key.wrapping_key));
    let metads =
        if always_survey || !needed.is_empty() { survey(members, &needed).await } else { Vec::new() };
    members.keys.findings().metads = if needed.is_empty() { Vec::new() } else { metads.clone() };
    metads
}

/// Repeats the checks for as long as the metad runs.
pub async fn run(members: Members) {
    let mut last: Option<(Instant, bool)> = None;
    loop {
        let is_leader = members.leadership.check().is_ok();
        let is_fresh = last.is_some_and(|(at, led)| led == is_leader && at.elapsed() < CHECK_INTERVAL);
        if !is_fresh || !members.keys.health().is_empty() {
            check(&members, false).await;
            last = Some((Instant::now(), is_leader));
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}
