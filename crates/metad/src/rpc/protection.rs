//! Passes the calls about backups, standbys, tiers and the read cache to [`cluster::features::backups`].

use super::convert::{refused, request_id, unexpected};
use super::{dry_run, internal};
use crate::driver::shutting_down;
use crate::rpc::execute::ClusterRpc;
use api::v1;
use cluster::features::backups::records::RecordRefusal;
use cluster::features::backups::{Call, Inputs, Request};
use cluster::{AdminRefusal, AdminRequest, AdminResponse};
use proto::RequestId;
use schema::tiers::{Tier, TierConfig};
use tonic::{Response, Status};

/// How often a change is planned while the backup daemons keep changing the records that it depends on.
const ATTEMPTS_MAX: usize = 50;

/// Implements methods of `ClusterService` with [`ClusterRpc::protect`]. `async_trait` does not see the output of a
/// macro, so the signatures have the form into which it rewrites an `async fn`.
macro_rules! pass_to_leader {
    (
        reads { $($read:ident($query:ident) -> $response:ident => $reader:ident::$answer:ident,)+ }
        changes { $($change:ident($request:ident) => $planner:ident::$plan:ident $([$wrapped:ident])?,)+ }
    ) => {
        $(pass_to_leader!($answer: $read($query) -> $response);)+
        $(pass_to_leader!($plan: $change($request) -> Accepted $($wrapped)?);)+
    };
    ($method:ident: $call:ident($request:ident) -> $response:ident wrapped) => {};
    ($method:ident: $call:ident($request:ident) -> $response:ident) => {
        fn $method<'rpc: 'call, 'call>(
            &'rpc self,
            request: Request<v1::$request>,
        ) -> std::pin::Pin<Box<dyn Future<Output = RpcResult<v1::$response>> + Send + 'call>> {
            Box::pin(self.protect(cluster::features::backups::Call::$call(request.into_inner())))
        }
    };
}
pub(super) use pass_to_leader;

impl ClusterRpc {
    /// Executes a call whose response is a `T`.
    pub(super) async fn protect<T: prost::Message + Default>(
        &self,
        call: Call,
    ) -> Result<Response<T>, Status> {
        T::decode(&*self.decide(call).await?).map(Response::new).map_err(internal)
    }

    async fn decide(&self, call: Call) -> Result<Vec<u8>, Status> {
        let given = request_id(call.request_id().unwrap_or_default())?;
        let id = given.unwrap_or(RequestId(platform::random_u128().map_err(internal)?));
        // Each change is then planned on the result of the previous one. For example, no policy can be added to a
        // repository that is being removed.
        let _turn = match call.request_id() {
            Some(_) => Some(self.backup_changes.lock().await),
            None => None,
        };
        self.leadership.confirm().await?;
        let request =
            AdminRequest::Backups(Box::new(Request { inputs: self.inputs(&call).await?, call, id }));
        // The receipt recognizes a retry. The cache of responses would also repeat a conflict.
        let run = dry_run::current();
        let id = dry_run::current().and(Some(id));
        for _ in 0..ATTEMPTS_MAX {
            match self.driver.handle_admin_request(run, id, request.clone()).await.map_err(shutting_down)? {
                Some(Ok(AdminResponse::Encoded(response))) => return Ok(response),
                Some(
                    Ok(AdminResponse::Committed { .. })
                    | Err(AdminRefusal::Record(RecordRefusal::Conflict { .. })),
                ) => {}
                Some(Ok(AdminResponse::Done | AdminResponse::Trashed { .. })) => return Ok(Vec::new()),
                Some(Ok(AdminResponse::DryRunPassed)) => return Err(api::dry_run::passed()),
                Some(Ok(other)) => return Err(unexpected(&other)),
                Some(Err(refusal)) => return Err(refused(&refusal)),
                None => break,
            }
        }
        Err(self.leadership.check().err().unwrap_or_else(|| refused(&AdminRefusal::OutcomeUnknown)))
    }

    async fn inputs(&self, call: &Call) -> Result<Inputs, Status> {
        let mut inputs = Inputs::default();
        getrandom::fill(&mut inputs.random).map_err(internal)?;
        if let Call::ListTiers(_)
        | Call::ListVolumeTiers(_)
        | Call::MoveToTier(_)
        | Call::PlanLifecycle(_)
        | Call::DeleteByRule(_) = call
        {
            let space = self.members.observer.space();
            let used = self.driver.read(move |state| {
                state.volumes().keys().filter_map(|id| Some((*id, space.of_volume(state, *id)?))).collect()
            });
            inputs.used = used.await.map_err(shutting_down)?;
        }
        Ok(inputs)
    }

    /// A move between two pools is the same job as for `MoveVolume`, and so needs a second command.
    pub(super) async fn change_tier(
        &self,
        args: v1::MoveToTierRequest,
    ) -> Result<Response<v1::Accepted>, Status> {
        let mut accepted: Response<v1::Accepted> = self.protect(Call::MoveToTier(args.clone())).await?;
        if accepted.get_ref().jobs.is_empty() {
            let tier = Tier::from_api(args.tier());
            let config = self
                .driver
                .read(move |state| state.backups().value::<TierConfig>(tier?.as_str()))
                .await
                .map_err(shutting_down)?;
            let pool =
                config.ok_or_else(|| refused(&AdminRefusal::Changed { name: args.name.clone() }))?.location;
            let request = v1::MoveVolumeRequest {
                name: args.name,
                pool,
                request_id: args.request_id,
                ..Default::default()
            };
            accepted.get_mut().jobs.extend(self.relocate(request).await?.into_inner().job.map(|job| job.id));
        }
        Ok(accepted)
    }
}
