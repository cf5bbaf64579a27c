//! Finds out which releases the metads run, so that the leader can raise the feature level.

use crate::rpc::execute::ClusterRpc;
use crate::rpc::members::{Members, build_of};
use crate::rpc::routes::Routes;
use cluster::Inputs;
use grpc::v1;
use proto::compat::SUPPORTED;
use schema::rpc;
use std::time::{Duration, Instant};
use tonic::Status;

/// The interval between surveys while the level could rise.
const INTERVAL: Duration = Duration::from_secs(1);
/// Otherwise surveys only serve the health check, and this many intervals pass between them.
const IDLE_INTERVALS: u32 = 60;
/// A new cluster has no level until the first survey, and refuses newer features meanwhile. For its first second, a
/// metad therefore checks this often whether it has become the leader.
const STARTUP_INTERVAL: Duration = Duration::from_millis(20);

pub fn register(routes: &mut Routes) {
    routes.unary(rpc::ListVersions, list);
}

async fn list(metad: ClusterRpc, request: v1::ListVersionsRequest) -> Result<v1::Versions, Status> {
    // A follower redirects its client at once, because the survey waits for the metads that are down.
    metad.leadership.check()?;
    let inputs = survey(&metad.members).await;
    metad.leadership.confirm().await?;
    metad.members.call_with(rpc::ListVersions, request, inputs).await
}

/// Contacts all metads, and returns their programs as the inputs of `ListVersions`.
async fn survey(members: &Members) -> Inputs {
    let responses = members.contact_all().await;
    let metads = responses.iter().map(|(id, info)| (*id, info.as_ref().map(build_of))).collect();
    Inputs { metads, ..Inputs::default() }
}

/// Surveys the metads periodically while this one leads. Returns when the driver has stopped.
pub async fn run(members: Members) {
    let driver = &members.driver;
    let could_rise = |state: &cluster::MetaState| {
        state.header().level.is_none_or(|level| level < SUPPORTED.max && !state.settings().hold_level)
    };
    let started = Instant::now();
    while members.leadership.check().is_err() && started.elapsed() < INTERVAL {
        tokio::time::sleep(STARTUP_INTERVAL).await;
    }
    let mut idle = 0_u32;
    while let Ok(could_rise) = driver.read(could_rise).await {
        if members.leadership.check().is_ok() && (could_rise || idle == 0) {
            let inputs = survey(&members).await;
            // The service acts on the survey by itself, so its response is not needed.
            drop(members.call_with(rpc::ListVersions, v1::ListVersionsRequest {}, inputs).await);
        }
        // One more survey follows a raise.
        idle = if could_rise { 0 } else { (idle + 1) % IDLE_INTERVALS };
        tokio::time::sleep(os::until_tick(INTERVAL)).await;
    }
}
