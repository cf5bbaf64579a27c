//! The calls for join tokens and certificates. `access.proto` documents them.

use super::revocation::Revoked;
use crate::rpc::convert::refused;
use crate::rpc::execute::ClusterRpc;
use crate::rpc::routes::Routes;
use cluster::stored::{JoinTokensCancel, NodeRevoke, UserDelete};
use grpc::v1::{self, Done};
use schema::rpc;
use tonic::Status;

pub(super) fn register(routes: &mut Routes) {
    routes.unary(rpc::Token, create_join_token);
    routes.unary(rpc::CancelTokens, cancel_join_tokens);
    routes.unary(rpc::CreateUser, create_user);
    routes.unary(rpc::ListUsers, list_users);
    routes.unary(rpc::DeleteUser, delete_user);
    routes.unary(rpc::RevokeNode, revoke_node);
    routes.unary(rpc::RotateCa, rotate_authority);
}

async fn create_join_token(
    metad: ClusterRpc,
    request: v1::TokenRequest,
) -> Result<v1::TokenResponse, Status> {
    metad.members.issuer.create_token(request).await
}

async fn cancel_join_tokens(metad: ClusterRpc, _: v1::CancelTokensRequest) -> Result<Done, Status> {
    metad.members.issuer.apply(&[], JoinTokensCancel {}).await?;
    Ok(Done {})
}

async fn create_user(metad: ClusterRpc, request: v1::CreateUserRequest) -> Result<v1::Certificates, Status> {
    let issuer = &metad.members.issuer;
    let replaces = request.replace && issuer.roster().await?.access.users().contains_key(&request.name);
    let mut certificates = issuer.create_user(request).await?;
    if replaces {
        certificates.not_in_force = Revoked::Credential.unreached(&metad.members).await?;
    }
    Ok(certificates)
}

async fn list_users(metad: ClusterRpc, _: v1::ListUsersRequest) -> Result<v1::Users, Status> {
    metad.members.issuer.list_users().await
}

async fn delete_user(metad: ClusterRpc, request: v1::DeleteUserRequest) -> Result<Done, Status> {
    let v1::DeleteUserRequest { name, request_id } = request;
    metad.members.issuer.apply(&request_id, UserDelete { name }).await?;
    Revoked::Credential.confirm(&metad.members).await
}

async fn revoke_node(metad: ClusterRpc, request: v1::RevokeNodeRequest) -> Result<v1::RemovedHost, Status> {
    let members = &metad.members;
    let revocation = async {
        let output =
            members.issuer.apply(&request.request_id, NodeRevoke { name: request.name.clone() }).await?;
        output.get::<v1::RemovedHost>().map_err(|refusal| refused(&refusal))
    };
    let host = members.retire_host(request.name.clone(), revocation).await?;
    if host.node.is_some() {
        Revoked::Node(&host.name).confirm(members).await?;
    }
    Ok(host)
}

async fn rotate_authority(
    metad: ClusterRpc,
    request: v1::RotateCaRequest,
) -> Result<v1::RotateCaResponse, Status> {
    metad.members.issuer.rotate(request.step(), request.skip_down).await
}
