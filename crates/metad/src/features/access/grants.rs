//! The calls that grant volumes to users. `access.proto` documents them.

use super::revocation::Revoked;
use crate::rpc::execute::ClusterRpc;
use crate::rpc::routes::Routes;
use cluster::exports::access::grants_for;
use cluster::stored::{VolumeGrant, VolumeRevoke};
use grpc::v1::{self, Done};
use schema::rpc;
use tonic::Status;

pub(super) fn register(routes: &mut Routes) {
    routes.unary(rpc::GrantVolume, grant);
    routes.unary(rpc::RevokeVolume, revoke);
}

async fn grant(metad: ClusterRpc, request: v1::GrantVolumeRequest) -> Result<Done, Status> {
    let v1::GrantVolumeRequest { name: volume, user, read_only, request_id } = request;
    // A grant that is already read-only counts too, because this call may be the retry of the restriction.
    let restricts = read_only && has_grant(&metad, volume.clone(), user.clone()).await?;
    metad.members.issuer.apply(&request_id, VolumeGrant { volume, user, read_only }).await?;
    if restricts {
        Revoked::Grant.confirm(&metad.members).await?;
    }
    Ok(Done {})
}

async fn has_grant(metad: &ClusterRpc, volume: String, user: String) -> Result<bool, Status> {
    metad.leadership.confirm().await?;
    let found = metad.driver.read(move |state| {
        let Some((id, _)) = state.volume_named(&volume) else { return false };
        grants_for(state, id).iter().any(|(name, _)| *name == user)
    });
    Ok(found.await?)
}

async fn revoke(metad: ClusterRpc, request: v1::RevokeVolumeRequest) -> Result<Done, Status> {
    let v1::RevokeVolumeRequest { name: volume, user, request_id } = request;
    metad.members.issuer.apply(&request_id, VolumeRevoke { volume, user }).await?;
    Revoked::Grant.confirm(&metad.members).await
}
